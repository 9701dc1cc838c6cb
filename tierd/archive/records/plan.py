"""Decides which segments of a partition a selection needs, and which of its offsets no segment has. No I/O."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.records.partition_log import PartitionLog
from tierd.archive.records.selection import Selection
from tierd.archive.segments.append_time import latest_plausible_ms
from tierd.base.offset_ranges import uncovered
from tierd.remote.byte_range import ByteRange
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

    @property
    def size_bytes(self) -> int:
        return self.row.remote.size_bytes if self.byte_range is None else self.byte_range.length


@dataclass(frozen=True, slots=True)
class GapStep:
    """Report offsets [start, stop), which no segment has."""

    start: int
    stop: int


@dataclass(frozen=True, slots=True)
class ReadPlan:
    """The steps that yield the selected records in offsets [start, stop). Offsets between the steps have none."""

    log: PartitionLog
    start: int
    stop: int
    steps: tuple[SegmentRead | GapStep, ...]

    @property
    def reads(self) -> list[SegmentRead]:
        """The steps that download a segment."""
        return [step for step in self.steps if isinstance(step, SegmentRead) and step.row.remote.size_bytes]


def plan_partition(log: PartitionLog, selection: Selection, resume_at: int = 0) -> ReadPlan:
    start = max(log.log_start, selection.from_offset or 0, resume_at)
    stop = log.last_stable if selection.read_committed else log.log_end
    if selection.to_offset is not None:
        stop = min(stop, selection.to_offset)
    return ReadPlan(log, start, max(start, stop), tuple(_steps(log, selection, start, stop)))


def _steps(log: PartitionLog, selection: Selection, offset: int, stop: int) -> Iterator[SegmentRead | GapStep]:
    hiding, horizon_ms = _hiding_timestamps(log.rows, selection.since_ms), selection.horizon_ms
    is_unlikely = False
    for row in log.rows:
        segment = row.remote
        if offset < min(segment.base, stop):
            is_too_old = selection.since_ms is not None and _latest_possible_ms(segment) < selection.since_ms
            yield from _gaps(log, selection, offset, min(segment.base, stop), is_too_old=is_too_old)
            offset = segment.base
        end = min(segment.next_base, stop)
        if offset >= end:
            continue
        if _may_match(segment, selection, is_hiding=segment.base in hiding):
            seek_ms = None if segment.base in hiding else selection.since_ms
            for first, last, byte_range in log.excluded.remaining(segment, offset, end, seek_ms):
                yield SegmentRead(row, first, last, seek_ms, is_unlikely, byte_range)
        offset = end
        if horizon_ms is not None and horizon_ms <= latest_plausible_ms(segment.append_ms):
            # Equal bounds may belong to a segment that has only transaction markers.
            if horizon_ms <= (segment.smallest_timestamp_ms or -1) < (segment.largest_timestamp_ms or -1):
                return
            # The largest timestamp may be that of a transaction marker, which says nothing about the records.
            is_unlikely |= (segment.largest_timestamp_ms or -1) >= horizon_ms
    if offset < stop:
        yield from _gaps(log, selection, offset, stop, is_too_old=False)


def _gaps(log: PartitionLog, selection: Selection, start: int, stop: int, *, is_too_old: bool) -> Iterator[GapStep]:
    """Yield the parts of the gap [start, stop) that are not known to be outside the time range.

    The timestamps of a lost segment decide for its offsets, and *is_too_old* for all others.
    """
    lost = [((segment.base, segment.next_base), may_match(segment, selection)) for segment in log.lost_segments]
    outside = [span for span, is_inside in lost if not is_inside]
    if is_too_old:
        outside += uncovered((span for span, _ in lost), start, stop)
    return (GapStep(*span) for span in uncovered(outside, start, stop))


def may_match(segment: RemoteSegment, selection: Selection) -> bool:
    """Return whether a segment that is not read may have records in the time range."""
    return _may_match(segment, selection, is_hiding=_is_undated(segment))


def _may_match(segment: RemoteSegment, selection: Selection, *, is_hiding: bool) -> bool:
    """Return False only if all records of the segment are outside the time range."""
    smallest_ms = segment.smallest_timestamp_ms
    if selection.until_ms is not None and smallest_ms is not None and smallest_ms >= max(selection.until_ms, 0):
        return False
    if selection.since_ms is None:
        return True
    return (_latest_possible_ms(segment) if is_hiding else segment.largest_timestamp_ms or 0) >= selection.since_ms


def _latest_possible_ms(segment: RemoteSegment) -> int:
    """Return a bound for the unknown timestamps in the segment, and in a gap before it."""
    return max(segment.append_ms + MAX_AHEAD_MS, segment.largest_timestamp_ms or 0)


def _is_undated(segment: RemoteSegment) -> bool:
    """Whether it is known that some batch headers of the segment have no max timestamp."""
    return not segment.largest_timestamp_ms or (segment.smallest_timestamp_ms or 0) < 0


def _hiding_timestamps(rows: Sequence[CatalogSegment], since_ms: int | None) -> set[int]:
    """Return the base offsets of the segments whose time index and largest timestamp may omit records.

    Kafka always sets the max timestamp of a batch, but early releases of tierd stored what the producer sent. Their
    segments have a record count and no smallest timestamp, and are checked near the start time, as in a time lookup.
    """
    if since_ms is None:
        return set()
    segments = [row.remote for row in rows]
    times = (SegmentTimes(item.base, item.size_bytes, item.largest_timestamp_ms, item.append_ms) for item in segments)
    nearby = {base for base, check in plan_checks(times, since_ms).items() if check is TimestampCheck.ALL}
    unscanned = {row.remote.base for row in rows if row.records and row.remote.smallest_timestamp_ms is None}
    return (nearby & unscanned) | {segment.base for segment in segments if _is_undated(segment)}
