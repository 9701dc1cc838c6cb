"""Checks a partition's listing, head, claims and manifests for missing objects, gaps and epoch errors. No I/O."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from tierd.archive.catalog.epoch_history import last_epoch
from tierd.archive.catalog.lost_segments import find_fault
from tierd.archive.catalog.overlap_resolution import (
    OverlapCriteria,
    RunStart,
    SegmentSelection,
    find_later_run,
    find_unique_offsets,
    overlap,
    select_segments,
)
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.verify.findings import Finding, Verdict
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, intersect, uncovered
from tierd.remote.metadata.head_pages import HeadEntry
from tierd.remote.metadata.heads import Head
from tierd.remote.metadata.loss_map import LossMap
from tierd.remote.object_keys import ObjectKind, SegmentName
from tierd.remote.segment.manifest import EpochStart, Manifest
from tierd.remote.segment.user_metadata import SegmentExtras
from tierd.remote.store import ObjectInfo

LOST_IN_SOURCE = "these offsets were already missing from the source log when it was copied"
_NO_SEGMENT = "no segment has these offsets"
_MAY_BE_EMPTY = f"{_NO_SEGMENT}; they may be an empty range that the head does not record yet"


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentToVerify:
    """A segment that is known from the head or a manifest, with its listed objects."""

    name: SegmentName
    stem: str
    row: CatalogSegment
    objects: Mapping[ObjectKind, ObjectInfo]
    entry: HeadEntry | None = None
    """The head's entry, or None if the head does not list the segment."""
    manifest: tuple[Manifest, SegmentExtras] | None = None
    """The manifest, if it has already been read because the head does not list the segment."""

    @property
    def base(self) -> int:
        return self.row.remote.base

    @property
    def next_base(self) -> int:
        return self.row.remote.next_base

    @property
    def empty(self) -> bool:
        """Whether this is an offset range without records, which has no objects."""
        return self.entry is not None and self.entry.size_bytes == 0

    @property
    def records(self) -> int | None:
        """The number of records that the uploader counted; None if it is not recorded."""
        return 0 if self.empty else self.row.records

    @property
    def is_faulty(self) -> bool:
        """Whether an object is missing or has the wrong size."""
        sizes = {info.key: info.size for info in self.objects.values()}
        return not self.empty and find_fault(self.row, sizes) is not None

    def missing_object_reason(self) -> str | None:
        absent = [kind for kind in ObjectKind if kind not in self.objects]
        return None if self.empty or not absent else f"{self.stem}{absent[0]} is missing"


@dataclass(frozen=True, slots=True)
class CorruptManifest:
    base: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionToVerify:
    """What the bucket has of one partition, according to its metadata object (the head) and its listing."""

    part: PartitionId
    topic: str
    head: Head | None = None
    head_problem: str | None = None
    """The error from parsing the head, if any."""
    segments: tuple[SegmentToVerify, ...] = ()
    corrupt_manifests: tuple[CorruptManifest, ...] = ()
    runs: tuple[RunStart, ...] = field(default=())
    """The claimed epochs, with the first offset that each appended to this partition."""
    epochs: tuple[EpochStart, ...] = ()
    """The leader epoch checkpoint that the selection of segments needs, if any."""

    @property
    def rows(self) -> list[CatalogSegment]:
        return [segment.row for segment in self.segments]

    @property
    def criteria(self) -> OverlapCriteria:
        faulty = (segment.name.segment_id for segment in self.segments if segment.is_faulty)
        return OverlapCriteria.of(self.head, self.runs, faulty)

    @property
    def losses(self) -> LossMap:
        return LossMap.of(self.head)


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionCheck:
    authoritative: tuple[SegmentToVerify, ...]
    """The segments to check: in offset order, and not entirely below the log start offset unless they are kept."""
    findings: tuple[Finding, ...]
    losses: LossMap
    log_start: int | None
    copied_to: int | None


