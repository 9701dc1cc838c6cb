"""What a user would run against `tierd archive` instead of `tierd export` and `tierd replay`.

These are the baselines of the record rows. They run in the client process and return their seconds. Like the commands,
they read committed records, check CRCs, and end when their output is durable.
"""

import json
import os
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from json.encoder import encode_basestring
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from confluent_kafka import Consumer, Producer, TopicPartition

from bench.measure import MIB

_BATCH_MESSAGES = 1000
_MAX_QUEUED_MESSAGES = 50_000
"""Keeps the producer below librdkafka's limits of 100,000 messages and 1 GiB."""
_TIMEOUT_S = 60
_COMMIT_INTERVAL_S = 2
_ROW_GROUP_BYTES = 16 * MIB
_SCHEMA = pa.schema(
    [
        ("topic", pa.string()),
        ("partition", pa.int32()),
        ("offset", pa.int64()),
        ("timestamp", pa.int64()),
        ("key", pa.binary()),
        ("value", pa.binary()),
        ("headers", pa.list_(pa.struct([("key", pa.binary()), ("value", pa.binary())]))),
    ]
)


@dataclass(frozen=True, slots=True)
class Source:
    """A topic of a running `tierd archive`."""

    address: str
    topic: str
    partitions: int
    records: int


def export_jsonl(source: Source, directory: Path) -> float:
    """Write the same lines as `tierd export`, for keys and values that are UTF-8 and not null."""
    started_s, quote = time.perf_counter(), encode_basestring
    with ExitStack() as stack:
        files = [stack.enter_context((directory / f"{n}.jsonl").open("wb")) for n in range(source.partitions)]
        for partition, messages in _consume(source):
            start = f'{{"topic":{quote(source.topic)},"partition":{partition},"offset":'
            lines = []
            for message in messages:
                pairs = message.headers() or ()
                headers = ",".join([f'{{"key":{quote(name)},"value":{quote(data.decode())}}}' for name, data in pairs])
                lines.append(
                    f'{start}{message.offset()},"timestamp":{message.timestamp()[1]},'
                    f'"key":{quote(message.key().decode())},"value":{quote(message.value().decode())},'
                    f'"headers":[{headers}]}}\n'
                )
            files[partition].write("".join(lines).encode())
    _sync(directory)
    return time.perf_counter() - started_s


def export_parquet(source: Source, directory: Path) -> float:
    """Write the same columns as `tierd export`, with the same encodings and row group size."""
    started_s = time.perf_counter()
    options: dict[str, Any] = {"use_dictionary": _SCHEMA.names[:2], "write_statistics": _SCHEMA.names[:4]}
    writers = [pq.ParquetWriter(directory / f"{n}.parquet", _SCHEMA, **options) for n in range(source.partitions)]
    pending: dict[int, list[pa.RecordBatch]] = defaultdict(list)
    pending_bytes = [0] * source.partitions
    for partition, messages in _consume(source):
        columns: list[Any] = [
            pa.repeat(pa.scalar(source.topic), len(messages)),
            pa.repeat(pa.scalar(partition, pa.int32()), len(messages)),
            [message.offset() for message in messages],
            [message.timestamp()[1] for message in messages],
            [message.key() for message in messages],
            [message.value() for message in messages],
            [message.headers() or () for message in messages],
        ]
        batch = pa.record_batch(columns, schema=_SCHEMA)
        pending[partition].append(batch)
        pending_bytes[partition] += batch.get_total_buffer_size()
        if pending_bytes[partition] >= _ROW_GROUP_BYTES:
            writers[partition].write_table(pa.Table.from_batches(pending.pop(partition)))
            pending_bytes[partition] = 0
    for partition, batches in pending.items():
        writers[partition].write_table(pa.Table.from_batches(batches))
    for writer in writers:
        writer.close()
    _sync(directory)
    return time.perf_counter() - started_s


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


def _sync(directory: Path) -> None:
    for path in (*directory.iterdir(), directory):
        fd = os.open(path, os.O_RDONLY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)
