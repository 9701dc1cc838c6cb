"""The index files of a segment: `.index`, `.timeindex` and `.txnindex` (FORMAT.md)."""

import struct
from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import ClassVar

from tierd.base.errors import CorruptFile
from tierd.base.text import counted

# --- The offset index file `.index`, which maps offsets to batch positions (FORMAT.md, "Offset index").
# An index may be sparser than a rebuilt one. Trailing zeros are preallocated space: no real entry is all zeros, because
# the first batch of a segment never gets one.
_OFFSET_ENTRY = struct.Struct(">ii")  # last offset of the batch - segment base, file position of its first byte
OFFSET_ENTRY_BYTES = 8
assert _OFFSET_ENTRY.size == OFFSET_ENTRY_BYTES

Raw = bytes | bytearray | memoryview
MAX_RELATIVE = 2**31 - 1
"""The largest relative offset or file position in an index. A segment must roll before it exceeds either."""


@dataclass(frozen=True, slots=True, order=True)
class IndexEntry:
    offset: int
    """The last offset of the batch."""
    position: int
    """The position of the batch in the `.log`."""


class IndexView[Entry](ABC):
    """A sequence over the bytes of an index file that decodes entries on demand."""

    entry_bytes: ClassVar[int]

    def __init__(self, raw: Raw, base: int) -> None:
        self.raw = raw
        self.base = base
        self.count = used_entries(raw, self.entry_bytes)

    @abstractmethod
    def _entry(self, i: int) -> Entry: ...

    @abstractmethod
    def _follows(self, entry: Entry, before: Entry | None) -> bool:
        """Return whether *entry* can follow *before*, or be the first entry if that is None."""

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, i: int) -> Entry:
        """Return entry *i*. Negative indexes raise IndexError."""
        if not 0 <= i < self.count:
            raise IndexError(i)
        return self._entry(i)

    def __iter__(self) -> Iterator[Entry]:
        return map(self._entry, range(self.count))

    @property
    def entries(self) -> list[Entry]:
        return list(self)

    @property
    def last(self) -> Entry | None:
        return self[self.count - 1] if self.count else None

    def good(self) -> Iterator[Entry]:
        """Yield the entries up to the first invalid one."""
        before: Entry | None = None
        for entry in self:
            if not self._follows(entry, before):
                return
            yield entry
            before = entry

    def checked(self, where: str) -> list[Entry]:
        """Return all entries. Raise CorruptFile unless they are complete, ordered and followed only by zeros."""
        entries = list(self.good())
        if len(entries) < self.count:
            reason = f"cannot follow {entries[-1]}" if entries else f"is invalid for base offset {self.base}"
            raise CorruptFile(where, len(entries) * self.entry_bytes, f"entry {self[len(entries)]} {reason}")
        torn = len(self.raw) % self.entry_bytes
        if torn:
            raise CorruptFile(
                where, len(self.raw) - torn, f"{counted(torn, 'stray byte')} after the last complete entry"
            )
        if any(bytes(self.raw[self.count * self.entry_bytes :])):
            raise CorruptFile(where, self.count * self.entry_bytes, "an empty entry precedes a used one")
        return entries


class OffsetIndex(IndexView[IndexEntry]):
    """A view of the bytes of a `.index` file, which maps offsets to batch positions in the `.log`.

    Lookups take about 2 us with 100,000 entries. They do not validate the index; `parse_index` does.
    """

    entry_bytes = OFFSET_ENTRY_BYTES

    def _entry(self, i: int) -> IndexEntry:
        relative, position = _OFFSET_ENTRY.unpack_from(self.raw, i * OFFSET_ENTRY_BYTES)
        return IndexEntry(self.base + relative, position)

    def _follows(self, entry: IndexEntry, before: IndexEntry | None) -> bool:
        if before is None:
            return entry.offset >= self.base and entry.position > 0
        return entry.offset > before.offset and entry.position > before.position

    def floor(self, offset: int) -> IndexEntry | None:
        """Return the last entry at or below *offset*, where a scan for it can start; None means position 0."""
        i = bisect_right(range(self.count), offset - self.base, key=self._relative)
        return self[i - 1] if i else None

    def floor_position(self, position: int) -> IndexEntry | None:
        """Return the last entry at or before *position*, or None."""
        i = bisect_right(range(self.count), position, key=self._position)
        return self[i - 1] if i else None

    def _relative(self, i: int) -> int:
        relative: int = _OFFSET_ENTRY.unpack_from(self.raw, i * OFFSET_ENTRY_BYTES)[0]
        return relative

    def _position(self, i: int) -> int:
        position: int = _OFFSET_ENTRY.unpack_from(self.raw, i * OFFSET_ENTRY_BYTES)[1]
        return position


