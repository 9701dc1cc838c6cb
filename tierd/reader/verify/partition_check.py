"""Checks a partition's listing, head, claims and manifests for missing objects, gaps and epoch errors. No I/O."""

import pickle
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import batched, pairwise
from typing import Any

from pydantic import TypeAdapter

from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans, uncovered
from tierd.reader.catalog.lost_segments import find_fault
from tierd.reader.catalog.overlap_resolution import (
    OverlapCriteria,
    RunStart,
    SegmentSelection,
    find_later_run,
    find_unique_offsets,
    last_epoch,
    overlap,
    select_segments,
)
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.catalog.segment_loader import row_from_head
from tierd.reader.listing.partition_windows import WINDOW_SEGMENTS, BlockStore, PackedSequence
from tierd.reader.verify.findings import Finding, Verdict
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Head, LossMap
from tierd.remote.format.segment.manifest import Manifest, SegmentExtras
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.remote.store import ObjectInfo


# --- A segment as a verification finds it in the bucket. No I/O.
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


# --- Keeps the segments and head entries of a long partition in about 100 bytes each, instead of 4 kB. No I/O.
_PLAIN_SEGMENTS = 2_000
"""The first segments of a partition are not packed, because that takes time."""
_ENTRY = TypeAdapter(HeadEntry)


def create_entry_list() -> PackedSequence[HeadEntry]:
    return PackedSequence(BlockStore(), _ENTRY.dump_json, _ENTRY.validate_json, plain_items=_PLAIN_SEGMENTS)


class PackedSegments(PackedSequence[SegmentToVerify]):
    """The segments to check in one partition, ascending."""

    def __init__(self, keys: Keys) -> None:
        super().__init__(BlockStore(), _encode, partial(_decode, keys), plain_items=_PLAIN_SEGMENTS)
        self.bases = array("q")

    def add_block(self, items: Sequence[SegmentToVerify]) -> None:
        for block in batched(items, WINDOW_SEGMENTS, strict=False):  # a partition without an owner is one window
            super().add_block(block)
        self.bases.extend(segment.base for segment in items)

    def count_from(self, offset: int) -> int:
        return len(self) - self._index_from(offset)

    def read_from(self, offset: int) -> Iterator[SegmentToVerify]:
        """Yield the segments that end after *offset*. A merge may have removed the boundary at which a run stopped."""
        return self.read(self._index_from(offset), len(self))

    def _index_from(self, offset: int) -> int:
        at = bisect_left(self.bases, offset)
        return at - 1 if at and self[at - 1].next_base > offset else at

    def find_covering(self, offset: int) -> RemoteSegment | None:
        at = bisect_right(self.bases, offset)
        return segment if at and offset < (segment := self[at - 1].row.remote).next_base else None


def _encode(segment: SegmentToVerify) -> Any:
    """Pickling is several times slower, so it is only for the segments that the head does not list."""
    if segment.entry is None:
        return pickle.dumps(segment)
    name = segment.name
    objects = [
        (str(kind), info.size, info.etag, info.modified_ms, info.storage_class)
        for kind, info in segment.objects.items()
    ]
    return (
        name.topic,
        name.topic_id.raw,
        name.partition,
        name.base,
        segment.stem,
        _ENTRY.dump_json(segment.entry),
        objects,
    )


def _decode(keys: Keys, value: Any) -> SegmentToVerify:
    if isinstance(value, bytes):
        segment: SegmentToVerify = pickle.loads(value)  # noqa: S301 - `_encode` has written it
        return segment
    topic, topic_id, partition, base, stem, raw_entry, listed = value
    entry = _ENTRY.validate_json(raw_entry)
    name = SegmentName(topic, Uuid(topic_id), partition, base, entry.segment_id)
    objects = {
        ObjectKind(kind): ObjectInfo(key=stem + kind, size=size, etag=etag, modified_ms=at_ms, storage_class=tier)
        for kind, size, etag, at_ms, tier in listed
    }
    return SegmentToVerify(name=name, stem=stem, row=row_from_head(keys, name, entry), objects=objects, entry=entry)


# --- The checks of one partition.
LOST_IN_SOURCE = "these offsets were already missing from the source log when it was copied"
_NO_SEGMENT = "no segment has these offsets"
_MAY_BE_EMPTY = f"{_NO_SEGMENT}; they may be an empty range that the head does not record yet"


