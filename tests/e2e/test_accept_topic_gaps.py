"""`tierd gaps accept` with the name of a topic."""

import json
import shutil
from contextlib import ExitStack

import pytest
from confluent_kafka import Producer

from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import WITHOUT_WAL, Daemon, running
from kit.servers.mirror_daemon import MirrorDaemon

pytestmark = pytest.mark.e2e


def accept(capsys, daemon, *words):
    result = tierd(capsys, "gaps", "accept", *words, "--why", "deleted", "--json", *daemon.location_args)
    assert result.code == 0, result
    return [(row["topic"], row["partition"]) for row in json.loads(result.out)]


def list_open(capsys, daemon):
    rows = json.loads(tierd(capsys, "gaps", "list", "--json", *daemon.location_args).out)
    return sorted((row["topic"], row["partition"]) for row in rows if not row["accepted"])


def test_name_is_a_topic_unless_that_partition_exists(tmp_path, capsys):
    bucket, names = tmp_path / "bucket", ("logs", "logs-1", "logs-7")
    with running(tmp_path / "data", f"file:{bucket}", "--set", "num.partitions=2", WITHOUT_WAL) as daemon:
        producer = Producer({"bootstrap.servers": daemon.address})
        for name in names:
            assert tierd(capsys, "topics", "create", name, *daemon.location_args).code == 0
            for partition in (0, 1):
                producer.produce(name, b"value", partition=partition)
        assert producer.flush(60) == 0
        daemon_ops.copy(daemon, roll=True)
        daemon_ops.evict(daemon)
        for folder in bucket.glob("logs-*"):
            shutil.rmtree(folder)
        assert tierd(capsys, "copy", "--wait", *daemon.location_args).code != 0

        assert accept(capsys, daemon, "logs-7", "--dry-run") == [("logs-7", 0), ("logs-7", 1)]
        assert len(list_open(capsys, daemon)) == 6
        assert accept(capsys, daemon, "logs-7") == [("logs-7", 0), ("logs-7", 1)]
        assert accept(capsys, daemon, "logs-1") == [("logs", 1)]
        assert accept(capsys, daemon, "logs") == [("logs", 0)]
        assert accept(capsys, daemon, "logs") == [("logs", 0), ("logs", 1)], "it can be repeated"
        assert list_open(capsys, daemon) == [("logs-1", 0), ("logs-1", 1)]
        assert tierd(capsys, "gaps", "accept", "other", "--why", "w", *daemon.location_args).code == 2


def test_topic_includes_all_retired_histories(tmp_path, capsys):
    with ExitStack() as stack:
        source = Daemon(tmp_path / "source", warm=True)
        stack.callback(source.kill)
        slow, remote = ("--set", "mirror.fetch.bytes.per.second=1024"), f"file:{tmp_path / 'bucket'}"
        mirror = MirrorDaemon(tmp_path / "mirror", remote, extra=slow, bootstrap=source.start().address, warm=True)
        stack.callback(mirror.kill)
        for size_mib in (2, 3):
            daemon_ops.create(source, "day-7")
            daemon_ops.fill(source, "day-7", size_mib)
            mirror.start()
            daemon_ops.until("it is fetched", lambda: any(row["log_end"] for row in mirror.status()["partitions"]))
            daemon_ops.delete(source, "day-7")
            daemon_ops.until("the topic is retired", lambda: "day-7" not in daemon_ops.topics(mirror))
            mirror.stop()
        assert list_open(capsys, mirror.start()) == [("day-7", 0)] * 2
        copied = json.loads(mirror.run_command("copy", "--wait", "--json", expect=3).stdout)
        assert [(row["topic"], row["reason"]) for row in copied["left"]] == [("day-7", "lost")] * 2
        assert accept(capsys, mirror, "day-7") == [("day-7", 0)] * 2
        mirror.run_command("copy", "--wait")
        assert list_open(capsys, mirror) == []
        daemon_ops.until("the health is ok", lambda: mirror.status()["health"]["status"] == "ok")
        assert tierd(capsys, "verify", "--remote", remote).code == 0
