"""Describes the topics and partitions of an archive, for `tierd ls` and `Archive.topics`. Blocking."""

import json
import weakref
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, fields, replace
from itertools import groupby, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, intersect
from tierd.config.state_files import CATALOG
from tierd.query.records.events import UNREADABLE, MissingCause, explain
from tierd.query.records.not_covered import NotCovered
from tierd.query.records.plan import PartitionLog, UnknownEnd, may_match, passes_horizon
from tierd.query.records.selection import Selection
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.segment_loader import rows_from_head
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.deleted_records import Deadline, DeletedRange
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.reader.versions.later_changes import describe_purged_wal_end
from tierd.reader.wal.tail import has_wal_keys
from tierd.reader.wal.view_scope import UNREADABLE_WAL, ViewScope, open_scoped_view
from tierd.remote.errors import AccessRefused
from tierd.remote.features.versioning import as_version_reader
from tierd.remote.format.head_pages import PageTotals
from tierd.remote.format.heads import ALL_OFFSETS, HEAD, HeadFields, LossState
from tierd.remote.format.kafka_snapshots import KafkaTopicFile
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.object_keys import OFFSET_DIGITS, HeadKey, Keys, ObjectKind, TopicFileKey
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup
from tierd.remote.wrappers.overlay import find_local_file
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header


@dataclass(frozen=True, slots=True)
class OffsetGap:
    """Offsets [start, stop) that the archive should have, but lacks."""

    start: int
    stop: int
    is_accepted: bool
    """Whether their loss has been accepted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionInfo:
    """A partition with offsets [start, stop)."""

    partition: int
    start: int
    stop: int
    min_timestamp_ms: int | None
    """None, like `max_timestamp_ms`, if there is no record with a timestamp."""
    max_timestamp_ms: int | None
    is_min_timestamp_exact: bool
    segments: int
    size_bytes: int
    """The size of the segments as Kafka would store them."""
    gaps: tuple[OffsetGap, ...]
    deleted: DeletedRange | None
    """The offsets that only `include_deleted` reads."""
    is_checked: bool = True
    """False if only the newest objects were listed. The other fields then rely on the head, and omit lost objects."""
    is_max_timestamp_exact: bool = True
    """False if the newest records are only in the write-ahead log. The time of their append then stands in."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicInfo:
    name: str
    """The name by which to read it: `<topic>.<id>` if a newer topic has the same name."""
    topic_id: str
    partitions: tuple[PartitionInfo, ...]
    min_timestamp_ms: int | None
    max_timestamp_ms: int | None
    is_min_timestamp_exact: bool
    size_bytes: int
    deleted_ms: int | None
    """When the topic was deleted, or None. Only `include_deleted` reads a deleted topic."""
    deadline: Deadline | None
    """When the first objects of a deleted topic are removed."""
    kafka_deleted_ms: int | None
    """When tierd found that Kafka had deleted the topic. It stays in the archive, and is read like any other."""
    unreadable: tuple[str, ...]
    """The keys of its corrupt metadata objects. The other fields may then be wrong."""
    is_refetched: bool = False
    """Whether `tierd refetch` has replaced this history of a mirrored topic."""
    is_max_timestamp_exact: bool = True


@dataclass(frozen=True, slots=True)
class ArchiveListing:
    topics: tuple[TopicInfo, ...]
    unreadable: tuple[str, ...]
    """The keys of all corrupt metadata objects that were found."""
    now_ms: int
    not_covered: tuple[NotCovered, ...] = ()
    unknown_end: UnknownEnd | None = None

    def with_unknown_end(self, end: UnknownEnd | None) -> ArchiveListing:
        if end is None:
            return self
        topics = tuple(replace(topic, unreadable=(*topic.unreadable, end.key)) for topic in self.topics)
        return replace(self, topics=topics, unknown_end=end)


