"""The ordered list of a partition's local segments. Event loop thread only."""

from bisect import bisect_right
from collections.abc import Iterator

from tierd.storage.segment.segment import Segment


class SegmentList:
    """A partition's local segments in offset order.

    The list is never empty, and the last segment is the active one. Each segment ends at the base offset of the next.
    """

    def __init__(self, segments: list[Segment]) -> None:
        self._segments = segments
        self._bases = [segment.base for segment in segments]
        self.active = segments[-1]

    def __len__(self) -> int:
        return len(self._segments)

    def __iter__(self) -> Iterator[Segment]:
        return iter(self._segments)

    def __getitem__(self, i: int) -> Segment:
        return self._segments[i]

    def since(self, i: int) -> list[Segment]:
        """Return the segments from index *i* on."""
        return self._segments[i:]

    @property
    def first(self) -> Segment:
        return self._segments[0]

    @property
    def closed(self) -> list[Segment]:
        return self._segments[:-1]

    def find(self, offset: int) -> int:
        """Return the index of the segment that contains *offset*, or 0 if it precedes all of them."""
        return max(bisect_right(self._bases, offset) - 1, 0)

    def next_base(self, i: int) -> int | None:
        """Return the end offset of segment *i*, or None for the active segment."""
        return self._bases[i + 1] if i + 1 < len(self._bases) else None

    def ranges(self) -> Iterator[tuple[Segment, int]]:
        """Yield each closed segment with its end offset, oldest first."""
        return zip(self._segments[:-1], self._bases[1:], strict=True)

    def append(self, segment: Segment) -> None:
        self._segments.append(segment)
        self._bases.append(segment.base)
        self.active = segment

    def below(self, offset: int) -> list[Segment]:
        """Return the closed segments that end at or below *offset*."""
        return [segment for segment, next_base in self.ranges() if next_base <= offset]

    def drop(self, count: int) -> list[Segment]:
        """Remove and return the oldest *count* segments."""
        assert count < len(self._segments)
        del self._bases[:count]
        removed = self._segments[:count]
        del self._segments[:count]
        return _mark_removed(removed)

    def replace(self, start: int, count: int, new: Segment) -> list[Segment]:
        """Replace *count* closed segments from index *start* with *new*, which has the same base offset."""
        assert start + count < len(self._segments)
        removed = self._segments[start : start + count]
        assert removed[0].base == new.base
        self._segments[start : start + count] = [new]
        self._bases[start : start + count] = [new.base]
        return _mark_removed(removed)

    def remove(self, i: int) -> Segment:
        """Remove closed segment *i*, which must not be the first. Its predecessor takes over its range."""
        assert 0 < i < len(self._segments) - 1
        del self._bases[i]
        return _mark_removed([self._segments.pop(i)])[0]

    def drop_last(self) -> Segment:
        """Remove the active segment, which makes its predecessor the last one."""
        removed = self._segments.pop()
        self._bases.pop()
        self.active = self._segments[-1]
        return _mark_removed([removed])[0]

    def replace_from(self, start: int, active: Segment) -> None:
        """Replace the segments from index *start* on with *active*."""
        _mark_removed(self._segments[start:])
        del self._segments[start:]
        del self._bases[start:]
        self.append(active)

    def restart(self, active: Segment) -> list[Segment]:
        """Replace all segments with *active*, and return the old ones."""
        removed, self._segments = self._segments, [active]
        self._bases = [active.base]
        self.active = active
        return _mark_removed(removed)


def _mark_removed(segments: list[Segment]) -> list[Segment]:
    for segment in segments:
        segment.gone = True
    return segments
