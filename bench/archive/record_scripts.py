"""What a user would run against `tierd archive` instead of `tierd replay`.

This baseline runs in the client process and returns its seconds. Like the command, it reads committed records, checks
CRCs, and ends when its output is durable.
"""

import json
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition

from bench.measure import MIB

_BATCH_MESSAGES = 1000
_MAX_QUEUED_MESSAGES = 50_000
"""Keeps the producer below librdkafka's limits of 100,000 messages and 1 GiB."""
_TIMEOUT_S = 60
_COMMIT_INTERVAL_S = 2


@dataclass(frozen=True, slots=True)
class Source:
    """A topic of a running `tierd archive`."""

    address: str
    topic: str
    partitions: int
    records: int


def replay(source: Source, address: str, topic: str, progress_topic: str) -> float:
    """Produce all records to *topic* in transactions, each of which also stores the source offsets."""
    started_s = committed_s = time.perf_counter()
    producer = Producer({"bootstrap.servers": address, "transactional.id": topic, "linger.ms": 20, "log_level": 3})
    for name in (topic, progress_topic):
        producer.list_topics(name, _TIMEOUT_S)  # otherwise librdkafka waits up to a second for the metadata
    producer.init_transactions(_TIMEOUT_S)
    produce: Any = producer.produce
    positions: dict[int, int] = {}

    def commit() -> None:
        producer.flush()
        producer.produce(progress_topic, json.dumps(positions), topic)
        producer.commit_transaction(_TIMEOUT_S)

    producer.begin_transaction()
    for partition, messages in _consume(source):
        for message in messages:
            value, key, time_ms, headers = message.value(), message.key(), message.timestamp()[1], message.headers()
            produce(topic, value, key, partition, None, None, time_ms, headers)
        positions[partition] = messages[-1].offset() + 1
        producer.poll(0)
        while len(producer) > _MAX_QUEUED_MESSAGES:
            producer.poll(0.01)
        if time.perf_counter() - committed_s >= _COMMIT_INTERVAL_S:
            commit()
            producer.begin_transaction()
            committed_s = time.perf_counter()
    commit()
    return time.perf_counter() - started_s


def _consume(source: Source) -> Iterator[tuple[int, list[Any]]]:
    """Yield all messages of the topic, in lists of one partition each."""
    settings: dict[str, Any] = {
        "bootstrap.servers": source.address,
        "group.id": "bench",
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "auto.offset.reset": "error",
        "isolation.level": "read_committed",
        "check.crcs": True,
        "fetch.queue.backoff.ms": 10,
        "fetch.wait.max.ms": 50,
        "max.partition.fetch.bytes": 8 * MIB,
        "log_level": 3,
    }
    with closing(Consumer(settings)) as consumer:
        consumer.list_topics(source.topic, timeout=_TIMEOUT_S)
        consumer.assign([TopicPartition(source.topic, partition, 0) for partition in range(source.partitions)])
        remaining = source.records
        while remaining:
            messages: list[Any] = consumer.consume(min(remaining, _BATCH_MESSAGES), _TIMEOUT_S)
            if not messages:
                raise RuntimeError(f"the consumer stopped with {remaining} records left")
            remaining -= len(messages)
            by_partition = defaultdict(list)
            for message in messages:
                if message.error():
                    raise RuntimeError(message.error())
                by_partition[message.partition()].append(message)
            yield from by_partition.items()
