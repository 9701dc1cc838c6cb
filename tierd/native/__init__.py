"""Lists the modules that Cython compiles, and decides whether each runs as a binary or as its source.

They are ordinary Python with the types of Cython's pure Python mode. setup.py puts each binary next to its source, and
Python prefers it. Without a compiler, the source runs: reads, uploads, compaction and key indexing are then slower.

Rules for these modules:

- Indexing is checked, but a negative index does not count from the end. `//` and `%` need operands that are not
  negative. No result may depend on an integer wrapping around.
- Where Python has no fast way to copy or compare bytes, an `if cython.compiled` block calls a function of `libc.pxd`,
  after the length has been checked. A few loops over bytes check their whole range first, and then use pointers.
- A C function needs `exceptval`. Otherwise each call is followed by a slow check for an exception.
- Cython reads `except A, B:` as Python 2 did, so several exceptions need a constant.
- Compiled code does not let other threads run, so a long loop releases the GIL.
- A function is compiled only into the loops of its own module, which is why those loops are next to their cursor.
"""

import os
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, SourceFileLoader

DISABLING_VARIABLE = "TIERD_NO_EXTENSIONS"
MODULES = (
    "tierd.storage.format.record_walk",
    "tierd.storage.format.batch_walk",
    "tierd.storage.format.compression",
    "tierd.query.records.packed_records",
    "tierd.query.export.line_writer",
    "tierd.reader.key_hashes",
    "tierd.query.latest.shared_keys",
    "tierd.storage.compaction.offset_map",
    "tierd.storage.fs.group_fsync",
)
"""Those that take longest to compile come first."""
_ROOT = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))


def is_disabled() -> bool:
    return os.environ.get(DISABLING_VARIABLE, "") not in ("", "0")


def explain_uncompiled() -> str | None:
    """Return why at least one module runs uncompiled, or None if all are compiled."""
    return next(filter(None, map(_explain_uncompiled, MODULES)), None)


def _explain_uncompiled(name: str) -> str | None:
    if is_disabled():
        return f"{DISABLING_VARIABLE} is set"
    stem = os.path.join(_ROOT, *name.split("."))
    if not os.path.exists(binary := stem + EXTENSION_SUFFIXES[0]):
        return f"{name} was not compiled for this Python"
    is_checkout = os.path.exists(os.path.join(_ROOT, ".git"))  # in an installed package, file times mean nothing
    if is_checkout and os.path.getmtime(stem + ".py") > os.path.getmtime(binary):
        return f"{name} has changed since it was compiled"
    return None


class SourceFinder:
    """An import hook that loads the source instead of a binary that is disabled or stale."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in MODULES or _explain_uncompiled(name) is None:
            return None
        source = os.path.join(_ROOT, *name.split(".")) + ".py"
        spec = ModuleSpec(name, SourceFileLoader(name, source), origin=source)
        spec.has_location = True
        return spec
