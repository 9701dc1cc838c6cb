"""`tierd status`, from a running daemon and from files that Kafka wrote."""

import json
import shutil
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from kit.golden import golden
from kit.harnesses.cli import fake_daemon, tierd
from tierd.cli.commands.status import terminal_table
from tierd.config.state_files import ARCHIVE_DATA

COLUMNS = {
    "topic",
    "topic_id",
    "partition",
    "directory",
    "offline",
    "log_start",
    "last_stable",
    "open_transaction",
    "unpublished_log_start",
    "local_start",
    "copied_to",
    "log_end",
    "gaps",
    "local_bytes",
    "remote_bytes",
    "oldest_uncopied_ms",
    "oldest_unarchived_ms",
    "compaction",
    "waiting",
}
ROW = {
    "topic": "orders",
    "topic_id": "AAAAAAAAAAAAAAAAAAAAAQ",
    "partition": 3,
    "log_start": 0,
    "local_start": 70,
    "copied_to": 80,
    "log_end": 90,
    "local_bytes": 1536,
    "remote_bytes": 10 << 20,
    "oldest_uncopied_ms": 93_784_000,
    "waiting": {"reason": "active", "detail": "only the active segment is left"},
}
DOCUMENT = {"version": "0.1.0", "running": True, "epoch": 4, "claim": "held", "partitions": [ROW]}


