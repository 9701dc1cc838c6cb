"""Decides which segments of a partition a selection needs, and which of its offsets no segment has.

A plan does not store its steps. Each iteration computes them, and loads the parts of the `SegmentList` that it reaches.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, groupby, islice, starmap, tee
from typing import TYPE_CHECKING, NamedTuple

from tierd.base.clock import END_OF_TIME_MS
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans, uncovered
from tierd.query.records.events import MissingCause, MissingRecords, end_with_error
from tierd.query.records.selection import Selection
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.reader.inventory.segment_list import KEPT_SEGMENTS, ExclusionTest, SegmentList, SegmentWindow, TimeBounds
from tierd.reader.key_index import ExcludedRanges
from tierd.reader.segments.append_time import latest_plausible_ms
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import ALL_OFFSETS, Loss, LossMap, LossState
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import ByteRange
from tierd.storage.format.timestamps import MAX_AHEAD_MS, SegmentTimes, TimestampCheck, plan_checks

if TYPE_CHECKING:
    from tierd.query.records.offset_file import OffsetList

# --- Collects what a bucket scan has found of one partition, including the evidence of missing records.
_DETAILS = {
    LossState.PURGED: "an application had consumed and purged the data before it was completely archived",
    LossState.EXPIRED: "the data expired before it was uploaded",
    LossState.ACCEPTED: "the loss has been accepted",
}
_CUT_BY_GAP = (
    "the transaction is open at the permanent gap at offset {}, so it may have been aborted; "
    "--isolation read_uncommitted returns its records"
)
_ACCEPTABLE = (MissingCause.GAP, MissingCause.CORRUPT, MissingCause.TRANSACTION_UNKNOWN)
"""Any other cause may hide records that exist, even in an accepted range."""


class PartitionCut(NamedTuple):
    """Where a consistent read, or a resumed one of the latest records, ends a partition."""

    stop: int
    """It replaces the last stable offset."""
    left_out: Mapping[int, int]
    """By producer id, the offset from which its transactions count as aborted."""


class UnknownEnd(NamedTuple):
    """Why the write-ahead log may have later records than a reader gets."""

    cause: MissingCause
    detail: str
    key: str
    """That of the unreadable object, or of the folder."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionLog:
    """A partition with offsets [log_start, log_end), which include the missing ranges at both ends."""

    topic: str
    partition: int
    log_start: int
    log_end: int
    last_stable: int
    archived_from: int
    """The offset at which watch mode began to archive the partition, or 0 if that is not recorded."""
    segments: SegmentList
    losses: LossMap
    compacted_below: int
    """Below this offset, compaction may explain an offset without a record."""
    corrupt_manifest: str | None
    """The key of a corrupt manifest at or after `log_end`. The end of its segment is unknown."""
    excluded: ExcludedRanges = field(default_factory=ExcludedRanges)
    """What the key index shows to have no selected record."""
    latest: OffsetList | None = None
    """If set, only these offsets can be selected, because a scan has found that they are the last of their keys."""
    cut: PartitionCut | None = None
    has_vanished: bool = False
    """Whether all of its objects are missing, so that they may have had offsets after `log_end` too."""
    unknown_end: UnknownEnd | None = None
    purged_to: int = 0
    """For a repartition topic, Kafka has deleted the offsets below this one."""

    def is_purged(self, start: int, stop: int, cause: MissingCause) -> bool:
        """Return whether a purge explains these missing offsets. It may have removed only their transaction marker."""
        if cause is MissingCause.TRANSACTION_UNKNOWN:
            following = next((first for first, _ in self.losses.purged_spans if first >= stop), None)
            return following is not None and not self.segments.has_gap(start, following)
        return cause is MissingCause.GAP and covers(self.losses.purged_spans, start, stop)

    def report_missing(
        self, start: int, stop: int, cause: MissingCause, detail: str, gap_start: int | None = None
    ) -> Iterator[MissingRecords]:
        """Yield offsets [start, stop) as missing, split by state. Their transaction may be open at *gap_start*."""
        if self.is_purged(start, stop, cause):
            losses = [Loss(start, stop, LossState.PURGED)]
        elif cause in _ACCEPTABLE:
            losses = self.losses.classify_transaction(start, stop, gap_start)
        else:
            losses = [Loss(start, stop, LossState.UNACCEPTED)]
        gap_state = None if gap_start is None else self.losses.find_state(gap_start)
        is_cut = gap_state in (LossState.ACCEPTED, LossState.EXPIRED)
        for first, end, state in losses:
            why = _CUT_BY_GAP.format(gap_start) if is_cut else _DETAILS.get(state, detail)
            yield MissingRecords(self.topic, self.partition, first, end, cause, why, state.is_accepted)

    def with_cut(self, cut: PartitionCut | None) -> PartitionLog:
        if cut is None:
            return self
        return replace(self, cut=cut, last_stable=max(self.last_stable, min(cut.stop, self.log_end)))

    @property
    def corrupt_head(self) -> str | None:
        """The key of the head if it does not parse. The partition may then extend past both bounds."""
        return self.segments.corrupt_head

    @property
    def is_excluded(self) -> ExclusionTest | None:
        return self.excluded.covers if self.excluded else None

    def offset_before(self, offset: int, segments: int) -> int:
        """Return the base offset that is *segments* segments before *offset*, or the log start offset."""
        bases = self.segments.bases_before(offset, segments)
        return self.log_start if len(bases) < segments else max(self.log_start, bases[-1])


def load_partition_log(contents: ArchiveContents, topic: ArchivedTopic, number: int) -> PartitionLog:
    inventory, part = contents.inventory, PartitionId(topic.topic_id, number)
    found, head, keys = contents.partition(topic, number), inventory.heads.get(part), inventory.bucket.keys
    view, evidence, broken = found.view, found.evidence, inventory.broken_outer_segments(part)
    log_end = next((stop for start, stop in evidence.losses.recorded if start <= view.log_end < stop), view.log_end)
    # The current cleanup policy alone proves nothing, because the topic may have been compacted earlier.
    is_recorded = head is not None and head.compacted_below is not None
    return PartitionLog(
        topic=topic.name,
        partition=number,
        log_start=min([view.log_start, *(name.base for name in broken)]),
        log_end=log_end,
        # If the last segments are missing, an open transaction must not end the read before their gap.
        last_stable=view.last_stable if view.readable_to >= log_end else log_end,
        archived_from=0 if head is None else head.begun_at or 0,
        segments=contents.segment_list(topic, number, found),
        losses=evidence.losses,
        purged_to=evidence.purged_to,
        has_vanished=part in inventory.vanished,
        compacted_below=(evidence.compacted_below or 0) if is_recorded else ALL_OFFSETS,
        corrupt_manifest=next((keys.segment(n, ObjectKind.MANIFEST) for n in broken if n.base >= view.log_end), None),
    )


# --- The steps of a partition's read.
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