def list_topics(
    contents: ArchiveContents, topics: Sequence[ArchivedTopic], kafka: KafkaTopicFile | None, group: TaskGroup
) -> ArchiveListing:
    """Describe *topics*, with a few requests per partition. Raises CorruptFile for a page, and RemoteUnavailable."""
    inventory = contents.inventory
    unreadable: dict[Uuid, list[str]] = defaultdict(list)
    for key in inventory.unreadable:
        if isinstance(parsed := inventory.bucket.keys.parse(key), TopicFileKey | HeadKey):
            unreadable[parsed.topic_id].append(key)
    manifests = []
    for topic in topics:
        for number in range(len(topic.partitions)):
            for name in inventory.broken_outer_segments(PartitionId(topic.topic_id, number)):
                manifests.append(inventory.bucket.keys.segment(name, ObjectKind.MANIFEST))
                unreadable[topic.topic_id].append(manifests[-1])
    in_kafka = {} if kafka is None else {key: item.deleted_ms for key, item in kafka.by_id().items()}
    parts = ((topic, number) for topic in topics for number in range(len(topic.partitions)))
    described = group.imap(lambda part: _describe_partition(contents, *part), parts)
    found = []
    for topic in topics:
        info = _describe_topic(contents, topic, tuple(islice(described, len(topic.partitions))))
        deleted_ms = None if info.is_refetched else in_kafka.get(topic.topic_id)
        found.append(replace(info, kafka_deleted_ms=deleted_ms, unreadable=tuple(unreadable[topic.topic_id])))
    return ArchiveListing(tuple(found), (*inventory.unreadable, *manifests), contents.now_ms)


def _describe_topic(contents: ArchiveContents, topic: ArchivedTopic, parts: tuple[PartitionInfo, ...]) -> TopicInfo:
    tombstone = contents.tombstones.get(topic.topic_id)
    deadlines = (part.deleted.deadline for part in parts if part.deleted and part.deleted.deadline)
    return TopicInfo(
        name=topic.name,
        topic_id=str(topic.topic_id),
        partitions=parts,
        min_timestamp_ms=min((p.min_timestamp_ms for p in parts if p.min_timestamp_ms is not None), default=None),
        max_timestamp_ms=max((p.max_timestamp_ms for p in parts if p.max_timestamp_ms is not None), default=None),
        is_min_timestamp_exact=all(part.is_min_timestamp_exact for part in parts),
        is_max_timestamp_exact=all(part.is_max_timestamp_exact for part in parts),
        size_bytes=sum(part.size_bytes for part in parts),
        deleted_ms=None if tombstone is None else tombstone.deleted_ms,
        deadline=None if tombstone is None else min(deadlines, default=None),
        kafka_deleted_ms=None,
        unreadable=(),
        is_refetched=contents.is_refetched(topic),
    )


def _describe_partition(contents: ArchiveContents, topic: ArchivedTopic, number: int) -> PartitionInfo:
    found, head = contents.partition(topic, number), contents.inventory.heads.get(PartitionId(topic.topic_id, number))
    view, segments = found.view, [row.remote for row in found.rows if row.remote.size_bytes]
    bucket, listed_from = contents.inventory.bucket, contents.inventory.listed_from(PartitionId(topic.topic_id, number))
    totals, first = [PageTotals.of(segments)], next(iter(segments), None)
    if head is not None and view.log_start < listed_from:
        totals = [*_sum_entries(head, view.log_start, listed_from), *totals]
        first = _find_first_inexact(bucket.keys, head, totals[0])
    deleted = contents.deleted_segments(topic, number) if listed_from else found.deleted
    if listed_from and (corrupt := contents.segment_list(topic, number).corrupt_head):
        raise CorruptFile(corrupt, 0, "a page with deleted segments is corrupt")
    times = find_time_range(bucket, totals, first, view.log_start)
    losses = found.evidence.losses.list_losses((view.log_start, ALL_OFFSETS), view.remote.lost)
    gaps = (OffsetGap(start, stop, state.is_accepted) for start, stop, state in losses if state is not LossState.PURGED)
    return PartitionInfo(
        partition=number,
        start=view.log_start,
        stop=view.log_end,
        min_timestamp_ms=times.min_ms,
        max_timestamp_ms=times.max_ms,
        is_min_timestamp_exact=times.is_min_exact,
        segments=sum(item.segments for item in totals),
        size_bytes=sum(item.size_bytes for item in totals),
        gaps=tuple(gaps),
        deleted=deleted.select(),
        is_checked=listed_from <= view.log_start,
        is_max_timestamp_exact=not any(find_local_file(bucket.store, segment.log_key) for segment in segments),
    )


