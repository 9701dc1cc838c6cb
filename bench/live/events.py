"""A topic of large JSON events, its librdkafka producer, and a consumer that checks every record."""

import random
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import cache
from itertools import count, takewhile
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition

from bench.live.background import IsStopped
from bench.measure import sleep_until
from bench.reading.topic import make_value

TOPIC = "events"
PARTITIONS = 3
STEADY_MB_PER_S = 30
_VALUE_BYTES = 8_000
_DISTINCT_VALUES = 1_021
"""A value repeats only after more bytes than the compression of segments or of the WAL sees at once."""
_RECORDS_PER_CHECK = 30
_TIMEOUT_S = 120


class Produced(NamedTuple):
    ends: list[int]
    """The end offset of each partition."""
    mb_per_s: float


@cache
def _list_values() -> list[bytes]:
    rng = random.Random(1)
    return [make_value(rng, _VALUE_BYTES) for _ in range(_DISTINCT_VALUES)]


def _make_record(partition: int, offset: int) -> tuple[bytes, bytes]:
    """Return the key and the value."""
    value_number = offset + partition * (_DISTINCT_VALUES // PARTITIONS)
    return b"%d-%d" % (partition, offset), _list_values()[value_number % _DISTINCT_VALUES]


def produce_steadily(is_stopped: IsStopped, address: str, starts: Sequence[int]) -> Produced:
    return _produce(is_stopped, address, starts, STEADY_MB_PER_S, float("inf"))


def fill(address: str, starts: Sequence[int], size_mb: float) -> Produced:
    return _produce(lambda: False, address, starts, float("inf"), size_mb)


def _produce(is_stopped: IsStopped, address: str, starts: Sequence[int], mb_per_s: float, size_mb: float) -> Produced:
    def on_failure(error: KafkaError | None, _: Message) -> None:
        raise RuntimeError(f"cannot produce: {error}")

    settings = {"bootstrap.servers": address, "enable.idempotence": True, "log_level": 3}
    producer = Producer({**settings, "delivery.report.only.error": True, "queue.buffering.max.kbytes": 65_536})
    ends, sent_mb = list(starts), 0.0
    _list_values()
    start_s = time.monotonic()
    while sent_mb < size_mb and not is_stopped():
        while len(producer) > 4_000:
            producer.poll(0.005)
        producer.poll(0)
        sleep_until(start_s + sent_mb / mb_per_s)
        for number in range(_RECORDS_PER_CHECK):
            partition = number % PARTITIONS
            key, value = _make_record(partition, ends[partition])
            producer.produce(TOPIC, value, key, partition, on_delivery=on_failure)
            ends[partition] += 1
            sent_mb += len(value) / 1e6
    if producer.flush(_TIMEOUT_S):
        raise RuntimeError("some records were not acknowledged")
    return Produced(ends, sent_mb / (time.monotonic() - start_s))


def check_records(address: str, ranges: Mapping[int, range], is_stopped: IsStopped = lambda: False) -> float:
    """Consume the offsets in *ranges*, and return their size in MB. Raise if a record is missing or wrong."""
    positions = {partition: offsets.start for partition, offsets in ranges.items() if offsets}
    settings = {"bootstrap.servers": address, "group.id": "bench", "enable.auto.commit": False, "log_level": 3}
    size_mb, progress_s = 0.0, time.monotonic()
    with closing(Consumer({**settings, "auto.offset.reset": "error", "fetch.queue.backoff.ms": 10})) as consumer:
        consumer.assign([TopicPartition(TOPIC, partition, offset) for partition, offset in positions.items()])
        while positions and not is_stopped():
            if time.monotonic() - progress_s > _TIMEOUT_S:
                raise RuntimeError(f"no records arrive at the offsets {positions}")
            for message in consumer.consume(200, 0.1):
                if message.error():
                    raise RuntimeError(f"cannot consume: {message.error()}")
                partition = message.partition() or 0
                if (offset := positions.get(partition)) is None:
                    continue
                key, value = _make_record(partition, offset)
                if (message.offset(), message.key(), message.value()) != (offset, key, value):
                    raise RuntimeError(f"the record at offset {offset} of partition {partition} is missing or wrong")
                size_mb += len(value) / 1e6
                positions[partition] += 1
                if positions[partition] == ranges[partition].stop:
                    del positions[partition]
                    consumer.pause([TopicPartition(TOPIC, partition)])
                progress_s = time.monotonic()
    return size_mb


def read_repeatedly(is_stopped: IsStopped, address: str, ends: Sequence[int]) -> float:
    """Consume the offsets below *ends* again and again, and return the rate in MB/s."""
    ranges = dict(enumerate(map(range, ends)))
    _list_values()
    start_s = time.monotonic()
    rounds = takewhile(lambda _: not is_stopped(), count())
    return sum(check_records(address, ranges, is_stopped) for _ in rounds) / (time.monotonic() - start_s)