def test_status_of_a_running_daemon_is_printed_as_a_table(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", {"result": DOCUMENT, "exit": 0}) as requests:
        result = tierd(capsys, "status", "--state", tmp_path / "s")
    assert requests == [{"do": "status"}]
    assert result.code == 0
    assert "tierd 0.1.0, running, epoch 4, claim held" in result.out
    line = result.out.splitlines()[-1].split()
    assert line[:5] == ["orders-3", "0", "70", "80", "90"]
    assert "1.5 KiB" in result.out
    assert "10.0 MiB" in result.out
    assert "1d 2h" in result.out
    assert result.out.rstrip().endswith("  only the active segment is left")


def test_watch_mode_shows_no_claim(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", {"result": {**DOCUMENT, "epoch": 0, "claim": "none"}, "exit": 0}):
        assert tierd(capsys, "status", "--state", tmp_path / "s").out.startswith("tierd 0.1.0, running\n")


LONG = [{**ROW, "topic": "t" * 249}, {**ROW, "waiting": {"reason": "retrying", "detail": "[why] " * 100}}, ROW]


def test_long_name_does_not_widen_other_rows(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", {"result": {**DOCUMENT, "partitions": LONG}, "exit": 0}):
        lines = tierd(capsys, "status", "--state", tmp_path / "s").out.splitlines()
    assert lines[2].startswith("t" * 249 + "-3 "), "piped output is not truncated"
    assert lines[3].endswith("[why]")
    assert len(lines[4]) < 160


def test_terminal_table_wraps_without_losing_text() -> None:
    rows = [["orders-3", "0", "70", "80", "90", "1.5 KiB", "10.0 MiB", "1d 2h", "active: [why] " * 9]]
    rows.append(["t" * 249 + "-3", *rows[0][1:]])
    console = Console(width=80, file=StringIO())
    console.print(terminal_table(rows))
    assert isinstance(console.file, StringIO)
    lines = console.file.getvalue().splitlines()
    assert max(map(len, lines)) <= 80
    assert "".join(line[:12].strip() for line in lines).endswith("t" * 249 + "-3")
    assert sum("10.0 MiB" in line for line in lines) == 2
    assert sum("[why]" in line for line in lines) == 18


def test_json_is_the_daemons_document_unchanged(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    with fake_daemon(tmp_path / "s", {"result": DOCUMENT, "exit": 0}):
        assert json.loads(tierd(capsys, "status", "--state", tmp_path / "s", "--json").out) == DOCUMENT


def test_problems_and_quarantined_files_are_listed(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    problems = [{"kind": "lost", "where": "orders-3", "detail": "offsets 45 to 69 are lost"}]
    with fake_daemon(tmp_path / "s", {"result": {**DOCUMENT, "problems": problems, "set_aside": 2}, "exit": 0}):
        result = tierd(capsys, "status", "--state", tmp_path / "s")
    assert result.out.splitlines()[-2] == "orders-3: offsets 45 to 69 are lost"
    assert result.out.splitlines()[-1].startswith("2 corrupt files")


def test_compaction_backlog_is_summarized(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    clean = {
        "cleaned_to": 80,
        "dirty_bytes": 0,
        "dirty_ratio": 0.0,
        "running": False,
        "finished_ms": 1,
        "problem": None,
    }
    dirty = {**clean, "dirty_bytes": 2048, "dirty_ratio": 0.428}
    bad = {**clean, "dirty_bytes": None, "dirty_ratio": None, "problem": "a segment: the CRC does not match"}
    partitions = [
        {**ROW, "partition": number, "compaction": compaction}
        for number, compaction in enumerate((None, clean, dirty, bad))
    ]
    with fake_daemon(tmp_path / "s", {"result": {**DOCUMENT, "partitions": partitions}, "exit": 0}):
        result = tierd(capsys, "status", "--state", tmp_path / "s")
    assert result.out.splitlines()[-1] == (
        "compaction backlog: 1 of 3 compacted partitions; the largest is orders-2 with 2.0 KiB, 43% of its cleanable"
        " bytes"
    )


def rows(capsys: pytest.CaptureFixture[str], *arguments: str | Path) -> dict[str, dict[str, Any]]:
    result = tierd(capsys, "status", "--json", *arguments)
    assert result.code == 0, result.err
    document = json.loads(result.out)
    assert document["running"] is False
    assert all(set(row) == COLUMNS for row in document["partitions"])
    return {f"{row['topic']}-{row['partition']}": row for row in document["partitions"]}


def test_kafka_directory_is_read_without_changes(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    data = tmp_path / "data"
    shutil.copytree(golden("kafka") / "final", data)
    before = sorted((path, path.stat().st_mtime_ns) for path in data.rglob("*"))
    found = rows(capsys, "--data", data)
    assert sorted((path, path.stat().st_mtime_ns) for path in data.rglob("*")) == before
    assert not data.with_name("data.tierd").exists()
    assert found["delrec-0"]["log_start"] == 137
    answers = (golden("kafka") / "final.answers.jsonl").read_text().splitlines()
    ends = {}
    for line in answers:
        answer = json.loads(line)
        if answer.get("api") == "ListOffsets" and answer.get("timestamp") == -1 and answer["isolation"] == 0:
            ends[answer["topic"]] = answer["offset"]
    for topic, end in ends.items():
        assert found[f"{topic}-0"]["log_end"] == end


def test_log_end_is_after_the_last_valid_batch(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    data = tmp_path / "data"
    shutil.copytree(golden("kafka") / "final" / "codec-none-0", data / "codec-none-0")
    intact_end = rows(capsys, "--data", data)["codec-none-0"]["log_end"]
    log = max((data / "codec-none-0").glob("*.log"))
    log.write_bytes(log.read_bytes()[:-1])
    assert 0 < rows(capsys, "--data", data)["codec-none-0"]["log_end"] < intact_end
    log.with_suffix(".index").write_bytes(b"\xff" * 80)
    assert 0 < rows(capsys, "--data", data)["codec-none-0"]["log_end"] < intact_end


def test_directory_without_logs_or_id_is_pointed_out(capsys, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "notes.txt").write_text("not a log")
    result = tierd(capsys, "status", "--data", tmp_path / "data")
    assert result.code == 0
    assert f"{tmp_path / 'data'} has no partitions and no directory id" in result.out


def print_status(capsys: pytest.CaptureFixture[str], tmp_path: Path, **changes: object) -> list[str]:
    with fake_daemon(tmp_path / "s", {"result": DOCUMENT | changes, "exit": 0}):
        return tierd(capsys, "status", "--state", tmp_path / "s").out.splitlines()


def test_age_includes_the_active_segment(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    row = ROW | {"oldest_uncopied_ms": None, "oldest_unarchived_ms": 421_000}
    assert " 7m 1s " in print_status(capsys, tmp_path, partitions=[row])[-1]


def test_internal_partitions_are_folded_unless_offline(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    internal = [ROW | {"topic": "__consumer_offsets", "partition": number} for number in range(50)]
    internal[7]["offline"] = "the disk has failed"
    lines = print_status(capsys, tmp_path, partitions=[*internal, ROW, ROW | {"partition": 4}])[2:]
    assert [line.split()[0] for line in lines] == [
        "__consumer_offsets-*",
        "__consumer_offsets-7",
        "orders-3",
        "orders-4",
    ]
    assert "73.5 KiB" in lines[0]
    assert "49 partitions" in lines[0]


def test_pin_forecast_and_excluded_topics_are_listed(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    excluded = [{"topic": name, "reason": "compacted", "detail": "why", "remedy": "set x"} for name in "ab"]
    lines = print_status(capsys, tmp_path, excluded_topics=excluded, pin_space=[{"detail": None}, {"detail": "soon"}])
    assert lines[3:] == ["soon", "not archived (why): a, b; to archive them, set x"]


@pytest.mark.parametrize("copy", [None, {"reason": "active", "detail": "d", "start": None, "next": "wait"}])
def test_why_shows_the_age_of_the_oldest_unarchived_record(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, copy: object
) -> None:
    with fake_daemon(tmp_path / "s", {"result": {"copy": copy, "oldest_unarchived_ms": 421_000}, "exit": 0}):
        out = tierd(capsys, "why", "orders-3", "--state", tmp_path / "s").out
    assert out.endswith("oldest unarchived record: 7m 1s old\n")
    assert "everything is copied" not in out


def test_notes_are_not_attributed_to_the_bucket(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    bucket = {"notes": ["no permission"], "delete_refused": []}
    with fake_daemon(tmp_path / "s", {"result": {**DOCUMENT, "bucket": bucket}, "exit": 0}):
        assert tierd(capsys, "status", "--state", tmp_path / "s").out.endswith("\nnote: no permission\n")


def test_why_in_watch_mode_asks_for_the_daemon(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data.tierd").mkdir()
    config = tmp_path / "watch.toml"
    config.write_text(
        f'mode = "watch"\nnode.id = 1\ndata = "{tmp_path}/data"\n[remote]\nurl = "file:{tmp_path}/bucket"\n'
        '[watch]\nbootstrap = "127.0.0.1:1"\n'
    )
    (tmp_path / "data.tierd" / ARCHIVE_DATA).mkdir()
    result = tierd(capsys, "why", "quiet-0", "-c", config)
    assert (result.code, "needs the running daemon" in result.err) == (2, True), result.err