def _sum_entries(head: HeadSummary, start: int, stop: int) -> Iterator[PageTotals]:
    """Yield the totals of the entries in offsets [start, stop). Only a page that spans a bound is read."""
    for block in (block for block in head.blocks if block.overlaps(start, stop)):
        first, end = block.spans[0][0], block.spans[-1][1]
        is_inside = start <= first and end <= stop
        yield block.totals if is_inside else PageTotals.of([*head.read_between(max(start, first), min(stop, end))])


def _find_first_inexact(keys: Keys, head: HeadSummary, oldest: PageTotals) -> RemoteSegment | None:
    """Return the first segment for `find_time_range`, or None if that need not know it."""
    is_page_whole = not any(block.spans[0][0] < head.log_start < block.spans[-1][1] for block in head.blocks)
    if is_page_whole and 0 < oldest.segments == oldest.bounded_segments:
        return None
    first = next(entry for entry in head.read_between(head.log_start, ALL_OFFSETS) if entry.size_bytes)
    return rows_from_head(keys, head.with_entries((first,)), except_for=())[0].remote


# --- Finds the smallest and the largest timestamp of a partition without downloading its segments. Blocking.
_TIMESTAMP_BYTES = 8


@dataclass(frozen=True, slots=True)
class TimeRange:
    min_ms: int | None = None
    max_ms: int | None = None
    is_min_exact: bool = True
    """False if a segment does not record its smallest timestamp, or if the first one also has deleted records."""


def find_time_range(
    bucket: Bucket, totals: Sequence[PageTotals], first: RemoteSegment | None, log_start: int
) -> TimeRange:
    """Return the range of a partition's record timestamps.

    *totals* describe the partition's segments, and *first* is the first with objects. It can be None if its smallest
    timestamp is known and it has no deleted records. Makes at most one small request. Raises RemoteUnavailable.
    """
    bounds = (time_ms for item in totals for time_ms in (item.smallest_timestamp_ms, item.largest_timestamp_ms))
    if not (known := [time_ms for time_ms in bounds if time_ms is not None]):
        return TimeRange()
    is_exact = all(item.bounded_segments == item.segments for item in totals)
    if first is None:
        return TimeRange(min(known), max(known), is_exact)
    if not PageTotals.of([first]).bounded_segments and 0 <= (first_ms := _read_first_ms(bucket, first)) <= max(known):
        known.append(first_ms)
    return TimeRange(min(known), max(known), is_exact and first.base >= log_start)


def _read_first_ms(bucket: Bucket, segment: RemoteSegment) -> int:
    """Return the timestamp of an early record, or -1. A compressed or encrypted object has no small readable part."""
    index = segment.layout.timestamp
    try:
        if segment.stored_bytes is None:
            header = parse_header(bucket.store.get(segment.log_key, 0, HEADER_BYTES), 0, segment.log_key)
            is_base_a_timestamp = not header.log_append_time and not header.delete_horizon
            return header.base_timestamp_ms if is_base_a_timestamp else header.max_timestamp_ms
        if segment.key_id is None and index.length >= _TIMESTAMP_BYTES:
            raw = bucket.store.get(segment.indexes_key, index.start, index.start + _TIMESTAMP_BYTES)
            return int.from_bytes(raw, "big", signed=True) or -1
    except UNREADABLE:  # such as an object in Glacier
        pass
    return -1


