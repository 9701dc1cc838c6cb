"""Producer and consumer of the demo. Record n goes to partition n % 4, and its contents are derived from n."""

import random
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from tierd.base.errors import TierdError
from tierd.config.topic_settings import MIB

RECORD_BYTES = 1024
PARTITIONS = 4
_IDLE_TIMEOUT_S = 60.0
"""Give up after this long without progress."""

_POOL = random.Random(7).randbytes(MIB + RECORD_BYTES)  # noqa: S311 (test data)
_BATCH = 1000
_LOG_ERRORS_ONLY = 3
"""The syslog level LOG_ERR."""
_POLL_S = 0.3

OnBytes = Callable[[int], None]


class TrafficFailed(TierdError):
    """A record was rejected, is missing, or differs from what was sent."""


@dataclass(slots=True)
class ReadCounts:
    """Counts of the consumed records, by the tier that they were read from."""

    remote_records: int = 0
    remote_bytes: int = 0
    local_records: int = 0
    local_bytes: int = 0
    next_offset: dict[int, int] = field(default_factory=dict)

    @property
    def records(self) -> int:
        return self.remote_records + self.local_records


def value_of(n: int) -> bytes:
    start = n * 127 % MIB
    return n.to_bytes(8, "big") + _POOL[start : start + RECORD_BYTES - 8]


def produce(address: str, topic: str, records: int, on_bytes: OnBytes) -> None:
    """Send the records with idempotence and acks=all, and wait for all acknowledgements. Raise TrafficFailed."""
    failed: list[KafkaError] = []
    acknowledged = 0

    def delivered(error: KafkaError | None, _message: Message) -> None:
        nonlocal acknowledged
        acknowledged += 1
        if error is not None:
            failed.append(error)

    def report_progress() -> None:
        on_bytes(acknowledged * RECORD_BYTES)
        if failed:
            raise TrafficFailed(f"tierd rejected a record: {failed[0].str()}")

    settings = {"enable.idempotence": True, "acks": "all", "linger.ms": 20, "batch.size": MIB}
    # Suppress librdkafka's harmless warnings about requesting a producer id before it is connected.
    producer = Producer({"bootstrap.servers": address, "log_level": _LOG_ERRORS_ONLY, **settings})
    for n in range(records):
        while True:
            try:
                producer.produce(topic, value_of(n), str(n).encode(), n % PARTITIONS, on_delivery=delivered)
                break
            except BufferError:  # the producer's queue is full
                producer.poll(_POLL_S)
                report_progress()
        if n % _BATCH == 0:
            producer.poll(0)
            report_progress()
    _flush(producer, report_progress)


def _flush(producer: Producer, report_progress: Callable[[], None]) -> None:
    pending, progress_s = len(producer), time.monotonic()
    while pending:
        still_pending = producer.flush(_POLL_S)
        report_progress()
        if still_pending < pending:
            pending, progress_s = still_pending, time.monotonic()
        elif time.monotonic() - progress_s > _IDLE_TIMEOUT_S:
            raise TrafficFailed(f"{pending} records were not acknowledged within {_IDLE_TIMEOUT_S:.0f} s")


def consume(address: str, topic: str, records: int, local_starts: Mapping[int, int], on_bytes: OnBytes) -> ReadCounts:
    """Consume every record from offset 0 and compare it with what was sent. Raise TrafficFailed."""
    consumer = Consumer({"bootstrap.servers": address, "group.id": "tierd-demo", "enable.auto.commit": False})
    counts = ReadCounts()
    try:
        consumer.assign([TopicPartition(topic, number, 0) for number in range(PARTITIONS)])
        while counts.records < records:
            # consume() blocks until it has the requested number of messages.
            messages = consumer.consume(min(_BATCH, records - counts.records), _IDLE_TIMEOUT_S)
            if not messages:
                raise TrafficFailed(f"{records - counts.records} of {records} records were not received")
            for message in messages:
                check_record(message, counts, local_starts)
            on_bytes(counts.remote_bytes + counts.local_bytes)
    finally:
        consumer.close()
    return counts


def check_record(message: Message, counts: ReadCounts, local_starts: Mapping[int, int]) -> None:
    """Count the record. Raise TrafficFailed if it is not the next one that was sent to its partition."""
    error, value, partition, offset = message.error(), message.value(), message.partition(), message.offset()
    if error is not None:
        raise KafkaException(error)
    if partition is None or offset is None or value is None:
        raise TrafficFailed("received a record without a partition, offset or value")
    expected = counts.next_offset.get(partition, 0)
    n = offset * PARTITIONS + partition
    if offset != expected or message.key() != str(n).encode() or value != value_of(n):
        raise TrafficFailed(f"partition {partition}, offset {offset}: expected the record sent at offset {expected}")
    counts.next_offset[partition] = offset + 1
    if offset < local_starts[partition]:
        counts.remote_records += 1
        counts.remote_bytes += len(value)
    else:
        counts.local_records += 1
        counts.local_bytes += len(value)
