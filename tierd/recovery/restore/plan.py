"""Plans a restore: its topics, partitions and segments, selected by the same rules as for any read of the bucket."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice, pairwise
from operator import eq
from typing import overload

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span, intersect, merge_spans, subtract, uncovered
from tierd.query.records.not_covered import NotCovered, NotCoveredKind, find_not_covered, select_unverified
from tierd.query.records.selection import Selection
from tierd.reader.catalog.overlap_resolution import epochs_from_manifests
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.catalog.segment_loader import rows_from_head
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.reader.inventory.partition_scanner import FOR_TABLES
from tierd.reader.inventory.segment_list import BlockSummary, SegmentTable
from tierd.reader.segments.prefix import SegmentPrefix, prefix_below, whole_segment
from tierd.reader.segments.replacements import require_current
from tierd.reader.verify.findings import LossEvidence
from tierd.recovery.restore.journal import EndFindings, EndOffset, PlannedTopic, RestoreRequest
from tierd.recovery.restore.topic_selection import LeftOut, TopicSelection, select_topics
from tierd.remote.errors import NotFound
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.heads import ALL_OFFSETS, Gap
from tierd.remote.format.notices import UnverifiedRange
from tierd.remote.format.topic_files import TopicFile
from tierd.remote.format.views import ArchivedTopic, EpochStart
from tierd.remote.object_keys import HeadKey, Key, ObjectKind, TopicFileKey
from tierd.remote.stores.factory import Bucket


# --- The segments that are restored of a partition. Memory depends on its gaps and overlaps, but hardly on its length.
@dataclass(frozen=True, eq=False)
class PrefixList(Sequence[SegmentPrefix]):
    """An immutable view of consecutive rows of *table*. A pass over all items reads them from disk. Thread-safe."""

    table: SegmentTable
    indexes: range
    shortened: Mapping[int, tuple[int, int]]
    """The stop offset and size of each prefix that is not its whole segment, by its index in the table."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, PrefixList) and len(self) == len(other) and all(map(eq, self, other))

    __hash__ = None  # type: ignore[assignment]

    def __len__(self) -> int:
        return len(self.indexes)

    @overload
    def __getitem__(self, index: int) -> SegmentPrefix: ...
    @overload
    def __getitem__(self, index: slice) -> PrefixList: ...
    def __getitem__(self, index: int | slice) -> SegmentPrefix | PrefixList:
        found = self.indexes[index]
        if isinstance(found, int):
            return self._to_prefix(found, self.table.rows[found])
        assert found.step == 1
        return replace(self, indexes=found)

    def __iter__(self) -> Iterator[SegmentPrefix]:
        return (prefix for _, prefix in self._read(self.indexes))

    def after(self, offset: int) -> PrefixList:
        """Return the prefixes that end after *offset*."""
        return self[bisect_right(self, offset, key=lambda prefix: prefix.stop) :]

    def before(self, offset: int) -> PrefixList:
        """Return the prefixes that begin before *offset*."""
        return self[: bisect_left(self, offset, key=lambda prefix: prefix.base)]

    def shorten_last(self, stop: int, size_bytes: int) -> PrefixList:
        return replace(self, shortened={**self.shortened, self.indexes[-1]: (stop, size_bytes)})

    def select(self, wanted: Callable[[BlockSummary], bool]) -> Iterator[tuple[int, SegmentPrefix]]:
        """Yield the prefixes in the *wanted* blocks, with their indexes in this list."""
        for block, indexes in self._list_blocks():
            if wanted(block):
                yield from ((at - self.indexes.start, prefix) for at, prefix in self._read(indexes))

    def select_since(self, time_ms: int) -> Iterator[tuple[int, SegmentPrefix]]:
        """Like `select`, for at least the segments with an append time or a timestamp at or after *time_ms*."""
        return self.select(lambda block: block.latest_ms >= time_ms)

    def select_rows(self, wanted: Callable[[BlockSummary], bool]) -> Iterator[tuple[SegmentPrefix, CatalogSegment]]:
        """Yield the prefixes in the *wanted* blocks, with their rows."""
        for block, indexes in self._list_blocks():
            if wanted(block):
                rows = zip(indexes, self.table.rows.read(indexes.start, indexes.stop), strict=True)
                yield from ((self._to_prefix(at, row), row) for at, row in rows)

    def sample_keys(self) -> dict[str, RemoteSegment]:
        """Return the last segment with each encryption key."""
        found: dict[str, int] = {}
        for block, indexes in self._list_blocks():
            if indexes == block.indexes or not block.by_key:
                found |= block.by_key
            else:
                found |= {key: at for at, prefix in self._read(indexes) if (key := prefix.segment.key_id) is not None}
        return {key: self.table.rows[at].remote for key, at in found.items()}

    @property
    def spans(self) -> Sequence[Span]:
        """The merged offset ranges, ascending, including the table's unlisted ones."""
        return self._totals[0]

    @property
    def file_bytes(self) -> int:
        """The size of the logs and their indexes."""
        return self._totals[1]

    @cached_property
    def _totals(self) -> tuple[Sequence[Span], int]:
        spans, file_bytes = list(self.table.unlisted), 0
        for block, indexes in self._list_blocks():
            if indexes == block.indexes and self.shortened.keys().isdisjoint(indexes):
                spans += block.spans
                file_bytes += block.file_bytes
                continue
            prefixes = [prefix for _, prefix in self._read(indexes)]
            spans += merge_spans((prefix.base, prefix.stop) for prefix in prefixes)
            file_bytes += sum(prefix.size_bytes + prefix.segment.indexes_bytes for prefix in prefixes)
        return merge_spans(spans), file_bytes

    def _list_blocks(self) -> Iterator[tuple[BlockSummary, range]]:
        """Yield the blocks that have rows of this view, each with the indexes of those."""
        for block in self.table.blocks:
            if common := range(
                max(block.indexes.start, self.indexes.start), min(block.indexes.stop, self.indexes.stop)
            ):
                yield block, common

    def _read(self, indexes: range) -> Iterator[tuple[int, SegmentPrefix]]:
        rows = enumerate(self.table.rows.read(indexes.start, indexes.stop) if indexes else (), indexes.start)
        return ((at, self._to_prefix(at, row)) for at, row in rows)

    def _to_prefix(self, at: int, row: CatalogSegment) -> SegmentPrefix:
        return SegmentPrefix(row.remote, *self.shortened[at]) if at in self.shortened else whole_segment(row.remote)


