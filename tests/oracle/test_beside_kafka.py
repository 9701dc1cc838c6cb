"""A consumer of tierd's endpoint reads from offset 0 to the live end, while a real Kafka writes, rolls and deletes."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from statistics import median

import confluent_kafka
import pytest

from kit.answers import LATEST, Asker
from kit.kafka import Kafka, running
from kit.tiers import until
from kit.transactions import producer, write
from kit.watching import Watcher, watching

pytestmark = [pytest.mark.kafka, pytest.mark.e2e, pytest.mark.timeout(300)]

TOPIC = "orders"
TRANSACTIONS, A_TRANSACTION = 90, 8
SETTINGS = {
    "log.segment.bytes": str(1024 * 1024),
    "log.retention.check.interval.ms": "500",
    "log.initial.task.delay.ms": "500",
    "log.segment.delete.delay.ms": "0",
}


@dataclass
class Beside:
    kafka: Kafka
    served: Watcher


def some(number: int) -> list[bytes]:
    return [f"{number}-{i}:".encode() + bytes(9000) for i in range(A_TRANSACTION)]


def fill(kafka: Kafka) -> None:
    made = producer(kafka.address, "writer")
    for number in range(TRANSACTIONS):
        write(made, TOPIC, some(number), commit=number % 4 > 0)


@pytest.fixture(scope="module")
def beside(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Beside]:
    root = tmp_path_factory.mktemp("beside")
    with running(root / "kafka", SETTINGS) as kafka:
        kafka.tool("TopicCommand", "--create", "--topic", TOPIC, "--config", f"retention.bytes={2 * 1024 * 1024}")
        with watching(kafka, root / "tierd") as served:
            yield Beside(kafka, served)


def bases(kafka: Kafka) -> list[int]:
    return [int(path.stem) for path in (kafka.data / f"{TOPIC}-0").glob("*.log")]


def read(address: str, start: int, count: int, *, committed: bool) -> list[bytes]:
    """*count* values from offset *start* on."""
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


def test_one_log_from_the_first_record_to_the_live_end(beside: Beside) -> None:
    """Read along, and once more when Kafka has deleted nearly all of it."""
    wanted = {
        committed: [
            value[:10] for number in range(TRANSACTIONS) if number % 4 or not committed for value in some(number)
        ]
        for committed in (True, False)
    }
    with ThreadPoolExecutor(3) as threads:

        def readers() -> dict[bool, "Future[list[bytes]]"]:
            return {
                committed: threads.submit(read, beside.served.address, 0, len(values), committed=committed)
                for committed, values in wanted.items()
            }

        along = readers()
        threads.submit(fill, beside.kafka).result()
        until("Kafka deletes its oldest segments", lambda: min(bases(beside.kafka)) > 0)
        for found in (along, readers()):
            for committed, reader in found.items():
                assert reader.result() == wanted[committed]


def test_a_reader_at_the_live_end_waits_for_no_scan(beside: Beside, figure: Callable[[str], None]) -> None:
    made = confluent_kafka.Producer({"bootstrap.servers": beside.kafka.address, "linger.ms": 0})
    late_ms: list[int] = []
    with Asker(beside.kafka.address) as asker:
        end = asker.list_offsets(TOPIC, LATEST).offset
    settings = {"bootstrap.servers": beside.served.address, "group.id": "late", "isolation.level": "read_uncommitted"}
    with closing(confluent_kafka.Consumer({**settings, "enable.auto.commit": False})) as reader:
        reader.assign([confluent_kafka.TopicPartition(TOPIC, 0, end)])
        for _ in range(40):  # each right after tierd has asked for the end: the longest wait
            made.produce(TOPIC, b"late", partition=0)
            made.flush(60)
            sent_s, came = time.monotonic(), reader.poll(60)
            late_ms.append(int((time.monotonic() - sent_s) * 1000))
            assert came is not None
            assert came.value() == b"late"
    figure(f"from acknowledged by Kafka to read at tierd: median {median(late_ms[10:])} ms, most {max(late_ms[10:])}")
    assert median(late_ms[10:]) < 1_000
