"""Records as one list for each field, for readers that need every record of a large log."""

from collections.abc import Buffer, Iterator
from dataclasses import dataclass, field
from itertools import compress
from typing import Any

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.record_walk import Headers as Headers
from tierd.storage.format.records import Record, iter_records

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


def append_small_batch(batch: Buffer, header: BatchHeader, out: RecordColumns) -> int | None:
    """Append the records of *batch* to *out*, and return an estimate of their size in bytes.

    Return None for a batch that is too large or invalid, which `iter_large_batch` then decodes or reports. In that
    case, *out* is unchanged.
    """
    if not 0 <= header.count <= _MAX_RECORDS or (header.is_wrapper and header.count > 1):
        return None
    records, size_bytes = [], 0
    try:
        for record in iter_records(memoryview(batch)[: header.size_bytes], header):
            records.append(record)
            if (size_bytes := size_bytes + _estimate_bytes(record)) > _MAX_BYTES:
                return None
    except CorruptFile:
        return None
    for record in records:
        out.append(record)
    return size_bytes


def iter_large_batch(batch: Buffer, header: BatchHeader, part_bytes: int) -> Iterator[RecordColumns]:
    """Yield the records of any *batch* in non-empty parts of about *part_bytes*. Raises CorruptFile."""
    if header.count < 0:
        raise CorruptFile("", 0, f"invalid record count {header.count}")
    part, size_bytes = RecordColumns(), 0
    for record in iter_records(batch, header):
        part.append(record)
        size_bytes += _estimate_bytes(record)
        if size_bytes >= part_bytes:
            yield part
            part, size_bytes = RecordColumns(), 0
    if part:
        yield part


def _estimate_bytes(record: Record) -> int:
    size_bytes = len(record.key or b"") + len(record.value or b"") + _RECORD_OVERHEAD_BYTES
    for name, value in record.headers:
        size_bytes += len(name) + len(value or b"") + _RECORD_OVERHEAD_BYTES
    return size_bytes
