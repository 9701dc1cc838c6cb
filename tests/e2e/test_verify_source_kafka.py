"""`tierd verify --source` with a real Kafka that has tiered storage. Some buckets are written by release 0.2.0."""

import time
from contextlib import ExitStack

import pytest

from compat.installation import check_out
from kit.clients import group_protocols, transactions
from kit.clients.topic_writer import TopicWriter, read_to_end
from kit.harnesses import daemon_ops
from kit.harnesses.cli import tierd
from kit.harnesses.daemon_ops import until
from kit.harnesses.kafka_metadata import commit
from kit.harnesses.replay import Target
from kit.harnesses.source_check import compare, produce
from kit.servers import tiered_kafka
from kit.servers.mirror_daemon import MirrorDaemon
from kit.servers.watch_daemon import WatchDaemon
from tierd.checks.source import source_cluster
from tierd.config.topic_settings import DAY_MS

pytestmark = [pytest.mark.e2e, pytest.mark.kafka]

RELEASE_0_2_0 = "2458e55a"
TIERED = tiered_kafka.TOPIC_CONFIG | {"retention.ms": "-1", "segment.ms": "1000", "file.delete.delay.ms": "0"}
REMOTE = {"slow": 1000, "tiered": 40, "archived": 30}
"""The topics that Kafka moves to its remote tier, with the number of their records."""


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    cleaner = {
        "log.cleaner.enable": "true",
        "log.cleaner.backoff.ms": "200",
        "log.cleaner.dedupe.buffer.size": "2000000",
    }
    with tiered_kafka.running(tmp_path_factory.mktemp("kafka"), cleaner) as started:
        for topic, count in REMOTE.items():
            Target(started.address).create(topic, config=TIERED)
            produce(started.address, topic, count)
        yield started


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return check_out(RELEASE_0_2_0, tmp_path_factory.mktemp("release") / "source")


@pytest.fixture
def start(kafka, tmp_path):
    """Starts a mirror or a watch mode node for the given topics, and kills it after the test."""
    with ExitStack() as stack:

        def start_daemon(mode, include, *settings, env=None):
            url = f"file:{tmp_path / 'bucket'}"
            (tmp_path / "bucket").mkdir(exist_ok=True)
            quick = ("remote.head.interval.ms=200", "log.retention.check.interval.ms=200")
            extra = [f"--set={item}" for item in (f"{mode}.topics.include={include}", *quick, *settings)]
            if mode == "mirror":
                daemon = MirrorDaemon(tmp_path / "data", url, None, extra, env or {}, bootstrap=kafka.address)
            else:
                config = kafka.broker.configuration
                daemon = WatchDaemon(tmp_path / "data", url, tmp_path / "state", extra, env or {}, kafka_config=config)
            stack.callback(daemon.kill)
            return daemon.start()

        yield start_daemon
    kafka.delay_reads(0)


@pytest.mark.full
def test_finds_records_that_the_release_took_for_absent_in_a_slow_source(kafka, release, start, capsys):
    kafka.wait_until_remote("slow", REMOTE["slow"])
    kafka.delay_reads(700)
    mirror = start("mirror", "slow", env=release)
    mirror.run_command("copy", "--wait", "--roll")  # it reports success

    found = compare(capsys, mirror.remote, kafka.address, "--topic", "slow", "--deep")

    assert (found.document["verdict"], found.ranges("slow")) == ("FAILURE", [("behind", 0, 1000)])


@pytest.mark.full
def test_finds_live_keys_that_the_retention_of_the_release_has_dropped(kafka, release, start, capsys):
    Target(kafka.address).create("keys", config={"cleanup.policy": "compact"})
    produce(kafka.address, "keys", 100, timestamp=int(time.time() * 1000) - 90 * DAY_MS)
    mirror = start("mirror", "keys", "retention.ms=30d", env=release)
    until("the keys have expired", lambda: any(row["log_start"] == 100 for row in mirror.status()["partitions"]))
    produce(kafka.address, "keys", 5, label="new")
    mirror.run_command("copy", "--wait", "--roll")

    found = compare(capsys, mirror.remote, kafka.address, "--topic", "keys", "--deep")

    assert (found.code, found.ranges("keys")) == (1, [("missing", 0, 100)])
    assert found.partition("keys")["compared_records"] == 5


@pytest.mark.full
def test_finds_the_remote_tier_and_the_groups_that_watch_mode_of_the_release_skips(kafka, release, start, capsys):
    kafka.wait_until_remote("tiered", REMOTE["tiered"])
    until("the local files are gone", lambda: not any(kafka.broker.data.glob("tiered-0/*.deleted")))
    produce(kafka.address, "tiered", 10, timestamp=int(time.time() * 1000) + 1_800_000)  # these stay local
    commit(kafka.address, "plain", {"tiered": 7})
    group_protocols.commit_as_streams_group(kafka.address, "streams", "tiered", 10)
    group_protocols.join_share_group(kafka.address, "share", "tiered")
    watcher = start("watch", "tiered", env=release)
    until("the partition is led", lambda: watcher.status()["partitions"])
    watcher.run_command("copy", "--wait", "--roll")

    found = compare(capsys, watcher.remote, kafka.address)

    assert (found.code, found.ranges("tiered")) == (1, [("missing", 0, 40)])
    assert found.topics["slow"] == "unknown"  # the release does not record that it is not selected
    assert found.groups.items() >= {"plain": "equal", "streams": "missing", "share": "missing"}.items()


