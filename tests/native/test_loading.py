"""When the C module is left unused."""

import os
from types import SimpleNamespace

import pytest

from tierd import native


@pytest.mark.parametrize(
    ("is_checkout", "changed", "is_used"),
    [(True, "a.c", False), (True, "a.h", False), (True, "a.py", True), (False, "a.c", True)],
)
def test_module_of_a_checkout_must_be_newer_than_its_sources(tmp_path, monkeypatch, is_checkout, changed, is_used):
    package = tmp_path / "tierd" / "native"
    package.mkdir(parents=True)
    if is_checkout:
        (tmp_path / ".git").mkdir()
    for name, time_s in {"a.c": 1, "a.h": 1, "built.so": 2, changed: 3}.items():
        (package / name).touch()
        os.utime(package / name, (time_s, time_s))
    module = SimpleNamespace(__file__=str(package / "built.so"))
    monkeypatch.delenv(native.DISABLING_VARIABLE, raising=False)
    monkeypatch.setattr(native, "__file__", str(package / "__init__.py"))
    monkeypatch.setattr(native, "import_module", lambda name: module)
    assert native._load() == ((module, "") if is_used else (None, "it is older than its source files"))
