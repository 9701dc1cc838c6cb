"""The optional C extension module, which handles records, batches and files without running Python code for each.

The Python code is the reference. A compiled function handles only input that is plainly valid, and otherwise leaves it
to the Python code, so both report the same errors. Callers read `native.compiled` when they run, so that a test can
replace it with None.

Message formats v0 and v1, and batches of about 8 MiB or more when decompressed, are always left to the Python code.
Without the module, reads, compaction and key indexing are slower, and a produced batch with tens of thousands of
headers delays the requests of other clients.
"""

import os
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

DISABLING_VARIABLE = "TIERD_NO_EXTENSIONS"
_CODEC_LIBRARIES = {
    "gzip": (1, "zlib", "libz.so.1"),
    "lz4": (3, "lz4.frame._frame", "liblz4.so.1"),
    "zstd": (4, "zstandard._cffi", "libzstd.so.1"),
}
"""Each codec's number, the Python extension that contains or links its C library, and the system's library."""
_GLOBAL_LIBRARIES = ""


def is_disabled() -> bool:
    return os.environ.get(DISABLING_VARIABLE, "") not in ("", "0")


def _is_stale(module: Path, sources: Path) -> bool:
    """Whether a C file of a checkout has changed since the build. In an installed package, file times mean nothing."""
    is_checkout = os.path.exists(sources.parents[1] / ".git")
    return is_checkout and any(path.stat().st_mtime > module.stat().st_mtime for path in sources.glob("*.[ch]"))


def _load() -> tuple[ModuleType | None, str]:
    if is_disabled():
        return None, f"{DISABLING_VARIABLE} is set"
    try:
        module = import_module("tierd.native._compiled")
    except ImportError as error:
        return None, str(error)
    if _is_stale(Path(module.__file__ or ""), Path(__file__).parent):
        return None, "it is older than its source files"
    return module, ""


compiled, unavailable_reason = _load()


@cache
def load_codecs() -> list[str]:
    """Let the module use the compression libraries. Return the codecs without one, whose batches are left to Python."""
    import cramjam

    if compiled is not None:
        compiled.load_snappy(cramjam.snappy.decompress_raw_into)
    missing = []
    for name, (codec, extension, system_library) in _CODEC_LIBRARIES.items():
        spec = find_spec(extension)
        bundled = [spec.origin] if spec and spec.origin and spec.has_location else []
        # A global copy comes first. The bundled one would call into it, and crash if their versions differ.
        paths = [_GLOBAL_LIBRARIES, *bundled, system_library]
        if compiled is None or not any(compiled.load_codec(codec, os.fsencode(path)) for path in paths):
            missing.append(name)
    return missing
