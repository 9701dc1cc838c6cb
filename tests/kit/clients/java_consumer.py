"""Runs Kafka's Java consumer with default settings (java/Consume.java), and a producer that keeps a topic busy."""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from confluent_kafka import Producer

from kit.servers import kafka

_LAUNCH_S = 120
_PRODUCE_INTERVAL_S = 0.01


class Received(NamedTuple):
    """A record, and when the consumer returned it."""

    time_ms: int
    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    value_bytes: int
    value_crc: int


class Consumption(NamedTuple):
    start_ms: int
    """When the consumer was connected and began to fetch."""
    records: list[Received]


def consume(address: str, topics: Sequence[str], limit_s: int) -> Consumption:
    """Read *topics* from their beginning, until the end offsets that they have now or for *limit_s*."""
    program = kafka.prepare_program("Consume")
    output = kafka.java(*program, address, str(limit_s), *topics, timeout_s=limit_s + _LAUNCH_S)
    lines = [line.split() for line in output.splitlines() if line.startswith(("start ", "record "))]
    records = [Received(int(time_ms), topic, *map(int, numbers)) for _, time_ms, topic, *numbers in lines[1:]]
    return Consumption(int(lines[0][1]), records)


@contextmanager
def keep_busy(address: str, topic: str, interval_s: float = _PRODUCE_INTERVAL_S) -> Iterator[None]:
    """Produce a small record to *topic* every *interval_s* during the block."""
    producer, stopped = Producer({"bootstrap.servers": address, "linger.ms": 0}), threading.Event()

    def produce() -> None:
        while not stopped.wait(interval_s):
            producer.produce(topic, b"live")
            producer.poll(0)

    thread = threading.Thread(target=produce)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
        producer.flush(60)
