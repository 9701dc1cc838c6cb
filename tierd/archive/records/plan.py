"""Decides which segments of a partition a selection needs, and which of its offsets no segment has.

A plan does not store its steps. Each iteration computes them, and loads the parts of the `SegmentList` that it reaches.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, groupby, islice, starmap, tee

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.inventory.segment_list import KEPT_SEGMENTS, SegmentWindow, TimeBounds
from tierd.archive.records.events import end_with_error
from tierd.archive.records.partition_log import PartitionLog
from tierd.archive.records.selection import Selection
from tierd.archive.segments.append_time import latest_plausible_ms
from tierd.base.clock import END_OF_TIME_MS
from tierd.base.errors import TierdError
from tierd.base.offset_ranges import Span, intersect, merge_spans, uncovered
from tierd.remote.byte_range import ByteRange
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.storage.log.hidden_timestamps import MAX_AHEAD_MS, SegmentTimes, TimestampCheck, plan_checks


@dataclass(frozen=True, slots=True, eq=False)
class SegmentRead:
    """Read offsets [start, stop) from a segment."""

    row: CatalogSegment
    start: int
    stop: int
    seek_ms: int | None = None
    """Skip the batches that are older than this, according to the time index."""
    is_unlikely: bool = False
    """Whether the partition probably ends earlier, so that the segment should not be downloaded in advance."""
    byte_range: ByteRange | None = None
    """The batches of these offsets, if a key index has located them."""
    window: SegmentWindow | None = field(default=None, repr=False)
    """Keeps the neighbouring segments loaded, because they have the outcomes of its transactions."""
    progress_bytes: int | None = None
    """For a piece of a read, its share of that read's size."""
    is_lost: bool = False
    """Whether it is read in spite of a filter, because the head records its offsets as lost."""

    @property
    def size_bytes(self) -> int:
        return self.row.remote.size_bytes if self.byte_range is None else self.byte_range.length


@dataclass(frozen=True, slots=True)
class GapStep:
    """Report offsets [start, stop), which no segment has."""

    start: int
    stop: int


Step = SegmentRead | GapStep


@dataclass(frozen=True, slots=True)
class ReadPlan:
    """The steps that yield the selected records in offsets [start, stop). Offsets between the steps have none.

    Iterating over steps or reads blocks, and may raise RemoteUnavailable. Use a plan from one thread at a time.
    """

    log: PartitionLog
    selection: Selection
    start: int
    stop: int
    fixed_steps: Sequence[Step] | None = None
    """The result of a search, which replaces the computed steps."""

    @property
    def steps(self) -> Iterator[Step]:
        if self.fixed_steps is not None:
            return iter(self.fixed_steps)
        return _join_gaps(_steps(self.log, self.selection, self.start, self.stop))

    @property
    def reads(self) -> Iterator[SegmentRead]:
        """The steps that download a segment."""
        return _select_reads(self.steps)

    def steps_with_lookahead(self) -> tuple[Iterator[Step], Iterator[SegmentRead]]:
        """Return the steps, and the same reads for a `ReadAhead`. Both share one computation.

        Only the steps raise its errors, so that an earlier segment is not blamed for them.
        """
        results, ahead = tee(end_with_error(self.steps))
        return map(_raise_if_error, results), _select_reads(ahead)

    def measure(self) -> Iterator[tuple[RemoteSegment | HeadEntry, int]]:
        """Yield each segment to read with the size of the read.

        A long plan is measured by the head, without a listing. It then includes lost segments, and all of each segment.
        """
        log, wanted, reads = self.log, partial(may_match, selection=self.selection), self.reads
        older = log.segments.older_entries(self.start, self.stop, wanted, log.is_excluded)
        if self.fixed_steps is None and len(first := [*islice(older, KEPT_SEGMENTS)]) == KEPT_SEGMENTS:
            yield from ((entry, entry.size_bytes) for entry in chain(first, older))
            reads = _select_reads(_steps(log, self.selection, max(self.start, log.segments.tail.start), self.stop))
        yield from ((read.row.remote, read.size_bytes) for read in reads)

    @property
    def size_bytes(self) -> int:
        return sum(size_bytes for _, size_bytes in self.measure())


def plan_partition(log: PartitionLog, selection: Selection, resume_at: int = 0) -> ReadPlan:
    start = max(log.log_start, selection.from_offset or 0, resume_at)
    stop = log.last_stable if selection.read_committed else log.log_end
    if selection.to_offset is not None:
        stop = min(stop, selection.to_offset)
    return ReadPlan(log, selection, start, max(start, stop))


