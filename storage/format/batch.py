"""Iterates over record batches of any format, and builds and patches v2 batches (FORMAT.md, "Record batch"). The most
used names of `batch_header` are re-exported."""

import struct
from collections.abc import Buffer, Iterator, Sequence
from dataclasses import replace
from enum import IntEnum
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import (
    ATTRIBUTES_AT,
    CODEC_MASK,
    CONTROL,
    CRC_AT,
    HEADER_BYTES,
    LEADER_EPOCH_AT,
    LENGTH_END,
    LOG_APPEND_TIME,
    MAGIC,
    MAX_TIMESTAMP_AT,
    TRANSACTIONAL,
    BatchHeader,
    actual_crc,
    encode_header,
    parse_header,
)
from tierd.storage.format.compression import Codec, compress
from tierd.storage.format.legacy_messages import resolve_wrapper
from tierd.storage.format.records import Record, encode_records, iter_records

_I64 = struct.Struct(">q")
_I32 = struct.Struct(">i")
_U32 = struct.Struct(">I")
_CONTROL_KEY = struct.Struct(">hh")  # version 0, type
_CONTROL_VALUE = struct.Struct(">hi")  # version 0, coordinator epoch


class ControlType(IntEnum):
    """The type of a control record. The values are stored in the log."""

    ABORT = 0
    COMMIT = 1


class TransactionMarker(NamedTuple):
    kind: ControlType
    coordinator_epoch: int


def batch_size_at(buf: Buffer, position: int = 0) -> int:
    """Return the total size of the batch at *position* according to its length field, in its first 12 bytes."""
    length: int = _I32.unpack_from(buf, position + 8)[0]
    return length + LENGTH_END


def assign_offset_and_epoch(buf: bytearray | memoryview, position: int, base_offset: int, leader_epoch: int) -> None:
    """Set the base offset and leader epoch of the batch at *position*. The CRC covers neither."""
    _I64.pack_into(buf, position, base_offset)
    _I32.pack_into(buf, position + LEADER_EPOCH_AT, leader_epoch)


def set_log_append_time(buf: bytearray | memoryview, position: int, timestamp_ms: int) -> None:
    """Set the log append time of the batch and update its CRC. The base timestamp and record deltas are unchanged."""
    buf[position + ATTRIBUTES_AT + 1] |= LOG_APPEND_TIME
    _I64.pack_into(buf, position + MAX_TIMESTAMP_AT, timestamp_ms)
    _update_crc(buf, position)


def clear_log_append_bit(buf: bytearray | memoryview, position: int) -> None:
    """Clear the LogAppendTime flag, which only the broker may set, and update the CRC if it was set."""
    if buf[position + ATTRIBUTES_AT + 1] & LOG_APPEND_TIME:
        buf[position + ATTRIBUTES_AT + 1] &= ~LOG_APPEND_TIME & 0xFF
        _update_crc(buf, position)


def _update_crc(buf: bytearray | memoryview, position: int) -> None:
    _U32.pack_into(buf, position + CRC_AT, actual_crc(buf, position, batch_size_at(buf, position)))


def iter_batches(buf: Buffer, where: str = "") -> Iterator[tuple[int, BatchHeader]]:
    """Yield the position and header of each batch, without checking CRCs. The batches must fill *buf* exactly:
    CorruptFile is raised at the first one that does not parse or fit."""
    view = memoryview(buf)
    position = 0
    while position < view.nbytes:
        header = parse_header(view, position, where)
        if position + header.size_bytes > view.nbytes:
            left = view.nbytes - position
            raise CorruptFile(where, position, f"truncated batch: {left} of {header.size_bytes} bytes")
        if header.is_wrapper:
            header = resolve_wrapper(view[position:], header)
        yield position, header
        position += header.size_bytes


