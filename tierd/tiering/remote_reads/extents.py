"""Chooses the byte ranges of a segment's `.log` object to download, and tracks those that are present. No I/O.

An extent is a byte range that starts and ends at batch boundaries. Boundaries are known from the offset index and from
the ends of extents that have been validated. The extents of a segment never overlap.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field

from tierd.remote.byte_range import ByteRange
from tierd.storage.format.batch_header import HEADER_BYTES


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
