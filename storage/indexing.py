"""Decides which batches get index entries (FORMAT.md, "Offset index" and "Time index")."""

from tierd.storage.header import NO_TIMESTAMP as NO_TIMESTAMP
from tierd.storage.index import ENTRY_BYTES as OFFSET_ENTRY_BYTES
from tierd.storage.sparse import OffsetEntries, TimeEntries
from tierd.storage.timeindex import ENTRY_BYTES as TIME_ENTRY_BYTES


class IndexBuilder:
    """Builds a segment's indexes from its batches in order. Appends and rebuilds share it, so they agree."""

    __slots__ = ("first_timestamp_ms", "max_offset", "max_timestamp_ms", "offsets", "since_bytes", "times")

    def __init__(self, base: int) -> None:
        self.offsets = OffsetEntries(base)
        self.times = TimeEntries(base)
        self.since_bytes = 0
        """The bytes since the start of the last indexed batch."""
        self.max_timestamp_ms = NO_TIMESTAMP
        self.max_offset = base
        """The last offset of the batch that has `max_timestamp_ms`."""
        self.first_timestamp_ms: int | None = None
        """The max timestamp of the first batch, from which `segment.ms` is measured."""

    def note(self, position: int, size_bytes: int, last_offset: int, timestamp_ms: int, interval_bytes: int) -> None:
        """Add the batch at *position*, whose max timestamp is *timestamp_ms*."""
        if timestamp_ms > self.max_timestamp_ms:
            self.max_timestamp_ms = timestamp_ms
            self.max_offset = last_offset
        if self.first_timestamp_ms is None:
            self.first_timestamp_ms = timestamp_ms
        if self.since_bytes > interval_bytes:
            self.offsets.add(last_offset, position)
            self.note_time()
            self.since_bytes = 0
        self.since_bytes += size_bytes

    def note_time(self) -> None:
        """Add a time entry for the current maximum if it has none. Also called when the segment is closed."""
        last = self.times.last
        if self.max_timestamp_ms > (NO_TIMESTAMP if last is None else last[0]):
            self.times.add(self.max_timestamp_ms, self.max_offset)

    def full(self, file_bytes: int) -> bool:
        """Return whether an index file of *file_bytes* is full. One time entry is reserved for closing."""
        max_offset_entries = file_bytes // OFFSET_ENTRY_BYTES
        max_time_entries = file_bytes // TIME_ENTRY_BYTES
        return len(self.offsets) >= max_offset_entries or len(self.times) >= max_time_entries - 1


def preallocated_index_bytes(file_bytes: int, entry_bytes: int) -> int:
    """Return the size of a preallocated index file: `segment.index.bytes` rounded down to whole entries."""
    return file_bytes - file_bytes % entry_bytes
