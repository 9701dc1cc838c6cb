"""What the reading commands say about the incomplete archive of a mirror, with tierd's own broker as the source."""

import json
import shutil
import time

import pytest
from confluent_kafka import Producer, TopicPartition

from kit.builders.watch_archive import START_MS, WatchArchive
from kit.clients import transactions
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.harnesses.replay import WAIT_S, Target
from kit.servers.daemon import WITHOUT_WAL, Daemon
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.cli.common.control_client import send_request
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.remote.format.heads import Gap

pytestmark = pytest.mark.e2e


@pytest.fixture
def source(tmp_path, start):
    return Target(start(Daemon(tmp_path / "source", extra=transactions.SMALL)).address)


@pytest.fixture
def mirror(tmp_path, source):
    return MirrorDaemon(tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", bootstrap=source.address, warm=True)


@pytest.fixture
def run(capsys, tmp_path):
    return lambda *words: tierd(capsys, *words, "--remote", f"file:{tmp_path / 'bucket'}")


def now_ms():
    return time.time_ns() // 1_000_000


def produce(cluster, topic, count, *, partition=0, times_ms=lambda _: 0, value=b"v"):
    producer = Producer({**cluster.properties, "batch.num.messages": 30})
    for number in range(count):
        producer.produce(topic, value, b"k%d" % number, partition=partition, timestamp=times_ms(number))
    assert producer.flush(WAIT_S) == 0


def expire(cluster, topic, offset):
    next(iter(cluster.admin.delete_records([TopicPartition(topic, 0, offset)]).values())).result(WAIT_S)


def test_client_timestamps_do_not_hide_that_the_first_fetch_is_incomplete(tmp_path, start, source, mirror, run):
    source.create("t")
    times_ms = [now_ms() + HOUR_MS // 2 if number % 15 == 0 else now_ms() - 6 * DAY_MS for number in range(6000)]
    produce(source, "t", len(times_ms), times_ms=times_ms.__getitem__, value=b"v" * 5000)
    slow = ("mirror.fetch.bytes.per.second=200000", "tierd.archive.max.age.ms=1000")
    mirror.extra = [word for setting in slow for word in ("--set", setting)]
    start(mirror)
    daemon_ops.until("a segment is uploaded", lambda: bool(daemon_ops.bases(tmp_path / "bucket", "t")))
    mirror.kill()
    read = run("cat", "t", "--until", "1d", "-f", "%o\\n")
    assert 0 < read.out.count("\n") < 5600
    assert (read.code, "the archive of t-0 ends at an unknown time" in read.err) == (0, True)
    exported = run("export", "t", "--until", "1d", "--format=jsonl", "--to", tmp_path / "out", "--json")
    assert [note["kind"] for note in json.loads(exported.out)["not_covered"]] == ["archive_end"]

    mirror.extra = ()
    daemon_ops.copy(start(mirror), roll=True)
    read = run("cat", "t", "--until", "1d", "-f", "%o\\n")
    assert (read.out.count("\n"), read.err) == (5600, "")


def test_replay_passes_a_gap_once_it_is_accepted(tmp_path, start, source, mirror, run, capsys):
    source.create("t")
    produce(source, "t", 20)
    daemon_ops.copy(start(mirror), roll=True)
    mirror.stop()
    produce(source, "t", 50)
    expire(source, "t", 70)
    produce(source, "t", 200)
    with source.consumer("app") as consumer:
        consumer.commit(offsets=[TopicPartition("t", 0, 100)], asynchronous=False)
    send_request(start(mirror).control, "copy", wait=True, roll=True)
    target = Target(start(Daemon(tmp_path / "target", extra=transactions.SMALL)).address)
    replay = "replay", "t", "--groups", "--consistent", "--bootstrap", target.address, "--json"
    stopped = run(*replay)
    assert (stopped.code, json.loads(stopped.out)["records"], target.committed("app", "t")) == (1, 20, {})

    assert tierd(capsys, "gaps", "accept", "t-0", "--why", "outage", *mirror.location_args).code == 0
    for records in (200, 0):
        passed = run(*replay)
        report = json.loads(passed.out)
        assert (passed.code, report["complete"], report["records"]) == (0, True, records)
        assert [(row["start"], row["stop"], row["is_accepted"]) for row in report["missing"]] == [(20, 70, True)]
        assert "note: t-0: cannot read offsets 20 to 69: the loss has been accepted" in passed.err
        assert report["consistent"]["limits"] == ["offsets are missing in t-0"]
    received = target.read("t")[0]
    assert (len(received), target.committed("app", "t")) == (220, {0: received[50].offset})
    exported = run("export", "t", "--format=jsonl", "--to", tmp_path / "out", "--json")
    assert (exported.code, json.loads(exported.out)["records"]) == (1, 220)
    assert run("cat", "t").code == 1


@pytest.mark.parametrize("mode", ["mirror", "own"])
def test_deleted_objects_of_a_partition_or_topic_are_reported(tmp_path, start, source, mirror, run, mode):
    bucket = tmp_path / "bucket"
    writer = mirror if mode == "mirror" else Daemon(tmp_path / "own", mirror.remote, extra=transactions.SMALL)
    writer.extra = [*writer.extra, WITHOUT_WAL]
    start(writer)
    cluster = source if mode == "mirror" else Target(writer.address)
    for topic, partitions in (("gone", 1), ("half", 3), ("empty", 1)):
        cluster.create(topic, partitions)
    for topic, partition in (("gone", 0), ("half", 0), ("half", 1)):
        produce(cluster, topic, 10, partition=partition)
    daemon_ops.copy(writer, roll=True)
    writer.stop()
    assert json.loads(run("verify", "--deep", "--json").out)["verdict"] == "OK"

    for path in (*bucket.glob("gone-*"), *bucket.glob("tierd/partitions/gone-*"), *bucket.glob("half-*/1")):
        shutil.rmtree(path)
    for path in (*bucket.glob("tierd/topics/gone-*"), *bucket.glob("tierd/partitions/half-*/1.json")):
        path.unlink()
    verified = run("verify", "--deep", "--json")
    failed = [row for row in json.loads(verified.out)["partitions"] if row["verdict"] == "FAILURE"]
    assert (verified.code, [(row["topic"], row["partition"]) for row in failed]) == (1, [("gone", 0), ("half", 1)])
    assert run("restore", "--to", tmp_path / "plain").code == 1
    restored = run("restore", "--no-consistent", "--to", tmp_path / "restored")
    assert (restored.code, "were not archived" in restored.out) == (1, False)
    assert [line.partition(": no")[0] for line in restored.out.splitlines() if ": LOST: offsets" in line] == [
        "gone-0: LOST: offsets 0 to 9",
        "half-1: LOST: offsets 0 to 9",
    ]
    destination = "--topic-prefix=copy.", "--bootstrap", source.address
    replayed = run("replay", "--all", "--no-consistent", *destination, "--dry-run", "--json")
    missing = [(row["topic"], row["start"]) for item in json.loads(replayed.out)["topics"] for row in item["missing"]]
    assert (replayed.code, missing) == (1, [("gone", 0), ("half", 0)])
    assert [run("cat", topic).code for topic in ("gone", "half", "empty")] == [1, 1, 0]
    assert run("cat", "gone", "--from-offset", "10").code == 1
    assert run("restore", "--to", tmp_path / "cut", "--until", now_ms()).code == 1
    problems = json.loads(run("status", "--json").out)["problems"]
    assert [(row["topic"], row["kind"]) for row in problems] == [("gone", "lost in bucket"), ("half", "lost in bucket")]


def test_replay_judges_a_passed_gap_again_in_each_run(tmp_path, source, capsys):
    archive = WatchArchive(tmp_path / "bucket")
    log = archive.add_topic("t", config={"cleanup.policy": "compact"})
    for _ in range(4):
        log.data(START_MS, 10)
    log.upload(archive.store, (10, 20), (30, 40))
    archive.put_unverified(log, 35, 36)
    gaps = (Gap(start=20, stop=30, reason=""),)

    def replay(target, *words, log_start=10, **head):
        archive.put_head(log, log_start=log_start, **head)
        where = "--to-topic", target, "--bootstrap", source.address, "--remote", archive.url
        return tierd(capsys, "replay", "t", "--json", *where, *words)

    assert replay("skipped", "--skip-missing").code == 1
    assert replay("skipped", gaps=gaps).code == 0

    passed = replay("passed", gaps=gaps)
    assert (passed.code, [row["start"] for row in json.loads(passed.out)["unverified"]]) == (0, [35])
    assert "note: t-0: offsets 35 to 35 are unverified" in passed.err
    assert "WARNING: topic t is compacted, but the archive of t-0 starts at offset 10" in passed.err
    assert replay("passed", log_start=30).code == 0
    log.upload(archive.store, (20, 30))
    filled = replay("passed")
    assert (filled.code, "offsets 20 to 29: the gap has been filled since" in filled.err) == (1, True)


@pytest.mark.full
def test_compaction_before_the_first_fetch_is_no_warning(tmp_path, start, mirror, run):
    compacting = start(Daemon(tmp_path / "compacting", extra=("--set", "log.cleaner.backoff.ms=100")))
    source = Target(compacting.address)
    source.create("t", config={"cleanup.policy": "compact", "segment.ms": "100", "min.cleanable.dirty.ratio": "0"})

    def is_compacted():
        produce(source, "t", 10)
        return source.read("t")[0][0].offset > 0

    daemon_ops.until("the source has compacted the topic", is_compacted)
    mirror.bootstrap = compacting.address
    daemon_ops.copy(start(mirror), roll=True)
    for words in ((), ("--deep",)):
        report = json.loads(run("verify", "--json", *words).out)
        assert (report["verdict"], report["partitions"][0]["ranges"][0]["kinds"]) == ("OK", ["compacted"])


@pytest.mark.full
def test_restore_warns_after_retention_of_a_compacted_topic(tmp_path, start, source, mirror, run):
    source.create("t", config={"cleanup.policy": "compact"})
    produce(source, "t", 100, times_ms=lambda _: now_ms() - 90 * DAY_MS)
    mirror.extra = ("--set", "topics.t.retention.ms=30d", "--set", "log.retention.check.interval.ms=200")
    daemon_ops.copy(start(mirror), roll=True)
    daemon_ops.until("the keys have expired", lambda: mirror.partition("t")["log_start"] == 100)
    produce(source, "t", 5)
    daemon_ops.copy(mirror, roll=True)
    restored = run("restore", "--consistent", "--to", tmp_path / "restored")
    assert (restored.code, "WARNING: topic t is compacted, but the archive of t-0 starts" in restored.err) == (0, True)
