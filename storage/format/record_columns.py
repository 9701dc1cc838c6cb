"""Decodes batches into one list per record field, for readers that need every record of a large log.

This is several times faster than `iter_records`, which it uses for old formats, large batches and error messages.
"""

from collections.abc import Buffer, Iterator
from dataclasses import dataclass, field
from itertools import compress
from typing import Any

from tierd.base.errors import CorruptFile
from tierd.storage.format import int64, varint
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader
from tierd.storage.format.compression import Codec, decompress_chunks
from tierd.storage.format.records import Record, iter_records

Headers = tuple[tuple[str, bytes | None], ...]
"""Names that are not valid UTF-8 use surrogate escapes."""

_MAX_BYTES = 8 * 1024 * 1024
_MAX_RECORDS = 100_000
"""A batch beyond either limit is decoded in parts."""
_RECORD_OVERHEAD_BYTES = 32


@dataclass(slots=True)
class RecordColumns:
    """Records in offset order, as lists of equal length."""

    offsets: list[int] = field(default_factory=list)
    timestamps: list[int] = field(default_factory=list)
    """In milliseconds; -1 for a record without a timestamp."""
    keys: list[bytes | None] = field(default_factory=list)
    values: list[bytes | None] = field(default_factory=list)
    headers: list[Headers] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.offsets)

    def __getitem__(self, part: slice) -> RecordColumns:
        return RecordColumns(*(column[part] for column in self.columns))

    @property
    def columns(self) -> tuple[list[Any], ...]:
        return self.offsets, self.timestamps, self.keys, self.values, self.headers

    def append(self, record: Record) -> None:
        self.offsets.append(record.offset)
        self.timestamps.append(record.timestamp_ms)
        self.keys.append(record.key)
        self.values.append(record.value)
        self.headers.append(record.headers)

    def first(self, count: int) -> RecordColumns:
        return self[:count]

    def select(
        self, start: int, stop: int, since_ms: int | None, until_ms: int | None, key: bytes | None
    ) -> RecordColumns:
        """Return the records with offsets in [start, stop), timestamps in [since_ms, until_ms) and the given key."""
        records = self if key is None else self._where([candidate == key for candidate in self.keys])
        if records and not start <= min(records.offsets) <= max(records.offsets) < stop:
            records = records._where([start <= offset < stop for offset in records.offsets])
        if records and since_ms is not None and min(records.timestamps) < since_ms:
            records = records._where([time_ms >= since_ms for time_ms in records.timestamps])
        if records and until_ms is not None and max(records.timestamps) >= until_ms:
            records = records._where([time_ms < until_ms for time_ms in records.timestamps])
        return records

    def _where(self, keep: list[bool]) -> RecordColumns:
        return RecordColumns(*(list(compress(column, keep)) for column in self.columns))


def decode_batch(data: bytes, position: int, header: BatchHeader, out: RecordColumns) -> int | None:
    """Append the records of the batch at *position* to *out*, and return an estimate of their size in bytes.

    Return None for a batch that is too large or invalid, which `iter_large_batch` then decodes or reports. In that
    case, and if CorruptFile is raised, *out* is unchanged.
    """
    if header.count > _MAX_RECORDS or (header.is_wrapper and header.count > 1):
        return None
    stop = position + header.size_bytes
    if header.is_legacy:
        for record in list(iter_records(memoryview(data)[position:stop], header)):
            out.append(record)
        return len(out.values[-1] or b"") + len(out.keys[-1] or b"") + _RECORD_OVERHEAD_BYTES
    start, count_before = position + HEADER_BYTES, len(out)
    if header.codec != Codec.NONE:
        if (plain := _decompress(header.codec, memoryview(data)[start:stop])) is None:
            return None
        data, start, stop = plain, 0, len(plain)
    try:
        if _decode_records(data, start, header, out) == stop:
            out.timestamps[count_before:] = _resolve_timestamps(header, out.timestamps[count_before:])
            return stop - start + header.count * _RECORD_OVERHEAD_BYTES
    except IndexError, ValueError:
        pass
    for column in out.columns:
        del column[count_before:]
    return None


def iter_large_batch(batch: Buffer, header: BatchHeader, part_bytes: int) -> Iterator[RecordColumns]:
    """Yield the records of any *batch* in non-empty parts of about *part_bytes*. Raises CorruptFile."""
    if header.count < 0:
        raise CorruptFile("", 0, f"invalid record count {header.count}")
    part, size_bytes = RecordColumns(), 0
    for record in iter_records(batch, header):
        part.append(record)
        size_bytes += len(record.key or b"") + len(record.value or b"") + _RECORD_OVERHEAD_BYTES
        size_bytes += sum(len(name) + len(value or b"") + _RECORD_OVERHEAD_BYTES for name, value in record.headers)
        if size_bytes >= part_bytes:
            yield part
            part, size_bytes = RecordColumns(), 0
    if part:
        yield part


