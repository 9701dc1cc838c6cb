"""The life of a mirror, with tierd's own broker as the source: archiving, loss of its disk, and promotion."""

import json
import shutil
from contextlib import ExitStack
from dataclasses import replace

import pytest

from kit.clients import traffic, transactions
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import Daemon
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.cli.common.control_client import send_request

pytestmark = pytest.mark.e2e


@pytest.fixture
def start():
    """Starts a daemon, and kills it after the test."""
    with ExitStack() as stack:

        def start_daemon(daemon):
            stack.callback(daemon.kill)
            daemon.warm = True
            return daemon.start()

        yield start_daemon


@pytest.fixture
def source(tmp_path, start):
    return start(Daemon(tmp_path / "source", extra=transactions.SMALL))


@pytest.fixture
def mirror(tmp_path, source):
    return MirrorDaemon(tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", bootstrap=source.address, warm=True)


def refusal(daemon):
    return daemon_ops.expect_startup_refused(daemon).splitlines()[-1]


def test_archives_serves_and_continues_after_the_loss_of_its_disk(tmp_path, start, source, mirror, capsys):
    daemon_ops.create(source, "t")
    daemon_ops.create(source, "tmp-1")
    sent = daemon_ops.fill(source, "t", 1)
    mirror.extra = ("--set", "mirror.topics.exclude=tmp-*")
    daemon_ops.copy(start(mirror), roll=True)
    assert mirror.partition("t")["copied_to"] == len(sent)
    assert ("tmp-1", "excluded") in {(row["topic"], row["reason"]) for row in mirror.status()["excluded_topics"]}
    daemon_ops.evict(mirror)
    daemon_ops.read_back(mirror, "t", sent)
    assert traffic.produce_one(mirror.address, "t") is not None
    assert "belong to Kafka" in tierd(capsys, "topics", "delete", "t", "--yes", *mirror.location_args).err

    assert tierd(capsys, "erase", "t", "--yes", *mirror.location_args).code == 0
    mirror.kill()
    later = daemon_ops.fill(source, "t", 1, start=len(sent))
    new = replace(mirror, data=tmp_path / "new", address="")
    start(replace(new, extra=(*new.extra, "--recover", "--take-over")))
    daemon_ops.copy(new, roll=True)
    assert daemon_ops.bases(tmp_path / "bucket", "t") == [len(sent)]
    assert daemon_ops.head(tmp_path / "bucket", "t")["gaps"] == []
    read = tierd(capsys, "cat", "t", "--remote", mirror.remote, "--json")
    assert [json.loads(line)["offset"] for line in read.out.splitlines()] == [record.offset for record in later]


def test_copy_fails_without_the_source_and_another_cluster_is_refused(tmp_path, start, source, mirror):
    daemon_ops.create(source, "t")
    sent = daemon_ops.fill(source, "t", 1)
    start(mirror)
    daemon_ops.until("fetched", lambda: any(row["log_end"] == len(sent) for row in mirror.status()["partitions"]))
    source.kill()
    reply = send_request(mirror.control, "copy", wait=True, roll=True)
    assert reply.result["outcome"] == "unavailable"
    assert mirror.partition("t")["copied_to"] == len(sent)

    other = start(Daemon(tmp_path / "other", address=source.address))
    daemon_ops.create(other, "foreign")
    recovered = replace(mirror, data=tmp_path / "new", address="", extra=("--recover", "--take-over"))
    for daemon in (mirror, recovered):
        if daemon is recovered:
            start(daemon)
        daemon_ops.until(
            "refused", lambda d=daemon: "belongs to Kafka cluster" in (d.status()["source"]["error"] or "")
        )
        assert send_request(daemon.control, "copy", wait=True, roll=True).exit != 0
        assert daemon_ops.topics(daemon) == {"t"}


def test_promotion_continues_without_the_source(tmp_path, start, source, mirror, capsys):
    daemon_ops.create(source, "t", retention_ms="86400000", max_message_bytes="2000000")
    daemon_ops.create(source, "table", cleanup_policy="compact")
    first, second = (transactions.producer(source.address, name) for name in ("first", "second"))
    transactions.write(first, "t", [b"one", b"two"], commit=True)
    traffic.group_confluent(source.address, "t", "app", 1)
    first.begin_transaction()
    first.produce("t", b"undecided")
    first.flush(transactions.WAIT_S)
    second.begin_transaction()
    second.produce("t", b"open")
    second.flush(transactions.WAIT_S)
    first.commit_transaction(transactions.WAIT_S)  # its marker is behind the last stable offset
    send_request(start(mirror).control, "copy", wait=True, roll=True)
    assert mirror.partition("t")["log_end"] == 4
    source.kill()
    mirror.kill()

    own = Daemon(mirror.data, mirror.remote, extra=transactions.SMALL, warm=True)
    assert "--promote" in refusal(own)
    assert "data directory of a mirror" in refusal(replace(own, state=tmp_path / "other state"))
    elsewhere = replace(own, data=tmp_path / "elsewhere", extra=("--recover", "--take-over"))
    assert "claimed by a mirror" in refusal(elsewhere)
    shutil.move(tmp_path / "bucket", tmp_path / "unmounted")
    assert "holds no archive" in refusal(mirror.promoted())
    shutil.move(tmp_path / "unmounted", tmp_path / "bucket")

    promoted = start(mirror.promoted(*transactions.SMALL))
    assert traffic.committed_confluent(promoted.address, "t", "app") == 1
    transactions.write(transactions.producer(promoted.address, "second"), "t", [b"after"], commit=True)
    daemon_ops.until("all is stable", lambda: promoted.partition("t")["last_stable"] == 7)
    assert transactions.read(promoted.address, "t") == [(0, 0, b"one"), (0, 1, b"two"), (0, 5, b"after")]
    overrides = {
        name: send_request(promoted.control, "describe topic", name=name, kafka=False).result["overrides"]
        for name in ("t", "table")
    }
    assert overrides == {"t": {"max.message.bytes": "2000000"}, "table": {"cleanup.policy": "compact"}}
    traffic.group_confluent(promoted.address, "t", "app", 1)
    daemon_ops.copy(promoted, roll=True)
    assert promoted.stop() == 0

    assert "it was promoted" in refusal(mirror)
    assert "in own mode" in refusal(replace(mirror, data=tmp_path / "new", extra=("--recover", "--take-over")))
    assert traffic.committed_confluent(start(promoted).address, "t", "app") == 2
    assert tierd(capsys, "verify", "--remote", mirror.remote).code == 0
