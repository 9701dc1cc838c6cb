"""`sanitized.py MODULE ARGUMENTS...`: runs pytest with another build of the C module, which `make fuzz` has made."""

import sys
from importlib.util import module_from_spec, spec_from_file_location

import pytest

if __name__ == "__main__":
    spec = spec_from_file_location("tierd.native._compiled", sys.argv[1])
    sys.modules[spec.name] = module = module_from_spec(spec)
    spec.loader.exec_module(module)

    from tierd import native

    if native.compiled is not module:
        sys.exit(f"the sanitized module is not in use: {native.unavailable_reason}")
    sys.exit(pytest.main(sys.argv[2:]))