def check_partition(
    listing: PartitionToVerify, committed: Span | None = None, reported_end: int | None = None
) -> PartitionCheck:
    """Select the authoritative segments by the same rule as readers, and check them as a sequence.

    *committed* is the offset range that the owner's catalog listed before the bucket was read. *reported_end* is from
    a daemon's report. It applies only without a head, because a truncation in Kafka lowers the head's end first.
    """
    head = listing.head
    by_id = {segment.row.remote.segment_id: segment for segment in listing.segments}
    criteria = listing.criteria
    selection = select_segments(listing.rows, criteria, listing.epochs)
    rows, start = selection.authoritative, selection.log_start
    if head is None and committed is not None:
        start = committed[0] if start is None else min(start, committed[0])
    segments = tuple(by_id[row.remote.segment_id] for row in rows if start is None or row.remote.next_base > start)
    kept = _select_kept([by_id[row.remote.segment_id] for row in rows], head)
    ends = [selection.copied_to, committed[1] if committed else None]
    if head is None and segments:
        ends.append(reported_end)
    copied_to = max((end for end in ends if end is not None), default=None)
    # If the leader epochs select the segments, invalid ones hide a segment from readers.
    discarded = [] if criteria.has_owner else [by_id[row.remote.segment_id] for row in selection.superseded]
    findings = (
        *_check_objects(kept, 0),
        *_check_objects(segments, start or 0),
        *_check_gaps(segments, start, copied_to, listing.losses, may_be_empty=head is not None and head.node is None),
        *_lost_after(listing.losses, copied_to or start or 0),
        *_check_final_offsets(head, max(copied_to or 0, start or 0)),
        *_check_epochs_within((*segments, *discarded)),
        *_check_epochs_between(segments),
        *_check_superseded(selection, criteria),
        *_check_unparsable(listing, segments, copied_to),
    )
    return PartitionCheck(
        authoritative=(*kept, *segments), findings=findings, losses=listing.losses, log_start=start, copied_to=copied_to
    )


def _select_kept(segments: Sequence[SegmentToVerify], head: Head | None) -> list[SegmentToVerify]:
    """Return the expired segments whose deletes are cancelled."""
    return [] if head is None else [item for item in segments if head.stored_from < item.next_base <= head.log_start]


def _check_objects(segments: Sequence[SegmentToVerify], start: int) -> Iterator[Finding]:
    for segment in segments:
        reason = segment.missing_object_reason()
        if reason is not None:
            yield Finding(Verdict.FAILURE, max(segment.base, start), segment.next_base, reason)


def _check_gaps(
    segments: Sequence[SegmentToVerify], start: int | None, stop: int | None, losses: LossMap, *, may_be_empty: bool
) -> Iterator[Finding]:
    """Report offsets that no segment covers. Only the head records empty ranges. If it does not list the following
    segment yet, the range may still turn out to be empty, so it is only a warning. Not so if it is recorded as lost, or
    in watch mode, where uploads skip the offsets that a broker lacks."""
    if start is None or stop is None:
        return
    at = start
    ranges = [(segment.base, segment.next_base, segment.entry is not None) for segment in segments]
    for base, next_base, is_in_head in [*ranges, (stop, stop, True)]:
        if base > at:
            is_certain = is_in_head or not may_be_empty
            lost = [(at, base)] if is_certain else intersect(losses.never_uploaded, at, base)
            yield from (Finding(Verdict.FAILURE, *span, _NO_SEGMENT) for span in lost)
            yield from (Finding(Verdict.WARNING, *span, _MAY_BE_EMPTY) for span in uncovered(lost, at, base))
        at = max(at, next_base)


def _lost_after(losses: LossMap, end: int) -> Iterator[Finding]:
    """Yield a failure for each range beyond offset *end* that the head records as lost.

    An import can find a loss right after the last record that it archives.
    """
    for start, stop in losses.never_uploaded:
        if stop > end:
            yield Finding(Verdict.FAILURE, max(start, end), stop, LOST_IN_SOURCE)


def _check_final_offsets(head: Head | None, end: int) -> Iterator[Finding]:
    """Warn of the last offsets of a deleted topic, while the nodes of watch mode still have time to upload them."""
    if head is not None and (tail := head.find_deleted_tail(end)) is not None:
        reason = "Kafka deleted the topic before these offsets were uploaded; see `tierd status` for their pins"
        yield Finding(Verdict.WARNING, *tail, reason)