# --- The plan of each topic and partition.
_ABOUT_ENDS = (NotCoveredKind.ARCHIVE_END, NotCoveredKind.ARCHIVING_STOPPED, NotCoveredKind.EARLY_CUT)

ListingReport = Callable[[int, int], None]
"""Receives the number of segments that have been listed, and an estimate of all."""


def _ignore(_done: int, _total: int) -> None:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionRestorePlan:
    """A partition to restore, with offsets [log_start, log_end)."""

    source: PartitionId
    source_topic: str
    """The topic name in the bucket's object keys."""
    name: TopicPartition
    log_start: int
    log_end: int
    epochs: tuple[EpochStart, ...]
    prefixes: PrefixList
    """In offset order. Empty ones have no objects."""
    source_end: int
    """The remote end offset."""
    source_start: int = 0
    """The log start offset in the bucket. The records below it are deleted ones."""
    is_resumed_recovery: bool = False
    """Whether an earlier run may have restored deleted segments that have left the bucket since."""
    is_end_lowered: bool = False
    """Whether the end was moved back from the requested point because a transaction is open there."""
    open_from: int | None = None
    """The first offset of the oldest transaction that is still open at the remote end offset."""
    evidence: LossEvidence = field(default_factory=LossEvidence)
    emptied: SegmentPrefix | None = None
    """The part of a segment before the cut, if it has no batch. No file is written for it."""
    expired: tuple[int, int] | None = None
    """The offsets [start, stop) that were planned, but were deleted by retention or on request during the restore."""
    early_cut: NotCovered | None = None
    """Set if one record's timestamp has made a time cut leave out older records."""
    has_misdated: bool = False
    """Whether a time cut keeps records that are dated after it, because they were appended before it."""
    has_vanished: bool = False
    """Whether all of its objects are missing, so that they may have had offsets after `source_end` too."""
    consumed: Span | None = None
    """The offsets that are left out because an application had consumed and purged them."""
    needed: tuple[Gap, ...] = ()
    """The parts of `purged` that are a loss, because a group resumes before their end."""
    head_gaps: Sequence[Span] | None = None
    """The offsets below the head's end for which it lists no segment. None if there is no readable head."""

    @property
    def is_cut(self) -> bool:
        return self.log_end < self.source_end

    @property
    def undeleted(self) -> tuple[int, int] | None:
        """The offsets [start, stop) that are restored although they are below the bucket's log start offset."""
        stop = min(self.source_start, self.log_end)
        return (self.log_start, stop) if self.log_start < stop else None

    @property
    def segments(self) -> Iterator[RemoteSegment]:
        return (prefix.segment for prefix in self.prefixes)

    @property
    def size_bytes(self) -> int:
        """The disk space needed for its log and index files."""
        return self.prefixes.file_bytes

    @property
    def may_lack_records(self) -> bool:
        """Whether an offset may have no record in any segment, even after a cut."""
        return any(
            not _is_complete(row, self.evidence) for _, row in self.prefixes.table.select(self._may_lack_records)
        )

    @property
    def compactable(self) -> Iterable[CatalogSegment]:
        """All segments, even after a cut, if the partition may have been compacted."""
        return self.prefixes.table.rows if self.evidence.compacted_below != 0 and self.may_lack_records else ()

    def list_incomplete(self) -> Iterator[tuple[SegmentPrefix, int | None]]:
        """Yield the prefixes in whose segment an offset may have no record, with its record count if that is known."""
        for prefix, row in self.prefixes.select_rows(self._may_lack_records):
            if not _is_complete(row, self.evidence):
                yield prefix, row.records if prefix.size_bytes else 0

    @property
    def is_emptied_incomplete(self) -> bool:
        """Whether an offset may have no record in the segment of `emptied`."""
        if self.emptied is None:
            return False
        rows = self.prefixes.table.rows
        return not _is_complete(
            rows[bisect_left(rows, self.emptied.base, key=lambda row: row.remote.base)], self.evidence
        )

    def _may_lack_records(self, block: BlockSummary) -> bool:
        has_loss = intersect(self.evidence.losses.recorded, block.spans[0][0], block.spans[-1][1])
        return bool(has_loss) or not block.has_all_records

    @property
    def purged(self) -> tuple[Gap, ...]:
        """The ranges that an application purged before they were archived, ascending. Includes those after a cut."""
        return tuple(gap for gap in self.evidence.losses.purged if gap.stop > self.log_start)

    @property
    def purged_spans(self) -> list[Span]:
        return [(gap.start, gap.stop) for gap in self.purged]

    @property
    def holes(self) -> list[Span]:
        """The offsets of the log that no segment has."""
        emptied = [] if self.emptied is None else [(self.emptied.base, self.emptied.stop)]
        return uncovered([*self.prefixes.spans, *emptied], self.log_start, self.log_end)

    @property
    def missing(self) -> tuple[tuple[int, int], ...]:
        """The offsets that no segment has, except for the purged ones that no group needs."""
        needed = ((gap.start, gap.stop) for gap in self.needed)
        return tuple(sorted((*self._without_purged(self.holes), *needed, *self.lost_end)))

    @property
    def lost_end(self) -> tuple[tuple[int, int], ...]:
        """Offsets after the last segment that are recorded as lost, unless the cut comes before them."""
        after = intersect(self.evidence.losses.recorded, self.log_end, ALL_OFFSETS)
        return () if self.is_cut else self._without_purged(after)

    def _without_purged(self, spans: Iterable[Span]) -> tuple[Span, ...]:
        return tuple(subtract(spans, self.purged_spans))

    def without_consumed(self, start: int) -> PartitionRestorePlan:
        """Return the plan without the offsets below *start*, which an application had consumed and purged."""
        return replace(
            self,
            log_start=start,
            prefixes=self.prefixes.after(start),
            evidence=replace(self.evidence, log_start=start),
            consumed=(self.log_start, start),
        )

    def start_at(self, offset: int) -> PartitionRestorePlan:
        """Return the plan without the offsets below *offset*, the bucket's new log start offset."""
        start = min(offset, self.log_end)
        prefixes = self.prefixes.after(start)
        return replace(self, log_start=start, source_start=offset, prefixes=prefixes, expired=(self.log_start, start))

    def cut_at(self, offset: int, position: int | None, *, is_lowered: bool) -> PartitionRestorePlan:
        """Return the plan truncated before *offset*, which is at byte *position* of its segment."""
        end = max(offset, self.log_start)
        prefixes = self.prefixes.before(end) if offset > self.log_start else self.prefixes[:0]
        emptied = None
        if prefixes and (last := prefixes[-1]).stop > end:
            assert position is not None or not last.size_bytes
            if position:
                prefixes = prefixes.shorten_last(end, position)
            else:
                prefixes, emptied = prefixes[:-1], SegmentPrefix(last.segment, end, 0)
        epochs = tuple(item for item in self.epochs if item.start < end)
        return replace(self, log_end=end, prefixes=prefixes, epochs=epochs, is_end_lowered=is_lowered, emptied=emptied)


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicPlan:
    topic: ArchivedTopic
    partitions: tuple[PartitionRestorePlan, ...]
    tombstone: TopicFile | None = None
    is_created_by_tierd: bool = False
    is_refetched: bool = False
    unverified: Sequence[UnverifiedRange] = ()
    """Includes those after a cut."""


