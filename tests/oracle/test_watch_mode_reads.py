"""A watch-mode tierd next to one real Kafka: reads while Kafka writes and deletes, and uploads of active segments."""

import os
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import confluent_kafka
import pytest

from kit.checkers.compressed_objects import decompress_log
from kit.checkers.kafka_responses import LATEST, KafkaConnection
from kit.clients.topic_writer import TopicWriter, read_to_end, running_watcher
from kit.clients.transactions import producer, write
from kit.harnesses.bucket import in_folder
from kit.harnesses.daemon_ops import bases as remote_bases
from kit.harnesses.daemon_ops import create, delete, head, http, until
from kit.servers.kafka import Kafka, running
from kit.servers.watch_daemon import WatchDaemon, watching

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.timeout(300)]

TOPIC = "orders"
TRANSACTIONS, RECORDS_PER_TRANSACTION = 90, 8
SETTINGS = {
    "log.segment.bytes": str(1024 * 1024),
    "log.retention.check.interval.ms": "500",
    "log.initial.task.delay.ms": "500",
    "log.segment.delete.delay.ms": "0",
}


@dataclass
class WatchedKafka:
    kafka: Kafka
    served: WatchDaemon


def transaction_values(number: int) -> list[bytes]:
    return [f"{number}-{i}:".encode() + bytes(9000) for i in range(RECORDS_PER_TRANSACTION)]


def fill(kafka: Kafka) -> None:
    writer = producer(kafka.address, "writer")
    for number in range(TRANSACTIONS):
        write(writer, TOPIC, transaction_values(number), commit=number % 4 > 0)


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WatchedKafka]:
    root = tmp_path_factory.mktemp("watch")
    with running(root / "kafka", SETTINGS) as kafka:
        kafka.tool("TopicCommand", "--create", "--topic", TOPIC, "--config", f"retention.bytes={2 * 1024 * 1024}")
        with watching(kafka, root / "tierd", f"watch.topics.include={TOPIC}") as served:
            yield WatchedKafka(kafka, served)


def bases(kafka: Kafka) -> list[int]:
    return [int(path.stem) for path in (kafka.data / f"{TOPIC}-0").glob("*.log")]


def read(address: str, start: int, count: int, *, committed: bool) -> list[bytes]:
    """Read *count* values from offset *start*."""
    consumer = confluent_kafka.Consumer(
        {
            "bootstrap.servers": address,
            "group.id": "reader",
            "enable.auto.commit": False,
            "auto.offset.reset": "error",
            "isolation.level": "read_committed" if committed else "read_uncommitted",
        }
    )
    consumer.assign([confluent_kafka.TopicPartition(TOPIC, 0, start)])
    values = []
    try:
        while len(values) < count:
            message = consumer.poll(60)
            assert message is not None, f"nothing more after {len(values)} of {count}"
            assert message.error() is None, message.error()
            values.append(message.value()[:10])
    finally:
        consumer.close()
    return values


def test_consumer_reads_every_record_during_and_after_kafkas_retention(watched: WatchedKafka) -> None:
    wanted = {
        committed: [
            value[:10]
            for number in range(TRANSACTIONS)
            if number % 4 or not committed
            for value in transaction_values(number)
        ]
        for committed in (True, False)
    }
    with ThreadPoolExecutor(3) as threads:

        def readers() -> dict[bool, Future[list[bytes]]]:
            return {
                committed: threads.submit(read, watched.served.address, 0, len(values), committed=committed)
                for committed, values in wanted.items()
            }

        concurrent = readers()
        threads.submit(fill, watched.kafka).result()
        until("Kafka deletes its oldest segments", lambda: min(bases(watched.kafka)) > 0)
        for found in (concurrent, readers()):
            for committed, reader in found.items():
                assert reader.result() == wanted[committed]


def test_tail_latency_does_not_depend_on_the_scan_interval(
    watched: WatchedKafka, report_figure: Callable[[str], None]
) -> None:
    writer = confluent_kafka.Producer({"bootstrap.servers": watched.kafka.address, "linger.ms": 0})
    late_ms: list[int] = []
    with KafkaConnection(watched.kafka.address) as connection:
        end = connection.list_offsets(TOPIC, LATEST).offset
    settings = {"bootstrap.servers": watched.served.address, "group.id": "late", "isolation.level": "read_uncommitted"}
    with closing(confluent_kafka.Consumer({**settings, "enable.auto.commit": False})) as reader:
        reader.assign([confluent_kafka.TopicPartition(TOPIC, 0, end)])
        for _ in range(40):  # each write directly follows tierd's poll of the end offset, which is the worst case
            writer.produce(TOPIC, b"late", partition=0)
            writer.flush(60)
            sent_s, came = time.monotonic(), reader.poll(60)
            late_ms.append(int((time.monotonic() - sent_s) * 1000))
            assert came is not None
            assert came.value() == b"late"
    report_figure(
        f"from Kafka's acknowledgment to the read from tierd: median {median(late_ms[10:])} ms, max {max(late_ms[10:])}"
    )
    assert median(late_ms[10:]) < 1_000


