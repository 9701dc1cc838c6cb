"""`tierd erase` changes nothing without a confirmation."""

import io

import pytest

from kit.harnesses.cli import fake_daemon, tierd
from tierd.cli.commands import erase
from tierd.cli.common.control_client import Reply


@pytest.fixture
def dry_runs(monkeypatch):
    """The `dry_run` field of each request."""
    sent = []

    def send_request(path, command, **fields):
        sent.append(fields["dry_run"])
        remaining = {"kind": "kafka", "where": "Kafka", "detail": "\x1b[2J", "failed": False, "until_ms": None}
        return Reply({**fields, "complete": True, "partitions": [], "remaining": [remaining]}, 0)

    monkeypatch.setattr(erase, "send_request", send_request)
    return sent


@pytest.mark.parametrize(
    ("is_terminal", "typed", "code", "expected"),
    [(False, "cards\n", 2, []), (True, "y\n", 1, [True]), (True, "\n", 1, [True]), (True, "cards\n", 0, [True, False])],
)
def test_topic_name_must_be_typed(tmp_path, capsys, monkeypatch, dry_runs, is_terminal, typed, code, expected):
    stdin = io.StringIO(typed)
    stdin.isatty = lambda: is_terminal
    monkeypatch.setattr("sys.stdin", stdin)
    ended = tierd(capsys, "erase", "cards", "--data", tmp_path)
    assert (ended.code, dry_runs) == (code, expected)
    assert "\x1b" not in ended.out + ended.err


@pytest.mark.parametrize(("option", "has_advice"), [("--yes", True), ("--dry-run", False)])
def test_daemon_exit_explains_that_data_may_remain(tmp_path, capsys, option, has_advice):
    with fake_daemon(tmp_path / "s"):
        ended = tierd(capsys, "erase", "cards", option, "--state", tmp_path / "s")
    assert (ended.code, "exited before it responded" in ended.err) == (1, True)
    assert ("data may remain" in ended.err, "repeat the command" in ended.err) == (has_advice, has_advice)
