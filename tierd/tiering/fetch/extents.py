"""Chooses the byte ranges of a segment's `.log` object to download, and tracks those that are present. No I/O.

An extent is a byte range that starts and ends at batch boundaries. Boundaries are known from the offset index and from
the ends of extents that have been validated. The extents of a segment never overlap.
"""

import asyncio
import sys
from array import array
from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter, sub
from typing import Any, NamedTuple

from tierd.base.ids import ID_CHARS, Uuid
from tierd.config.topic_settings import MIB
from tierd.remote.store import ByteRange
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader
from tierd.storage.format.batch_walk import walk_bounds
from tierd.storage.format.segment_scan import BatchStream
from tierd.tiering.fetch.disk_cache import CacheFile
from tierd.tiering.fetch.download_queue import Download


@dataclass(frozen=True, slots=True)
class BatchBoundaries:
    """The batch start positions in a segment's offset index. Empty if the index is unusable."""

    base: int
    """The base offset to which `offsets` are relative."""
    offsets: Sequence[int]
    """Ascending relative last offsets of the batches at the corresponding `positions`."""
    positions: Sequence[int]
    """Ascending, each above 0 and below `size_bytes`."""
    size_bytes: int

    @classmethod
    def unknown(cls, base: int, size_bytes: int) -> BatchBoundaries:
        return cls(base, (), (), size_bytes)

    def large_batch_at(self, offset: int, min_bytes: int) -> int | None:
        """Return the likely position of the batch with *offset*, if the entries there are at least *min_bytes* apart.

        Entries are that far apart where batches are large, and each such batch has one. An entry names a batch's last
        offset, so `at_or_below` usually returns the batch before. The caller must check the result against the data.
        """
        at = bisect_left(self.offsets, offset - self.base)
        if at == len(self.offsets):
            return None
        position = self.positions[at]
        if self.offsets[at] == offset - self.base:
            return position if self.at_or_above(position + 1) - position >= min_bytes else None
        return position if at and position - self.positions[at - 1] >= min_bytes else None

    def at_or_below(self, offset: int) -> int:
        """Return a batch position from which a forward scan finds the first batch with last offset >= *offset*."""
        at = bisect_right(self.offsets, offset - self.base)
        return self.positions[at - 1] if at else 0

    def at_or_above(self, position: int) -> int:
        """Return the first known batch start at or after *position*, or the end of the segment."""
        at = bisect_left(self.positions, position)
        return self.positions[at] if at < len(self.positions) else self.size_bytes


@dataclass(frozen=True, slots=True)
class Extent:
    range: ByteRange
    open_end: bool
    """True if no boundary is known near the end. The complete batches are then kept and the remainder is discarded."""


@dataclass(slots=True)
class ExtentMap:
    """The cached and in-flight extents of one segment, as byte ranges [start, stop)."""

    _starts: list[int] = field(default_factory=list)
    _stops: list[int] = field(default_factory=list)
    _open: set[int] = field(default_factory=set)

    def __len__(self) -> int:
        return len(self._starts)

    def containing(self, position: int) -> int | None:
        """Return the start of the extent that contains *position*."""
        at = bisect_right(self._starts, position) - 1
        return self._starts[at] if at >= 0 and position < self._stops[at] else None

    def known_stop(self, start: int) -> int | None:
        """Return the end of the extent at *start*, or None while its end is open."""
        return None if start in self._open else self._stops[bisect_left(self._starts, start)]

    def next_start(self, position: int) -> int | None:
        """Return the start of the first extent after *position*."""
        at = bisect_right(self._starts, position)
        return self._starts[at] if at < len(self._starts) else None

    def add(self, extent: Extent) -> None:
        """Register the byte range of *extent*.

        Raises ValueError if the extent is empty or overlaps another, which indicates a bug rather than bad data.
        """
        start, stop = extent.range.start, extent.range.stop
        at = bisect_left(self._starts, start)
        free = (at == 0 or self._stops[at - 1] <= start) and (at == len(self._starts) or stop <= self._starts[at])
        if not free or start >= stop:
            raise ValueError(f"extent [{start}, {stop}) is empty or overlaps another")
        self._starts.insert(at, start)
        self._stops.insert(at, stop)
        if extent.open_end:
            self._open.add(start)

    def set_stop(self, start: int, stop: int) -> None:
        """Record the actual end of the extent at *start*, as found by parsing its batches."""
        self.remove(start)
        self.add(Extent(ByteRange(start, stop), open_end=False))

    def remove(self, start: int) -> None:
        at = bisect_left(self._starts, start)
        if at < len(self._starts) and self._starts[at] == start:
            del self._starts[at], self._stops[at]
            self._open.discard(start)


