"""Kafka's record batches (message format v2, uncompressed), index files and producer snapshots."""

import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from crc32c import crc32c

ABORT_KEY, COMMIT_KEY = struct.pack(">hh", 0, 0), struct.pack(">hh", 0, 1)
MARKER_VALUE = struct.pack(">hi", 0, 0)

_PREFIX = struct.Struct(">qiibI")  # base offset, length, leader epoch, magic, CRC
_HEADER = struct.Struct(">hiqqqhii")
_ABORTED = struct.Struct(">hqqqq")
_TRANSACTIONAL, _CONTROL, _DELETE_HORIZON = 0x10, 0x20, 0x40
_INDEX_INTERVAL_BYTES = 200


class Record(NamedTuple):
    offset: int
    timestamp_ms: int
    key: bytes
    value: bytes | None


@dataclass(frozen=True, kw_only=True)
class Batch:
    """The offsets [base, stop). Compaction removes records, but never changes that range."""

    base: int
    stop: int
    leader_epoch: int
    records: tuple[Record, ...]
    max_timestamp_ms: int
    producer_id: int = -1
    producer_epoch: int = -1
    sequence: int = -1
    is_transactional: bool = False
    is_control: bool = False
    delete_horizon_ms: int | None = None

    @property
    def is_abort(self) -> bool:
        return self.is_control and any(record.key == ABORT_KEY for record in self.records)

    @cached_property
    def raw(self) -> bytes:
        has_horizon = self.delete_horizon_ms is not None
        first_ms = self.delete_horizon_ms if has_horizon else self.records[0].timestamp_ms if self.records else -1
        body = _HEADER.pack(
            _TRANSACTIONAL * self.is_transactional | _CONTROL * self.is_control | _DELETE_HORIZON * has_horizon,
            self.stop - 1 - self.base,
            first_ms,
            self.max_timestamp_ms,
            self.producer_id,
            self.producer_epoch,
            self.sequence,
            len(self.records),
        )
        for offset, timestamp_ms, key, value in self.records:
            deltas = _varint(timestamp_ms - first_ms) + _varint(offset - self.base)
            body += _sized(b"\0" + deltas + _sized(key) + _sized(value) + _varint(0))
        return _PREFIX.pack(self.base, len(body) + 9, self.leader_epoch, 2, crc32c(body)) + body


class Aborted(NamedTuple):
    """An entry of a `.txnindex`."""

    producer_id: int
    first_offset: int
    marker_offset: int
    last_stable: int


class ProducerState(NamedTuple):
    """An entry of a `.snapshot`, in the order of its fields. -1 means none."""

    epoch: int = -1
    last_sequence: int = -1
    last_offset: int = -1
    offset_delta: int = 0
    timestamp_ms: int = -1
    coordinator_epoch: int = -1
    open_since: int = -1


def decode_batches(raw: bytes) -> Iterator[Batch]:
    """Decode a log whose records have no headers."""
    position = 0
    while position < len(raw):
        base, length, leader_epoch, _, crc = _PREFIX.unpack_from(raw, position)
        body = raw[position + _PREFIX.size : position + 12 + length]
        assert crc32c(body) == crc, f"wrong CRC in the batch at offset {base}"
        flags, last_delta, first_ms, max_ms, producer_id, producer_epoch, sequence, count = _HEADER.unpack_from(body)
        stream, records = iter(body[_HEADER.size :]), []
        for _ in range(count):
            _read_varint(stream)  # length
            next(stream)  # attributes
            timestamp_ms, offset = first_ms + _read_varint(stream), base + _read_varint(stream)
            records.append(Record(offset, timestamp_ms, _read_sized(stream), _read_sized(stream)))
            assert _read_varint(stream) == 0
        yield Batch(
            base=base,
            stop=base + last_delta + 1,
            leader_epoch=leader_epoch,
            records=tuple(records),
            max_timestamp_ms=max_ms,
            producer_id=producer_id,
            producer_epoch=producer_epoch,
            sequence=sequence,
            is_transactional=bool(flags & _TRANSACTIONAL),
            is_control=bool(flags & _CONTROL),
            delete_horizon_ms=first_ms if flags & _DELETE_HORIZON else None,
        )
        position += 12 + length


def encode_indexes(base: int, batches: Iterable[Batch], *, is_closed: bool) -> tuple[bytes, bytes]:
    """Return a segment's offset index and time index, without preallocated space."""
    offsets, times, position, indexed_position = b"", b"", 0, 0
    largest, indexed_ms = (-1, 0), -1
    for batch in batches:
        if batch.max_timestamp_ms > largest[0]:
            largest = batch.max_timestamp_ms, batch.stop - 1 - base
        if position - indexed_position > _INDEX_INTERVAL_BYTES:
            offsets, indexed_position = offsets + struct.pack(">ii", batch.stop - 1 - base, position), position
            if largest[0] > indexed_ms:
                times, indexed_ms = times + struct.pack(">qi", *largest), largest[0]
        position += len(batch.raw)
    return offsets, (times + struct.pack(">qi", *largest) if is_closed and largest[0] > indexed_ms else times)


def encode_aborted(entries: Iterable[Aborted]) -> bytes:
    return b"".join(_ABORTED.pack(0, *entry) for entry in entries)


def decode_aborted(raw: bytes) -> list[Aborted]:
    return [Aborted(*fields[1:]) for fields in _ABORTED.iter_unpack(raw)]


def encode_snapshot(producers: Mapping[int, ProducerState]) -> bytes:
    entries = b"".join(struct.pack(">qhiqiqiq", producer_id, *state) for producer_id, state in producers.items())
    body = struct.pack(">i", len(producers)) + entries
    return struct.pack(">hI", 1, crc32c(body)) + body


def _varint(number: int) -> bytes:
    rest, raw = (number << 1) ^ (number >> 63), bytearray()
    while rest > 0x7F:
        raw.append(rest & 0x7F | 0x80)
        rest >>= 7
    return bytes([*raw, rest])


def _sized(raw: bytes | None) -> bytes:
    return _varint(-1) if raw is None else _varint(len(raw)) + raw


def _read_varint(stream: Iterator[int]) -> int:
    number, shift = 0, 0
    while (byte := next(stream)) > 0x7F:
        number, shift = number | (byte & 0x7F) << shift, shift + 7
    number |= byte << shift
    return (number >> 1) ^ -(number & 1)


def _read_sized(stream: Iterator[int]) -> bytes | None:
    size = _read_varint(stream)
    return None if size < 0 else bytes(next(stream) for _ in range(size))