def test_source_without_records_is_not_equal(kafka, start, capsys, monkeypatch):
    kafka.wait_until_remote("archived", REMOTE["archived"])
    mirror = start("mirror", "archived")
    daemon_ops.copy(mirror, roll=True)
    found = compare(capsys, mirror.remote, kafka.address, "--topic", "archived", "--deep")
    assert (found.topics, found.partition("archived")["compared_records"]) == ({"archived": "equal"}, 30)

    kafka.delay_reads(700)
    monkeypatch.setattr(source_cluster, "STALL_MS", 1500)
    monkeypatch.setattr(source_cluster, "_SLOW_MS", 700)
    found = compare(capsys, mirror.remote, kafka.address, "--topic", "archived", "--deep")

    assert (found.code, found.ranges("archived")) == (1, [("unknown", 0, 30)])


@pytest.mark.parametrize("mode", ["mirror", pytest.param("watch", marks=pytest.mark.full)])
def test_compaction_and_transactions_make_no_difference(kafka, start, capsys, mode):
    name, address = f"state-{mode}", kafka.address
    writer = TopicWriter(address, name, config={"cleanup.policy": "compact", "min.compaction.lag.ms": str(DAY_MS)})
    producer = transactions.producer(address, name)
    for is_committed in (True, False, True):
        producer.begin_transaction()
        for number in range(10):
            producer.produce(name, b"v%d" % number, b"k%d" % (number % 2), headers=[("h", b"1"), ("h", None)])
        producer.flush()
        (producer.commit_transaction if is_committed else producer.abort_transaction)()
    until("the last marker is written", lambda: len(read_to_end(address, name, isolation="read_committed")) == 20)
    daemon = start(mode, name)
    until("the partition is known", lambda: daemon.status()["partitions"])
    daemon_ops.copy(daemon, roll=True)
    found = compare(capsys, daemon.remote, address, "--topic", name, "--deep")
    assert (found.topics, found.partition(name)["compared_records"]) == ({name: "equal"}, 20)

    daemon_ops.alter(kafka, name, min_compaction_lag_ms="0", min_cleanable_dirty_ratio="0.01")
    writer.roll()
    until("Kafka has compacted the log", lambda: len(read_to_end(address, name, isolation="read_committed")) == 3)
    daemon_ops.copy(daemon, roll=True)
    found = compare(capsys, daemon.remote, address, "--topic", name, "--deep")
    assert (found.topics, found.partition(name)["compared_records"]) == ({name: "equal"}, 3)


def test_topic_that_was_compacted_for_a_while(kafka, start, capsys):
    writer = TopicWriter(kafka.address, "purged")
    produce(kafka.address, "purged", 10, keys=5)
    mirror = start("mirror", "purged")
    daemon_ops.copy(mirror, roll=True)
    mirror.stop()
    producer = writer.create_producer()
    producer.produce("purged", None, b"k1")
    producer.flush()
    daemon_ops.alter(kafka, "purged", cleanup_policy="compact", delete_retention_ms="0", min_cleanable_dirty_ratio="0")
    writer.roll()
    until("the log is compacted", lambda: len(read_to_end(kafka.address, "purged")) == 6)
    writer.roll()  # only the next cleaning removes the tombstone
    until("the tombstone is removed", lambda: b"k1" not in {row[3] for row in read_to_end(kafka.address, "purged")})
    daemon_ops.alter(kafka, "purged", cleanup_policy="delete", delete_retention_ms=str(DAY_MS))
    found = compare(capsys, mirror.remote, kafka.address, "--topic", "purged", "--deep")
    assert (found.code, found.ranges("purged")) == (1, [("behind", 10, 13)])

    daemon_ops.copy(mirror.start(), roll=True)
    found = compare(capsys, mirror.remote, kafka.address, "--topic", "purged", "--deep")
    assert (found.code, found.ranges("purged")) == (1, [("unknown", 6, 7)])  # the last value of the deleted key


@pytest.mark.full
def test_watch_mode_records_which_topics_it_leaves_out(kafka, start, capsys):
    cluster = Target(kafka.address)
    cluster.create("w-plain", config={"message.timestamp.type": "LogAppendTime"})
    cluster.create("w-compacted", config={"cleanup.policy": "compact"})
    cluster.create("w-untiered")
    for name in ("w-plain", "w-compacted", "w-untiered"):
        produce(kafka.address, name, 5)
    watcher = start("watch", "w-*", "topics.w-untiered.remote.storage.enable=false")
    expected = {"w-plain": "equal", "w-compacted": "equal", "w-untiered": "not selected"}
    until("the partition is led", lambda: watcher.status()["partitions"])
    daemon_ops.copy(watcher, roll=True)

    def find_states():
        return compare(capsys, watcher.remote, kafka.address, "--topic", "w-*", "--deep").topics

    until("the node report has the selection", lambda: find_states() == expected)


def test_imported_archive(kafka, tmp_path, capsys):
    writer, url = TopicWriter(kafka.address, "imported"), f"file:{tmp_path / 'bucket'}"
    writer.write("closed")
    writer.write("active", count=5)
    (tmp_path / "bucket").mkdir()
    options = ("--from", kafka.broker.data, "--remote", url, "--state", tmp_path / "state", "--topic", "imported")

    def import_closed_segment():  # Kafka writes the high watermark to its disk every five seconds
        tierd(capsys, "import", *options)
        return any((tmp_path / "bucket").glob("imported-*/0/*.rsm-manifest"))

    until("the closed segment is imported", import_closed_segment)
    found = compare(capsys, url, kafka.address, "--topic", "imported", "--deep")

    assert (found.code, found.ranges("imported")) == (1, [("behind", 20, 25)])
    assert found.partition("imported")["compared_records"] == 20
