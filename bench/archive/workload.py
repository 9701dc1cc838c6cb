"""The shape and the records of the topic that is archived."""

import json
import random
import re
import struct
import time
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from functools import cache

from crc32c import crc32c

from bench import raw_client
from bench.measure import GIB, MIB
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.records import Record

TOPIC = "archive"
_UNITS = {"GiB": GIB, "MiB": MIB, "KiB": 1024}
_SHAPE = re.compile(r"([1-9]\d*)x(?:([1-9]\d*)x)?([1-9]\d*)(KiB|MiB|GiB)")
_CRC_POSITION, _CRC_COVERS_FROM, _TIMESTAMPS_POSITION = 17, 21, 27
_DISTINCT_BATCHES = 32
"""More than a compression chunk holds, so that zstd finds no repeated batch."""


@dataclass(frozen=True, slots=True)
class Shape:
    """The number of partitions, the segments in each, and the size of a segment."""

    partitions: int
    segments: int
    segment_bytes: int

    @classmethod
    def parse(cls, text: str) -> Shape:
        """Parse `48x16MiB` or `4x100x1MiB`. Raise ValueError for anything else."""
        match = _SHAPE.fullmatch(text)
        if match is None:
            raise ValueError(f"expected PARTITIONSxSIZE or PARTITIONSxSEGMENTSxSIZE, such as 48x16MiB, not {text!r}")
        return cls(int(match[1]), int(match[2] or 1), int(match[3]) * _UNITS[match[4]])

    def __str__(self) -> str:
        unit = next(unit for unit, size in _UNITS.items() if self.segment_bytes % size == 0)
        segments = f"{self.segments}x" if self.segments > 1 else ""
        return f"{self.partitions}x{segments}{self.segment_bytes // _UNITS[unit]}{unit}"


class Payload(Enum):
    """What the batches contain."""

    RANDOM = "random"
    """64 incompressible records in 64 KiB."""
    RANDOM_50_KB = "random in 50 KB batches"
    """49 incompressible records."""
    TEXT = "text"
    """64 JSON records in 64 KiB."""
    SMALL_EVENTS = "200 B"
    """70 JSON records in 16 KiB, the default batch size of the Java producer."""
    LARGE_EVENTS = "10 KiB"
    """Six JSON records in 60 KiB."""
    SMALL_BATCHES = "200 B in 4 KiB batches"
    """Each batch is just large enough to get an entry in both indexes, which makes them as large as they can be."""


EVENT_BATCHES = {Payload.SMALL_EVENTS: (70, 200), Payload.LARGE_EVENTS: (6, 10_240), Payload.SMALL_BATCHES: (18, 200)}
"""The arguments of `make_events`."""


class Workload:
    """The batches of a topic. All partitions get the same ones, with rising timestamps."""

    def __init__(self, shape: Shape, payload: Payload = Payload.RANDOM) -> None:
        self.shape = shape
        self._templates = _encode_templates(payload)
        self.batch_bytes = len(self._templates[0])
        header = parse_header(self._templates[0])
        self.batch_records = header.count
        self._batch_ms = header.max_timestamp_ms + 1
        self.segment_batches = max(1, shape.segment_bytes // self.batch_bytes)
        self.partition_batches = shape.segments * self.segment_batches
        self.partition_records = self.partition_batches * self.batch_records
        self.total_records = shape.partitions * self.partition_records
        self.total_bytes = shape.partitions * self.partition_batches * self.batch_bytes
        # Recent timestamps keep local retention from evicting segments before the benchmark does.
        self.first_timestamp_ms = time.time_ns() // 10**6 - self.partition_batches * self._batch_ms

    @property
    def topic_config(self) -> dict[str, str]:
        """The topic settings that make segments roll at the shape's size."""
        if self.shape.segments == 1 and self.shape.segment_bytes <= GIB:
            return {}
        return {"internal.segment.bytes": str(self.segment_batches * self.batch_bytes)}

    def timestamp_ms(self, number: int) -> int:
        """Return the first timestamp of the batch at position *number*. Earlier batches have only smaller ones."""
        return self.first_timestamp_ms + number * self._batch_ms

    def batch(self, number: int) -> bytearray:
        """Return the batch at position *number* of a partition, with base offset 0."""
        batch, timestamp_ms = bytearray(self._templates[number % _DISTINCT_BATCHES]), self.timestamp_ms(number)
        struct.pack_into(">qq", batch, _TIMESTAMPS_POSITION, timestamp_ms, timestamp_ms + self._batch_ms - 1)
        struct.pack_into(">I", batch, _CRC_POSITION, crc32c(memoryview(batch)[_CRC_COVERS_FROM:]))
        return batch

    def produce(self, address: str, topic: str = TOPIC) -> None:
        """Send all batches. The last segment of each partition stays active."""
        raw_client.send_produce_frames(address, topic, self.frames(topic, range(self.partition_batches)))

    def frames(self, topic: str, numbers: range) -> Iterator[bytes]:
        """Yield a Produce request for each partition and each of these batch positions."""
        for number in numbers:
            batch = bytes(self.batch(number))
            for partition in range(self.shape.partitions):
                yield raw_client.produce_frame(topic, batch, partition)


@cache
def _encode_templates(payload: Payload) -> list[bytes]:
    """Return distinct batches of equal size."""
    rng = random.Random(1)
    if payload in EVENT_BATCHES:
        return [encode_batch(make_events(rng, *EVENT_BATCHES[payload])) for _ in range(_DISTINCT_BATCHES)]
    count, value_bytes = 49 if payload is Payload.RANDOM_50_KB else 64, 1002

    def make_value() -> bytes:
        return _make_text(rng, value_bytes) if payload is Payload.TEXT else rng.randbytes(value_bytes)

    return [
        encode_batch([Record(n, 0, b"key-%08d" % n, make_value(), ()) for n in range(count)])
        for _ in range(_DISTINCT_BATCHES)
    ]


def make_events(rng: random.Random, count: int, value_bytes: int) -> list[Record]:
    """Return records with a key, a header and a JSON value of *value_bytes*, give or take a tenth. Their timestamps
    rise from 0 by one millisecond per 16 records. Their sizes do not depend on *rng*."""
    records, sizes = [], random.Random(0)
    for number in range(count):
        key = b"user-%06d" % rng.randrange(10**6)
        value = _make_text(rng, sizes.randint(value_bytes * 9 // 10, value_bytes * 11 // 10))
        records.append(Record(number, number // 16, key, value, (("source", b"web"),)))
    return records


def _make_text(rng: random.Random, size_bytes: int) -> bytes:
    events = [
        {
            "request": rng.randbytes(12).hex(),
            "user": rng.randrange(10**6),
            "action": rng.choice(("view", "search", "add_to_cart", "checkout", "login")),
            "duration_ms": round(rng.expovariate(0.01), 2),
        }
        for _ in range(size_bytes // 80)
    ]
    return json.dumps(events).encode()[:size_bytes].ljust(size_bytes)
