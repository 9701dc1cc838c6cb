"""`tierd copy` and `tierd evict`: requests, output and exit codes."""

import json
from pathlib import Path
from typing import Any

import pytest

from kit.harnesses.cli import fake_daemon, tierd

PROGRESS = {"progress": {"segments_done": 1, "segments": 2, "bytes_done": 5, "bytes": 10, "detail": "t-0"}}
LEFT = [{"topic": "t", "partition": 0, "reason": "pinned", "detail": "by producer 7's transaction"}]


def response(code: int, left: list[dict[str, Any]]) -> dict[str, Any]:
    fields = {"outcome": "done", "detail": "", "segments": 2, "bytes": 3 << 20, "left": left, "planned": []}
    return {"result": fields, "exit": code}


def test_copy_sends_its_options_and_prints_the_totals(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", PROGRESS, response(0, [])) as requests:
        result = tierd(capsys, "copy", "--state", tmp_path / "s", "--wait", "--roll", "--timeout", "1.5")
    assert requests == [{"command": "copy", "wait": True, "roll": True, "timeout_ms": 1500, "dry_run": False}]
    assert result.code == 0
    assert result.out == "uploaded: 2 segments, 3.0 MiB\n"
    assert result.err == ""


def test_blocked_segments_are_listed_and_exit_3(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", response(3, LEFT)):
        result = tierd(capsys, "copy", "--state", tmp_path / "s", "--wait")
    assert result.code == 3
    assert result.err == "not uploaded: t-0: by producer 7's transaction\n"


def test_failure_prints_its_outcome(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    reply = response(1, [])
    reply["result"] |= {"outcome": "timeout", "detail": "after 5 s"}
    with fake_daemon(tmp_path / "s", reply):
        result = tierd(capsys, "copy", "--state", tmp_path / "s", "--wait", "--timeout", "5")
    assert result.code == 1
    assert result.err == "timeout: after 5 s\n"


def test_json_output_has_no_progress_or_diagnostics(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", PROGRESS, response(0, LEFT)) as requests:
        result = tierd(capsys, "evict", "--state", tmp_path / "s", "--json")
    assert requests == [{"command": "evict", "dry_run": False}]
    assert json.loads(result.out)["left"] == LEFT
    assert result.err == ""


@pytest.mark.parametrize(("command", "done"), [("copy", "uploaded"), ("evict", "evicted")])
def test_dry_run_prints_the_planned_ranges(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, command: str, done: str
) -> None:
    reply = response(0, [])
    row = {"topic": "t", "partition": 0, "start": 5, "stop": 9, "segments": 2, "bytes": 3 << 20}
    reply["result"]["planned"] = [row]
    with fake_daemon(tmp_path / "s", reply) as requests:
        result = tierd(capsys, command, "--state", tmp_path / "s", "--dry-run")
    assert requests[0]["dry_run"] is True
    assert result.out == f"t-0: offsets 5 to 8: 2 segments, 3.0 MiB\nwould be {done}: 2 segments, 3.0 MiB\n"
    with fake_daemon(tmp_path / "again", reply):
        result = tierd(capsys, command, "--state", tmp_path / "again", "--dry-run", "--json")
    assert json.loads(result.out)["planned"] == [row]


def test_dry_run_accepts_the_other_copy_options(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", response(0, [])) as requests:
        result = tierd(capsys, "copy", "--state", tmp_path / "s", "--dry-run", "--roll", "--wait", "--timeout", "9")
    assert (requests[0]["dry_run"], requests[0]["roll"], result.code) == (True, True, 0)


def test_daemon_error_keeps_its_exit_code(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", {"error": "the bucket has been down for 40 s", "exit": 5}):
        result = tierd(capsys, "evict", "--state", tmp_path / "s")
    assert result.code == 5
    assert result.err == "tierd: the bucket has been down for 40 s\n"


def test_daemon_that_exits_before_responding_exits_1(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", PROGRESS):
        result = tierd(capsys, "copy", "--state", tmp_path / "s", "--wait")
    assert result.code == 1
    assert "exited before it responded" in result.err


def test_stale_socket_exits_1(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", response(0, [])):
        tierd(capsys, "evict", "--state", tmp_path / "s")
    result = tierd(capsys, "evict", "--state", tmp_path / "s")
    assert result.code == 1
    assert "no daemon is running" in result.err


def test_state_directory_longer_than_a_socket_address_works(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    short, long = tmp_path / "s", tmp_path / ("long" * 40)
    long.symlink_to(short)
    with fake_daemon(short, response(0, [])):
        assert tierd(capsys, "evict", "--state", long).code == 0


@pytest.mark.parametrize(
    ("outcome", "detail", "first_lines"),
    [
        ("pinned", "t-0: by producer 7's transaction", []),
        ("pinned", "u-1: not archived: stranded; see the manual", []),
        ("pinned", "t-0: by producer 7's transaction; no permission", ["warning: no permission"]),
        ("pinned", "v-0: try again", ["incomplete: v-0: try again"]),
        ("done", "no permission", ["warning: no permission"]),
    ],
)
def test_problems_are_printed_once_and_in_plain_words(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, outcome: str, detail: str, first_lines: list[str]
) -> None:
    reply, failure = (
        response(3, LEFT),
        {"where": "u-1", "partition": 1, "detail": "not archived: stranded; see the manual"},
    )
    reply["result"] |= {"outcome": outcome, "detail": detail, "failures": [failure]}
    with fake_daemon(tmp_path / "s", reply):
        lines = tierd(capsys, "copy", "--state", tmp_path / "s", "--wait").err.splitlines()
    assert lines == [
        *first_lines,
        "not uploaded: t-0: by producer 7's transaction",
        f"failing: u-1: {failure['detail']}",
    ]


def test_partitions_with_the_same_cause_share_a_line(capsys, tmp_path):
    left = [{"topic": "u", "partition": n, "reason": "retrying", "detail": f"u/{n}.log: refused"} for n in range(100)]
    reply = response(5, [*left, *LEFT])
    reply["result"]["failures"] = [
        {"where": f"u-{n}", "partition": n, "detail": f"u/{n}.log: refused"} for n in range(100)
    ]
    with fake_daemon(tmp_path / "s", reply):
        result = tierd(capsys, "copy", "--state", tmp_path / "s", "--wait")
    assert result.code == 5
    assert result.err.splitlines() == [
        "not uploaded: 100 partitions, such as u-0: retrying: u/0.log: refused",
        "not uploaded: t-0: by producer 7's transaction",
        "failing: 100 partitions, such as u-0: u/0.log: refused",
        "(--json lists every partition)",
    ]


@pytest.mark.parametrize(("why", "is_reported"), [("new", True), ("old", False), ("", False)])
def test_second_pause_reports_that_the_reason_is_unchanged(capsys, tmp_path, why, is_reported):
    paused = {"changed": False, "why": "old", "segments": 0, "bytes": 0, "under_way": 0, "bucket_topics": []}
    with fake_daemon(tmp_path / "s", {"result": paused, "exit": 0}):
        result = tierd(capsys, "pause", "--state", tmp_path / "s", "--why", why)
    assert ("the pause keeps its reason ('old')" in result.err) == is_reported
