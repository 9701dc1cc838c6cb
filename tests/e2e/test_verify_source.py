"""`tierd verify --source` for the archive of a mirror, with tierd's own broker as the source."""

import shutil
import threading
import time
from contextlib import ExitStack
from dataclasses import replace

import pytest

from bench import raw_client
from kit.clients import transactions
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.replay import Target
from kit.harnesses.source_check import compare, delete_records, produce
from kit.servers.archive_daemon import tree
from kit.servers.daemon import Daemon
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition
from tierd.checks.source.source_cluster import SourceRange, SourceReader
from tierd.config.topic_settings import DAY_MS
from tierd.kafka_client.admin import create_admin
from tierd.remote.format.node_reports import NODE
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

pytestmark = pytest.mark.e2e

WITHOUT_WAL = ["--set=remote.wal.interval.ms=0"]
"""For tests that delete segments, whose records the write-ahead log would still have."""


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def source(tmp_path, stack):
    (tmp_path / "source").mkdir()
    daemon = Daemon(tmp_path / "source" / "data", extra=transactions.SMALL, warm=True)
    stack.callback(daemon.kill)
    return daemon.start()


@pytest.fixture
def mirror(tmp_path, stack, source):
    daemon = MirrorDaemon(tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", bootstrap=source.address, warm=True)
    stack.callback(daemon.kill)
    return daemon


@pytest.fixture
def check(capsys, mirror, source):
    return lambda *words: compare(capsys, mirror.remote, source.address, *words)


def test_every_state_of_a_healthy_archive(tmp_path, source, mirror, check, capsys):
    cluster, old_ms = Target(source.address), int(time.time() * 1000) - 3 * DAY_MS
    for name in ("orders", "tmp-1", "expiring", "again", "erased"):
        cluster.create(name, 2 if name == "orders" else 1, {"retention.ms": "-1"})
        produce(source.address, name, 10, timestamp=old_ms)
    commit(source.address, "idle", {"orders": 4})
    commit(source.address, "busy", {"orders": 1})
    commit(source.address, "other", {"tmp-1": 1})
    settings = ("mirror.topics.exclude=tmp-*", "topics.expiring.retention.ms=1d", "log.retention.check.interval.ms=100")
    mirror.extra = [f"--set={item}" for item in settings]
    daemon_ops.copy(mirror.start(), roll=True)
    until("the records have expired", lambda: mirror.partition("expiring")["log_start"] == 10)
    mirror.run_command("erase", "erased", "--yes")
    daemon_ops.copy(mirror, roll=True)
    mirror.stop()
    produce(source.address, "orders", 3, partition=1, timestamp=old_ms)  # backdated, but newer than the archive
    commit(source.address, "busy", {"orders": 6})
    commit(source.address, "new", {"orders": 2})
    cluster.delete("again")
    for name in ("again", "new"):
        cluster.create(name)
        produce(source.address, name, 2)
    before = tree(tmp_path / "bucket"), set(cluster.topics())

    found = check("--deep")

    assert (found.code, found.document["verdict"]) == (0, "OK")
    assert found.topics == {
        "orders": "behind",
        "tmp-1": "not selected",
        "expiring": "removed on purpose",
        "erased": "removed on purpose",
        "again": "behind",
        "new": "behind",
    }
    assert found.groups == {"idle": "equal", "busy": "behind", "new": "behind", "other": "not selected"}
    first, second = found.topic("orders")["partitions"]
    assert (first["state"], first["compared_records"], second["behind_by"]) == ("equal", 10, 3)
    assert old_ms + DAY_MS < second["since_ms"] < found.document["started_ms"]
    assert found.topic("again")["archived_as"] is None
    assert check("--topic", "e*,tmp-*").document["verdict"] == "OK"
    for name in ("orders", "tmp-1", "expiring", "new"):
        assert check("--topic", name).code == 1, name
    text = tierd(capsys, "verify", "--remote", mirror.remote, "--source", source.address).out
    assert "  orders-1: behind by 3 offsets since " in text
    assert "group busy: behind by 5 offsets since " in text
    assert "note: ACLs can hide topics" in text
    assert (tree(tmp_path / "bucket"), set(cluster.topics())) == before
    assert {group.group_id for group in cluster.admin.list_consumer_groups().result().valid} == set(found.groups)


def test_deleted_start_of_a_new_topic_and_of_an_archive(tmp_path, source, mirror, check):
    daemon_ops.create(source, "t")
    mirror.extra = WITHOUT_WAL
    mirror.start()
    for _ in range(2):
        produce(source.address, "t", 10)
        daemon_ops.copy(mirror, roll=True)
    mirror.stop()
    bucket = tmp_path / "bucket"
    for path in [*bucket.glob(f"t-*/0/{0:020}-*"), *bucket.glob("tierd/partitions/t-*/0.json")]:
        path.unlink()
    daemon_ops.create(source, "new")
    produce(source.address, "new", 10)
    delete_records(Target(source.address), "new", 8)

    found = check()

    assert (found.code, found.ranges("t"), found.ranges("new")) == (1, [("missing", 0, 10)], [("behind", 0, 10)])
    assert "the source has deleted those below 8" in found.partition("new")["findings"][0]["detail"]


def test_partition_that_no_daemon_has_archived_stays_behind_once_its_records_have_expired(
    tmp_path, source, mirror, check
):
    """In watch mode, another node keeps archiving its end offset."""
    daemon_ops.create(source, "t")
    produce(source.address, "t", 10)
    delete_records(Target(source.address), "t", 10)
    mirror.extra = WITHOUT_WAL
    daemon_ops.copy(mirror.start(), roll=True)
    mirror.stop()
    assert check().topics == {"t": "equal"}
    (head,) = (tmp_path / "bucket").glob("tierd/partitions/t-*/0.json")
    head.unlink()
    (report,) = (tmp_path / "bucket").glob("tierd/nodes/*.json")
    store, key = in_folder(tmp_path / "bucket").bucket.store, str(report.relative_to(tmp_path / "bucket"))
    NODE.put(store, key, replace(NODE.get(store, key)[0], recovery_points=(), archived_ends=()))
    assert check().ranges("t") == [("behind", 0, 10)]


def test_sample_budget_and_lost_objects(tmp_path, source, mirror, check):
    for name in ("t", "gone"):
        daemon_ops.create(source, name)
    produce(source.address, "gone", 5)
    mirror.extra = WITHOUT_WAL
    mirror.start()
    for _ in range(3):
        produce(source.address, "t", 10)
        daemon_ops.copy(mirror, roll=True)
    mirror.stop()
    only_t = ("--deep", "--topic", "t")
    assert (check(*only_t).code, check("--deep", "--budget-bytes", "1").code) == (0, 3)
    assert check(*only_t, "--sample", "0.01%").partition("t")["compared_records"] == 10
    limited = check(*only_t, "--budget-bytes", "1")
    assert (limited.document["complete"], limited.ranges("t")) == (False, [("unknown", 10, 30)])

    _, second, third = sorted((tmp_path / "bucket").glob("t-*/0/*.log"))
    second.unlink()
    third.write_bytes(third.read_bytes()[:-2] + b"xx")
    for path in [*(tmp_path / "bucket").glob("gone-*"), *(tmp_path / "bucket").glob("tierd/*/gone-*")]:
        shutil.rmtree(path) if path.is_dir() else path.unlink()

    found = check()
    assert (found.code, found.ranges("t"), found.ranges("gone")) == (1, [("missing", 10, 20)], [("missing", 0, 5)])
    (_, (state, _, stop)) = check(*only_t).ranges("t")
    assert (state, stop) == ("missing", 30)


def test_deep_names_the_first_difference_until_the_topic_is_fetched_again(tmp_path, source, mirror, check):
    daemon_ops.create(source, "t")
    produce(source.address, "t", 10)
    source.stop()
    shutil.copytree(tmp_path / "source", tmp_path / "earlier")
    produce(source.start().address, "t", 5, label="lost", timestamp=int(time.time() * 1000) // 10**6 * 10**6)
    daemon_ops.copy(mirror.start(), roll=True)
    mirror.stop()
    source.stop()
    shutil.rmtree(tmp_path / "source")
    shutil.move(tmp_path / "earlier", tmp_path / "source")
    source.start()
    assert check().ranges("t") == [("unknown", 10, 15)]
    produce(source.address, "t", 5, label="new")

    found = check("--deep")
    assert (found.code, found.ranges("t")) == (1, [("different", 10, 11)])
    assert "timestamp, value" in found.partition("t")["findings"][0]["detail"]

    mirror.start().run_command("copy", "--wait", "--roll", expect=None)
    mirror.run_command("refetch", "t")
    daemon_ops.copy(mirror, roll=True)
    found = check("--deep")
    assert (found.topics, found.partition("t")["compared_records"]) == ({"t": "equal"}, 15)


def test_record_that_the_source_has_aborted_is_a_difference(tmp_path, source, mirror, check):
    daemon_ops.create(source, "t")
    source.stop()
    shutil.copytree(tmp_path / "source", tmp_path / "earlier")
    transactions.write(transactions.producer(source.start().address, "a"), "t", [b"v"], commit=True)
    until("the marker is written", lambda: source.partition("t")["log_end"] == 2)
    daemon_ops.copy(mirror.start(), roll=True)
    mirror.stop()
    source.stop()
    shutil.rmtree(tmp_path / "source")
    shutil.move(tmp_path / "earlier", tmp_path / "source")
    transactions.write(transactions.producer(source.start().address, "a"), "t", [b"v"], commit=False)
    until("the marker is written", lambda: source.partition("t")["log_end"] == 2)

    assert ("different", 0, 1) in check("--deep").ranges("t")


@pytest.mark.parametrize("runs", [4, pytest.param(60, marks=pytest.mark.full)])
def test_no_false_alarm_while_records_are_written_and_archived(source, mirror, check, runs):
    cluster, is_done = Target(source.address), threading.Event()
    cluster.create("t", 3)
    producer = transactions.producer(source.address, "writer")
    transactions.write(producer, "t", [b"first"] * 3, commit=True, partitions=3)
    mirror.extra = ["--set=tierd.archive.max.age.ms=1s", "--set=remote.groups.interval.ms=200"]
    daemon_ops.copy(mirror.start(), roll=True)

    def write():
        number = 0
        while not is_done.is_set():
            number += 1
            transactions.write(producer, "t", [b"%d" % number] * 9, commit=number % 3 > 0, partitions=3)
            if number % 10 == 0:
                daemon_ops.copy(mirror, roll=True)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        documents = [check("--deep").document for _ in range(runs)]
    finally:
        is_done.set()
        writer.join()
    states = {row["state"] for document in documents for row in document["topics"] if row["topic"] == "t"}
    assert states - {"equal"} == {"behind"}, documents


def test_unusual_records_make_no_difference(source, mirror, check):
    daemon_ops.create(source, "t", retention_ms="-1")
    records = [
        Record(0, -1, None, b"", ()),
        Record(1, 0, b"", None, (("", b""), ("é", None))),
        Record(2, 5, b"k", b"v", (("a\0b", b"1"),)),
        Record(3, 5, b"k", b"v", (("\udcff", b"1"), ("z", b"2"))),
    ]
    frames = iter([raw_client.produce_frame("t", bytes(encode_batch(records)), 0)])
    raw_client.send_produce_frames(source.address, "t", frames)
    daemon_ops.copy(mirror.start(), roll=True)

    found = check("--deep")

    assert (found.code, found.ranges("t"), found.partition("t")["compared_records"]) == (0, [("unknown", 2, 3)], 4)


def test_reader_continues_after_offsets_that_the_source_has_deleted(source):
    cluster = Target(source.address)
    cluster.create("t")
    produce(source.address, "t", 20)
    delete_records(cluster, "t", 12)
    ranges = [SourceRange(TopicPartition("t", 0), *span) for span in ((0, 5), (5, 15), (17, 19))]
    reader = SourceReader(
        create_admin(cluster.properties | {"log_level": "0"}, 60), SystemClock(), ranges, first_only=False
    )
    found = [([m.offset() for chunk in reader.read(cursor) for m in chunk], cursor.expired_to) for cursor in reader]
    reader.close()
    assert found == [([], 12), ([12, 13, 14], 12), ([17, 18], 0)]


@pytest.mark.full
def test_refuses_another_cluster_and_unknown_topics(tmp_path, stack, source, mirror, capsys):
    daemon_ops.create(source, "t")
    daemon_ops.copy(mirror.start(), roll=True)
    other = Daemon(tmp_path / "other", warm=True)
    stack.callback(other.kill)

    def run(remote, address, *words):
        done = tierd(capsys, "verify", "--remote", remote, "--source", address, *words)
        return done.code, done.err

    code, error = run(mirror.remote, other.start().address)
    assert (code, "but the source is cluster" in error) == (4, True)
    code, error = run(mirror.remote, source.address, "--topic", "typo")
    assert (code, "no topic that matches 'typo'" in error) == (2, True)
    (tmp_path / "empty").mkdir()
    code, error = run(f"file:{tmp_path / 'empty'}", source.address)
    assert (code, "contains no archive" in error) == (4, True)
    for words in (["--heal"], ["--anew"], ["--resume", "file"], ["--sample", "10%"]):
        assert run(mirror.remote, source.address, *words)[0] == 2


def test_records_in_the_wal_count_as_archived(tmp_path, source, mirror, check):
    Target(source.address).create("orders")
    produce(source.address, "orders", 10)
    mirror.extra = ["--set=remote.wal.interval.ms=1s"]
    mirror.start()
    until("the WAL has the records", lambda: list(tmp_path.glob("bucket/tierd/wal/*.wal")))
    until("they are compared", lambda: check("--deep").partition("orders")["compared_records"] == 10)
    mirror.kill()
    assert not list(tmp_path.glob("bucket/orders-*"))
    assert check().topics == {"orders": "equal"}

    for path in tmp_path.glob("bucket/tierd/wal/*.wal"):
        raw = path.read_bytes()
        path.write_bytes(raw[:-1] + bytes([raw[-1] ^ 1]))
    assert check().code == 1
