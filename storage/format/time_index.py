"""The time index file `.timeindex` (FORMAT.md, "Time index"). An entry (t, o) means that no record up to offset o has a
timestamp after t. Trailing zeros are preallocated space."""

import struct
from bisect import bisect_right
from dataclasses import dataclass

from tierd.storage.format.offset_index import IndexView, Raw

_ENTRY = struct.Struct(">qi")  # timestamp, last offset of its batch - segment base
ENTRY_BYTES = 12
assert _ENTRY.size == ENTRY_BYTES


@dataclass(frozen=True, slots=True, order=True)
class TimeEntry:
    timestamp_ms: int
    offset: int
    """The last offset of the batch that holds the timestamp, not the record's own."""


class TimeIndex(IndexView[TimeEntry]):
    """A view of the bytes of a `.timeindex` file, which maps timestamps to offsets.

    Lookups do not validate the index; `parse_time_index` does. In a closed segment, `last` has the largest timestamp.
    """

    entry_bytes = ENTRY_BYTES

    def _entry(self, i: int) -> TimeEntry:
        timestamp_ms, relative = _ENTRY.unpack_from(self.raw, i * ENTRY_BYTES)
        return TimeEntry(timestamp_ms, self.base + relative)

    def _follows(self, entry: TimeEntry, before: TimeEntry | None) -> bool:
        if before is None:
            return entry.offset >= self.base and entry.timestamp_ms >= 0
        return entry.timestamp_ms > before.timestamp_ms and entry.offset > before.offset

    def floor(self, timestamp_ms: int) -> TimeEntry | None:
        """Return the last entry at or before *timestamp_ms*, or None to search from the start of the segment. The
        search must include the batch that ends at the entry's offset, because it may hold the wanted record."""
        i = bisect_right(range(self.count), timestamp_ms, key=self._timestamp)
        return self[i - 1] if i else None

    def _timestamp(self, i: int) -> int:
        timestamp_ms: int = _ENTRY.unpack_from(self.raw, i * ENTRY_BYTES)[0]
        return timestamp_ms


def parse_time_index(raw: Raw, base: int, where: str = "") -> list[TimeEntry]:
    """Return all entries. Raise CorruptFile unless they are complete and ascend in timestamp and offset."""
    return TimeIndex(raw, base).checked(where)


def encode_time_entry(timestamp_ms: int, offset: int, base: int) -> bytes:
    return _ENTRY.pack(timestamp_ms, offset - base)


def encode_time_index(entries: list[TimeEntry], base: int) -> bytes:
    return b"".join(_ENTRY.pack(entry.timestamp_ms, entry.offset - base) for entry in entries)