def _select_reads(steps: Iterable[Step | TierdError]) -> Iterator[SegmentRead]:
    return (step for step in steps if isinstance(step, SegmentRead) and step.row.remote.size_bytes)


def _raise_if_error(result: Step | TierdError) -> Step:
    if isinstance(result, TierdError):
        raise result
    return result


def _windows(
    log: PartitionLog, selection: Selection, start: int, stop: int
) -> Iterator[tuple[Span, SegmentWindow, Selection, bool]]:
    """Yield ascending parts of [start, stop), each with its window and selection, and whether it is a lost range.

    A segment may span a lost range, or have markers there. Its timestamps and keys say nothing about the lost records,
    so such a range is planned apart from the offsets that a filter may skip.
    """
    may_skip = selection.since_ms is not None or selection.until_ms is not None or bool(log.excluded)
    lost = merge_spans(intersect(log.losses.recorded, start, stop)) if may_skip else []
    for lost_start, lost_stop in (*lost, (stop, stop)):
        for span, window in log.segments.windows(start, lost_start, partial(_affects_plan, selection), log.is_excluded):
            yield span, window, selection, False
        for_lost = _widen_for_lost_range(log, selection, lost_stop) if lost_start < lost_stop else selection
        for span, window in log.segments.windows(lost_start, lost_stop, partial(_may_have_lost_match, for_lost)):
            yield span, window, for_lost, True
        start = lost_stop


def _widen_for_lost_range(log: PartitionLog, selection: Selection, lost_stop: int) -> Selection:
    """Drop the start time if the records after a lost range begin within the time range.

    The range may have a segment without records, which only its writer's clock has dated. That may have been slow.
    """
    if selection.since_ms is None:
        return selection
    following = next(iter(log.segments.rows(lost_stop, lost_stop + 1)), None)
    first_ms = None if following is None else following.remote.smallest_timestamp_ms
    begins_in_range = first_ms is not None and first_ms >= selection.since_ms
    return replace(selection, since_ms=None) if begins_in_range else selection


def _steps(log: PartitionLog, requested: Selection, start: int, stop: int) -> Iterator[Step]:
    horizon_ms, is_unlikely = requested.horizon_ms, False
    for (first, last), window, selection, is_lost in _windows(log, requested, start, stop):
        hiding, offset = _hiding_timestamps(window.rows, selection.since_ms), first
        for row in window.rows:
            segment = row.remote
            if offset < min(segment.base, last):
                is_too_old = not _may_have_lost_match(selection, segment)
                yield from _gaps(window, selection, offset, min(segment.base, last), is_too_old=is_too_old)
                offset = segment.base
            end = min(segment.next_base, last)
            if offset >= end:
                continue
            is_outdated = log.latest is not None and not log.latest.has_any(offset, end)
            if not is_outdated:
                read = SegmentRead(row, offset, end, is_unlikely=is_unlikely, window=window, is_lost=is_lost)
                yield from _narrow(read, log, selection, is_hiding=segment.base in hiding)
            offset = end
            if passes_horizon(segment, horizon_ms):
                return
            if horizon_ms is not None and horizon_ms <= latest_plausible_ms(segment.append_ms):
                # The largest timestamp may be that of a transaction marker, which says nothing about the records.
                is_unlikely |= (segment.largest_timestamp_ms or -1) >= horizon_ms
        if offset < last:
            yield from _gaps(window, selection, offset, last, is_too_old=False)


def passes_horizon(segment: RemoteSegment, horizon_ms: int | None) -> bool:
    """Return whether the bounds of *segment* show that a read with this horizon needs no later offset."""
    if horizon_ms is None or horizon_ms > latest_plausible_ms(segment.append_ms):
        return False
    # Equal bounds may belong to a segment that has only transaction markers.
    return horizon_ms <= (segment.smallest_timestamp_ms or -1) < (segment.largest_timestamp_ms or -1)


def _narrow(read: SegmentRead, log: PartitionLog, selection: Selection, *, is_hiding: bool) -> Iterator[SegmentRead]:
    """Yield the parts of *read* that the time range and the key index do not rule out."""
    segment = read.row.remote
    if read.is_lost:
        if _may_have_lost_match(selection, segment):
            yield read
    elif _may_match(segment, selection, is_hiding=is_hiding):
        seek_ms = None if is_hiding else selection.since_ms
        for start, stop, byte_range in log.excluded.remaining(segment, read.start, read.stop, seek_ms):
            yield replace(read, start=start, stop=stop, seek_ms=seek_ms, byte_range=byte_range)


