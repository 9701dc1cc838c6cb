"""Sizes and plans read-ahead. No I/O.

A reader is identified by partition and offset, and is sequential once it continues where its last response ended. From
then on, a window of data ahead of it is kept cached or in flight, across segment boundaries.

A reader that has read little gets a small window, because it may stop. A slow reader gets what it consumes in a few
seconds. A fast reader gets a large window in a few large requests. Speed is measured only between a response and the
next request, so that a slow bucket is not mistaken for a slow reader.
"""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId, Uuid
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.reader.extents import BatchBoundaries, Extent, ExtentMap, next_extent

GROWTH = 4
"""The window is at most this multiple of what the reader has read sequentially, which bounds the waste if it stops."""
AHEAD_MS = 4_000
"""The window is also limited to what the reader consumes in this time, which exceeds the usual latency of a range."""
RANGES_AHEAD = 3
"""A window has at least this many ranges, so that one can be read while the others download."""
MIN_RANGE_DIVISOR = 4
"""The largest range divided by this is the smallest range of a sequential reader: 4 MiB by default."""
DECAY_MS = 8_000
DECAY_BYTES = 64 * 1024 * 1024
"""The speed measurements are halved when they exceed either limit."""


@dataclass(frozen=True, slots=True)
class ReadHistory:
    run_bytes: int = 0
    """The total bytes read sequentially."""
    recent_bytes: int = 0
    think_time_ms: int = 0
    """The time between responses and the following requests. It decays together with `recent_bytes`."""

    def after_request(self, think_time_ms: int) -> "ReadHistory":
        """Return the history after a request that arrived *think_time_ms* after the last response."""
        recent_bytes, total_ms = self.recent_bytes, self.think_time_ms + think_time_ms
        if recent_bytes > DECAY_BYTES or total_ms > DECAY_MS:
            return ReadHistory(self.run_bytes, recent_bytes // 2, total_ms // 2)
        return ReadHistory(self.run_bytes, recent_bytes, total_ms)

    def after_response(self, size_bytes: int) -> "ReadHistory":
        return ReadHistory(self.run_bytes + size_bytes, self.recent_bytes + size_bytes, self.think_time_ms)


@dataclass(frozen=True, slots=True)
class ReadAheadSize:
    window_bytes: int
    """The bytes to keep cached or in flight ahead of the reader."""
    range_bytes: int
    """The target size of a request, plus or minus a third."""

    @property
    def step_bytes(self) -> int:
        """The distance that the reader must advance before the next plan."""
        return min(self.window_bytes, self.range_bytes) // MIN_RANGE_DIVISOR


def size_read_ahead(history: ReadHistory, share_bytes: int, largest_bytes: int) -> ReadAheadSize:
    """Choose a window of at most *share_bytes* and a range size of at most *largest_bytes*."""
    useful_bytes = min(GROWTH * history.run_bytes, history.recent_bytes * AHEAD_MS // max(1, history.think_time_ms))
    fitting_bytes = min(useful_bytes, share_bytes) // RANGES_AHEAD
    range_bytes = min(max(fitting_bytes, smallest_range(largest_bytes)), largest_bytes)
    # The last range of a window extends past its end.
    return ReadAheadSize(min(useful_bytes, max(share_bytes - range_bytes, 0)), range_bytes)


def smallest_range(largest_bytes: int) -> int:
    """Return the smallest range of a sequential reader, which is also what it waits for on a cache miss."""
    return max(1, largest_bytes // MIN_RANGE_DIVISOR)


ACTIVE_MS = 10_000
"""A sequential reader that is idle for longer loses its share of the read-ahead budget."""

MAX_PLANNED_SEGMENTS = 16
"""Limits planning work: a window can span thousands of tiny segments, and a plan is made at the end of each one."""


@dataclass(slots=True)
class ReadStream:
    segment: RemoteSegment
    position: int
    """The byte position in the segment at which the next response starts."""
    used_ms: int
    """The time of the last response."""
    history: ReadHistory = field(default_factory=ReadHistory)
    sequential: bool = False
    planned: tuple[int, int, int] | None = None
    """The segment base offset and byte position of the last plan, and the distance in bytes to the next plan."""

    def is_plan_due(self) -> bool:
        base, position, step_bytes = self.planned or (None, 0, 0)
        return base != self.segment.base or self.position - position >= step_bytes


class ReadStreams:
    """An LRU table of readers, keyed by partition and next offset."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._streams: OrderedDict[tuple[PartitionId, int], ReadStream] = OrderedDict()

    def at(self, part: PartitionId, offset: int) -> ReadStream | None:
        return self._streams.get((part, offset))

    def advance(self, part: PartitionId, offset: int, next_offset: int, stream: ReadStream) -> None:
        self._streams.pop((part, offset), None)
        self._streams.pop((part, next_offset), None)
        self._streams[part, next_offset] = stream
        if len(self._streams) > self._limit:
            self._streams.popitem(last=False)

    def remove(self, part: PartitionId, offset: int) -> None:
        self._streams.pop((part, offset), None)

    def forget(self, segment_id: Uuid) -> None:
        """Remove the readers that are positioned in the segment."""
        for key in [key for key, stream in self._streams.items() if stream.segment.segment_id == segment_id]:
            del self._streams[key]

    def count_active(self, now_ms: int) -> int:
        """Return the number of sequential readers that are not idle."""
        count = 0
        for stream in reversed(self._streams.values()):
            if now_ms - stream.used_ms > ACTIVE_MS:
                break
            count += stream.sequential
        return count


def window_bytes(full_bytes: int, cache_bytes: int, active: int) -> int:
    """Return one reader's window. The *active* readers share half of the cache, or they would evict each other."""
    return min(full_bytes, cache_bytes // (2 * max(1, active)))


@dataclass(frozen=True, slots=True)
class SegmentState:
    segment: RemoteSegment
    boundaries: BatchBoundaries | None
    """None while the offset index is not in memory."""
    extents: ExtentMap
    """The byte ranges that are cached or being downloaded."""


@dataclass(frozen=True, slots=True)
class FetchExtent:
    segment: RemoteSegment
    extent: Extent


@dataclass(frozen=True, slots=True)
class LoadIndex:
    """A planning step: load the offset index of *segment*, then plan again."""

    segment: RemoteSegment


def plan_read_ahead(
    chain: Iterable[SegmentState], position: int, window: int, range_bytes: int
) -> list[FetchExtent | LoadIndex]:
    """Return the steps that load the missing parts of *window* bytes, from *position* in the first segment of *chain*.

    The plan stops at a position that is unknown until a download finishes: an open-ended extent or a missing index.
    """
    steps: list[FetchExtent | LoadIndex] = []
    for state in chain:
        while position < state.segment.size_bytes:
            if window <= 0:
                return steps
            stop, step = _step(state, position, range_bytes)
            if step is not None:
                steps.append(step)
            if stop is None:
                return steps
            window -= stop - position
            position = stop
        position = 0
    return steps


def _step(state: SegmentState, position: int, range_bytes: int) -> tuple[int | None, FetchExtent | LoadIndex | None]:
    """Return the end of the extent at *position* (None if not yet known), and the step that loads it, if any."""
    start = state.extents.containing(position)
    if start is not None:
        return state.extents.known_stop(start), None
    if state.boundaries is None:
        return None, LoadIndex(state.segment)
    extent = next_extent(state.boundaries, state.extents, position, range_bytes)
    return None if extent.open_end else extent.range.stop, FetchExtent(state.segment, extent)