# --- Describes the erasures of an archive so that they can be repeated on a copy of its earlier objects. Blocking.
# docs/recover/damaged-bucket.md uses this through `tierd ls --as-of TIME --json`.
_ERASURE_FIELDS = tuple(item.name for item in fields(HeadFields) if item.name.startswith("erased_"))
_OFFSET_FIELDS = ("log_start", "copied_to", "begun_at", "kept_from")


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedErasure:
    """What is erased of one partition. Keys are relative to the archive's prefix."""

    topic: str
    topic_id: str
    partition: int
    head_key: str
    head_fields: Mapping[str, object] | None
    """The values with which a head records the erasure. None if the partition did not exist at that time.

    A partition that existed has them even if the bucket had no object `head_key` then, as when all its records were in
    the write-ahead log. An as-of read builds a head for it.
    """
    key_ranges: tuple[tuple[str, str], ...]
    """The keys [start, stop) of the erased segments and their key index. They omit a segment with later records."""


def list_erasures(inventory: BucketInventory) -> list[RecordedErasure]:
    """Return the erasures in an as-of scan of all topics, and those of the partitions that did not exist at that time.

    Raises CorruptFile for a page, and RemoteUnavailable.
    """
    from tierd.remote.stores.as_of.head_view import find_erasure

    bucket = inventory.bucket
    keys, reader = bucket.keys, as_version_reader(bucket.store)
    assert reader is not None
    found = []
    for key, versions in groupby(reader.iter_versions(keys.partitions_folder), lambda version: version.key):
        if not isinstance(name := keys.parse(key), HeadKey):
            continue
        if (head := inventory.heads.get(PartitionId(name.topic_id, name.partition))) is not None:
            if head.erased_end or head.erased_before_epoch:
                found.append(_describe(keys, name, head.erased_end, head))
        elif erasure := find_erasure(reader, bucket.transfers, key, versions):
            found.append(_describe(keys, name, ALL_OFFSETS if erasure.erased_all else erasure.erased_to, None))
    return found


def _select_fields(head: HeadSummary) -> dict[str, object]:
    stored = json.loads(HEAD.encode(head.with_entries(())))
    scalars = {field: getattr(head, field) for field in _ERASURE_FIELDS + _OFFSET_FIELDS}
    return scalars | {"expiry": stored.get("expiry")}


def _describe(keys: Keys, key: HeadKey, end: int, head: HeadSummary | None) -> RecordedErasure:
    def find_range(folder: str, stop: int) -> tuple[str, str]:
        start = folder.removeprefix(keys.prefix)
        return start, f"{start}{stop:0{OFFSET_DIGITS}d}"

    name = key.topic, key.topic_id, key.partition
    first_kept = None if head is None else next(head.read_between(end, ALL_OFFSETS), None)
    kept_from = end if first_kept is None else min(end, first_kept.base)
    return RecordedErasure(
        topic=key.topic,
        topic_id=str(key.topic_id),
        partition=key.partition,
        head_key=keys.head(*name).removeprefix(keys.prefix),
        head_fields=None if head is None else _select_fields(head),
        key_ranges=(find_range(keys.partition_folder(*name), kept_from), find_range(keys.index_prefix(*name), end)),
    )


# --- Adds the write-ahead log (WAL) to the reads and listings of an `ArchiveReader`. Blocking.
# A read is first planned on the segments. Only if the selection can reach beyond them, it is planned again on a view in
# which the WAL of its partitions has become segments (`reader/wal/view.py`). The view keeps these in local files, so
# the read does not depend on WAL objects that a running daemon deletes meanwhile.
@dataclass(frozen=True, slots=True, kw_only=True)
class OpenedWal:
    inventory: BucketInventory | None = None
    """An unscanned inventory of the view. None if the bucket has no WAL, or if that is unreadable."""
    unknown_end: UnknownEnd | None = None
    warnings: Sequence[str] = ()