def _check_epochs_within(segments: Sequence[SegmentToVerify]) -> Iterator[Finding]:
    for segment in segments:
        epochs = segment.row.remote.epochs
        wrong = any(b.epoch <= a.epoch or b.start < a.start for a, b in pairwise(epochs))
        if wrong or any(not segment.base <= epoch.start < segment.next_base for epoch in epochs):
            reason = f"{segment.stem}: its leader epochs are out of order"
            yield Finding(Verdict.FAILURE, segment.base, segment.next_base, reason)


def _check_epochs_between(segments: Sequence[SegmentToVerify]) -> Iterator[Finding]:
    known = [segment for segment in segments if segment.row.remote.epochs]
    for before, after in pairwise(known):
        first, last = after.row.remote.epochs[0].epoch, before.row.remote.epochs[-1].epoch
        if first < last and not overlap(before.row, after.row):
            reason = f"{after.stem}: starts with leader epoch {first}, but the previous segment ends with {last}"
            yield Finding(Verdict.FAILURE, after.base, after.next_base, reason)


def _check_superseded(selection: SegmentSelection, criteria: OverlapCriteria) -> Iterator[Finding]:
    """Warn about the records that only a superseded segment has. Duplicates of readable records are not reported."""
    if not criteria.has_owner:
        return  # Kafka's elections have discarded them
    readable, log_start = selection.readable, criteria.log_start or 0
    for row in (row for row in selection.superseded if row.remote.base >= criteria.erased_to):
        spans = find_unique_offsets(row, readable, log_start, follows_elections=criteria.is_watch_mode)
        run = find_later_run(row, criteria)
        if run is not None:
            cause = f"a later owner (epoch {run.epoch}) took the partition over at offset {run.first_append}"
        elif criteria.head_epoch is not None:
            cause = f"the head of epoch {criteria.head_epoch} does not list it"
        else:
            cause = "it overlaps another segment"
        # Unless a run has reused them, the offsets after the end of a late upload are still to be uploaded again.
        is_pending = run is None and row.owner_epoch is not None
        stop = (selection.copied_to or 0) if is_pending else row.remote.next_base
        reason = (
            f"{row.remote.log_key} has records up to leader epoch {last_epoch(row)} that readers do not get, because "
            f"{cause}. To read them, copy the segment's three objects to an empty prefix, and run `tierd cat` there"
        )
        for begin, end in spans:
            if begin < stop:
                yield Finding(Verdict.WARNING, begin, min(end, stop), reason)


def _check_unparsable(
    listing: PartitionToVerify, segments: Sequence[SegmentToVerify], copied_to: int | None
) -> Iterator[Finding]:
    """Report a corrupt head and corrupt manifests. The latter are warnings if other segments have their offsets."""
    for segment in listing.corrupt_manifests:
        if listing.head is not None and segment.base < listing.head.log_start:
            continue  # only the head can show that it has expired
        covered = any(other.base <= segment.base < other.next_base for other in segments)
        later = [other.base for other in segments if other.base > segment.base]
        stop = min(later, default=max(copied_to or 0, segment.base + 1))
        yield Finding(Verdict.WARNING if covered else Verdict.FAILURE, segment.base, stop, segment.reason)
    if listing.head_problem is not None:
        first, last = (segments[0].base, segments[-1].next_base) if segments else (0, 1)
        reason = f"{listing.head_problem}; the log start offset and accepted gaps are recorded only in this object"
        yield Finding(Verdict.FAILURE, first, last, reason)


def confirmed_findings(first: PartitionCheck, second: PartitionCheck) -> tuple[Finding, ...]:
    """Return the findings that both checks made. Others come from writes between the GET of the head and the LIST.

    Either the reason or the range may change between the checks, but not both.
    """
    reasons = {(old.reason, offset) for old in first.findings for offset in (old.start, old.stop)}
    ranges = {(old.verdict, old.start, old.stop) for old in first.findings}
    return tuple(
        new
        for new in second.findings
        if reasons & {(new.reason, new.start), (new.reason, new.stop)} or (new.verdict, new.start, new.stop) in ranges
    )