def next_extent(
    boundaries: BatchBoundaries, extents: ExtentMap, position: int, want_bytes: int, max_bytes: int = 0
) -> Extent:
    """Return the extent to download at *position*, a batch start that is in no extent yet.

    It ends at a known boundary about *want_bytes* later, at the next extent, or at the end of the segment. The free
    range is divided evenly, so that no tiny extent remains. If no boundary is known within twice *want_bytes*, or
    within *max_bytes* if that is larger, the extent is open-ended.
    """
    gap_end = extents.next_start(position)
    end = boundaries.size_bytes if gap_end is None else gap_end
    free_bytes = end - position
    parts = max(1, round(free_bytes / want_bytes))
    stop = end if parts == 1 else min(boundaries.at_or_above(position + free_bytes // parts), end)
    if stop - position <= max(2 * want_bytes, max_bytes):
        return Extent(ByteRange(position, stop), open_end=False)
    with_header = position + max(want_bytes, HEADER_BYTES)  # the reader needs at least the size of the first batch
    return Extent(ByteRange(position, min(with_header, stop)), open_end=True)


# --- The batch positions within a downloaded byte range (an extent), found once and used by every read. No I/O.
class BatchRange(NamedTuple):
    """A run of complete batches within an extent."""

    position: int
    """Relative to the start of the extent."""
    length: int
    next_offset: int
    """The offset after the last batch."""


@dataclass(frozen=True, slots=True)
class ExtentBatchTable:
    """The offsets and positions of the batches in an extent, which is a downloaded byte range of a segment.

    There is at least one batch, and all have passed their CRC check.
    """

    bases: array[int]
    nexts: array[int]
    """The offset after each batch."""
    stops: array[int]
    """The end position of each batch, relative to the start of the extent."""
    empty: Sequence[int] = ()
    """The ascending numbers of the batches that compaction has left without a record."""

    @property
    def first_offset(self) -> int:
        return self.bases[0]

    @property
    def next_offset(self) -> int:
        return self.nexts[-1]

    @property
    def length(self) -> int:
        return self.stops[-1]

    @property
    def memory_bytes(self) -> int:
        return (
            sys.getsizeof(self.bases)
            + sys.getsizeof(self.nexts)
            + sys.getsizeof(self.stops)
            + 128
            + 8 * len(self.empty)
        )

    def __len__(self) -> int:
        return len(self.bases)

    def position(self, number: int) -> int:
        """Return the start of batch *number*, relative to the start of the extent."""
        return self.stops[number - 1] if number else 0

    def batch(self, number: int) -> BatchRange:
        position = self.position(number)
        return BatchRange(position, self.stops[number] - position, self.nexts[number])

    def find(self, offset: int) -> int | None:
        """Return the number of the first batch with last offset >= *offset*, or None."""
        number = bisect_right(self.nexts, offset)
        return number if number < len(self.nexts) else None

    def skip_empty(self, number: int) -> int:
        """Return the number of the first batch from *number* on that has records, or the number of batches."""
        at = bisect_left(self.empty, number)
        while at < len(self.empty) and self.empty[at] == number:
            at, number = at + 1, number + 1
        return number

    def select(self, number: int, max_bytes: int, stop: int, *, min_one_batch: bool) -> BatchRange | None:
        """Return the batches from *number* on that fit into *max_bytes* and start before offset *stop*, or None. With
        *min_one_batch*, the first batch is included regardless of its size. They end before the next empty batch."""
        position = self.position(number)
        end = bisect_right(self.stops, position + max_bytes)
        if min_one_batch:
            end = max(end, number + 1)
        end = min(end, bisect_left(self.bases, stop))
        if (at := bisect_right(self.empty, number)) < len(self.empty):
            end = min(end, self.empty[at])
        if end <= number:
            return None
        return BatchRange(position, self.stops[end - 1] - position, self.nexts[end - 1])


class ExtentBatchTableBuilder:
    """Validates a stream of batches, which starts at byte *at* of object *where*, and builds their table."""

    def __init__(self, where: str, at: int, *, floor: int, ceiling: int) -> None:
        """Offsets must ascend within [floor, ceiling). They are checked because the CRC does not cover them."""
        self._at = at
        self._floor = floor
        self._ceiling = ceiling
        self._bases, self._nexts, self._stops = array("q"), array("q"), array("q")
        self._empty = array("q")
        self._stop = 0
        """The end position of the last complete batch."""
        self._stream = BatchStream(where, ceiling)

    def feed(self, piece: memoryview) -> None:
        """Validate the next *piece* of the stream, and add the batches that it completes to the table.

        Raises CorruptFile for a CRC mismatch, a malformed batch, or offsets that are out of order.
        """
        at = 0
        while at < len(piece):
            if not self._stream.in_batch:
                at = self._add_complete_batches(piece, at)
            taken, header = self._stream.feed(piece[at:], self._at + self._stop, self._floor)
            at += taken
            if header is not None:
                self._add(header)

    def table(self) -> ExtentBatchTable | None:
        """Return the table of the complete batches so far. A partial last batch is for the caller to detect."""
        return ExtentBatchTable(self._bases, self._nexts, self._stops, self._empty) if self._bases else None

    def _add_complete_batches(self, piece: memoryview, at: int) -> int:
        """Fast path: add the complete v2 batches in *piece* from *at* on, and return where they end. Anything else,
        including errors, is left to the stream."""
        bases, nexts, stops = walk_bounds(piece[at:], self._stop, self._floor, self._ceiling)
        if bases:
            if HEADER_BYTES in map(sub, stops, chain([self._stop], stops)):
                sizes = enumerate(map(sub, stops, chain([self._stop], stops)), len(self._bases))
                self._empty.extend(number for number, size_bytes in sizes if size_bytes == HEADER_BYTES)
            self._bases += bases
            self._nexts += nexts
            self._stops += stops
            at, self._floor, self._stop = at + stops[-1] - self._stop, nexts[-1], stops[-1]
        return at

    def _add(self, header: BatchHeader) -> None:
        if header.size_bytes == HEADER_BYTES and not header.is_legacy:
            self._empty.append(len(self._bases))
        self._floor = header.next_offset
        self._stop += header.size_bytes
        self._bases.append(header.base_offset)
        self._nexts.append(self._floor)
        self._stops.append(self._stop)


# --- Tracks the byte ranges of segments (extents) that are cached or being downloaded, one slot each. Event loop only.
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


# --- Keeps the bytes that a download received beyond its extent, so that the next extent need not download them again.
# They are the start of an incomplete batch, and the rest of a compressed or encrypted chunk. They are validated as part
# of the extent that takes them.
MAX_CHUNK_BYTES = 4 * MIB
"""The rest of a larger chunk is not kept."""
_MAX_BYTES = 16 * MIB
_MAX_ENTRIES = 4096


class Leftovers:
    """Decoded bytes by segment and position, of which the oldest are discarded first. Event loop only."""

    def __init__(self) -> None:
        self._entries: OrderedDict[tuple[Uuid, int], bytes] = OrderedDict()
        self._size_bytes = 0

    def put(self, segment_id: Uuid, position: int, data: bytes) -> None:
        self.take(segment_id, position)
        self._entries[segment_id, position] = data
        self._size_bytes += len(data)
        while self._size_bytes > _MAX_BYTES or len(self._entries) > _MAX_ENTRIES:
            self.take(*next(iter(self._entries)))

    def length(self, segment_id: Uuid, position: int) -> int:
        return len(self._entries.get((segment_id, position), b""))

    def take(self, segment_id: Uuid, position: int) -> bytes:
        """Remove and return the bytes from *position* on. They are empty if there are none."""
        data = self._entries.pop((segment_id, position), b"")
        self._size_bytes -= len(data)
        return data

    @property
    def segment_ids(self) -> set[Uuid]:
        return {segment_id for segment_id, _ in self._entries}

    def forget(self, segment_id: Uuid) -> None:
        for key in [key for key in self._entries if key[0] == segment_id]:
            self.take(*key)


# --- Limits for remote reads. Those that users can change are derived from settings in `config`.
@dataclass(frozen=True, slots=True, kw_only=True)
class ReaderOptions:
    first_bytes: int = MIB // 4
    """The size of a new reader's first range. It is small for low first-byte latency; the reader may not return."""
    stretch_bytes: int = 2 * MIB
    """A range may grow to this size to reach a known batch boundary or the end of a small segment, saving a request."""
    range_bytes: int = 16 * MIB
    """The range size of a fast sequential reader, plus or minus a third. Slower readers get as little as a quarter."""
    read_ahead: int = 8
    """The maximum number of ranges that are prefetched for a reader."""
    cache_bytes: int = 4096 * MIB
    """Disk space for extents and indexes. Read-ahead uses at most half of it."""
    threads: int | None = None
    """An upper limit on concurrent requests, of which one is reserved for reads that a client is waiting for."""
    index_bytes: int = 32 * MIB
    """Memory for offset, time and transaction indexes."""
    table_bytes: int = 16 * MIB
    """Memory for the batch tables of cached extents, at about 20 bytes per batch."""
    whole_indexes_bytes: int = MIB // 4
    """An `.indexes` object up to this size is fetched with one request."""
    index_window_bytes: int = MIB // 16
    """Of a larger one, the first seek in a segment fetches only this much of the offset index."""
    open_files: int = 512
    """The maximum number of open cache files. Further reads wait."""
    spans: int = 16
    """The maximum number of files in the result of one read."""
    following: int = 16
    """The maximum number of responses that a read prepares for the next fetches of a sequential reader."""
    streams: int = 4096
    """The maximum number of readers that are tracked between requests."""
    skip_gaps: bool = False
    """Whether reads skip offsets that no segment has. If false, such a gap is an error."""
