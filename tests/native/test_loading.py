"""When a module runs as its source instead of its binary."""

import os
import re
import subprocess
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from kit.harnesses.uncompiled import needs_compiled
from tierd import native

NAME = native.MODULES[0]


@pytest.mark.parametrize(
    ("is_checkout", "binary_s", "reason"),
    [(True, 3, None), (True, 1, "has changed"), (False, 1, None), (False, None, "was not compiled")],
)
def test_binary_of_a_checkout_must_be_newer_than_its_source(tmp_path, monkeypatch, is_checkout, binary_s, reason):
    stem = tmp_path.joinpath(*NAME.split("."))
    stem.parent.mkdir(parents=True)
    if is_checkout:
        (tmp_path / ".git").mkdir()
    for suffix, time_s in {".py": 2, EXTENSION_SUFFIXES[0]: binary_s}.items():
        if time_s is not None:
            stem.with_suffix(suffix).touch()
            os.utime(stem.with_suffix(suffix), (time_s, time_s))
    monkeypatch.delenv(native.DISABLING_VARIABLE, raising=False)
    monkeypatch.setattr(native, "_ROOT", str(tmp_path))
    monkeypatch.setattr(native, "MODULES", (NAME,))
    spec = native.SourceFinder.find_spec(NAME)
    if reason is None:
        assert (spec, native.explain_uncompiled()) == (None, None)
    else:
        assert spec.origin == f"{stem}.py"
        assert reason in native.explain_uncompiled()


@needs_compiled
@pytest.mark.parametrize(("value", "expected"), [("1", "False True"), ("0", "True False")])
def test_variable_selects_the_source_which_alone_imports_cython(value, expected):
    script = f"import sys, {', '.join(native.MODULES)}; print({NAME}.IS_COMPILED, 'cython' in sys.modules)"
    env = os.environ | {native.DISABLING_VARIABLE: value}
    done = subprocess.run([sys.executable, "-c", script], env=env, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == expected


def test_every_module_with_cython_types_is_listed():
    root = Path(native._ROOT)
    paths = (root / "tierd").glob("**/*.py", recurse_symlinks=True)
    typed = [path.relative_to(root).with_suffix("") for path in paths if b"\nimport cython\n" in path.read_bytes()]
    assert {".".join(path.parts) for path in typed} == set(native.MODULES)


@pytest.mark.parametrize("name", native.MODULES)
def test_no_handler_lists_exceptions_without_parentheses(name):
    """Cython would bind the first exception to the second name, and not catch the second."""
    assert not re.search(r"except [\w.]+,", Path(native._ROOT, name.replace(".", "/") + ".py").read_text())
