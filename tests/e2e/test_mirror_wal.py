"""A mirror whose records are only in the write-ahead log: its recovery point, and the recoveries after a SIGKILL."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from confluent_kafka import Producer

from kit.clients import traffic, transactions
from kit.harnesses import daemon_ops
from kit.harnesses.bucket import in_folder
from kit.harnesses.cli import tierd
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.mirror_wal import WAL, await_logged_offset, await_recovery_point, await_restorable, restore_ends
from kit.servers.daemon import Daemon
from kit.servers.mirror_daemon import MirrorDaemon
from tierd.remote.format.kafka_snapshots import parse_kafka_topics
from tierd.remote.format.node_reports import read_recovery_points

pytestmark = pytest.mark.e2e

RECOVER = ("--recover", "--take-over")


@pytest.fixture
def source(tmp_path, start):
    source = start(Daemon(tmp_path / "source", extra=transactions.SMALL))
    daemon_ops.create(source, "t")
    produce(source, "t", 0, 10)
    commit(source.address, "g", {"t": 3})
    return source


@pytest.fixture
def mirror(tmp_path, start, source):
    return start(MirrorDaemon(tmp_path / "mirror", f"file:{tmp_path / 'bucket'}", extra=WAL, bootstrap=source.address))


def produce(broker, topic, start, stop):
    traffic.produce_confluent(broker.address, topic, traffic.stream(topic, start, stop, 10))


def change_and_kill(capsys, source, mirror):
    """Add records, a commit and a topic after the first snapshot and node report, and lose the host."""
    daemon_ops.until("the first snapshot", lambda: mirror.status()["recovery_point"]["group_snapshot_ms"])
    daemon_ops.create(source, "new", max_message_bytes="12345")
    daemon_ops.until("its settings", lambda: any(mirror.data.parent.glob("bucket/tierd/kafka/topics/*1.zst")))
    produce(source, "t", 10, 20)
    commit(source.address, "g", {"t": 17})
    produce(source, "new", 0, 5)  # a cut that has these records has the commit too
    await_restorable(capsys, mirror, {"new": 5, "t": 20})
    await_logged_offset(mirror, 17)
    mirror.kill()


def test_status_restore_and_promotion_reach_the_last_commit(tmp_path, start, source, mirror, capsys):
    change_and_kill(capsys, source, mirror)
    bucket = in_folder(tmp_path / "bucket").bucket
    assert daemon_ops.bases(tmp_path / "bucket", "t") == []

    ends, cut = restore_ends(capsys, mirror, tmp_path / "restored")
    assert (ends, cut["guaranteed"], cut["inexact_groups"]) == ({"new": 5, "t": 20}, True, [])
    assert all(time_ms < cut["time_ms"] for time_ms in read_recovery_points(bucket.store, bucket.keys).values())
    for location in (mirror.location_args, ("--remote", mirror.remote)):
        row = json.loads(tierd(capsys, "status", "--json", *location).out)["recovery_point"]
        assert row["time_ms"] == row["exact_offsets_ms"] == cut["time_ms"]

    promoted = start(replace(mirror, data=tmp_path / "new", address="").promoted(*RECOVER))
    assert traffic.committed_confluent(promoted.address, "t", "g") == 17


def test_recovery_after_copy_under_traffic_has_all_earlier_records(tmp_path, source, mirror, capsys):
    """A snapshot splits one of these transactions at times, and the plain records are dated only by their client."""
    daemon_ops.create(source, "a")
    daemon_ops.create(source, "b")
    ends, delivered, stopped = {"t": 10}, {}, threading.Event()

    def note_end(_, message):
        delivered[message.topic()] = message.offset() + 1

    def write():
        plain = Producer({"bootstrap.servers": source.address})
        transactional = Producer({"bootstrap.servers": source.address, "transactional.id": "app"})
        transactional.init_transactions(30)
        while not stopped.wait(0.02):
            transactional.begin_transaction()
            for producer, topic in ((plain, "t"), (transactional, "a"), (transactional, "b")):
                producer.produce(topic, b"value", on_delivery=note_end)
            plain.flush(30)
            transactional.commit_transaction(30)
            ends.update(delivered)

    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write)
        try:
            daemon_ops.until("some transactions", lambda: writing.done() or ends["t"] > 50)
            before = dict(ends)
            assert tierd(capsys, "copy", "--wait", "--roll", *mirror.location_args).code == 0
            mirror.kill()
        finally:
            stopped.set()
        writing.result()
    restored, cut = restore_ends(capsys, mirror, tmp_path / "restored")
    assert (cut["guaranteed"], [topic for topic, end in before.items() if restored[topic] < end]) == (True, [])


@pytest.mark.full
def test_promotion_with_the_disk_uses_the_offsets_in_the_wal(start, source, mirror, capsys):
    change_and_kill(capsys, source, mirror)
    assert traffic.committed_confluent(start(mirror.promoted()).address, "t", "g") == 17


@pytest.mark.full
def test_recovered_mirror_continues_after_the_wal(tmp_path, start, source, mirror, capsys):
    change_and_kill(capsys, source, mirror)
    produce(source, "t", 20, 30)
    new = start(replace(mirror, data=tmp_path / "new", address="", extra=(*WAL, *RECOVER)))
    await_restorable(capsys, new, {"t": 30})
    assert new.partition("t")["local_start"] == 20
    ends, cut = restore_ends(capsys, new, tmp_path / "restored")
    assert (ends, cut["guaranteed"], cut["inexact_groups"]) == ({"new": 5, "t": 30}, True, [])
    assert traffic.committed_confluent(start(Daemon(tmp_path / "restored")).address, "t", "g") == 17


@pytest.mark.full
def test_restart_without_the_source_keeps_the_point(tmp_path, start, source, mirror, capsys):
    change_and_kill(capsys, source, mirror)
    source.kill()
    before = restore_ends(capsys, mirror, tmp_path / "before")
    assert start(mirror).stop() == 0
    assert restore_ends(capsys, mirror, tmp_path / "after") == before


@pytest.mark.full
def test_point_of_an_idle_mirror_advances_without_objects(tmp_path, source, mirror, capsys):
    change_and_kill(capsys, source, mirror)
    await_recovery_point(mirror.start())
    await_recovery_point(mirror)
    objects = set((tmp_path / "bucket/tierd/wal").iterdir())
    await_recovery_point(mirror)
    assert set((tmp_path / "bucket/tierd/wal").iterdir()) <= objects


@pytest.mark.full
def test_ended_histories_do_not_hold_the_point_back(tmp_path, source, mirror, capsys):
    daemon_ops.create(source, "keyed", cleanup_policy="compact")
    produce(source, "keyed", 0, 7)
    await_recovery_point(mirror)
    daemon_ops.delete(source, "t")
    mirror.run_command("refetch", "keyed")
    daemon_ops.until("the retirement", lambda: "t" not in daemon_ops.topics(mirror))
    produce(source, "keyed", 7, 9)
    await_restorable(capsys, mirror, {"keyed": 9})
    assert restore_ends(capsys, mirror, tmp_path / "restored")[0] == {"keyed": 9}


def test_settings_of_a_topic_that_is_recreated_between_two_polls_are_archived(tmp_path, source, mirror):
    def is_archived(limit):
        files = (parse_kafka_topics(path.read_bytes(), "") for path in tmp_path.glob("bucket/tierd/kafka/topics/*.zst"))
        return {"max.message.bytes": limit} in [topic.overrides for file in files for topic in file.topics]

    daemon_ops.create(source, "new", max_message_bytes="12345")
    daemon_ops.until("the settings", lambda: is_archived("12345"))
    daemon_ops.delete(source, "new")
    daemon_ops.create(source, "new", max_message_bytes="54321")
    daemon_ops.until("the new settings", lambda: is_archived("54321"), timeout_s=40)


@pytest.mark.parametrize("mode", ["mirror", "own"])
def test_why_agrees_with_status_on_records_in_the_wal(request, tmp_path, start, capsys, monkeypatch, mode):
    if mode == "mirror":
        daemon = request.getfixturevalue("mirror")
    else:
        daemon = start(Daemon(tmp_path / "own", f"file:{tmp_path / 'bucket'}", extra=WAL))
        daemon_ops.create(daemon, "t")
        produce(daemon, "t", 0, 10)
    daemon_ops.until("the WAL has them", lambda: 10 in [row["logged_to"] for row in daemon.status()["partitions"]])

    def why(*words):
        return tierd(capsys, "why", *words, *daemon.location_args).out

    def check():
        for subject in ("t", "t-0"):
            text = why(subject)
            assert "are in the write-ahead log, but in no uploaded segment yet" in text
            assert "unarchived" not in text
        assert json.loads(why("t-0", "--json"))["logged_to"] == 10
        assert "nothing is in the bucket" not in why("t", "--remote")

    daemon_ops.until("the tierer knows them", lambda: "offsets 0 to 9" in why("t"))
    check()
    daemon.stop()
    monkeypatch.setenv("TIERD_REMOTE_WAL_INTERVAL_MS", "200")  # in place of the configuration file
    check()
