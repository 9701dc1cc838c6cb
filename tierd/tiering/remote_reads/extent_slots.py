"""Tracks the byte ranges of segments (extents) that are cached or being downloaded, one slot each. Event loop only."""

import asyncio
from bisect import bisect_right, insort
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any

from tierd.base.ids import ID_CHARS, Uuid
from tierd.tiering.remote_reads.batch_table import ExtentBatchTable
from tierd.tiering.remote_reads.disk_cache import CacheFile
from tierd.tiering.remote_reads.download_queue import Download
from tierd.tiering.remote_reads.extents import Extent, ExtentMap


@dataclass(frozen=True, slots=True)
class ExtentName:
    """The name of a cache file, which encodes its segment, byte range and offset range."""

    segment_id: Uuid
    start: int
    stop: int
    first_offset: int
    next_offset: int

    def __str__(self) -> str:
        return f"{self.segment_id}.{self.start}.{self.stop}.{self.first_offset}.{self.next_offset}"

    @classmethod
    def parse(cls, text: str) -> ExtentName | None:
        """Return None if *text* is not a valid name."""
        head, *numbers = text[ID_CHARS:].split(".")
        if head or len(numbers) != 4 or not all(n.isascii() and n.isdigit() for n in numbers):
            return None
        start, stop, first, after = map(int, numbers)
        if start >= stop or first >= after:
            return None
        try:
            name = cls(Uuid.parse(text[:ID_CHARS]), start, stop, first, after)
        except ValueError:
            return None
        return name if str(name) == text else None


@dataclass(slots=True, eq=False)
class Slot:
    """The state of one extent, which is a byte range of a remote segment.

    `loading` is set during its download and `file` once it is cached. With neither, it was dropped.
    """

    segment_id: Uuid
    start: int
    loading: asyncio.Task[None] | None = None
    download: Download[Any] | None = None
    waiters: int = 0
    """The number of readers that wait for `loading`."""
    file: CacheFile | None = None
    table: ExtentBatchTable | None = None
    """None for a cached extent if the table was discarded or the file is from an earlier run. It is then rebuilt."""
    first_offset: int = 0
    next_offset: int = 0
    stop: int = 0
    """The requested end until the download completes, then the actual end."""


_FIRST = attrgetter("first_offset")


@dataclass(slots=True)
class SegmentSlots:
    segment_id: Uuid
    map: ExtentMap = field(default_factory=ExtentMap)
    _slots: dict[int, Slot] = field(default_factory=dict)
    _cached: list[Slot] = field(default_factory=list)
    """Sorted by offset, and therefore also by position."""

    def __len__(self) -> int:
        return len(self._slots)

    def begin(self, extent: Extent) -> Slot:
        self.map.add(extent)
        slot = Slot(self.segment_id, extent.range.start, stop=extent.range.stop)
        self._slots[slot.start] = slot
        return slot

    def complete(self, slot: Slot, file: CacheFile, name: ExtentName) -> None:
        self.map.set_stop(slot.start, name.stop)
        slot.stop, slot.first_offset, slot.next_offset = name.stop, name.first_offset, name.next_offset
        slot.file = file
        insort(self._cached, slot, key=_FIRST)

    def remove(self, slot: Slot) -> None:
        """Remove a slot whose download failed or whose file left the cache."""
        self.map.remove(slot.start)
        del self._slots[slot.start]
        if slot.file is not None:
            self._cached.remove(slot)
        slot.file = slot.table = None

    def all(self) -> list[Slot]:
        return list(self._slots.values())

    def at(self, position: int) -> Slot | None:
        start = self.map.containing(position)
        return None if start is None else self._slots[start]

    def holding(self, offset: int) -> Slot | None:
        """Return the cached slot whose offset range contains *offset*."""
        at = bisect_right(self._cached, offset, key=_FIRST) - 1
        return self._cached[at] if at >= 0 and offset < self._cached[at].next_offset else None

    def known_below(self, offset: int) -> int:
        """Return a byte position before which, according to the cached slots, all offsets are below *offset*."""
        at = bisect_right(self._cached, offset, key=_FIRST) - 1
        return self._cached[at].stop if at >= 0 and self._cached[at].next_offset <= offset else 0
