"""The offset index file `.index`, which maps offsets to batch positions (FORMAT.md, "Offset index").

An index may be sparser than a rebuilt one. Trailing zeros are preallocated space: no real entry is all zeros, because
the first batch of a segment never gets one.
"""

import struct
from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from typing import ClassVar

from tierd.base.errors import CorruptFile
from tierd.base.text import counted

_ENTRY = struct.Struct(">ii")  # last offset of the batch - segment base, file position of its first byte
ENTRY_BYTES = 8
assert _ENTRY.size == ENTRY_BYTES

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

    entry_bytes = ENTRY_BYTES

    def _entry(self, i: int) -> IndexEntry:
        relative, position = _ENTRY.unpack_from(self.raw, i * ENTRY_BYTES)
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
        relative: int = _ENTRY.unpack_from(self.raw, i * ENTRY_BYTES)[0]
        return relative

    def _position(self, i: int) -> int:
        position: int = _ENTRY.unpack_from(self.raw, i * ENTRY_BYTES)[1]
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
    return _ENTRY.pack(offset - base, position)


def encode_index(entries: list[IndexEntry], base: int) -> bytes:
    return b"".join(_ENTRY.pack(entry.offset - base, entry.position) for entry in entries)
