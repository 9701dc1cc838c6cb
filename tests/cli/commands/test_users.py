"""`tierd users`: reading passwords from files and stdin, the stored credentials, and the output."""

import io
import json
from pathlib import Path

import pytest

from kit.harnesses.cli import fake_daemon, tierd
from tierd.broker.network.sasl.scram import Mechanism, read_credentials, verify_password
from tierd.broker.partitions.registry import Registry


def stored_credentials(state: Path) -> dict[str, bool]:
    """Map each stored credential to whether its password is `secret`."""
    registry = Registry.open(state / "registry.sqlite")
    try:
        found = read_credentials(registry)
        return {
            f"{user} {mechanism.text}": verify_password(mechanism, credential, "secret")
            for (user, mechanism), credential in found.items()
        }
    finally:
        registry.close()


def test_user_can_be_added_before_the_first_startup(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state, file = tmp_path / "s", tmp_path / "password"
    file.write_text("secret\nand more\n")
    planned = tierd(capsys, "users", "add", "alice", "--password-file", file, "--state", state, "--dry-run")
    assert (planned.code, planned.out.splitlines()[0]) == (0, "would be added: alice SCRAM-SHA-256")
    assert not state.exists()
    result = tierd(capsys, "users", "add", "alice", "--password-file", file, "--state", state)
    assert (result.code, result.out) == (0, "added: alice SCRAM-SHA-256\nadded: alice SCRAM-SHA-512\n")
    monkeypatch.setattr("sys.stdin", io.StringIO("other\n"))
    more = ("--mechanism", "SCRAM-SHA-512", "--iterations", "8192", "--json")
    result = tierd(capsys, "users", "add", "alice", "--state", state, *more)
    assert json.loads(result.out)["done"] == "changed"
    assert stored_credentials(state) == {"alice SCRAM-SHA-256": True, "alice SCRAM-SHA-512": False}
    result = tierd(capsys, "users", "list", "--state", state)
    assert result.out == "alice  SCRAM-SHA-256  4096 iterations\nalice  SCRAM-SHA-512  8192 iterations\n"
    result = tierd(capsys, "users", "list", "--state", state, "--json")
    assert json.loads(result.out)[1] == {"user": "alice", "mechanism": "SCRAM-SHA-512", "iterations": 8192}


def test_remove_deletes_one_or_all_credentials(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    state, file = tmp_path / "s", tmp_path / "password"
    file.write_text("secret")
    for name in ("alice", "bob"):
        tierd(capsys, "users", "add", name, "--password-file", file, "--state", state)
    assert tierd(capsys, "users", "remove", "alice", "--state", state, "--dry-run").code == 0
    result = tierd(capsys, "users", "remove", "alice", "--state", state, "--mechanism", "SCRAM-SHA-256")
    assert (result.code, result.out) == (0, "removed: alice SCRAM-SHA-256\n")
    assert tierd(capsys, "users", "remove", "bob", "--state", state).code == 0
    assert stored_credentials(state) == {"alice SCRAM-SHA-512": True}
    result = tierd(capsys, "users", "remove", "bob", "--state", state)
    assert (result.code, result.err) == (1, "there is no user bob\n")


@pytest.mark.parametrize("password", ["", "\n", None])
def test_empty_or_unreadable_password_is_rejected(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, password: str | None
) -> None:
    file = tmp_path / "password"
    if password is not None:
        file.write_text(password)
    result = tierd(capsys, "users", "add", "alice", "--password-file", file, "--state", tmp_path / "s")
    assert result.code == 2
    assert "password" in result.err


def test_password_argument_and_blank_name_are_rejected(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    result = tierd(capsys, "users", "add", "alice", "secret", "--state", tmp_path / "s")
    assert result.code == 2
    assert tierd(capsys, "users", "add", " ", "--state", tmp_path / "s").code == 2
    assert tierd(capsys, "users", "list", "--state", tmp_path / "s").out == ""


def test_list_queries_a_running_daemon(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    rows = [["alice", int(Mechanism.SCRAM_SHA_512), 4096]]
    with fake_daemon(tmp_path / "s", {"result": rows, "exit": 0}) as requests:
        result = tierd(capsys, "users", "list", "--state", tmp_path / "s")
    assert requests == [{"command": "users"}]
    assert result.out == "alice  SCRAM-SHA-512  4096 iterations\n"
