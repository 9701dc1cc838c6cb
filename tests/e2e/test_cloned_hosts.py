"""Cloned or restored data and state directories never fork the history in the bucket."""

import shutil
from pathlib import Path

import pytest

from e2e.disks import connect
from kit.clients import traffic
from kit.fault_injection.tcp_proxy import TcpProxy
from kit.harnesses import bucket, daemon_ops
from kit.servers.daemon import Daemon, running
from kit.servers.seaweedfs import SeaweedServer

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

SMALL = ("--set", "segment.bytes=1MiB", "--set", "local.retention.ms=-1", "--set", "remote.s3.region=us-east-1")


def at(endpoint: str) -> tuple[str, ...]:
    return (*SMALL, "--set", f"remote.s3.endpoint={endpoint}")


def test_clone_started_during_an_outage_is_fenced(
    tmp_path: Path, weed_server: SeaweedServer, s3_link: TcpProxy
) -> None:
    remote_bucket = bucket.in_s3(weed_server, "copied-host")
    with running(tmp_path / "data", remote_bucket.url, *at(weed_server.endpoint), env=remote_bucket.env) as tierd:
        sent = daemon_ops.fill(tierd, "t", 3)
        daemon_ops.copy(tierd, roll=True)
        sent += daemon_ops.fill(tierd, "t", 1, start=len(sent))
        assert tierd.stop() == 0
        for name in ("data", "data.tierd"):
            shutil.copytree(tmp_path / name, tmp_path / "copy" / name)
        s3_link.cut()
        copy = Daemon(tmp_path / "copy" / "data", remote_bucket.url, None, at(s3_link.endpoint), remote_bucket.env)
        tierd.start()
        try:
            copy.start()
            assert copy.status()["claim"] == "pending"
            divergent = traffic.stream("strange", len(sent), len(sent) + 20, daemon_ops.RECORD_BYTES)
            traffic.produce_confluent(copy.address, "t", divergent)
            assert copy.partition("t")["waiting"]["reason"] == "claim"
            s3_link.restore()
            daemon_ops.until("the clone is fenced", lambda: copy.status()["claim"] == "lost")
            assert "fenced: another instance has claimed the bucket; closing listeners" in copy.log.read_text()
            with pytest.raises(ConnectionRefusedError):
                connect(copy)
            result = copy.run_command("copy", "--wait", "--roll", expect=5)
            assert "claimed by" in result.stderr
            copy.run_command("evict", expect=5)
            assert copy.partition("t")["local_start"] == 0
            assert copy.stop() == 0
        finally:
            copy.kill()
        sent += daemon_ops.fill(tierd, "t", 1, start=len(sent))
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        assert tierd.status()["claim"] == "held"
        row = tierd.partition("t")
        assert row["local_start"] == row["copied_to"] == row["log_end"] == len(sent)
        daemon_ops.read_back(tierd, "t", sent)
        committed = bucket.ranges(daemon_ops.state_dir_of(tierd), "t")
        assert [base for base, _ in committed] == [0, *(stop for _, stop in committed[:-1])]
        manifests = [key for key in remote_bucket.objects() if key.endswith(".rsm-manifest")]
        assert len(manifests) == len(committed), "one object for each range"
        assert bucket.find_orphans(remote_bucket, daemon_ops.state_dir_of(tierd)) == []


def test_stale_state_directory_catches_up_with_the_bucket(tmp_path: Path) -> None:
    folder = tmp_path / "bucket"
    quick = ("--set", "log.retention.check.interval.ms=200", "--set", "remote.head.interval.ms=200")
    with running(tmp_path / "data", f"file:{folder}", *SMALL, *quick) as tierd:
        sent = {name: daemon_ops.fill(tierd, name, 2) for name in ("old", "gone", "short")}
        daemon_ops.copy(tierd, roll=True)
        assert tierd.stop() == 0
        backup = shutil.copytree(tmp_path / "data.tierd", tmp_path / "backup")

        tierd.start()
        sent["new"] = daemon_ops.fill(tierd, "new", 2)
        sent["old"] += daemon_ops.fill(tierd, "old", 2, start=len(sent["old"]))
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.evict(tierd)
        daemon_ops.delete(tierd, "gone")
        daemon_ops.alter(tierd, "short", retention_bytes="1048576")
        log_start = daemon_ops.until("retention", lambda: tierd.partition("short")["log_start"] or None)
        sent["old"] += daemon_ops.fill(tierd, "old", 1, start=len(sent["old"]))
        before = {name: tierd.partition(name) for name in ("old", "new", "short")}
        daemon_ops.until("the tombstone", lambda: any(_deleted(folder, "gone")))
        daemon_ops.until("the head", lambda: daemon_ops.head(folder, "short").get("log_start") == log_start)
        assert tierd.stop() == 0

        shutil.rmtree(tmp_path / "data.tierd")
        backup.rename(tmp_path / "data.tierd")
        tierd.start()
        assert tierd.status()["claim"] == "held"
        for name in ("old", "new", "short"):
            same = ("log_start", "local_start", "log_end", "remote_bytes")
            row = tierd.partition(name)
            assert {k: row[k] for k in same} == {k: before[name][k] for k in same}, name
        daemon_ops.read_back(tierd, "old", sent["old"])
        daemon_ops.read_back(tierd, "new", sent["new"])
        daemon_ops.read_back(tierd, "short", sent["short"][log_start:])
        assert "gone" not in daemon_ops.topics(tierd), "its tombstone is in the bucket"
        more = daemon_ops.fill(tierd, "old", 1, start=len(sent["old"]))
        daemon_ops.copy(tierd, roll=True)
        daemon_ops.read_back(tierd, "old", sent["old"] + more)
        committed = bucket.ranges(daemon_ops.state_dir_of(tierd), "old")
        assert [base for base, _ in committed] == [0, *(stop for _, stop in committed[:-1])]
        assert tierd.stop() == 0


def _deleted(folder: Path, topic: str) -> list[bool]:
    return [b'"deleted_ms":null' not in path.read_bytes() for path in folder.glob(f"tierd/topics/{topic}-*.json")]