def _resolve_timestamps(header: BatchHeader, sums_ms: list[int]) -> list[int]:
    """Return the timestamps of a batch's records, given the sum of its base timestamp and each delta."""
    if header.log_append_time:
        return [header.max_timestamp_ms] * header.count
    if sums_ms and not int64.MIN <= min(sums_ms) <= max(sums_ms) <= int64.MAX:
        return [int64.wrap(sum_ms) for sum_ms in sums_ms]
    return sums_ms


def _decompress(codec: int, payload: memoryview) -> bytes | None:
    """Return None if the result would be too large. Raises CorruptFile."""
    chunks, size_bytes = [], 0
    for chunk in decompress_chunks(codec, payload):
        chunks.append(chunk)
        size_bytes += memoryview(chunk).nbytes
        if size_bytes > _MAX_BYTES:
            return None
    return b"".join(chunks)


def _decode_records(data: bytes, at: int, header: BatchHeader, out: RecordColumns) -> int:  # noqa: C901
    """Append the records that start at *at*, and return where they end. Raises IndexError or ValueError.

    Varints of one or two bytes are decoded inline, because a function call costs more than the rest of a field.
    """
    base, base_ms, decode = header.base_offset, header.base_timestamp_ms, varint.decode
    offsets, timestamps, keys, values, headers = out.offsets, out.timestamps, out.keys, out.values, out.headers
    last_raw: bytes | None = None
    last_headers: Headers = ()
    for _ in range(header.count):
        if (low := data[at]) < 0x80:
            at += 2
            length = _ONE_BYTE[low]
        elif (high := data[at + 1]) < 0x80:
            at += 3
            length = _TWO_BYTES[high][low]
        else:
            length, at = decode(data, at, varint.INT_BYTES)
            at += 1
        end = at + length - 1  # the attributes byte is already skipped

        if (low := data[at]) < 0x80:
            at += 1
            timestamps.append(base_ms + _ONE_BYTE[low])
        elif (high := data[at + 1]) < 0x80:
            at += 2
            timestamps.append(base_ms + _TWO_BYTES[high][low])
        else:
            delta, at = decode(data, at)
            timestamps.append(base_ms + delta)

        if (low := data[at]) < 0x80:
            at += 1
            offsets.append(base + _ONE_BYTE[low])
        elif (high := data[at + 1]) < 0x80:
            at += 2
            offsets.append(base + _TWO_BYTES[high][low])
        else:
            delta, at = decode(data, at, varint.INT_BYTES)
            offsets.append(base + delta)

        if (low := data[at]) < 0x80:
            at += 1
            length = _ONE_BYTE[low]
        else:
            length, at = decode(data, at, varint.INT_BYTES)
        if length >= 0:
            keys.append(data[at : (at := at + length)])
        elif length == -1:
            keys.append(None)
        else:
            raise ValueError

        if (low := data[at]) < 0x80:
            at += 1
            length = _ONE_BYTE[low]
        elif (high := data[at + 1]) < 0x80:
            at += 2
            length = _TWO_BYTES[high][low]
        else:
            length, at = decode(data, at, varint.INT_BYTES)
        if length >= 0:
            values.append(data[at : (at := at + length)])
        elif length == -1:
            values.append(None)
        else:
            raise ValueError

        if data[at]:
            if (raw := data[at:end]) != last_raw:  # consecutive records often have the same headers
                last_raw, last_headers = raw, _decode_headers(raw)
            headers.append(last_headers)
            at += len(raw)
        else:
            at += 1
            headers.append(())
        if at != end:
            raise ValueError
    return at


def _decode_headers(data: bytes) -> Headers:
    """Decode the rest of a record after its value. Raises IndexError or ValueError."""
    count, at = (_ONE_BYTE[low], 1) if (low := data[0]) < 0x80 else varint.decode(data, 0, varint.INT_BYTES)
    if not 0 <= count <= len(data):
        raise ValueError
    found: list[tuple[str, bytes | None]] = []
    while count:
        count -= 1
        if (low := data[at]) < 0x80:
            at += 1
            length = _ONE_BYTE[low]
        else:
            length, at = varint.decode(data, at, varint.INT_BYTES)
        if length < 0:
            raise ValueError
        name = data[at : (at := at + length)].decode("utf-8", "surrogateescape")
        if (low := data[at]) < 0x80:
            at += 1
            length = _ONE_BYTE[low]
        else:
            length, at = varint.decode(data, at, varint.INT_BYTES)
        if length < -1:
            raise ValueError
        found.append((name, None if length < 0 else data[at : (at := at + length)]))
    if at != len(data):
        raise ValueError
    return tuple(found)


_ZIGZAG_ORDER = [value for number in range(1 << 13) for value in (number, ~number)]
_ONE_BYTE = _ZIGZAG_ORDER[:0x80]
_TWO_BYTES = [2 * _ZIGZAG_ORDER[high << 7 : (high + 1) << 7] for high in range(0x80)]  # ignores the low byte's top bit
"""The values of short varints by their bytes, last byte first."""
