"""The optional C extension module, which handles records and batches without creating a Python object for each.

The Python code is the reference. A compiled function handles only input that is plainly valid, and otherwise leaves it
to the Python code, so both report the same errors. Callers read `native.compiled` when they run, so that a test can
replace it with None.
"""

import os
from importlib import import_module
from types import ModuleType

DISABLING_VARIABLE = "TIERD_NO_EXTENSIONS"


def _load() -> tuple[ModuleType | None, str]:
    if os.environ.get(DISABLING_VARIABLE, "") not in ("", "0"):
        return None, f"{DISABLING_VARIABLE} is set"
    try:
        return import_module("tierd.native._compiled"), ""
    except ImportError as error:
        return None, str(error)


compiled, unavailable_reason = _load()
