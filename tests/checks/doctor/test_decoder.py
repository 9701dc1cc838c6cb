"""The decoder check says which code decodes records, and why."""

from tierd import native
from tierd.checks.doctor.checklist import check_decoder


def test_missing_binary_is_a_warning_unless_it_is_turned_off(monkeypatch, tmp_path):
    monkeypatch.setattr(native, "_ROOT", str(tmp_path))
    monkeypatch.delenv(native.DISABLING_VARIABLE, raising=False)
    result = check_decoder()
    assert (result.status, "was not compiled" in result.detail, "compiler" in result.remedy) == ("warn", True, True)
    monkeypatch.setenv(native.DISABLING_VARIABLE, "1")
    result = check_decoder()
    assert (result.status, "TIERD_NO_EXTENSIONS is set" in result.detail) == ("pass", True)