def _join_gaps(steps: Iterable[Step]) -> Iterator[Step]:
    """Join the parts of a gap that spans windows."""
    for is_gap, run in groupby(steps, lambda step: isinstance(step, GapStep)):
        if is_gap:
            yield from starmap(GapStep, merge_spans((step.start, step.stop) for step in run))
        else:
            yield from run


def _affects_plan(selection: Selection, bounds: TimeBounds) -> bool:
    """Return whether segments with these bounds may be read, or may end the partition."""
    horizon_ms, largest_ms = selection.horizon_ms, bounds.largest_timestamp_ms or -1
    may_end = horizon_ms is not None and largest_ms >= horizon_ms and largest_ms > bounds.smallest_timestamp_ms
    return may_end or may_match(bounds, selection)


def _may_have_lost_match(selection: Selection, segment: RemoteSegment | TimeBounds) -> bool:
    """Return whether records that were lost in or before the segment may be in the time range."""
    return selection.since_ms is None or latest_possible_ms(segment) >= selection.since_ms


def _gaps(window: SegmentWindow, selection: Selection, start: int, stop: int, *, is_too_old: bool) -> Iterator[GapStep]:
    """Yield the parts of the gap [start, stop) that are not known to be outside the time range.

    The timestamps of a lost segment decide for its offsets, and *is_too_old* for all others.
    """
    lost = [((segment.base, segment.next_base), may_match(segment, selection)) for segment in window.lost_segments]
    outside = [span for span, is_inside in lost if not is_inside]
    if is_too_old:
        outside += uncovered((span for span, _ in lost), start, stop)
    return (GapStep(*span) for span in uncovered(outside, start, stop))


def may_match(segment: RemoteSegment | TimeBounds, selection: Selection) -> bool:
    """Return whether a segment that is not read may have records in the time range."""
    return _may_match(segment, selection, is_hiding=_is_undated(segment))


def _may_match(segment: RemoteSegment | TimeBounds, selection: Selection, *, is_hiding: bool) -> bool:
    """Return False only if all records of the segment are outside the time range."""
    smallest_ms = segment.smallest_timestamp_ms
    if selection.until_ms is not None and smallest_ms is not None and smallest_ms >= max(selection.until_ms, 0):
        return False
    if selection.since_ms is None:
        return True
    return (latest_possible_ms(segment) if is_hiding else segment.largest_timestamp_ms or 0) >= selection.since_ms


def latest_record_ms(segment: RemoteSegment | TimeBounds) -> int:
    """Return a bound for the timestamps in the segment."""
    return latest_possible_ms(segment) if _is_undated(segment) else segment.largest_timestamp_ms or 0


def find_time_bounds(log: PartitionLog, start: int, stop: int) -> tuple[int | None, int]:
    """Return loose bounds for the timestamps in offsets [start, stop), without I/O. The lower one may be unknown."""
    found = list(log.segments.time_bounds(start, stop))
    smallest_ms = min((item.smallest_timestamp_ms or -1 for item in found), default=-1)
    is_bounded = smallest_ms >= 0 and not log.segments.has_gap(start, stop)
    return smallest_ms if is_bounded else None, min(max(map(latest_record_ms, found), default=0), END_OF_TIME_MS)


def latest_possible_ms(segment: RemoteSegment | TimeBounds) -> int:
    """Return a bound for the unknown timestamps in the segment, and in a gap before it."""
    return max(segment.append_ms + MAX_AHEAD_MS, segment.largest_timestamp_ms or 0)


def _is_undated(segment: RemoteSegment | TimeBounds) -> bool:
    """Whether it is known that some batch headers of the segment have no max timestamp."""
    return not segment.largest_timestamp_ms or (segment.smallest_timestamp_ms or 0) < 0


def _hiding_timestamps(rows: Sequence[CatalogSegment], since_ms: int | None) -> set[int]:
    """Return the base offsets of the segments whose time index and largest timestamp may omit records.

    Kafka always sets the max timestamp of a batch, but early releases of tierd stored what the producer sent. Their
    segments have a record count and no smallest timestamp, and are checked near the start time, as in a time lookup.
    """
    if since_ms is None:
        return set()
    times, unscanned, undated = [], set(), set()
    for row in rows:  # one pass, because they may be on disk
        segment = row.remote
        times.append(SegmentTimes(segment.base, segment.size_bytes, segment.largest_timestamp_ms, segment.append_ms))
        if row.records and segment.smallest_timestamp_ms is None:
            unscanned.add(segment.base)
        if _is_undated(segment):
            undated.add(segment.base)
    checks = plan_checks(times, since_ms) if unscanned else {}
    return {base for base in unscanned if checks.get(base) is TimestampCheck.ALL} | undated