@dataclass(frozen=True, slots=True)
class RestorePlan:
    url: str
    is_written_by_tierd: bool
    """Whether tierd wrote the bucket, which then also has the topic settings."""
    topics: tuple[TopicPlan, ...]
    unreadable: tuple[str, ...] = ()
    """The keys of the metadata objects that failed to parse."""
    without_topic_file: tuple[str, ...] = ()
    """The topics of a bucket written by tierd whose topic file is missing."""
    excluded_ids: frozenset[Uuid] = frozenset()
    left_out: tuple[LeftOut, ...] = ()
    notes: tuple[str, ...] = ()
    """Remarks on the deleted topics that are restored."""
    broken_manifests: tuple[str, ...] = ()
    """The keys of damaged segments before or after a partition's restorable offsets, which therefore show no gap."""
    topic_notes: tuple[NotCovered, ...] = ()
    newest_claim: OwnerClaim | None = None

    @property
    def not_covered(self) -> list[NotCovered]:
        return [*self.topic_notes, *(item.early_cut for item in self.partitions if item.early_cut is not None)]

    @property
    def unverified(self) -> list[UnverifiedRange]:
        ends = {partition.source: partition.log_end for partition in self.partitions if partition.is_cut}
        starts = {partition.source: partition.log_start for partition in self.partitions if partition.consumed}
        found = (item for topic in self.topics for item in topic.unverified)
        return [item for item in found if item.overlaps(starts.get(item.part, 0), ends.get(item.part))]

    @property
    def partitions(self) -> Iterator[PartitionRestorePlan]:
        return (partition for topic in self.topics for partition in topic.partitions)

    @property
    def size_bytes(self) -> int:
        return sum(partition.size_bytes for partition in self.partitions)

    @property
    def ends(self) -> tuple[EndOffset, ...]:
        return tuple(
            EndOffset(topic=plan.name.topic, partition=plan.name.partition, offset=plan.log_end)
            for plan in self.partitions
        )

    @property
    def end_findings(self) -> EndFindings:
        return EndFindings(
            not_covered=tuple(note for note in self.not_covered if note.kind in _ABOUT_ENDS),
            lowered=tuple(str(plan.name) for plan in self.partitions if plan.is_end_lowered),
            misdated=tuple(str(plan.name) for plan in self.partitions if plan.has_misdated),
        )

    def with_end_findings(self, findings: EndFindings) -> RestorePlan:
        """Return the plan with the findings of the earlier run whose end offsets it has."""
        lowered = set(findings.lowered)
        misdated = set(findings.misdated)
        partitions = (
            replace(plan, is_end_lowered=str(plan.name) in lowered, has_misdated=str(plan.name) in misdated)
            for plan in self.partitions
        )
        others = (note for note in self.topic_notes if note.kind not in _ABOUT_ENDS)
        return replace(self.with_partitions(partitions), topic_notes=(*others, *findings.not_covered))

    @property
    def planned_topics(self) -> tuple[PlannedTopic, ...]:
        return tuple(
            PlannedTopic(
                source=item.topic.topic_id,
                name=item.topic.name,
                starts=tuple(partition.log_start for partition in item.partitions),
            )
            for item in self.topics
        )

    def with_partitions(self, partitions: Iterable[PartitionRestorePlan]) -> RestorePlan:
        """Return the plan with each partition replaced by the one in *partitions* that has the same source, if any."""
        by_source = {plan.source: plan for plan in partitions}
        topics = (
            replace(topic, partitions=tuple(by_source.get(old.source, old) for old in topic.partitions))
            for topic in self.topics
        )
        return replace(self, topics=tuple(topics))


