"""`python -m tierd.native` exits with 1 and the reason unless all modules are compiled and can be loaded.

The builds run it, because tierd itself would silently run the slower source.
"""

import sys
from importlib import import_module

from tierd import native

if __name__ == "__main__":
    for name in native.MODULES:
        import_module(name)
    sys.exit(native.explain_uncompiled())
