"""Sizes and plans read-ahead. No I/O.

A reader is identified by partition and offset, and is sequential once it continues where its last response ended. From
then on, a window of data ahead of it is kept cached or in flight, across segment boundaries.

A reader that has read little gets a small window, because it may stop. A slow reader gets what it consumes in a few
seconds. A fast reader gets a large window, in a few large requests unless it has had to wait for them. Speed is
measured only between a response and the next request, so that a slow bucket is not mistaken for a slow reader.
"""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field

from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.tiering.fetch.extents import BatchBoundaries, Extent, ExtentMap, next_extent

GROWTH = 8
"""The window is at most this multiple of what the reader has read sequentially, which bounds the waste if it stops."""
AHEAD_MS = 4_000
"""The window is also limited to what the reader consumes in this time, which exceeds the usual latency of a range."""
RANGES_AHEAD = 3
"""A window has at least this many ranges, so that one can be read while the others download."""
RANGES_IF_WAITING = 16
"""Readers that wait for the bucket share this many ranges, because the throughput of one connection is limited."""
WAITING_DIVISOR = 16
"""A reader is waiting if its reads take longer than its think time divided by this."""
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
    wait_ms: int = 0
    """The time between requests and their responses. It decays in the same way."""

    def after_request(self, think_time_ms: int) -> ReadHistory:
        """Return the history after a request that arrived *think_time_ms* after the last response."""
        recent_bytes, total_ms = self.recent_bytes, self.think_time_ms + think_time_ms
        if recent_bytes > DECAY_BYTES or total_ms > DECAY_MS:
            return ReadHistory(self.run_bytes, recent_bytes // 2, total_ms // 2, self.wait_ms // 2)
        return ReadHistory(self.run_bytes, recent_bytes, total_ms, self.wait_ms)

    def after_response(self, size_bytes: int, wait_ms: int = 0) -> ReadHistory:
        run_bytes, recent_bytes = self.run_bytes + size_bytes, self.recent_bytes + size_bytes
        return ReadHistory(run_bytes, recent_bytes, self.think_time_ms, self.wait_ms + wait_ms)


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


def size_read_ahead(
    history: ReadHistory, share_bytes: int, largest_bytes: int, active: int = 1, limit_bytes: int | None = None
) -> ReadAheadSize:
    """Choose a window of at most *share_bytes* and ranges of at most *largest_bytes*, for one of *active* readers.

    *limit_bytes* is the largest range that the bandwidth and the disk space allow. It overrides the smallest range.
    """
    useful_bytes = min(GROWTH * history.run_bytes, history.recent_bytes * AHEAD_MS // max(1, history.think_time_ms))
    is_waiting = history.wait_ms * WAITING_DIVISOR > history.think_time_ms
    ranges = max(RANGES_AHEAD, RANGES_IF_WAITING // max(1, active) if is_waiting else 0)
    fitting_bytes = min(useful_bytes, share_bytes) // ranges
    range_bytes = min(max(fitting_bytes, smallest_range(largest_bytes)), largest_bytes, limit_bytes or largest_bytes)
    # The last range of a window extends past its end.
    return ReadAheadSize(min(useful_bytes, max(share_bytes - range_bytes, 0)), range_bytes)


def smallest_range(largest_bytes: int) -> int:
    """Return the smallest range of a sequential reader, which is also what it waits for on a cache miss."""
    return max(1, largest_bytes // MIN_RANGE_DIVISOR)


ACTIVE_MS = 10_000
"""A sequential reader that is idle for longer loses its share of the read-ahead budget."""

MAX_PLANNED_SEGMENTS = 64
"""Limits the work and the requests of one plan, because a window can span thousands of tiny segments."""


@dataclass(slots=True, eq=False)
class ReadStream:
    segment: RemoteSegment
    position: int
    """The byte position in the segment at which the next response starts."""
    used_ms: int
    """The time of the last response."""
    next_offset: int | None = None
    """The offset for which `segment` and `position` are valid. Readers at the same offset share a stream, so one can
    advance it while another waits."""
    history: ReadHistory = field(default_factory=ReadHistory)
    next_plan_bytes: int = 0
    """The next plan is due when `history.run_bytes` reaches this, so retries of a failed read cause none."""
    following_bytes: int = 0
    """How much a read may add for the next fetches. That data cannot be evicted until the reader has taken it."""

    def is_at(self, offset: int) -> bool:
        """Return whether a read of *offset* starts at `position` in `segment`."""
        return offset == self.next_offset and self.segment.base <= offset < self.segment.next_base

    @property
    def is_plan_due(self) -> bool:
        return self.history.run_bytes >= self.next_plan_bytes


class ReadStreams:
    """An LRU table of readers, keyed by partition and next offset."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._streams: OrderedDict[tuple[PartitionId, int], ReadStream] = OrderedDict()
        self._active: OrderedDict[ReadStream, int] = OrderedDict()
        """The sequential readers and the time of their last request, oldest first."""

    def at(self, part: PartitionId, offset: int) -> ReadStream | None:
        return self._streams.get((part, offset))

    def mark_active(self, stream: ReadStream, now_ms: int) -> None:
        """Record that *stream* has continued where its last response ended."""
        self._active[stream] = now_ms
        self._active.move_to_end(stream)

    def advance(self, part: PartitionId, offset: int, next_offset: int, stream: ReadStream) -> None:
        self._streams.pop((part, offset), None)
        self.remove(part, next_offset)
        self._streams[part, next_offset] = stream
        if len(self._streams) > self._limit:
            self.remove(*next(iter(self._streams)))

    def remove(self, part: PartitionId, offset: int) -> None:
        if (stream := self._streams.pop((part, offset), None)) is not None:
            self._active.pop(stream, None)

    def forget(self, segment_id: Uuid) -> None:
        """Remove the readers that are positioned in the segment."""
        for key in [key for key, stream in self._streams.items() if stream.segment.segment_id == segment_id]:
            self.remove(*key)

    def count_active(self, now_ms: int) -> int:
        """Return the number of sequential readers that are not idle."""
        while self._active and now_ms - next(iter(self._active.values())) > ACTIVE_MS:
            self._active.popitem(last=False)
        return len(self._active)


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


@dataclass(frozen=True, slots=True)
class ReadAheadPlan:
    steps: list[FetchExtent | LoadIndex]
    covered_bytes: int
    """How far ahead of the reader everything is cached or in flight after these steps."""


def plan_read_ahead(chain: Iterable[SegmentState], position: int, window: int, range_bytes: int) -> ReadAheadPlan:
    """Plan the steps that load the missing parts of *window* bytes, from *position* in the first segment of *chain*.

    The rest of a segment is skipped at a position that is unknown until a download finishes: an open-ended extent or a
    missing index.
    """
    steps: list[FetchExtent | LoadIndex] = []
    distance_bytes, first_skip_bytes = 0, None
    for state in chain:
        while position < state.segment.size_bytes and distance_bytes < window:
            stop, step = _step(state, position, range_bytes)
            if step is not None:
                steps.append(step)
            if stop is None:
                stop = state.segment.size_bytes
                first_skip_bytes = distance_bytes if first_skip_bytes is None else first_skip_bytes
            distance_bytes += stop - position
            position = stop
        if distance_bytes >= window:
            break
        position = 0
    return ReadAheadPlan(steps, distance_bytes if first_skip_bytes is None else first_skip_bytes)


def _step(state: SegmentState, position: int, range_bytes: int) -> tuple[int | None, FetchExtent | LoadIndex | None]:
    """Return the end of the extent at *position* (None if not yet known), and the step that loads it, if any."""
    segment, boundaries = state.segment, state.boundaries
    start = state.extents.containing(position)
    if start is not None and (stop := state.extents.known_stop(start)) is not None:
        return stop, None
    if boundaries is None and 2 * (segment.size_bytes - position) >= 3 * range_bytes:  # more than one range remains
        return None, LoadIndex(segment)
    if start is not None:
        return None, None
    boundaries = boundaries or BatchBoundaries.unknown(segment.base, segment.size_bytes)
    extent = next_extent(boundaries, state.extents, position, range_bytes)
    return None if extent.open_end else extent.range.stop, FetchExtent(segment, extent)