@contextmanager
def second_watcher(kafka: Kafka, home: Path, topics: str, *sets: str) -> Iterator[WatchDaemon]:
    """Run another tierd, with its own pins and the bucket `home / "bucket"`."""
    (home / "bucket").mkdir()
    own = f"watch.topics.include={topics}", f"watch.pin.dir={home / 'pins'}"
    with running_watcher(kafka, home, in_folder(home / "bucket"), *own, *sets) as watcher:
        yield watcher


def append(kafka: Kafka, topic: str, count: int) -> None:
    writer = confluent_kafka.Producer({"bootstrap.servers": kafka.address})
    for number in range(count):
        writer.produce(topic, b"%d" % number, partition=0)
    assert writer.flush(60) == 0


def has_pins(home: Path) -> bool:
    """Unlike `glob`, `os.walk` tolerates a folder that the daemon removes meanwhile."""
    return any(name.endswith(".log") for _, _, names in os.walk(home / "pins") for name in names)


def kafka_log(kafka: Kafka, topic: str) -> bytes:
    return b"".join(path.read_bytes() for path in sorted(kafka.data.glob(f"{topic}-0/*.log")))


def archived_log(home: Path, topic: str) -> bytes:
    return b"".join(decompress_log(path.read_bytes()) for path in sorted(home.glob(f"bucket/{topic}-*/0/*.log")))


def wait_until_archived(home: Path, topic: str, end: int) -> None:
    until(f"{topic} is archived to {end}", lambda: head(home / "bucket", topic).get("copied_to") == end)


def test_quiet_topic_is_archived_by_age_without_changes_to_kafkas_files(watched: WatchedKafka, tmp_path: Path) -> None:
    kafka = watched.kafka

    def describe_files() -> dict[Path, tuple[int, ...]]:
        stats = {path: path.stat() for path in (kafka.data / "quiet-0", *kafka.data.glob("quiet-0/*"))}
        return {path: (stat.st_ino, stat.st_mode, stat.st_size, stat.st_mtime_ns) for path, stat in stats.items()}

    create(kafka, "quiet")
    with second_watcher(kafka, tmp_path, "quiet", "tierd.archive.max.age.ms=2000") as watcher:
        for count, end in ((100, 100), (10, 110)):
            append(kafka, "quiet", count)
            before = describe_files()
            wait_until_archived(tmp_path, "quiet", end)
            until("the pin is released", lambda: not has_pins(tmp_path))
            assert describe_files() == before
        watcher.run_command("verify", "--deep")
    assert remote_bases(tmp_path / "bucket", "quiet") == [0, 100]
    assert archived_log(tmp_path, "quiet") == kafka_log(kafka, "quiet")
    assert not list(kafka.data.rglob("*tierd*"))


def test_tail_is_archived_on_request_and_when_its_topic_is_deleted(watched: WatchedKafka, tmp_path: Path) -> None:
    kafka, ends = watched.kafka, {"tail-active": 100, "tail-closed": 110, "tail-late": 100}
    with second_watcher(kafka, tmp_path, "tail-*") as watcher:
        create(kafka, "tail-rolled")
        append(kafka, "tail-rolled", 100)
        watcher.run_command("copy", "--wait")
        assert not archived_log(tmp_path, "tail-rolled")
        until("the age is shown", lambda: "\ntierd_oldest_unarchived_seconds" in http(watcher, "/metrics"))
        watcher.run_command("copy", "--wait", "--roll")
        assert archived_log(tmp_path, "tail-rolled") == kafka_log(kafka, "tail-rolled")

        for topic in ("tail-active", "tail-late"):
            create(kafka, topic)
            append(kafka, topic, 100)
        writer = TopicWriter(kafka.address, "tail-closed")
        writer.write("closed", count=100)
        writer.write("active", count=10)
        records, logs = {t: read_to_end(kafka.address, t) for t in ends}, {t: kafka_log(kafka, t) for t in ends}
        for topic in ends:
            until(f"{topic} is served", lambda topic=topic: read_to_end(watcher.address, topic) == records[topic])
        watcher.run_command("copy", "--wait")  # confirms the records, but uploads only the closed segment
        for topic in ("tail-active", "tail-closed"):
            delete(kafka, topic)
        for topic in ("tail-active", "tail-closed"):
            wait_until_archived(tmp_path, topic, ends[topic])
        assert not watcher.status()["failures"]

        watcher.kill()  # a clean stop would upload the records, and might release their pin
        append(kafka, "tail-late", 10)
        unconfirmed = kafka_log(kafka, "tail-late")
        delete(kafka, "tail-late")
        until("Kafka has deleted it", lambda: not list(kafka.data.glob("tail-late-*")))
        watcher.start()
        wait_until_archived(tmp_path, "tail-late", 110)
        assert archived_log(tmp_path, "tail-late") == unconfirmed
        assert not watcher.status()["failures"]
        assert ("tail-late", 100) in [(row["topic"], row["start"]) for row in watcher.status()["unverified"]]
        until("tail-late is served", lambda: len(read_to_end(watcher.address, "tail-late")) == 110)
        for topic in ("tail-active", "tail-closed"):
            assert archived_log(tmp_path, topic) == logs[topic]
            until(f"{topic} is served", lambda topic=topic: read_to_end(watcher.address, topic) == records[topic])
