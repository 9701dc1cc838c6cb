"""The procedures of docs/operate/retention.md for a wrong limit, with a daemon on a versioned MinIO bucket."""

import re
import subprocess
import time
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient

from kit.clients import traffic
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_s3
from kit.harnesses.cli import tierd
from kit.servers.daemon import running
from kit.servers.seaweedfs import options
from tierd.config.topic_settings import DAY_MS
from tierd.remote.format.heads import HEAD
from tierd.remote.stores.s3.client import make_client

pytestmark = [pytest.mark.e2e, pytest.mark.s3]

MANUAL = Path(__file__).parents[2] / "docs/operate/retention.md"
FAST = ("remote.head.interval.ms=100", "log.retention.check.interval.ms=100")
NO_DELAY = "tierd.delete.delay.ms=0"
HOLE = "expired before"


class Archive:
    def __init__(self, root, bucket, capsys):
        self.root, self.bucket, self.capsys = root, bucket, capsys

    def serve(self, *settings):
        words = [word for setting in (*FAST, *settings) for word in ("--set", setting)]
        return running(self.root / "data", self.bucket.url, *self.bucket.set_args, *words, env=self.bucket.env)

    def run(self, *words):
        result = tierd(self.capsys, *words, "--remote", self.bucket.url, *self.bucket.set_args)
        reads_hole = words[0] in ("cat", "export") and "--include-deleted" in words
        assert result.code == int(reads_hole), result.out[-1000:] + result.err
        return result

    def count_records(self):
        return len(self.run("cat", "t", "--include-deleted", "--json").out.splitlines())

    @property
    def head(self):
        (key,) = self.bucket.glob("tierd/partitions/t-*/0.json")
        return HEAD.get(self.bucket.bucket.store, key)[0]


def test_wrong_limit_is_taken_back(tmp_path, capsys, monkeypatch, minio_server, rclone):
    name = "wrong-retention"
    bucket = in_s3(minio_server, name)
    archive = Archive(tmp_path, bucket, capsys)
    with closing(make_client(options(minio_server.endpoint))) as client:
        client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})
    for variable, value in bucket.env.items():
        monkeypatch.setenv(variable, value)
    now_ms = time.time_ns() // 1_000_000
    old = [replace(message, timestamp_ms=now_ms - 3 * DAY_MS) for message in traffic.stream("t", 0, 310, 100)]
    new = [replace(message, timestamp_ms=now_ms) for message in traffic.stream("t", 310, 315, 100)]

    with archive.serve() as daemon:
        daemon_ops.create(daemon, "t")
        for start in (0, 100, 200):
            traffic.produce_confluent(daemon.address, "t", old[start : start + 100])
            daemon_ops.copy(daemon, roll=True)
    with archive.serve("retention.ms=12m", "remote.log.copy.disable=true", "local.retention.ms=-2") as daemon:
        traffic.produce_confluent(daemon.address, "t", old[300:])
        daemon_ops.until("the expiry", lambda: archive.head.log_start == 310)

    with archive.serve(NO_DELAY) as daemon:  # the deletes are overdue
        daemon_ops.until("the cancellation", lambda: archive.head.kept_from == 0)
        traffic.produce_confluent(daemon.address, "t", new)
        daemon_ops.copy(daemon, roll=True)
        assert (archive.head.log_start, archive.count_records()) == (310, 305)
        assert "no delete pending; left out without --include-deleted" in archive.run("cat", "t").err
        assert "no delete pending" in archive.run("ls", "t").out
        for command in (
            ("export", "t", "--format", "jsonl", "--to", tmp_path / "files"),
            ("restore", "--to", tmp_path / "restored"),
            ("replay", "t", "--bootstrap", daemon.address, "--to-topic", "copy"),
        ):
            result = archive.run(*command, "--include-deleted")
            assert HOLE in result.out + result.err
        replayed = traffic.consume_confluent(daemon.address, "copy", 0, 305)
        assert [message.value for message in replayed] == [message.value for message in (*old[:300], *new)]

        before = datetime.now(UTC).isoformat()
        admin = AdminClient({"bootstrap.servers": daemon.address})
        for future in admin.delete_records([TopicPartition("t", 0, 100)]).values():
            future.result(60)
        daemon_ops.alter(daemon, "t", retention_ms="720000")
        daemon_ops.until("the deletes", lambda: len(bucket.glob("t-*")) == 3 and archive.head.entry_count == 1)
        daemon_ops.alter(daemon, "t", retention_ms="-1")

    recipe = re.search(r"^ *(rclone copy .*)$", MANUAL.read_text(), re.MULTILINE)[1]
    variables = {"TIME": before, "FOLDER": f"{name}/tier/t-{archive.head.topic_id}"}
    subprocess.run(["/bin/sh", "-c", recipe], env=rclone.env | variables, check=True, timeout=120)
    assert archive.count_records() == 205
    assert "the objects of 1 deleted segment are left out" in archive.run("cat", "t", "--include-deleted").err
    with archive.serve(NO_DELAY):
        daemon_ops.until("the adoption", lambda: archive.head.kept_from == 100)
    archive.run("verify", "--deep")
