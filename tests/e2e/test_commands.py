"""The `status` document and the exit codes that scripts depend on, tested against a real daemon."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kit.clients import traffic
from kit.golden import golden
from kit.harnesses import cli, daemon_ops
from kit.servers.daemon import UNCOMPRESSED, Daemon, running
from tierd.base.ids import Uuid

pytestmark = pytest.mark.e2e

SMALL = ("--set", "segment.bytes=1MiB", "--set", "local.retention.ms=-1", "--set", "remote.retry.max.ms=1000")
TOP = {"version": str, "running": bool, "epoch": int, "claim": str, "partitions": list}
NUMBERS = ("partition", "log_start", "local_start", "copied_to", "log_end", "local_bytes", "remote_bytes")


RunCommand = Callable[..., cli.CliResult]


@pytest.fixture
def run_command(capsys: pytest.CaptureFixture[str]) -> RunCommand:
    """Run commands in this process, since starting a new one takes longer than the command."""

    def ask(daemon: Daemon, *args: str, code: int = 0) -> cli.CliResult:
        ended = cli.tierd(capsys, *args, "--data", daemon.data)
        assert ended.code == code, ended
        return ended

    return ask


def printed(run_command: RunCommand, daemon: Daemon) -> dict[str, Any]:
    document: dict[str, Any] = json.loads(run_command(daemon, "status", "--json").out)
    return document


def partition_row(document: dict[str, Any], topic: str) -> dict[str, Any]:
    (row,) = [item for item in document["partitions"] if item["topic"] == topic]
    assert Uuid.parse(row["topic_id"]) != Uuid(bytes(16))
    assert all(row[name] is None or type(row[name]) is int for name in (*NUMBERS, "oldest_uncopied_ms")), row
    assert row["waiting"] is None or row["waiting"].keys() == {"reason", "detail"}
    return {name: row[name] for name in NUMBERS} | {"waiting": row["waiting"]}


def test_status_has_the_same_schema_online_and_offline(tmp_path: Path, run_command: RunCommand) -> None:
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", *SMALL, UNCOMPRESSED) as tierd:
        daemon_ops.create(tierd, "here", remote_storage_enable="false")
        daemon_ops.fill(tierd, "here", 2)
        daemon_ops.fill(tierd, "t", 3)
        run_command(tierd, "copy", "--wait")
        run_command(tierd, "evict")
        document = printed(run_command, tierd)
        assert {name: type(document[name]) for name in TOP} == TOP
        assert (document["running"], document["claim"]) == (True, "held")
        row, end = partition_row(document, "t"), 3 * daemon_ops.PER_MIB
        assert (row["partition"], row["log_start"], row["log_end"]) == (0, 0, end)
        assert 0 < row["local_start"] == row["copied_to"] < end
        assert row["waiting"]["reason"] == "active"
        (active,) = (tierd.data / "t-0").glob("*.log")
        assert row["local_bytes"] == active.stat().st_size
        assert row["remote_bytes"] == sum(path.stat().st_size for path in (tmp_path / "bucket").glob("t-*/0/*.log"))
        run_command(tierd, "copy", "--wait", "--roll")
        run_command(tierd, "evict")
        row = partition_row(printed(run_command, tierd), "t")
        assert row == row | {"local_start": end, "copied_to": end, "local_bytes": 0, "waiting": None}
        report = json.loads(run_command(tierd, "verify", "--deep", "--json").out)
        assert (report["verdict"], report["complete"]) == ("OK", True), (
            "verify finds the bucket through the daemon's state"
        )
        assert [item["copied_to"] for item in report["partitions"]] == [end]
        here = partition_row(printed(run_command, tierd), "here")
        assert here == here | {"local_start": 0, "copied_to": None, "remote_bytes": 0}
        assert here["waiting"]["reason"] == "untiered"
        assert tierd.stop() == 0
        offline = printed(run_command, tierd)
        assert offline.keys() >= TOP.keys()
        assert offline["running"] is False
        alone = json.loads(tierd.run_command("status", "--json").stdout)
        assert alone["partitions"] == offline["partitions"], "a separate process gives the same result"
        assert partition_row(offline, "t") == row
        assert partition_row(offline, "here") == here


def test_copy_without_wait_only_queues(tmp_path: Path, run_command: RunCommand) -> None:
    bucket, unmounted = tmp_path / "bucket", tmp_path / "away"
    with running(tmp_path / "data", f"file:{bucket}", *SMALL) as tierd:
        bucket.rename(unmounted)
        sent = daemon_ops.fill(tierd, "t", 3)
        assert "queued" in run_command(tierd, "copy", "--roll").out
        assert tierd.partition("t")["copied_to"] is None
        assert "directory has disappeared" in run_command(tierd, "copy", "--wait", "--timeout", "0.1", code=5).err
        unmounted.rename(bucket)
        daemon_ops.until("what was queued is copied", lambda: tierd.partition("t")["copied_to"] == len(sent))
        assert run_command(tierd, "evict").out.startswith("evicted: ")
        daemon_ops.read_back(tierd, "t", sent)


def test_dry_run_with_roll_predicts_the_copy(tmp_path: Path, run_command: RunCommand) -> None:
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}", *SMALL, UNCOMPRESSED) as tierd:
        sent = daemon_ops.fill(tierd, "t", 1)
        daemon_ops.copy(tierd, roll=True)
        for _ in range(2):  # the second time, the active segment has grown without the tierer knowing
            before = tierd.partition("t")
            sent += traffic.stream("t", len(sent), len(sent) + 5, 100)
            traffic.produce_confluent(tierd.address, "t", sent[-5:])
            planned = run_command(tierd, "copy", "--dry-run", "--roll", "--wait")
            assert f"t-0: offsets {before['copied_to']} to {len(sent) - 1}: 1 segment," in planned.out
            assert tierd.partition("t")["copied_to"] == before["copied_to"], "nothing was rolled or copied"
        done = run_command(tierd, "copy", "--roll", "--wait")
        assert done.out.replace("uploaded", "would be uploaded") in planned.out
        assert tierd.stop() == 0


def test_hanging_transaction_is_reported_with_exit_code_3(tmp_path: Path, run_command: RunCommand) -> None:
    """Of two adopted partitions, only one is pinned by an open transaction."""
    for name in ("hanging-0", "txn-0"):
        shutil.copytree(golden("kafka") / "final" / name, tmp_path / "data" / name)
    shutil.copy(golden("kafka") / "final" / "meta.properties", tmp_path / "data")
    with running(tmp_path / "data", f"file:{tmp_path / 'bucket'}") as tierd:
        done = tierd.run_command("copy", "--wait", "--roll", expect=3)
        assert "not uploaded: hanging-0: " in done.stderr
        assert "transaction" in done.stderr
        assert "txn-0" not in done.stderr
        left = json.loads(run_command(tierd, "copy", "--wait", "--json", code=3).out)["left"]
        assert [(item["topic"], item["partition"], item["reason"]) for item in left] == [("hanging", 0, "pinned")]
        run_command(tierd, "evict")
        rows = {topic: tierd.partition(topic) for topic in ("hanging", "txn")}
        assert rows["txn"]["local_start"] == rows["txn"]["log_end"] == rows["txn"]["copied_to"]
        assert rows["hanging"]["local_start"] == (rows["hanging"]["copied_to"] or 0) < rows["hanging"]["log_end"]


def test_usage_errors_exit_with_2(tmp_path: Path, capsys: pytest.CaptureFixture[str], run_command: RunCommand) -> None:
    """A wrong directory is a one-line usage error, like a wrong argument."""
    daemon = Daemon(tmp_path / "data")
    assert "does not exist" in run_command(daemon, "copy", code=2).err
    for args in (["copy", "--timeout", "1"], ["evict", "--wait"], ["copy", "--wait", "--timeout", "soon"], ["copi"]):
        result = run_command(daemon, *args, code=2)
        assert result.out == ""
        assert len(result.err.splitlines()) == 1, result.err
    with running(tmp_path / "data") as tierd:
        assert "--remote" in run_command(tierd, "copy", code=2).err