@dataclass(frozen=True, slots=True)
class CorruptManifest:
    base: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionToVerify:
    """What the bucket has of one partition, according to its metadata object (the head) and its listing.

    It is one window of a long partition (partition_windows.py). The head then has only the window's entries.
    """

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
    authoritative: PackedSegments
    """The segments to check: in offset order, and not entirely below the log start offset unless they are kept."""
    spans: Sequence[Span]
    """Their merged offsets, without those that precede the log start offset in its segment."""
    findings: tuple[Finding, ...]
    losses: LossMap
    log_start: int | None
    copied_to: int | None
    head: Head | None
    """Without its entries."""
    has_head: bool
    """Whether it exists, even if it does not parse."""
    has_segments: bool
    """Whether there is any, even one that is not authoritative."""


def check_partition(
    keys: Keys, windows: Iterable[PartitionToVerify], committed: Span | None = None, reported_end: int | None = None
) -> PartitionCheck:
    """Select the authoritative segments by the same rule as readers, and check them as a sequence.

    *committed* is the offset range that the owner's catalog listed before the bucket was read. *reported_end* is from
    a daemon's report. It applies only without a head, because a truncation in Kafka lowers the head's end first.
    """
    checker = _WindowChecker(PackedSegments(keys), committed)
    for window in windows:
        checker.add(window)
    return checker.finish(window, reported_end)


@dataclass(slots=True)
class _WindowChecker:
    """Checks the ascending windows of a partition, and keeps what concerns the partition as a whole."""

    authoritative: PackedSegments
    committed: Span | None
    start: int | None = None
    selected_end: int | None = None
    has_segments: bool = False
    spans: list[Span] = field(default_factory=list)
    runs: list[tuple[int, int, bool]] = field(default_factory=list)
    """The contiguous ranges of the segments that are not just kept, and whether the head lists the first of each."""
    last_with_epochs: SegmentToVerify | None = None
    corrupt_manifests: list[CorruptManifest] = field(default_factory=list)
    missing_objects: list[Finding] = field(default_factory=list)
    wrong_epochs: list[Finding] = field(default_factory=list)
    superseded: list[tuple[Finding, bool]] = field(default_factory=list)

    def add(self, window: PartitionToVerify) -> None:
        by_id = {segment.row.remote.segment_id: segment for segment in window.segments}
        criteria = window.criteria
        selection = select_segments(window.rows, criteria, window.epochs)
        committed_start = self.committed[0] if self.committed is not None and window.head is None else None
        self.start = start = min(_known(self.start, selection.log_start, committed_start), default=None)
        self.selected_end = max(_known(self.selected_end, selection.copied_to), default=None)
        selected = [by_id[row.remote.segment_id] for row in selection.authoritative]
        segments = [item for item in selected if start is None or item.next_base > start]
        kept = _select_kept(selected, window.head)
        # If the leader epochs select the segments, invalid ones hide a segment from readers.
        discarded = [] if criteria.has_owner else [by_id[row.remote.segment_id] for row in selection.superseded]
        with_epochs = [item for item in (self.last_with_epochs, *segments) if item and item.row.remote.epochs]
        self.missing_objects += (*_check_objects(kept, 0), *_check_objects(segments, start or 0))
        self.wrong_epochs += (*_check_epochs_within((*segments, *discarded)), *_check_epochs_between(with_epochs))
        self.superseded += _check_superseded(selection, criteria)
        self.corrupt_manifests += window.corrupt_manifests
        self.last_with_epochs = with_epochs[-1] if with_epochs else None
        self.has_segments |= bool(window.segments)
        self._add_segments(kept, segments)

    def _add_segments(self, kept: Sequence[SegmentToVerify], segments: Sequence[SegmentToVerify]) -> None:
        self.authoritative.add_block([*kept, *segments])
        self.spans += merge_spans((item.base, item.next_base) for item in kept)
        self.spans += merge_spans((max(item.base, self.start or 0), item.next_base) for item in segments)
        for item in segments:
            if self.runs and item.base <= self.runs[-1][1]:
                base, stop, is_in_head = self.runs[-1]
                self.runs[-1] = base, max(stop, item.next_base), is_in_head
            else:
                self.runs.append((item.base, item.next_base, item.entry is not None))

    def finish(self, last: PartitionToVerify, reported_end: int | None) -> PartitionCheck:
        head, losses, start = last.head, last.losses, self.start
        reported_end = reported_end if head is None and self.runs else None
        copied_to = max(_known(self.selected_end, self.committed and self.committed[1], reported_end), default=None)
        findings = (
            *self.missing_objects,
            *_check_gaps(self.runs, start, copied_to, losses, may_be_empty=head is not None and head.node is None),
            *_lost_after(losses, copied_to or start or 0),
            *_check_final_offsets(head, max(copied_to or 0, start or 0)),
            *self.wrong_epochs,
            *self._limit_superseded(),
            *self._check_unparsable(last, copied_to),
        )
        return PartitionCheck(
            authoritative=self.authoritative,
            spans=merge_spans(self.spans),
            findings=findings,
            losses=losses,
            log_start=start,
            copied_to=copied_to,
            head=head and replace(head, entries=()),
            has_head=head is not None or last.head_problem is not None,
            has_segments=self.has_segments,
        )

    def _limit_superseded(self) -> Iterator[Finding]:
        """Unless a run has reused them, the offsets after the end of a late upload are still to be uploaded again."""
        for finding, is_pending in self.superseded:
            if finding.start < (stop := min(finding.stop, self.selected_end or 0) if is_pending else finding.stop):
                yield replace(finding, stop=stop)

    def _check_unparsable(self, last: PartitionToVerify, copied_to: int | None) -> Iterator[Finding]:
        """Report a corrupt head and corrupt manifests. The latter are warnings if other segments have their offsets."""
        bases, spans = self.authoritative.bases, [(base, stop) for base, stop, _ in self.runs]
        for segment in self.corrupt_manifests:
            if last.head is not None and segment.base < last.head.log_start:
                continue  # only the head can show that it has expired
            covered, later = covers(spans, segment.base, segment.base + 1), bisect_right(bases, segment.base)
            stop = bases[later] if later < len(bases) else max(copied_to or 0, segment.base + 1)
            yield Finding(Verdict.WARNING if covered else Verdict.FAILURE, segment.base, stop, segment.reason)
        if last.head_problem is not None:
            first, end = (spans[0][0], spans[-1][1]) if spans else (0, 1)
            reason = f"{last.head_problem}; the log start offset and accepted gaps are recorded only in this object"
            yield Finding(Verdict.FAILURE, first, end, reason)


