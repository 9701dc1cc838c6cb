"""Scanning and pinning the directories of real Kafka brokers during retention, topic deletion and truncation."""

import itertools
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from kit.clients.traffic import Message, digest, message, produce_confluent, stream
from kit.harnesses.daemon_ops import until
from kit.servers.kafka import START_S, Kafka, running
from kit.servers.kafka_cluster import running as cluster_running
from tierd.base.ids import PartitionId
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.file_names import log_file
from tierd.storage.format.records import iter_records
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.watch.log_dir_scanner import ScanResult, scan_log_dirs
from tierd.watch.model.replicas import PinnedSegments, Replica
from tierd.watch.pins.pin_directory import HardLinkHolder, check_hard_links
from tierd.watch.pins.pin_store import PinStore

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(600)]

FAST_RETENTION = {
    "log.retention.check.interval.ms": "100",
    "log.initial.task.delay.ms": "0",
    "log.segment.delete.delay.ms": "1000",
}
SEGMENT = {"internal.segment.bytes": "40000"}
RECORD_BYTES = 1000


def produce(address: str, messages: Iterable[Message]) -> None:
    """Produce in batches that are much smaller than a segment."""
    produce_confluent(address, "t", messages, **{"batch.size": 8000})


class Watcher:
    """Scans one broker and pins all of its closed segments."""

    def __init__(self, kafka: Kafka) -> None:
        self.data, disk = kafka.data, PosixDisk()
        pin_dir = kafka.home / "pins"
        assert check_hard_links(disk, self.data, pin_dir) is None
        self.pins = PinStore(disk, HardLinkHolder(disk))
        self.pins.load(self.data, pin_dir)
        self.seen = ScanResult()

    def scan(self) -> None:
        now_ms = time.time_ns() // 1_000_000
        self.seen = scan_log_dirs(
            self.seen, [self.data], wanted=lambda topic: not topic.startswith("__"), now_ms=now_ms
        )
        assert not self.seen.replicas.failed
        for replica in self.seen.replicas.changed:
            self.pins.pin(replica)

    @contextmanager
    def scanning(self) -> Iterator[None]:
        """Scan continuously in a thread."""
        stop, failed = threading.Event(), list[BaseException]()

        def work() -> None:
            try:
                while not stop.wait(0.05):
                    self.scan()
            except BaseException as error:
                failed.append(error)
                raise

        thread = threading.Thread(target=work)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
        assert not failed

    def replica(self, topic: str) -> Replica:
        (found,) = (item for item in self.seen.replicas.by_id.values() if item.name.topic == topic)
        return found

    def pinned(self, part: PartitionId) -> PinnedSegments:
        pinned = self.pins.segments(part)
        assert pinned is not None
        return pinned


def messages_in(pinned: PinnedSegments) -> Iterator[Message]:
    for segment in pinned.closed:
        raw = (pinned.directory / log_file(segment.base)).read_bytes()
        assert len(raw) == segment.size_bytes
        for position, header in iter_batches(raw):
            for item in iter_records(raw[position : position + header.size_bytes], header, ""):
                yield Message(item.offset, item.key or b"", item.value or b"", item.timestamp_ms)


@pytest.mark.full
def test_pins_survive_retention_and_topic_deletion(tmp_path: Path) -> None:
    with running(tmp_path, FAST_RETENTION) as kafka:
        admin = AdminClient({"bootstrap.servers": kafka.address, "log_level": 0})
        config = {**SEGMENT, "retention.bytes": "100000"}
        admin.create_topics([NewTopic("t", 1, 1, config=config)])["t"].result(START_S)
        watcher = Watcher(kafka)
        with watcher.scanning():
            produce(kafka.address, stream("t", 0, 3000, RECORD_BYTES))
            until("retention has deleted most", lambda: len(list((kafka.data / "t-0").glob("*.log*"))) < 6)
        watcher.scan()
        replica = watcher.replica("t")
        pinned = watcher.pinned(replica.id)
        assert replica.bases[0] > 2000
        assert pinned.closed[0].base == 0
        assert all(item.next_base == after.base for item, after in itertools.pairwise(pinned.closed))
        end = pinned.closed[-1].next_base
        assert end == replica.bases[-1]
        assert digest(messages_in(pinned)) == digest(stream("t", 0, end, RECORD_BYTES))
        assert sum(item.view.size_bytes for item in watcher.pins.sole_copies()) > 2000 * RECORD_BYTES

        admin.delete_topics(["t"])["t"].result(START_S)
        until("the directory has gone", lambda: not list(kafka.data.glob("t-0*")))
        admin.create_topics([NewTopic("t", 1, 1, config=SEGMENT)])["t"].result(START_S)
        produce(kafka.address, stream("again", 0, 200, RECORD_BYTES))
        watcher.scan()
        again = watcher.replica("t")
        assert again.id != replica.id
        assert digest(messages_in(watcher.pinned(replica.id))) == digest(stream("t", 0, end, RECORD_BYTES))
        assert digest(messages_in(watcher.pinned(again.id))) == digest(
            stream("again", 0, again.bases[-1], RECORD_BYTES)
        )
        kafka.stop()
        kafka.start()
        assert not [line for line in kafka.log_warnings() if "NetworkClient" not in line]


@pytest.mark.full
def test_pins_follow_the_truncation_after_an_unclean_election(tmp_path: Path) -> None:
    """The old leader truncates pinned files to the new leader's log."""
    with cluster_running(tmp_path, FAST_RETENTION) as cluster:
        cluster.create("t", internal_segment_bytes=40000, min_insync_replicas=1)
        cluster.move_leader("t", 0, 1)
        watchers = {node: Watcher(kafka) for node, kafka in cluster.nodes.items()}
        produce(cluster.bootstrap, stream("both", 0, 100, RECORD_BYTES))
        cluster.nodes[2].stop()
        until("2 is not in sync", lambda: 2 not in cluster.partitions("t")[0].in_sync)
        produce(cluster.bootstrap, stream("lost", 100, 400, RECORD_BYTES))
        old = watchers[1]
        old.scan()
        part = old.replica("t").id
        assert old.pinned(part).closed[-1].next_base > 300
        cluster.nodes[3].stop()
        until("1 is alone", lambda: cluster.partitions("t")[0].in_sync == {1})
        cluster.nodes[1].kill()
        cluster.start(2, 3)
        cluster.elect_unclean("t", 0)
        produce(cluster.bootstrap, (message("new", n, 900) for n in range(100, 500)))
        cluster.nodes[1].start()
        until("all are in sync", lambda: cluster.is_fully_replicated("t"))
        for watcher in watchers.values():
            watcher.scan()
            replica, pinned = watcher.replica("t"), watcher.pinned(part)
            assert [item.base for item in pinned.closed] == list(replica.bases[:-1])
            assert [item.next_base for item in pinned.closed] == list(replica.bases[1:])
            assert all(
                (pinned.directory / log_file(base)).read_bytes() == (replica.directory / log_file(base)).read_bytes()
                for base in replica.bases[:-1]
            )
