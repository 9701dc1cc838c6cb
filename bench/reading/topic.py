"""The records of a generated topic. Each segment holds one hour of JSON events, and the same options give the same
bytes."""

import json
import random
from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from statistics import mean

import zstandard
from crc32c import crc32c

from bench.archive.workload import Shape
from tierd.storage.format.batch_header import ATTRIBUTES_AT, CRC_AT, HEADER_BYTES, MAGIC, BatchHeader, encode_header
from tierd.storage.format.compression import Codec, compress
from tierd.storage.format.records import Record, encode_records

HOUR_MS = 3_600_000
END_MS = 1_735_689_600_000
"""2025-01-01. The last segment ends here."""
_KEY_FORMAT = b"order-%016x"
_RARE_ID = 0x5EEDC0FFEE5EED42
RARE_KEY = (_KEY_FORMAT % _RARE_ID).decode()
"""The only key that occurs more than once."""
_TEMPLATE_BYTES = 3_000_000
"""Each batch takes its values and headers from a pool of this size. Its keys are new."""
RECORDS_PER_MS = 16
_CITIES = ("Berlin", "Chicago", "Lagos", "London", "Mumbai", "Osaka", "Paris", "São Paulo", "Sydney", "Toronto")
_STATES = ("created", "paid", "packed", "shipped", "delivered", "refunded")
_ZSTD = zstandard.ZstdCompressor()


@dataclass(frozen=True)
class Topic:
    """A topic of the given shape. Its segments have the same number of batches, so their size is approximate."""

    shape: Shape
    codec: Codec = Codec.ZSTD
    max_batch_records: int = 100
    value_bytes: int = 300

    def __str__(self) -> str:
        return f"{self.shape}, {self.codec.name.lower()}, {self.batch_records} x {self.value_bytes} B"

    @cached_property
    def batch_records(self) -> int:
        """Batches are smaller than requested if a segment would not hold two."""
        return max(1, min(self.max_batch_records, self.shape.segment_bytes // (3 * self.value_bytes)))

    @cached_property
    def stored_record_bytes(self) -> float:
        """The average of a sample."""
        rng = random.Random(0)
        return mean(HEADER_BYTES + len(self._encode_payload(rng)) for _ in range(200)) / self.batch_records

    @cached_property
    def segment_batches(self) -> int:
        return max(1, round(self.shape.segment_bytes / self.stored_record_bytes / self.batch_records))

    @property
    def segment_records(self) -> int:
        return self.segment_batches * self.batch_records

    @property
    def total_records(self) -> int:
        return self.shape.partitions * self.shape.segments * self.segment_records

    @cached_property
    def rare_batches(self) -> set[int]:
        """The positions of the batches in partition 0 that start with `RARE_KEY`."""
        return {int(share * self.shape.segments * self.segment_batches) for share in (0.13, 0.52, 0.91)}

    def timestamp_ms(self, batch: int) -> int:
        """Return the first timestamp of the batch at position *batch* of a partition."""
        return END_MS - self.shape.segments * HOUR_MS + batch * HOUR_MS // self.segment_batches

    def encode_segment(self, partition: int, segment: int, epoch: int) -> Iterator[tuple[BatchHeader, bytearray]]:
        """Yield the batches of a segment, each with its header. Only the encoded header has the CRC."""
        rng = random.Random(f"{partition}/{segment}")
        for number in range(segment * self.segment_batches, (segment + 1) * self.segment_batches):
            payload = self._encode_payload(rng, has_rare_key=partition == 0 and number in self.rare_batches)
            header = BatchHeader(
                base_offset=number * self.batch_records,
                size_bytes=HEADER_BYTES + len(payload),
                leader_epoch=epoch,
                magic=MAGIC,
                crc=0,
                attributes=self.codec,
                last_offset_delta=self.batch_records - 1,
                base_timestamp_ms=self.timestamp_ms(number),
                max_timestamp_ms=self.timestamp_ms(number) + (self.batch_records - 1) // RECORDS_PER_MS,
                producer_id=-1,
                producer_epoch=-1,
                base_sequence=-1,
                count=self.batch_records,
            )
            yield header, encode_batch(header, payload)

    def _encode_payload(self, rng: random.Random, *, has_rare_key: bool = False) -> bytes:
        ids = array("Q", rng.randbytes(8 * self.batch_records))
        if has_rare_key:
            ids[0] = _RARE_ID
        plain = rng.choice(self._templates) % tuple(ids)
        if self.codec != Codec.ZSTD:
            return compress(self.codec, plain)
        stream = _ZSTD.compressobj()  # like the Java producer, it writes no content size
        return stream.compress(plain) + stream.flush()

    @cached_property
    def _templates(self) -> list[bytes]:
        """Uncompressed payloads, as format strings that take a number for each key."""
        rng, placeholder, templates = random.Random(1), _KEY_FORMAT % 0, []
        for _ in range(max(2, _TEMPLATE_BYTES // (self.batch_records * self.value_bytes))):
            records = [
                Record(n, n // RECORDS_PER_MS, placeholder, make_value(rng, self.value_bytes), make_headers(rng))
                for n in range(self.batch_records)
            ]
            templates.append(encode_records(records, 0, 0).replace(b"%", b"%%").replace(placeholder, _KEY_FORMAT))
        return templates


def encode_batch(header: BatchHeader, payload: bytes) -> bytearray:
    batch = bytearray(encode_header(header) + payload)
    batch[CRC_AT:ATTRIBUTES_AT] = crc32c(batch[ATTRIBUTES_AT:]).to_bytes(4, "big")
    return batch


def make_value(rng: random.Random, size_bytes: int) -> bytes:
    """Return a JSON object of *size_bytes* on average, and of at least 150."""
    items = rng.uniform(0.5, 1.5) * (size_bytes - 160) / 46
    event = {
        "event_id": rng.randbytes(16).hex(),
        "customer": rng.randrange(10**7),
        "state": rng.choice(_STATES),
        "city": rng.choice(_CITIES),
        "gift": rng.random() < 0.1,
        "updated_ms": END_MS - rng.randrange(10**9),
        "items": [
            {"sku": f"SKU-{rng.randrange(10**5):05d}", "count": rng.randint(1, 5), "price": rng.randrange(20_000) / 100}
            for _ in range(round(items))
        ],
    }
    return json.dumps(event, separators=(",", ":"), ensure_ascii=False).encode()


def make_headers(rng: random.Random) -> tuple[tuple[str, bytes], ...]:
    headers = (
        ("source", rng.choice((b"web", b"ios", b"android", b"backoffice"))),
        ("trace-id", rng.randbytes(8).hex().encode()),
        ("attempt", b"%d" % rng.randint(1, 12)),
    )
    return headers[: rng.choice((0, 1, 2, 2, 2, 3))]
