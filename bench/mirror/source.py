"""The topics of the source cluster, and the clients that run in the client process."""

import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import cycle, islice
from pathlib import Path

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from bench import raw_client
from bench.archive.testbed import STEP_TIMEOUT_S
from bench.measure import MIB, sleep_until
from bench.reading.topic import Topic
from kit.harnesses import daemon_ops

_DISTINCT_BATCHES = 200
_FETCH_BYTES = 4 * MIB
_MAX_DELAY_S = 60


class RecentTopic(Topic):
    def timestamp_ms(self, batch: int) -> int:
        return time.time_ns() // 10**6


@contextmanager
def create_topics(
    address: str, partition_counts: Sequence[int], config: Mapping[str, str] | None = None
) -> Iterator[list[str]]:
    """Create topics whose names differ only after the last hyphen, and delete them afterwards."""
    prefix = f"tierd-bench-{uuid.uuid4().hex[:8]}"
    names = [f"{prefix}-{number}" for number in range(len(partition_counts))]
    admin = AdminClient({"bootstrap.servers": address, "log_level": 3, "socket.timeout.ms": 300_000})
    with ExitStack() as stack:
        for name, count in zip(names, partition_counts, strict=True):
            topic = NewTopic(name, count, 1, config=dict(config or {}))
            admin.create_topics([topic], operation_timeout=300)[name].result(STEP_TIMEOUT_S)
            stack.callback(lambda name=name: admin.delete_topics([name])[name].result(STEP_TIMEOUT_S))
            wait_served(address, name, count)
        yield names


def wait_served(address: str, name: str, partitions: int, offset: int = 0) -> None:
    def is_served() -> bool:
        try:
            return all(fetcher.fetch(offset, partition) for partition in range(partitions))
        except RuntimeError:
            return False

    with closing(raw_client.Fetcher(address, name, 4096, wait_ms=0)) as fetcher:
        daemon_ops.until(f"all partitions of {name} are served", is_served, timeout_s=STEP_TIMEOUT_S)


def encode_batches(topic: Topic) -> list[bytes]:
    """Return the batches that each partition gets. They repeat, which no part of a mirror can exploit."""
    distinct = [bytes(batch) for _, batch in islice(topic.encode_segment(1, 0, -1), _DISTINCT_BATCHES)]
    return list(islice(cycle(bytes(8) + batch[8:] for batch in distinct), topic.shape.segments * topic.segment_batches))


def fill(address: str, name: str, partitions: int, batches: Sequence[bytes]) -> None:
    frames = (raw_client.produce_frame(name, batch, number) for batch in batches for number in range(partitions))
    raw_client.send_produce_frames(address, name, frames)


def write_segments(directory: Path, partitions: int, batches: Sequence[bytes]) -> list[Path]:
    """Return a file for each partition, for the baseline to upload."""
    path = directory / "baseline.log"
    with path.open("wb") as file:
        file.writelines(batches)
    return [path] * partitions


def fetch_all(address: str, name: str, partitions: int, partition_records: int) -> float:
    """Fetch every partition into one buffer, and return the seconds that it took."""
    with closing(raw_client.Fetcher(address, name, _FETCH_BYTES)) as fetcher:
        started_s = time.perf_counter()
        for partition in range(partitions):
            offset = 0
            while offset < partition_records:
                length, offset = fetcher.fetch(offset, partition)
                if not length:
                    raise RuntimeError(f"no data at offset {offset} of partition {partition}")
        return time.perf_counter() - started_s


def measure_delays(source: str, mirror: str, name: str, partitions: int, count: int, per_s: float) -> list[float]:
    """Return, for each of *count* records, the seconds from the source's acknowledgment until the mirror serves it."""
    acknowledged_s: dict[tuple[int | None, int | None], float] = {}

    def on_delivery(error: KafkaError | None, message: Message) -> None:
        if error is not None:
            raise RuntimeError(f"cannot produce: {error}")
        acknowledged_s[message.partition(), message.offset()] = time.monotonic()

    def produce(records: int) -> None:
        started_s = time.monotonic()
        for number in range(records):
            producer.poll(0)
            sleep_until(started_s + number / per_s)
            producer.produce(name, bytes(300), partition=number % partitions, on_delivery=on_delivery)
        producer.flush(_MAX_DELAY_S)

    def consume() -> tuple[tuple[int | None, int | None], float]:
        if (message := consumer.poll(_MAX_DELAY_S)) is None or message.error():
            raise RuntimeError(f"a record did not reach the mirror: {message and message.error()}")
        return (message.partition(), message.offset()), time.monotonic()

    producer = Producer({"bootstrap.servers": source, "log_level": 3})
    consumer = Consumer({"bootstrap.servers": mirror, "group.id": "bench", "enable.auto.commit": False, "log_level": 3})
    with closing(consumer), ThreadPoolExecutor(1) as thread:
        consumer.assign([TopicPartition(name, partition, 0) for partition in range(partitions)])
        produce(partitions)  # both clients connect
        for _ in range(partitions):
            consume()
        producing = thread.submit(produce, count)
        consumed_s = dict(consume() for _ in range(count))
        producing.result()
    return [max(0, time_s - acknowledged_s[key]) for key, time_s in consumed_s.items()]
