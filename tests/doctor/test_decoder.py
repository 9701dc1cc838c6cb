"""The decoder check says which code decodes records, and why."""

from tierd import native
from tierd.doctor.decoder import check_decoder


def test_missing_module_is_a_warning_unless_it_is_turned_off(monkeypatch):
    monkeypatch.setattr(native, "compiled", None)
    monkeypatch.setattr(native, "unavailable_reason", "no such module")
    monkeypatch.delenv(native.DISABLING_VARIABLE, raising=False)
    result = check_decoder()
    assert (result.status, result.detail.endswith("no such module"), "GCC" in result.remedy) == ("warn", True, True)
    monkeypatch.setenv(native.DISABLING_VARIABLE, "1")
    result = check_decoder()
    assert (result.status, "TIERD_NO_EXTENSIONS is set" in result.detail) == ("pass", True)


def test_missing_library_is_named(monkeypatch):
    monkeypatch.delenv(native.DISABLING_VARIABLE, raising=False)
    monkeypatch.setattr(native, "compiled", object())
    monkeypatch.setattr(native, "load_codecs", lambda: ["lz4"])
    assert check_decoder().detail.endswith("no library for lz4")
