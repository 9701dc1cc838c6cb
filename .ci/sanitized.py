"""`sanitized.py DIRECTORY ARGUMENTS...`: runs pytest with the copy of tierd that `make fuzz` has built there."""

import sys

import pytest

if __name__ == "__main__":
    sys.path.insert(0, sys.argv[1])

    from tierd import native  # pytest later puts the checkout first

    if not native.__file__.startswith(sys.argv[1]) or native.explain_uncompiled():
        sys.exit(f"the sanitized modules are not in use: {native.explain_uncompiled() or native.__file__}")
    sys.exit(pytest.main(sys.argv[2:]))