def _known(*offsets: int | None) -> list[int]:
    return [offset for offset in offsets if offset is not None]


def _select_kept(segments: Sequence[SegmentToVerify], head: Head | None) -> list[SegmentToVerify]:
    """Return the expired segments whose deletes are cancelled."""
    return [] if head is None else [item for item in segments if head.stored_from < item.next_base <= head.log_start]


def _check_objects(segments: Sequence[SegmentToVerify], start: int) -> Iterator[Finding]:
    for segment in segments:
        reason = segment.missing_object_reason()
        if reason is not None:
            yield Finding(Verdict.FAILURE, max(segment.base, start), segment.next_base, reason)


def _check_gaps(
    runs: Sequence[tuple[int, int, bool]], start: int | None, stop: int | None, losses: LossMap, *, may_be_empty: bool
) -> Iterator[Finding]:
    """Report offsets that no segment covers. Only the head records empty ranges. If it does not list the following
    segment yet, the range may still turn out to be empty, so it is only a warning. Not so if it is recorded as lost, or
    in watch mode, where uploads skip the offsets that a broker lacks."""
    if start is None or stop is None:
        return
    at = start
    for base, next_base, is_in_head in [*runs, (stop, stop, True)]:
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


def _check_epochs_between(with_epochs: Sequence[SegmentToVerify]) -> Iterator[Finding]:
    for before, after in pairwise(with_epochs):
        first, last = after.row.remote.epochs[0].epoch, before.row.remote.epochs[-1].epoch
        if first < last and not overlap(before.row, after.row):
            reason = f"{after.stem}: starts with leader epoch {first}, but the previous segment ends with {last}"
            yield Finding(Verdict.FAILURE, after.base, after.next_base, reason)


def _check_superseded(selection: SegmentSelection, criteria: OverlapCriteria) -> Iterator[tuple[Finding, bool]]:
    """Warn about the records that only a superseded segment has. Duplicates of readable records are not reported.

    Each finding comes with whether the segment is a late upload whose offsets no run has reused.
    """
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
        is_pending = run is None and row.owner_epoch is not None
        reason = (
            f"{row.remote.log_key} has records up to leader epoch {last_epoch(row)} that readers do not get, because "
            f"{cause}. To read them, copy the segment's three objects to an empty prefix, and run `tierd cat` there"
        )
        yield from ((Finding(Verdict.WARNING, *span, reason), is_pending) for span in spans)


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