def make_plan(
    inventory: BucketInventory,
    request: RestoreRequest,
    planned: Sequence[PlannedTopic] = (),
    report: ListingReport = _ignore,
) -> RestorePlan:
    """Plan the restore of the requested topics up to their remote end offsets. *planned* comes from the journal.

    Raises UsageError for an unknown topic, StartRefused for an empty bucket, WrongBucket, RemoteUnavailable,
    KeyMissing, DiskFull.
    """
    contents = scan_archive(inventory, request)
    return plan_topics(contents, request, select_topics(contents, request, planned), planned, report)


def scan_archive(inventory: BucketInventory, request: RestoreRequest) -> ArchiveContents:
    return ArchiveContents(inventory, include_deleted=request.include_deleted, depth=FOR_TABLES)


def plan_topics(
    contents: ArchiveContents,
    request: RestoreRequest,
    selection: TopicSelection,
    planned: Sequence[PlannedTopic] = (),
    report: ListingReport = _ignore,
) -> RestorePlan:
    """Like `make_plan`, for topics that were chosen from *contents*, a complete scan or one with FOR_TABLES."""
    inventory, resumed = contents.inventory, planned if request.include_deleted else ()
    starts = {PartitionId(item.source, number): start for item in resumed for number, start in enumerate(item.starts)}
    tables = contents.load_tables(selection.topics, report)
    topics = (
        TopicPlan(
            topic=source,
            partitions=tuple(_partitions(contents, source, starts, tables)),
            tombstone=contents.tombstones.get(source.topic_id),
            is_created_by_tierd=source.topic_id in inventory.created_topics,
            is_refetched=contents.is_refetched(source),
            unverified=select_unverified(contents, source, Selection(until_ms=request.until_ms)),
        )
        for source in selection.topics
    )
    listed = inventory.topics_with_file
    return RestorePlan(
        inventory.bucket.url,
        inventory.has_owner,
        tuple(topics),
        tuple(key for key in inventory.unreadable if _may_affect(inventory.bucket.keys.parse(key), request, selection)),
        tuple(source.name for source in selection.topics if inventory.has_owner and source.topic_id not in listed),
        selection.excluded_ids,
        selection.left_out,
        selection.notes,
        tuple(key for source in selection.topics for key in _broken_manifests(inventory, source)),
        tuple(_find_not_covered(contents, request, selection)),
        inventory.newest_claim,
    )


