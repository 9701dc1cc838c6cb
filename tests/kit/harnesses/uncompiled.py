"""Runs the source of the compiled modules in the same process as their binaries, for tests that compare the two."""

import os
import sys
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

import pytest

from tierd import native

SCALE = int(os.environ.get("TIERD_FUZZ_SCALE", "1"))
"""A factor for the rounds of seeded tests."""
needs_compiled = pytest.mark.skipif(native.explain_uncompiled() is not None, reason="needs the compiled modules")


@cache
def _load_sources():
    """Return the classes and functions of the sources, by the id of their compiled counterparts."""
    twins = {}
    for name in native.MODULES:
        binary = import_module(name)
        spec = spec_from_file_location(name, Path(binary.__file__).with_name(name.rpartition(".")[2] + ".py"))
        spec.loader.exec_module(source := module_from_spec(spec))
        vars(source).update({key: twins[id(item)] for key, item in vars(source).items() if id(item) in twins})
        for key, item in vars(source).items():
            is_own = callable(item) and getattr(item, "__module__", None) == name
            if is_own and hasattr(binary, key) and not name.endswith("fsync"):
                twins[id(getattr(binary, key))] = item
    return twins


@cache
def _find_references(module_count):
    twins = _load_sources()
    spaces = [vars(module) for name, module in list(sys.modules.items()) if name.startswith("tierd.")]
    return [(space, key, item, twins[id(item)]) for space in spaces for key, item in space.items() if id(item) in twins]


@contextmanager
def uncompiled():
    """Let tierd's modules use the sources. A test must reach them through a module, not through a name it imported."""
    references = _find_references(len(sys.modules))
    for space, key, _, source in references:
        space[key] = source
    try:
        yield
    finally:
        for space, key, binary, _ in references:
            space[key] = binary
