"""`tierd gaps`: requests and output."""

import json
from pathlib import Path

import pytest

from kit.harnesses.cli import fake_daemon, tierd

OPEN = {
    "topic": "my-topic", "partition": 3, "start": 100, "stop": 200, "accepted": False, "why": "x.log is not there",
    "who": "", "accepted_ms": None,
}  # fmt: skip
ACCEPTED = {**OPEN, "accepted": True, "why": "the disk burnt", "who": "ada@host", "accepted_ms": 1_700_000_000_000}


def test_list_prints_open_and_accepted_gaps(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    response = {"result": [OPEN, ACCEPTED], "exit": 0}
    with fake_daemon(tmp_path / "s", response) as requests:
        result = tierd(capsys, "gaps", "list", "--state", tmp_path / "s")
    assert requests == [{"command": "gaps"}]
    assert (result.code, result.err) == (0, "")
    assert result.out.splitlines() == [
        "my-topic-3: offsets 100 to 199: x.log is not there",
        "my-topic-3: offsets 100 to 199: accepted by ada@host, 2023-11-14 22:13 UTC: the disk burnt",
    ]
    with fake_daemon(tmp_path / "again", response):
        result = tierd(capsys, "gaps", "list", "--state", tmp_path / "again", "--json")
    assert json.loads(result.out) == response["result"]


HOLDER = {
    "node": 2, "host": "b\x1b2", "start": 100, "stop": 200, "state": "stable", "reported_ms": 1_700_000_000_000,
    "stale": False,
}  # fmt: skip


@pytest.mark.parametrize(
    ("row", "holder", "text"),
    [
        (
            OPEN,
            {},
            r": not in the bucket yet: node 2 (b\x1b2) holds offsets 100 to 199 in its pins and will upload them",
        ),
        (OPEN, {"stop": 150}, "100 to 149 in its pins and will upload them; no node reports offsets 150 to 199"),
        (OPEN, {"stale": True}, "in its pins, but has not reported since 2023-11-14"),
        (OPEN, {"state": "unconfirmed"}, "are unconfirmed or stranded (see `tierd gaps vouch`)"),
        (OPEN, {"state": "unlisted"}, "may hold offsets 100 to 199"),
        (ACCEPTED, {}, "the disk burnt; consumers may skip them, although node 2"),
    ],
)
def test_node_that_holds_the_offsets_is_named(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, row: dict[str, object], holder: dict[str, object], text: str
) -> None:
    with fake_daemon(tmp_path / "s", {"result": [{**row, "held_by": [HOLDER | holder]}], "exit": 0}):
        assert text in tierd(capsys, "gaps", "list", "--state", tmp_path / "s").out


def test_accept_sends_the_range_reason_and_user(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    words = ["gaps", "accept", "my-topic-3", "--why", "the disk burnt", "--who", "ada@host", "--offsets", "100-199"]
    with fake_daemon(tmp_path / "s", {"result": [ACCEPTED], "exit": 0}) as requests:
        result = tierd(capsys, *words, "--state", tmp_path / "s")
    (request,) = requests
    assert request == {
        "command": "accept_gap", "topic": "my-topic", "partition": 3, "start": 100, "stop": 200,
        "why": "the disk burnt",
        "who": "ada@host", "dry_run": False, "name": None,
    }  # fmt: skip
    assert result.code == 0
    with fake_daemon(tmp_path / "again", {"result": [ACCEPTED], "exit": 0}) as requests:
        tierd(capsys, "gaps", "accept", "t-0", "--why", "w", "--state", tmp_path / "again", "--dry-run")
    (request,) = requests
    assert (request["start"], request["stop"], request["dry_run"]) == (None, None, True)
    assert "@" in request["who"]


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["accept", "orders", "--why", "w", "--offsets", "1-2"], "--offsets needs TOPIC-PARTITION"),
        (["accept", "orders-0"], "Missing option '--why'"),
        (["accept", "orders-0", "--why", "w", "--offsets", "9-3"], "is not FIRST-LAST"),
        (["accept", "orders-0", "--why", "w", "--offsets", "x"], "is not FIRST-LAST"),
    ],
)
def test_invalid_arguments_exit_2(capsys: pytest.CaptureFixture[str], words: list[str], line: str) -> None:
    result = tierd(capsys, "gaps", *words, "--state", "s")
    assert result.code == 2
    assert line in result.err


def test_list_tolerates_any_text_and_time_from_the_bucket(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    holder = {**HOLDER, "stale": True, "reported_ms": 10**18}
    row = {**ACCEPTED, "who": "a\x1b[2J", "why": "b\nc", "accepted_ms": 10**18, "held_by": [holder]}
    with fake_daemon(tmp_path / "s", {"result": [row], "exit": 0}):
        result = tierd(capsys, "gaps", "list", "--state", tmp_path / "s")
    assert (result.code, result.err) == (0, "")
    assert r"accepted by a\x1b[2J: b\nc; " in result.out
    assert "has not reported since an invalid time" in result.out


def test_empty_list_is_reported_on_stderr(capsys, tmp_path):
    with fake_daemon(tmp_path / "s", {"result": [], "exit": 0}):
        result = tierd(capsys, "gaps", "list", "--state", tmp_path / "s")
    assert (result.code, result.out, result.err.startswith("no known gaps")) == (0, "", True)
