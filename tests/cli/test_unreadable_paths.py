import os

import pytest

from tierd.cli.main import run


@pytest.mark.parametrize(
    "command", ["plan --data", "archive --state", "import --from", "restore --to", "verify --resume", "demo --dir"]
)
def test_unreadable_path_is_a_usage_error(command, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(os, "access", lambda path, mode: False)  # root can read everything
    assert run([*command.split(), str(tmp_path)]) == 2
    assert "is not readable" in capsys.readouterr().err