def _find_not_covered(contents: ArchiveContents, request: RestoreRequest, chosen: TopicSelection) -> list[NotCovered]:
    ids = {topic.name: topic.topic_id for topic in chosen.topics}
    ends = (end for end in request.ends if end.offset >= 0 and end.topic in ids)
    return find_not_covered(
        contents,
        chosen.topics,
        Selection(until_ms=request.until_ms),
        bounded={PartitionId(ids[end.topic], end.partition) for end in ends},
        excluded_ids=chosen.excluded_ids,
    )


def _broken_manifests(inventory: BucketInventory, topic: ArchivedTopic) -> Iterator[str]:
    for number in range(len(topic.partitions)):
        for name in inventory.broken_outer_segments(PartitionId(topic.topic_id, number)):
            yield inventory.bucket.keys.segment(name, ObjectKind.MANIFEST)


def _partitions(
    contents: ArchiveContents,
    topic: ArchivedTopic,
    starts: Mapping[PartitionId, int],
    tables: Mapping[PartitionId, SegmentTable],
) -> Iterator[PartitionRestorePlan]:
    for number in range(len(topic.partitions)):
        part, found = PartitionId(topic.topic_id, number), contents.partition(topic, number)
        view, table = found.view, tables[part]
        head = contents.inventory.heads.get(part)
        if head is not None and contents.inventory.listed_from(part):
            _require_no_rewrite(contents.inventory.bucket, head, uncovered(table.spans, view.log_start, view.log_end))
        # Without a readable checkpoint, a scan takes the epochs from the manifests of the segments that it has listed.
        lacks_older_epochs = contents.inventory.listed_from(part) and view.epochs == epochs_from_manifests(found.rows)
        log_start = min(view.log_start, max(starts.get(part, view.log_start), head.erased_to if head else 0))
        yield PartitionRestorePlan(
            source=part,
            source_topic=table.rows[0].remote.topic if table.rows else topic.name,
            name=TopicPartition(topic.name, number),
            log_start=log_start,
            log_end=view.log_end,
            epochs=epochs_from_manifests(table.rows) if lacks_older_epochs else view.epochs,
            prefixes=PrefixList(
                table, range(len(table.rows)), dict(_shorten_overlapping(contents.inventory.bucket, table))
            ),
            source_start=topic.partitions[number].log_start,
            source_end=view.log_end,
            open_from=view.open_from,
            evidence=found.evidence,
            is_resumed_recovery=part in starts,
            has_vanished=part in contents.inventory.vanished,
            head_gaps=None if head is None else uncovered(head.spans, 0, head.end_offset),
        )


