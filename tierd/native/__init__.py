"""The optional C extension module, which handles records and batches without creating a Python object for each.

The Python code is the reference. A compiled function handles only input that is plainly valid, and otherwise leaves it
to the Python code, so both report the same errors. Callers read `native.compiled` when they run, so that a test can
replace it with None.
"""

import os
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType

DISABLING_VARIABLE = "TIERD_NO_EXTENSIONS"
_CODEC_LIBRARIES = {
    "gzip": (1, "zlib", "libz.so.1"),
    "lz4": (3, "lz4.frame._frame", "liblz4.so.1"),
    "zstd": (4, "zstandard._cffi", "libzstd.so.1"),
}
"""Each codec's number, the Python extension that contains or links its C library, and the system's library."""


def is_disabled() -> bool:
    return os.environ.get(DISABLING_VARIABLE, "") not in ("", "0")


def _load() -> tuple[ModuleType | None, str]:
    if is_disabled():
        return None, f"{DISABLING_VARIABLE} is set"
    try:
        return import_module("tierd.native._compiled"), ""
    except ImportError as error:
        return None, str(error)


compiled, unavailable_reason = _load()


@cache
def load_codecs() -> list[str]:
    """Let the module use the compression libraries. Return the codecs without one, whose batches are left to Python."""
    missing = []
    for name, (codec, extension, system_library) in _CODEC_LIBRARIES.items():
        spec = find_spec(extension)
        paths = [spec.origin, system_library] if spec and spec.origin and spec.has_location else [system_library]
        if compiled is None or not any(compiled.load_codec(codec, os.fsencode(path)) for path in paths):
            missing.append(name)
    return missing
