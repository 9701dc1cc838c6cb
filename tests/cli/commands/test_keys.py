"""`tierd keys`: requests and output. A key is never overwritten or printed."""

import json
import stat
from pathlib import Path

import pytest

from kit.harnesses.cli import fake_daemon, tierd
from tierd.config.bucket import Encryption
from tierd.remote.format.segment import keyring
from tierd.remote.format.segment.keyring import load_key_ring
from tierd.remote.format.segment.manifest import ManifestEncryption as Named

ROWS = [
    {"id": "a", "active": True, "file": "/k/a.pem", "segments": 3, "bytes": 5 << 20},
    {"id": "bb", "active": False, "file": "/k/bb.pem", "segments": 0, "bytes": 0},
    {"id": "c", "active": False, "file": None, "segments": 1, "bytes": 10},
]


def test_list_does_not_call_a_key_unneeded_while_counts_are_incomplete(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    row = {"id": "old", "active": False, "file": "/k/old.pem", "segments": 0, "bytes": 0, "complete": False}
    with fake_daemon(tmp_path / "state", {"exit": 0, "result": [row]}):
        result = tierd(capsys, "keys", "list", "--state", tmp_path / "state")
    assert result.out.split()[:2] == ["old", "unknown"]


def test_list_prints_each_key_and_its_usage(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", {"result": ROWS, "exit": 0}) as requests:
        result = tierd(capsys, "keys", "list", "--state", tmp_path / "s")
    assert requests == [{"command": "keys"}]
    assert result.code == 0
    assert result.out.splitlines() == [
        "a   active      3 segments, 5.0 MiB  /k/a.pem",
        "bb  not needed  0 segments, 0 B  /k/bb.pem",
        "c   needed      1 segment, 10 B  no file",
    ]


def test_list_prints_json(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", {"result": ROWS, "exit": 0}):
        result = tierd(capsys, "keys", "list", "--state", tmp_path / "s", "--json")
    assert json.loads(result.out) == {"keys": ROWS}


def test_rotate_sends_its_request_and_prints_the_result(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    row = {"topic": "t", "partition": 0, "start": 0, "stop": 9, "segments": 2, "bytes": 3 << 20}
    fields = {"outcome": "done", "detail": "", "segments": 2, "bytes": 3 << 20, "left": [], "planned": []}
    with fake_daemon(tmp_path / "s", {"result": fields, "exit": 0}) as requests:
        result = tierd(capsys, "keys", "rotate", "--state", tmp_path / "s")
    assert requests == [{"command": "rotate keys", "dry_run": False}]
    assert (result.code, result.out) == (0, "rewrapped: 2 segments, 3.0 MiB\n")
    with fake_daemon(tmp_path / "t", {"result": {**fields, "planned": [row]}, "exit": 0}) as requests:
        result = tierd(capsys, "keys", "rotate", "--state", tmp_path / "t", "--dry-run")
    assert requests == [{"command": "rotate keys", "dry_run": True}]
    assert "t-0: offsets 0 to 8: 2 segments" in result.out
    assert "would be rewrapped: 2 segments" in result.out
    failed = {**fields, "outcome": "failed", "detail": "1 segments stay"}
    with fake_daemon(tmp_path / "u", {"result": failed, "exit": 1}):
        result = tierd(capsys, "keys", "rotate", "--state", tmp_path / "u", "--json")
    assert result.code == 1
    assert json.loads(result.out)["detail"] == "1 segments stay"


def test_add_creates_a_private_key_and_never_overwrites_it(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    file = tmp_path / "key7.pem"
    result = tierd(capsys, "keys", "add", file)
    assert (result.code, result.out) == (0, f"key key7: {file}\n")
    assert 'key.active = "key7"' in result.err
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    pem = file.read_text()
    assert "PRIVATE KEY" in pem
    assert "PUBLIC KEY" in (tmp_path / "key7.pem.pub").read_text()
    assert not any(line in result.out + result.err for line in pem.splitlines())
    ring = load_key_ring([file], "key7")
    generated = ring.new_secret()
    assert generated is not None
    secret, named = generated
    assert ring.open(named, "m") == secret
    assert isinstance(named, Named)
    assert len(named.data_key) > keyring.HASH_BYTES

    again = tierd(capsys, "keys", "add", file)
    assert again.code == 2
    assert "already exists" in again.err
    assert file.read_text() == pem


def test_add_prints_json_and_rejects_invalid_paths(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    result = tierd(capsys, "keys", "add", tmp_path / "k.pem", "--json")
    document = json.loads(result.out)
    assert document == {"id": "k", "file": str(tmp_path / "k.pem"), "public": str(tmp_path / "k.pem.pub")}
    assert tierd(capsys, "keys", "add", tmp_path / "a:b.pem").code == 2
    no_directory = tierd(capsys, "keys", "add", tmp_path / "nowhere" / "k.pem")
    assert no_directory.code == 1
    assert f"directory {tmp_path / 'nowhere'} does not exist" in no_directory.err
    assert Encryption().active is None
