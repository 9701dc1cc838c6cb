"""A consumer reads from a watch-mode tierd, from offset 0 to the log end, while a real Kafka writes and deletes."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from statistics import median

import confluent_kafka
import pytest

from kit.checkers.kafka_responses import LATEST, KafkaConnection
from kit.clients.transactions import producer, write
from kit.harnesses.daemon_ops import until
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
        with watching(kafka, root / "tierd") as served:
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

        def readers() -> dict[bool, "Future[list[bytes]]"]:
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
