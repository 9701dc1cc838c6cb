"""The source's records: JSON orders of about 390 bytes with key and headers, from an idempotent producer."""

import random
import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from bench import raw_client
from bench.reading.topic import encode_batch, make_headers, make_value
from bench.replay.baseline import encode_frame
from tierd.storage.format.batch_header import HEADER_BYTES, MAGIC, BatchHeader
from tierd.storage.format.compression import Codec, compress
from tierd.storage.format.records import Record, encode_records

SMALL_BATCHES = (1, 2, 3)
LARGE_BATCHES = (170,)
_PRODUCER_ID = 1 << 40


@dataclass(frozen=True)
class Orders:
    """A topic whose partitions all get the same batches. Within a partition, no record repeats."""

    partitions: int
    partition_records: int
    batch_records: Sequence[int]
    """The record counts that a batch can have."""
    codec: Codec = Codec.NONE
    value_bytes: int = 349

    def __str__(self) -> str:
        sizes = "/".join(map(str, self.batch_records))
        return f"{self.records:,} records, {self.partitions} partitions, batches of {sizes}, {self.codec.name.lower()}"

    @property
    def records(self) -> int:
        return self.partitions * self.partition_records

    @property
    def size_mb(self) -> float:
        return self.partitions * sum(map(len, self.batches.values())) / 1e6

    @cached_property
    def batches(self) -> dict[int, bytes]:
        """The batches of one partition, by the offset that the broker will give them."""
        rng, first_ms = random.Random(1), time.time_ns() // 10**6 - 600_000
        batches, offset = {}, 0
        while offset < self.partition_records:
            count = min(rng.choice(self.batch_records), self.partition_records - offset)
            batches[offset] = self._encode(rng, offset, count, first_ms + offset)
            offset += count
        return batches

    def fill(self, address: str, name: str) -> None:
        frames = (encode_frame(name, dict.fromkeys(range(self.partitions), batch)) for batch in self.batches.values())
        raw_client.send_produce_frames(address, name, frames)

    def _encode(self, rng: random.Random, sequence: int, count: int, timestamp_ms: int) -> bytes:
        records = [
            Record(number, 0, b"order-%d" % rng.randrange(10**9), make_value(rng, self.value_bytes), make_headers(rng))
            for number in range(count)
        ]
        payload = compress(self.codec, encode_records(records, 0, 0))
        header = BatchHeader(
            base_offset=0,
            size_bytes=HEADER_BYTES + len(payload),
            leader_epoch=-1,
            magic=MAGIC,
            crc=0,
            attributes=self.codec,
            last_offset_delta=count - 1,
            base_timestamp_ms=timestamp_ms,
            max_timestamp_ms=timestamp_ms,
            producer_id=_PRODUCER_ID,
            producer_epoch=0,
            base_sequence=sequence,
            count=count,
        )
        return bytes(encode_batch(header, payload))
