"""The parts of a partition's segments that do not have a key, according to the index. No I/O."""

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import accumulate

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.key_index.format import IndexedRange
from tierd.remote.byte_range import ByteRange
from tierd.remote.metadata.segment_tag import TAG_MODULUS, segment_tag

_SEEK_BYTES = 8 * 1024 * 1024
"""If a selection starts inside a longer run of batches, the segment's own indexes are used to find its start."""


def join_ranges(ranges: Iterable[IndexedRange]) -> list[IndexedRange]:
    """Join the adjacent ranges of each segment. Those of one segment stay ascending and do not overlap."""
    joined: list[IndexedRange] = []
    for item in sorted(ranges):
        if joined and joined[-1].is_followed_by(item):
            joined[-1] = joined[-1].join(item)
        elif not joined or joined[-1].tag != item.tag or joined[-1].stop <= item.start:
            joined.append(item)
    return joined


class ExcludedRanges:
    """Ranges that a read can skip. They apply only to the segments from which they were built, whatever the offsets."""

    def __init__(self, ranges: Iterable[IndexedRange] = (), horizon_ms: int | None = None) -> None:
        """A batch whose timestamp reaches *horizon_ms* ends the partition, so its segment is never skipped."""
        self._horizon_ms = horizon_ms
        self._parts: defaultdict[int, list[IndexedRange]] = defaultdict(list)
        whole = []
        for item in join_ranges(ranges):
            if item.position or item.end:
                self._parts[item.tag].append(item)
            else:
                whole.append((item.start, item.tag))
        whole.sort()
        self._bases = array("q", (base for base, _ in whole))
        self._tag_sums = array("Q", accumulate((tag for _, tag in whole), _add_tags, initial=0))

    def __bool__(self) -> bool:
        return bool(self._bases or self._parts)

    def covers(self, start: int, stop: int, tag_sum: int) -> bool:
        """Return whether all segments that start in [start, stop), and whose tags have this sum, can be skipped."""
        first, last = bisect_left(self._bases, start), bisect_left(self._bases, stop)
        return self._horizon_ms is None and first < last and self._sum(first, last) == tag_sum

    def remaining(
        self, segment: RemoteSegment, start: int, stop: int, seek_ms: int | None
    ) -> Iterator[tuple[int, int, ByteRange | None]]:
        """Yield the parts of the segment's offsets [start, stop) that must be read, with their bytes if known."""
        if not self or (
            self._horizon_ms is not None and not 0 < (segment.largest_timestamp_ms or 0) < self._horizon_ms
        ):
            yield start, stop, None
            return
        tag, base = segment_tag(segment), segment.base
        namesakes = range(bisect_left(self._bases, base), bisect_left(self._bases, base + 1))
        if any(self._sum(at, at + 1) == tag for at in namesakes):
            return
        seeks_time = seek_ms is not None and (segment.smallest_timestamp_ms or 0) < seek_ms
        offset, position, size_bytes = base, 0, segment.size_bytes
        for item in (*self._parts.get(tag, ()), IndexedRange(tag, segment.next_base, stop, size_bytes, 0, False)):
            if max(offset, start) < min(item.start, stop):
                part = ByteRange(position, item.position)
                is_long = part.length > _SEEK_BYTES and (offset < start or seeks_time)
                yield max(offset, start), min(item.start, stop), None if is_long or part.length == size_bytes else part
            offset, position = item.stop, item.end

    def _sum(self, first: int, last: int) -> int:
        return _add_tags(self._tag_sums[last], -self._tag_sums[first])


def _add_tags(first: int, second: int) -> int:
    return (first + second) % TAG_MODULUS