def _require_no_rewrite(bucket: Bucket, head: HeadSummary, holes: Iterable[Span]) -> None:
    """Raise SegmentReplaced if the first segment that a long listing has missed was rewritten after *head*."""
    missed = tuple(islice((entry for hole in holes for entry in head.read_between(*hole)), 1))
    for row in rows_from_head(bucket.keys, head.with_entries(missed), except_for=()):
        require_current(bucket, row.remote)


def _is_complete(row: CatalogSegment, evidence: LossEvidence) -> bool:
    """The record count includes the markers that were written in place of lost records."""
    segment = row.remote
    return row.has_all_records and not intersect(evidence.losses.recorded, segment.base, segment.next_base)


def _shorten_overlapping(bucket: Bucket, table: SegmentTable) -> Iterator[tuple[int, tuple[int, int]]]:
    """Yield the items of `PrefixList.shortened`. Replicas roll their segments at different offsets, so the bucket may
    have overlapping segments with identical records. The overlap is taken from the later segment."""
    for at, (before, after) in enumerate(pairwise(row.remote for row in table.rows) if table.has_overlaps else ()):
        if after.base < before.next_base:
            try:
                yield at, (after.base, prefix_below(bucket, before, after.base).size_bytes)
            except NotFound, CorruptFile:  # the download will report the error
                yield at, (after.base, before.size_bytes)


def _may_affect(key: Key | None, request: RestoreRequest, selection: TopicSelection) -> bool:
    """Whether an unreadable metadata object matters to this restore. That of a topic which is left out does not."""
    if not isinstance(key, HeadKey | TopicFileKey) or any(item.topic_id == key.topic_id for item in selection.topics):
        return True
    if key.topic_id in selection.excluded_ids:
        return False
    names = {key.topic, f"{key.topic}.{key.topic_id}"}
    return any(map(request.wants, names)) and not any(map(request.excludes, names))