class WalSource:
    """Opens views. The files of each are deleted once nothing refers to its bucket, or else by `close`."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._finalizers: list[weakref.finalize[Any, Any]] = []

    def open(self, scope: ViewScope) -> OpenedWal:
        """An unreadable WAL makes the ends unknown, but does not hide the segments.

        Raises RemoteUnavailable, DiskFull and OSError.
        """
        with ExitStack() as resources:
            try:
                view = resources.enter_context(open_scoped_view(self._bucket, scope))
            except UNREADABLE_WAL as error:
                cause, detail = (MissingCause.REFUSED, error) if isinstance(error, AccessRefused) else explain(error)
                detail = f"the write-ahead log, which has the newest records, is unreadable: {detail}"
                return OpenedWal(unknown_end=UnknownEnd(cause, detail, self._bucket.keys.wal_folder))
            if view.bucket is self._bucket:
                return OpenedWal()
            directory = resources.enter_context(TemporaryDirectory(prefix="tierd-"))
            catalog = resources.enter_context(closing(Catalog.open(Path(directory) / CATALOG)))
            store = ReadOnlyStore(view.bucket.store)
            self._finalizers = [item for item in self._finalizers if item.alive]
            self._finalizers.append(weakref.finalize(store, resources.pop_all().close))
        unknown_end = None
        if (key := view.lost_end_key) is not None:
            detail = f"the newest WAL object, {key}, is missing or corrupt, so the end is unknown; run `tierd verify`"
            unknown_end = UnknownEnd(MissingCause.CORRUPT, detail, key)
        warnings = (*(view.report.warnings if view.report else ()), describe_purged_wal_end(self._bucket))
        return OpenedWal(
            inventory=BucketInventory(replace(view.bucket, store=store), catalog),
            unknown_end=unknown_end,
            warnings=list(filter(None, warnings)),
        )

    def read_log_starts(self) -> Mapping[PartitionId, int]:
        """Return those of the WAL, or none if it is missing or unreadable. Raises RemoteUnavailable."""
        with suppress(*UNREADABLE_WAL):
            if has_wal_keys(self._bucket):
                from tierd.reader.wal.plan import read_log_starts  # slow to import

                return read_log_starts(self._bucket)
        return {}

    def close(self) -> None:
        for finalizer in self._finalizers:
            finalizer()


def may_need_wal(log: PartitionLog, lost: Sequence[Span], selection: Selection, reached: int) -> bool:
    """Return whether the WAL can change a read of *log*, which has only the segments.

    It may have some of the *lost* offsets, and the markers of open transactions. An earlier run has *reached* that
    offset. The view decides about an end time, because any later batch may have old timestamps.
    """
    start = max(log.log_start, selection.from_offset or 0)
    stop = log.last_stable if selection.read_committed else log.log_end
    if selection.to_offset is not None and selection.to_offset <= max(start, stop):
        stop = selection.to_offset
    else:
        rows = log.segments.rows(max(start, log.segments.tail.start), stop)
        ends = (row.remote.next_base for row in rows if passes_horizon(row.remote, selection.horizon_ms))
        if (end := next(ends, None)) is None or end > stop:
            return True
        stop = end
    if stop <= start:
        return reached > log.log_end
    # Even a gap after the selection can hide the outcome of its transactions.
    return reached > log.log_end or bool(intersect(lost, start, log.log_end))


def may_need_markers(log: PartitionLog, selection: Selection) -> bool:
    """Return whether a transaction that is open at the end of the segments may hide selected records."""
    rows = log.segments.rows(log.last_stable, log.log_end)
    return selection.read_committed and any(may_match(row.remote, selection) for row in rows)