def encode_batch(
    records: Sequence[Record],
    *,
    base_offset: int | None = None,
    codec: int = Codec.NONE,
    leader_epoch: int = 0,
    producer_id: int = -1,
    producer_epoch: int = -1,
    base_sequence: int = -1,
    attributes: int = 0,
    last_offset_delta: int | None = None,
    log_append_time_ms: int | None = None,
    level: int | None = None,
) -> bytes:
    """Encode *records*, which must be non-empty and in offset order, as a v2 batch.

    *base_offset* and *last_offset_delta* default to the first and last record; compaction can make them differ.
    *attributes* holds the flags other than the codec. *log_append_time_ms* sets that flag and the max timestamp.
    """
    first, last = records[0], records[-1]
    base = first.offset if base_offset is None else base_offset
    if log_append_time_ms is not None:
        attributes |= LOG_APPEND_TIME
    payload = compress(codec, encode_records(records, base, first.timestamp_ms), level=level)
    header = BatchHeader(
        base_offset=base,
        size_bytes=HEADER_BYTES + len(payload),
        leader_epoch=leader_epoch,
        magic=MAGIC,
        crc=0,
        attributes=attributes | codec,
        last_offset_delta=last.offset - base if last_offset_delta is None else last_offset_delta,
        base_timestamp_ms=first.timestamp_ms,
        max_timestamp_ms=max(r.timestamp_ms for r in records) if log_append_time_ms is None else log_append_time_ms,
        producer_id=producer_id,
        producer_epoch=producer_epoch,
        base_sequence=base_sequence,
        count=len(records),
    )
    batch = bytearray(encode_header(header) + payload)
    _update_crc(batch, 0)
    return bytes(batch)


def encode_control_batch(
    offset: int,
    kind: ControlType,
    *,
    producer_id: int,
    producer_epoch: int,
    timestamp_ms: int,
    coordinator_epoch: int,
    leader_epoch: int = 0,
) -> bytes:
    """Encode a transaction marker: a 78-byte batch with one record."""
    key = _CONTROL_KEY.pack(0, kind)
    value = _CONTROL_VALUE.pack(0, coordinator_epoch)
    return encode_batch(
        [Record(offset, timestamp_ms, key, value)],
        leader_epoch=leader_epoch,
        producer_id=producer_id,
        producer_epoch=producer_epoch,
        attributes=TRANSACTIONAL | CONTROL,
    )


def parse_control(record: Record) -> tuple[int, int]:
    """Return the type, which may be unknown, and the coordinator epoch of a control record. Raises CorruptFile."""
    if record.key is None or len(record.key) < _CONTROL_KEY.size:
        raise CorruptFile("control record", record.offset, "the key is too short to contain the control type")
    kind: int = _CONTROL_KEY.unpack_from(record.key)[1]
    if record.value is None or len(record.value) < _CONTROL_VALUE.size:
        return kind, -1
    return kind, _CONTROL_VALUE.unpack_from(record.value)[1]


def parse_marker(header: BatchHeader, batch: Buffer, where: str = "") -> TransactionMarker | None:
    """Return None if *batch* is not a transaction marker, or if compaction has emptied it. Raises CorruptFile.

    Redpanda writes control batches that are not transactional. Their keys can look like any type.
    """
    if not (header.control and header.transactional):
        return None
    record = next(iter_records(batch, header, where), None)
    if record is None:
        return None
    kind, coordinator_epoch = parse_control(record)
    if kind not in (ControlType.ABORT, ControlType.COMMIT):
        return None
    return TransactionMarker(ControlType(kind), coordinator_epoch)


def is_commit_marker(header: BatchHeader, batch: Buffer) -> bool:
    """Raises CorruptFile."""
    marker = parse_marker(header, batch)
    return marker is not None and marker.kind is ControlType.COMMIT


# --- Rebuilds a v2 batch with fewer records or offsets. No I/O.
_SEQUENCES = 2**31


def rebuild_batch(header: BatchHeader, records: Sequence[Record]) -> bytes:
    """Encode *records*, which may be none, with the offset range, producer and flags of *header*."""
    if records:
        base_ms = header.base_timestamp_ms if header.delete_horizon else records[0].timestamp_ms
        max_ms = max(record.timestamp_ms for record in records)
        header = replace(header, base_timestamp_ms=base_ms, max_timestamp_ms=max_ms)
        payload = compress(header.codec, encode_records(records, header.base_offset, base_ms))
    else:
        header = replace(header, attributes=header.attributes & ~CODEC_MASK)
        payload = b""
    header = replace(header, size_bytes=HEADER_BYTES + len(payload), count=len(records))
    crc = actual_crc(encode_header(header) + payload, 0, header.size_bytes)
    return encode_header(replace(header, crc=crc)) + payload


def rebuild_from_offset(header: BatchHeader, records: Sequence[Record], offset: int) -> bytes:
    """Encode the part of a batch from *offset* on. Its records keep their sequence numbers."""
    sequence = header.base_sequence
    if sequence >= 0:
        sequence = (sequence + offset - header.base_offset) % _SEQUENCES
    rest = replace(header, base_offset=offset, last_offset_delta=header.last_offset - offset, base_sequence=sequence)
    return rebuild_batch(rest, [record for record in records if record.offset >= offset])
