"""The life of a mirror, with tierd's own broker as the source: archiving, loss of its disk, and promotion."""

import json
import shutil
from dataclasses import replace

import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from kit.checkers.marker_search import search_files
from kit.clients import traffic, transactions
from kit.harnesses import bucket, daemon_ops
from kit.harnesses.cli import tierd
from kit.servers.daemon import Daemon, StartupFailed
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.cli.common.control_client import send_request

pytestmark = pytest.mark.e2e


@pytest.fixture
def source(tmp_path, start):
    return start(Daemon(tmp_path / "source", extra=transactions.SMALL))


@pytest.fixture
def mirror(tmp_path, source):
    return MirrorDaemon(tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", bootstrap=source.address, warm=True)


def refusal(daemon):
    return daemon_ops.expect_startup_refused(daemon).splitlines()[-1]


@pytest.mark.full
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


@pytest.mark.full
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
    daemon_ops.copy(start(mirror), roll=True)
    first.begin_transaction()
    first.produce("t", b"undecided")
    first.flush(transactions.WAIT_S)
    second.begin_transaction()
    second.produce("t", b"open")
    second.flush(transactions.WAIT_S)
    first.commit_transaction(transactions.WAIT_S)  # its marker is behind the last stable offset
    traffic.group_confluent(source.address, "t", "app", 1)  # after the cut, which the open transaction holds back
    send_request(mirror.control, "copy", wait=True, roll=True)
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
    daemon_ops.until("all is stable", lambda: promoted.partition("t")["last_stable"] == 5)
    assert transactions.read(promoted.address, "t") == [(0, 0, b"one"), (0, 1, b"two"), (0, 3, b"after")]
    (displaced,) = (name for name in daemon_ops.topics(promoted) if name.startswith("t.displaced-"))
    assert "undecided" in tierd(capsys, "cat", displaced, "--isolation=read_uncommitted", "--remote", mirror.remote).out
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
    assert search_files(tmp_path / "bucket", marker=b"undecided")
    assert tierd(capsys, "erase", "t", "--yes", *promoted.location_args).code == 0
    assert search_files(tmp_path / "bucket", promoted.data, promoted.control.parent, marker=b"undecided") == []


def crashing_in(daemon, module, function):
    code = (
        f"import os, sys, tierd.__main__, {module} as module; module.{function} = lambda *_: os._exit(9); "
        "sys.exit(tierd.__main__.main())"
    )
    return replace(daemon, program=("-c", code), warm=False)


@pytest.mark.full
def test_interrupted_promotion_from_the_bucket_alone_replaces_the_snapshots(tmp_path, start, source, mirror, capsys):
    daemon_ops.create(source, "t", max_message_bytes="2000000", retention_ms="86400000")
    sent = daemon_ops.fill(source, "t", 1)
    for group in ("kept", "deleted"):
        traffic.group_confluent(source.address, "t", group, 5)
    daemon_ops.copy(start(mirror), roll=True)
    source.kill()
    mirror.kill()

    new = replace(mirror, data=tmp_path / "new", address="")
    promoted = new.promoted("--recover", "--take-over")
    for step in (("startup.promotion", "restore_archived_groups"), ("registry_state", "complete_promotion")):
        with pytest.raises(StartupFailed, match="exit 9"):
            crashing_in(promoted, f"tierd.daemon.{step[0]}", step[1]).start()
        assert "promotion of" in refusal(new)
    start(promoted)
    described = send_request(promoted.control, "describe topic", name="t", kafka=False).result
    assert (described["adopted"], described["overrides"]) == (False, {"max.message.bytes": "2000000"})
    assert traffic.committed_confluent(promoted.address, "t", "deleted") == 5
    daemon_ops.read_back(promoted, "t", sent + daemon_ops.fill(promoted, "t", 1, start=len(sent)))

    admin = AdminClient({"bootstrap.servers": promoted.address})
    admin.delete_consumer_groups(["deleted"])["deleted"].result(60)
    assert tierd(capsys, "topics", "alter", "t", "--reset", "max.message.bytes", *new.location_args).code == 0
    daemon_ops.copy(promoted, roll=True)
    promoted.kill()
    listed = tierd(capsys, "groups", "--remote", mirror.remote).out
    assert ("kept" in listed, "deleted" in listed) == (True, False)
    again = start(Daemon(tmp_path / "again", mirror.remote, extra=("--recover", "--take-over", *transactions.SMALL)))
    assert send_request(again.control, "describe topic", name="t", kafka=False).result["overrides"] == {}
    assert traffic.committed_confluent(again.address, "t", "deleted") < 0


@pytest.mark.full
@pytest.mark.s3
def test_starts_without_the_source_and_the_bucket(tmp_path, start, source, weed_server, s3_link):
    daemon_ops.create(source, "t")
    sent = daemon_ops.fill(source, "t", 1)
    assert source.stop() == 0
    s3_link.cut()
    remote = bucket.in_s3(weed_server, "mirror")
    sets = ("--set", f"remote.s3.endpoint={s3_link.endpoint}", "--set", "remote.s3.region=us-east-1")
    mirror = start(MirrorDaemon(tmp_path / "mirror", remote.url, extra=sets, env=remote.env, bootstrap=source.address))
    assert mirror.status()["claim"] == "pending"
    start(source)
    daemon_ops.until("asked", lambda: "cannot record the source" in (mirror.status()["source"]["error"] or ""))
    s3_link.restore()
    daemon_ops.until("uploaded", lambda: send_request(mirror.control, "copy", wait=True, roll=True).exit == 0)
    assert mirror.partition("t")["copied_to"] == len(sent)

    assert mirror.stop() == 0
    s3_link.cut()
    with pytest.raises(StartupFailed, match="cannot promote"):
        mirror.promoted().start()
    later = daemon_ops.fill(source, "t", 1, start=len(sent))
    start(mirror)
    daemon_ops.until("fetched during the outage", lambda: mirror.partition("t")["log_end"] == len(sent + later))
    daemon_ops.read_back(mirror, "t", later)


def test_topics_show_the_cleanup_policy_of_the_source(tmp_path, start, capsys):
    source = start(Daemon(tmp_path / "source"))
    daemon_ops.create(source, "table", cleanup_policy="compact")
    mirror = start(MirrorDaemon(tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", bootstrap=source.address))
    daemon_ops.until("the topic is fetched", lambda: "table" in [row["topic"] for row in mirror.status()["partitions"]])
    daemon_ops.copy(mirror, roll=True)

    def run(*words):
        return [line.split() for line in tierd(capsys, "topics", *words, *mirror.location_args).out.splitlines()]

    def check():
        described = run("describe", "table")
        assert [words[1] for words in described if words[0] == "cleanup.policy"] == ["compact"], described
        assert run("list")[1][:4] == ["table", "1", "compact", "unlimited"]

    check()
    mirror.stop()
    check()
    (tmp_path / "bucket").rename(tmp_path / "unmounted")
    assert run("list")[1][:3] == ["table", "1", "unknown"]


def test_promotion_keeps_the_archived_history_until_its_topic_is_named(tmp_path, start, source, mirror, capsys):
    def compact(daemon, *topic):
        daemon_ops.copy(daemon, roll=True)
        rows = json.loads(tierd(capsys, "compact", *topic, "--json", *daemon.location_args).out)["partitions"]
        kept = [(item["start"], item["stop"], item["reason"]) for row in rows for item in row["not_rewritten"]]
        read = tierd(capsys, "cat", "table", "--remote", mirror.remote, "--json")
        return kept, [json.loads(line)["offset"] for line in read.out.splitlines()]

    def update(daemon):
        producer = Producer({"bootstrap.servers": daemon.address})
        for _ in range(3):
            producer.produce("table", key=b"key", value=b"value")
        assert producer.flush(transactions.WAIT_S) == 0

    daemon_ops.create(source, "table", cleanup_policy="compact")
    update(source)
    assert compact(start(mirror), "table") == ([(0, 3, "backup")], [0, 1, 2])
    mirror.stop()
    promoted = start(mirror.promoted())
    update(promoted)
    assert compact(promoted) == ([(0, 3, "history")], [0, 1, 2, 5])
    promoted.stop()
    (cut_record,) = (tmp_path / "bucket" / "tierd").glob("cut*")
    cut_record.write_bytes(b"corrupt")
    assert compact(start(promoted)) == ([(0, 3, "history")], [0, 1, 2, 5])
    assert compact(promoted, "table") == ([], [5])