def used_entries(raw: Raw, entry_bytes: int) -> int:
    """Return the number of entries before the trailing zeros, by binary search. No entry is all zeros."""
    slots = len(raw) // entry_bytes
    empty = bytes(entry_bytes)
    return bisect_left(range(slots), True, key=lambda i: raw[i * entry_bytes : (i + 1) * entry_bytes] == empty)


def parse_index(raw: Raw, base: int, where: str = "") -> list[IndexEntry]:
    """Return all entries, or raise CorruptFile; see `IndexView.checked`. They are not compared with the `.log`."""
    return OffsetIndex(raw, base).checked(where)


def encode_entry(offset: int, position: int, base: int) -> bytes:
    return _OFFSET_ENTRY.pack(offset - base, position)


def encode_index(entries: list[IndexEntry], base: int) -> bytes:
    return b"".join(_OFFSET_ENTRY.pack(entry.offset - base, entry.position) for entry in entries)


# --- The time index file `.timeindex` (FORMAT.md, "Time index").
# An entry (t, o) means that no record up to offset o has a timestamp after t. Trailing zeros are preallocated space.
_TIME_ENTRY = struct.Struct(">qi")  # timestamp, last offset of its batch - segment base
TIME_ENTRY_BYTES = 12
assert _TIME_ENTRY.size == TIME_ENTRY_BYTES


@dataclass(frozen=True, slots=True, order=True)
class TimeEntry:
    timestamp_ms: int
    offset: int
    """The last offset of the batch that holds the timestamp, not the record's own."""


class TimeIndex(IndexView[TimeEntry]):
    """A view of the bytes of a `.timeindex` file, which maps timestamps to offsets.

    Lookups do not validate the index; `parse_time_index` does. In a closed segment, `last` has the largest timestamp.
    """

    entry_bytes = TIME_ENTRY_BYTES

    def _entry(self, i: int) -> TimeEntry:
        timestamp_ms, relative = _TIME_ENTRY.unpack_from(self.raw, i * TIME_ENTRY_BYTES)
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
        timestamp_ms: int = _TIME_ENTRY.unpack_from(self.raw, i * TIME_ENTRY_BYTES)[0]
        return timestamp_ms


def parse_time_index(raw: Raw, base: int, where: str = "") -> list[TimeEntry]:
    """Return all entries. Raise CorruptFile unless they are complete and ascend in timestamp and offset."""
    return TimeIndex(raw, base).checked(where)


def encode_time_entry(timestamp_ms: int, offset: int, base: int) -> bytes:
    return _TIME_ENTRY.pack(timestamp_ms, offset - base)


def encode_time_index(entries: list[TimeEntry], base: int) -> bytes:
    return b"".join(_TIME_ENTRY.pack(entry.timestamp_ms, entry.offset - base) for entry in entries)


# --- The transaction index file `.txnindex`, which lists the aborted transactions whose marker is in a segment
# (FORMAT.md, "Transaction index"). A segment without aborts has no such file.
_TXN_ENTRY = struct.Struct(">hqqqq")
TXN_ENTRY_BYTES = 34
assert _TXN_ENTRY.size == TXN_ENTRY_BYTES
_VERSION = 0


@dataclass(frozen=True, slots=True)
class AbortedEntry:
    producer_id: int
    first_offset: int
    marker_offset: int
    last_stable: int
    """The first offset of the oldest transaction still open after this marker, or else the offset after the marker."""


def parse_txn_index(raw: bytes | bytearray | memoryview, where: str = "") -> list[AbortedEntry]:
    """Return all entries. Raise CorruptFile for stray bytes, an unknown version or markers out of order."""
    torn = len(raw) % TXN_ENTRY_BYTES
    if torn:
        raise CorruptFile(where, len(raw) - torn, f"{counted(torn, 'stray byte')} after the last complete entry")
    entries: list[AbortedEntry] = []
    for i, (version, producer_id, first, marker, stable) in enumerate(_TXN_ENTRY.iter_unpack(raw)):
        at = i * TXN_ENTRY_BYTES
        if version != _VERSION:
            raise CorruptFile(where, at, f"unsupported entry version {version}: expected {_VERSION}")
        if first > marker or (entries and marker <= entries[-1].marker_offset):
            raise CorruptFile(
                where, at, f"the entry with first offset {first} and marker offset {marker} is out of order"
            )
        entries.append(AbortedEntry(producer_id, first, marker, stable))
    return entries


def encode_txn_entry(entry: AbortedEntry) -> bytes:
    return _TXN_ENTRY.pack(_VERSION, entry.producer_id, entry.first_offset, entry.marker_offset, entry.last_stable)


def encode_txn_index(entries: Iterable[AbortedEntry]) -> bytes:
    return b"".join(map(encode_txn_entry, entries))
