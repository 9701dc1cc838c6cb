"""Presents a bucket scan to readers and restores: the topics by name, and their segments, with or without deletions."""

import logging
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import count, islice, pairwise, takewhile
from typing import TYPE_CHECKING, NamedTuple

from tierd.base.clock import SystemClock
from tierd.base.errors import CorruptFile
from tierd.base.garbage_collection import loading_rows
from tierd.base.ids import ID_CHARS, PartitionId, Uuid
from tierd.base.offset_ranges import Span, covers, intersect, merge_spans
from tierd.config.topic_names import find_name_error
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.catalog.overlap_resolution import epochs_from_manifests, missing_ranges
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.reader.inventory.deleted_records import (
    DeletedRange,
    DeletedSegments,
    describe_deleted_topic,
    segment_deadlines,
    topic_deadline,
)
from tierd.reader.inventory.head_summary import HeadSummary
from tierd.reader.inventory.open_notices import read_unverified_ranges
from tierd.reader.inventory.partition_scanner import DEFAULT_OPTIONS, PartitionScanner, ScanDepth, ScanOptions
from tierd.reader.inventory.recovery_time import find_times_before_addition
from tierd.reader.inventory.segment_list import (
    OlderSegments,
    RewriteFollower,
    SegmentList,
    SegmentTable,
    SegmentWindow,
    TimeFilter,
    create_block_store,
)
from tierd.reader.listing.folders import PAGE_SEGMENTS, list_topics
from tierd.reader.listing.reported_coverage import describe_unverified
from tierd.reader.segments.log_stream import stoppable_group
from tierd.reader.verify.findings import LossEvidence
from tierd.reader.wal.tail import read_last_run
from tierd.remote.errors import AccessRefused
from tierd.remote.format.group_offsets import parse_kafka_groups
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.remote.format.kafka_snapshots import list_snapshots, read_kafka_topic_settings, read_snapshots
from tierd.remote.format.node_reports import PartitionCount, read_nodes
from tierd.remote.format.notices import UnverifiedRange
from tierd.remote.format.topic_files import TopicFile, is_displaced, is_displaced_from, list_topic_keys, next_history_id
from tierd.remote.format.views import ArchivedPartition, ArchivedTopic, EpochStart
from tierd.remote.object_keys import HeadKey, KafkaSeries, SegmentName
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.file_names import is_topic

if TYPE_CHECKING:
    from tierd.reader.inventory.bucket_inventory import BucketInventory

log = logging.getLogger(__name__)

_MAX_NOTICE_LISTINGS = 4
"""A scan of more topic names lists the notices of the whole bucket."""
_TABLES_IN_FLIGHT = 16
"""Each takes about 4 MB while its partition is listed."""


@dataclass(frozen=True, slots=True)
class PartitionContents:
    view: ArchivedPartition
    """If deletions are included, it starts at the first recoverable offset."""
    rows: Sequence[CatalogSegment]
    """The authoritative segments that have offsets of *view*, ascending. A lazy scan omits the older ones."""
    evidence: LossEvidence
    deleted: DeletedSegments
    """What is deleted but recoverable, whether or not it is included. In a deleted topic, that is everything.

    After a lazy scan, use `ArchiveContents.deleted_segments` instead.
    """


class _CompletePartition(NamedTuple):
    segments: SegmentList
    deleted: DeletedSegments


class ArchiveContents:
    """The result of a scan, which is valid until the inventory scans again.

    A deleted topic is *recoverable* while it has a segment. It keeps its name unless a live topic or a later deleted
    one has that, and is then named `<topic>.<id>`. Including deletions never changes the name of a live topic.
    """

    def __init__(
        self,
        inventory: BucketInventory,
        names: Collection[str] | None = None,
        *,
        include_deleted: bool = False,
        depth: ScanDepth | None = None,
        options: ScanOptions = DEFAULT_OPTIONS,
    ) -> None:
        """Scan the bucket. Included deletions are listed completely. Blocking. Raises like `BucketInventory.scan`.

        The scan covers deleted topics and the node reports, whatever the *options* are.
        """
        self.inventory, self.include_deleted, self._names = inventory, include_deleted, names
        options = replace(options, scans_deleted=True, reads_coverage=True)
        topics = _scan(inventory, options, names, depth and replace(depth, lists_deleted=include_deleted))
        if depth is not None and depth.reads_all_pages and not _read_deferred(inventory):
            topics = _scan(inventory, options, names, None)
        self.live = {topic.name: topic for topic in topics.values()}
        self._live_ids = frozenset(topics)
        self._lists: dict[PartitionId, SegmentList] = {}
        self._tables: dict[PartitionId, SegmentTable] = {}
        self._blocks = create_block_store(inventory.catalog.directory)
        self._unverified: dict[str | None, Mapping[str, Sequence[UnverifiedRange]]] = {}
        """The results of each listing, of one name or of all, by topic name."""
        self.now_ms = inventory.bucket.store.now_ms() or SystemClock().now_ms()
        newest_first = sorted(inventory.deleted, key=lambda file: (file.deleted_ms, file.topic_id), reverse=True)
        self.tombstones: Mapping[Uuid, TopicFile] = {file.topic_id: file for file in newest_first}
        self.recoverable: dict[str, ArchivedTopic] = {}
        with_objects = {part.topic_id for part in inventory.deleted_with_objects}
        for file in newest_first:
            topic = inventory.deleted_topics[file.topic_id]
            if file.topic_id in with_objects and self.deleted_ranges(topic):
                is_taken = file.topic in self.live or file.topic in self.recoverable
                name = f"{file.topic}.{file.topic_id}" if is_taken else file.topic
                self.recoverable[name] = replace(topic, name=name)

    def load_tables(
        self,
        topics: Iterable[ArchivedTopic],
        report: Callable[[int, int], None] = lambda _done, _total: None,
        find_start: Callable[[HeadSummary], int] = lambda _: 0,
    ) -> Mapping[PartitionId, SegmentTable]:
        """Return the rows that a complete scan would give each partition of *topics*, and perhaps those of others.

        *report* receives from any thread the number of segments that have been listed, and an estimate of all.
        *find_start* returns the base offset from which a long partition is listed. Later calls return the same tables.
        Raises CorruptFile for a page, except after a scan with FOR_TABLES.
        """
        lazy = []
        for topic, number in ((item, n) for item in topics for n in range(len(item.partitions))):
            if (part := PartitionId(topic.topic_id, number)) in self._tables:
                continue
            found = self.partition(topic, number)
            if self.inventory.listed_from(part):
                lazy.append((part, self.segment_list(topic, number, found), found.view.log_start))
            else:
                self._tables[part] = SegmentTable(self._blocks, found.rows)
        heads = self.inventory.heads
        total, counter, is_stopped = sum(heads[part].entry_count for part, *_ in lazy), count(1), False

        def follow(rows: Iterable[CatalogSegment]) -> Iterator[CatalogSegment]:
            for row in takewhile(lambda _: not is_stopped, rows):
                if not (done := next(counter)) % PAGE_SEGMENTS:
                    report(min(done, total), total)
                yield row

        def load(part: PartitionId, segments: SegmentList, log_start: int) -> tuple[PartitionId, SegmentTable]:
            if (start := find_start(heads[part])) <= log_start:
                return part, SegmentTable(self._blocks, follow(segments.read_all(log_start)))
            unlisted = list(intersect(heads[part].spans, log_start, start))
            table = SegmentTable(self._blocks, follow(segments.rows(start, ALL_OFFSETS)), unlisted)
            if segments.corrupt_head is not None:
                raise CorruptFile(segments.corrupt_head, 0, "a page of the partition's segment list is corrupt")
            return part, table

        with loading_rows(), stoppable_group(self.inventory.bucket) as (_, group):
            try:
                self._tables.update(group.imap_unordered(lambda item: load(*item), lazy, _TABLES_IN_FLIGHT))
            finally:
                is_stopped = True  # after an error, the group waits for tasks whose results are discarded
        return self._tables

    @property
    def readable(self) -> dict[str, ArchivedTopic]:
        """The live topics, and the recoverable ones if deletions are included."""
        return self.recoverable | self.live if self.include_deleted else self.live

    def is_refetched(self, topic: ArchivedTopic) -> bool:
        """Return whether *topic* is a mirror's history that `tierd refetch` has replaced."""
        return next_history_id(topic.topic_id) in self._live_ids

    def may_have_more_partitions(self, topic: ArchivedTopic) -> bool:
        """Return whether tierd wrote the bucket, but neither a topic file nor Kafka's settings describe *topic*."""
        return self.inventory.has_owner and topic.topic_id not in self._described_ids

    @cached_property
    def _described_ids(self) -> set[Uuid]:
        return self.inventory.topics_with_file | self.inventory.coverage.kafka_topics.keys()

    def find_displaced(self, origin: ArchivedTopic) -> list[ArchivedTopic]:
        """Return the topics that keep records which a truncation in Kafka displaced from a topic of this name."""
        return [item for item in self._displaced if is_displaced_from(origin.name, item.original_name, item.topic_id)]

    @cached_property
    def _displaced(self) -> list[ArchivedTopic]:
        return [topic for topic in self.live.values() if is_displaced(topic.original_name, topic.topic_id)]

    def read_unverified(self, topic: ArchivedTopic) -> Sequence[UnverifiedRange]:
        """Return the unverified ranges of all topics that have had the name of *topic*. Raises RemoteUnavailable.

        They are stored before the segments that follow them.
        """
        is_listed_alone = self._names is not None and len(self._names) <= _MAX_NOTICE_LISTINGS
        name = topic.original_name if is_listed_alone else None
        if name not in self._unverified:
            found = defaultdict(list)
            try:
                for item in read_unverified_ranges(self.inventory.bucket, name):
                    found[item.topic].append(item)
            except AccessRefused as error:
                if not error.denied:
                    raise
                log.warning("cannot tell whether the archive has unverified ranges: %s", error)
            self._unverified[name] = found
        return self._unverified[name].get(topic.original_name, ())

    def has_topic(self, topic_id: Uuid) -> bool:
        """Return whether the scan has found the topic, or its tombstone."""
        return topic_id in self._live_ids or topic_id in self.tombstones

    def explain_deleted(self, name: str) -> str | None:
        """Explain that topic *name* was deleted, and whether it is recoverable. Return None if it was not deleted."""
        topic = find_topic(self.recoverable, name)
        for file in self.tombstones.values():
            if file.topic_id == topic.topic_id if topic else name in (file.topic, f"{file.topic}.{file.topic_id}"):
                folder = self.inventory.bucket.keys.heads_folder(file.topic, file.topic_id)
                if not topic and (corrupt := [key for key in self.inventory.unreadable if key.startswith(folder)]):
                    return f"topic {name!r} was deleted, and cannot be recovered because {corrupt[0]} is corrupt"
                state = describe_deleted_topic(file, self.deleted_ranges(topic) if topic else (), self.now_ms)
                return f"topic {name!r} {state}" + ("; add --include-deleted to read it" if topic else "")
        return None

    def explain_unarchived(self, name: str) -> str | None:
        """Explain that the bucket has only settings or a report of Kafka's topic *name*. Return None otherwise."""
        bucket, prefix = self.inventory.bucket, f"the records of topic {name!r} were not archived"
        with suppress(AccessRefused, CorruptFile):  # the topic is unknown in any case
            settings = read_kafka_topic_settings(bucket.store, bucket.keys)
            if settings and any(topic.topic == name and topic.deleted_ms is None for topic in settings.topics):
                return f"{prefix}: {bucket.url} has only its settings, which `tierd restore --dry-run` prints"
            if is_topic(name) and (unverified := read_unverified_ranges(bucket, name)):
                return f"{prefix}: {describe_unverified(unverified[0])}"
        return None

    def describe_unknown_loss(self, topic: ArchivedTopic) -> Iterator[str]:
        """Yield a warning if partitions of a deleted topic may have been removed without a trace."""
        file = self.tombstones.get(topic.topic_id)
        if file is None or file.deleted_offsets is not None or topic_deadline(file).time_ms > self.now_ms:
            return
        if any(PartitionId(topic.topic_id, n) not in self.inventory.heads for n in range(len(topic.partitions))):
            yield f"topic {topic.name}: its removal may have begun, so its empty partitions may have had records"

    def list_unusable(self, topic: ArchivedTopic, number: int) -> list[SegmentName]:
        """Return the segments below the log start offset that have objects, but whose first record no read gets."""
        if not (unlisted := self.inventory.unlisted_deleted(PartitionId(topic.topic_id, number))):
            return []
        readable = merge_spans((row.remote.base, row.remote.next_base) for row in self.partition(topic, number).rows)
        return [name for name in unlisted if not covers(readable, name.base, name.base + 1)]

    def deleted_ranges(
        self, topic: ArchivedTopic, may_match: Callable[[RemoteSegment], bool] = lambda _: True
    ) -> list[DeletedRange]:
        """Return the recoverable offsets of each partition that has any."""
        found = (self.deleted_segments(topic, number).select(may_match) for number in range(len(topic.partitions)))
        return [item for item in found if item is not None]

    def deleted_segments(
        self,
        topic: ArchivedTopic,
        number: int,
        wanted: TimeFilter = lambda _: True,
        offsets: Span = (0, ALL_OFFSETS),
    ) -> DeletedSegments:
        """Return `partition(topic, number).deleted`, or a part of it that has the *wanted* segments in *offsets*."""
        part, log_start = PartitionId(topic.topic_id, number), topic.partitions[number].log_start
        if listed_from := self.inventory.listed_from(part):
            head, segments = self.inventory.heads[part], self.segment_list(topic, number)
            rows = list(segments.rows(max(offsets[0], head.spans[0][0]), min(offsets[1], log_start), wanted))
            if segments.tail.start >= listed_from:  # otherwise a page was unreadable
                with suppress(CorruptFile):
                    return self._find_deleted(topic, number, _without_unlisted(rows, head, log_start), head)
            return self._complete[part].deleted if part in self._complete else DeletedSegments(number)
        if log_start or topic.topic_id in self.tombstones:
            return self.partition(topic, number).deleted
        return DeletedSegments(number)

    def partition(self, topic: ArchivedTopic, number: int) -> PartitionContents:
        part, view = PartitionId(topic.topic_id, number), topic.partitions[number]
        head, tombstone = self.inventory.heads.get(part), self.tombstones.get(topic.topic_id)
        evidence, listed_from = LossEvidence.of(head, topic.config), self.inventory.listed_from(part)
        rows = self.inventory.catalog.segments_between(part, listed_from)
        rows = [row for row in rows if row.state is CopyState.COPY_FINISHED]
        live = [row for row in rows if row.remote.next_base > view.log_start]
        if head is None:
            if tombstone is not None and (removed := (tombstone.deleted_offsets or {}).get(number)):
                view = _with_offsets(view, removed, ())
            return PartitionContents(view, live, evidence, DeletedSegments(number))
        rows = _without_unlisted(rows, head, view.log_start)
        deleted = self._find_deleted(topic, number, rows, head)
        start = deleted.start if deleted.segments else view.log_start
        if head.kept_from is not None and tombstone is None:
            start = min(start, head.kept_from)  # so that lost ones are reported
        if not self.include_deleted or start >= view.log_start:
            return PartitionContents(view, live, evidence, deleted)
        rows = [row for row in rows if row.remote.next_base > start]
        view = _with_offsets(view, (start, view.log_end), rows)
        return PartitionContents(view, rows, replace(evidence, log_start=start), deleted)

    def segment_list(self, topic: ArchivedTopic, number: int, found: PartitionContents | None = None) -> SegmentList:
        """Return the segments of `partition(topic, number)`, which is *found*, even those that a lazy scan omits."""
        inventory, part = self.inventory, PartitionId(topic.topic_id, number)
        if part in self._lists:
            return self._lists[part]
        found, head = found or self.partition(topic, number), inventory.heads.get(part)
        start, keys = inventory.listed_from(part), inventory.bucket.keys
        tail = SegmentWindow.of((start or found.view.log_start, found.view.log_end), found.rows, head, keys)
        if (head is None or not start) and len(tail.rows) > PAGE_SEGMENTS:  # a read keeps those of all its partitions
            tail = replace(tail, rows=SegmentTable(self._blocks, tail.rows).rows)
        scanner, runs_after = PartitionScanner(inventory.bucket, inventory.catalog), inventory.runs_of(part)
        head_key = keys.head(topic.original_name, topic.topic_id, number)
        follower = RewriteFollower(scanner, head_key, runs_after, tail) if inventory.has_owner else None
        if head is None or not start:
            corrupt = (key for key in inventory.unreadable if _is_head_of(keys.parse(key), part))
            return SegmentList(tail, next(corrupt, None), follower=follower)
        older, scan_completely = OlderSegments(scanner, head, runs_after), partial(self._get_complete_list, part)
        self._lists[part] = SegmentList(tail, None, older, scan_completely, follower=follower)
        return self._lists[part]

    def _get_complete_list(self, part: PartitionId) -> SegmentList | None:
        return self._complete[part].segments if part in self._complete else None

    @cached_property
    def _complete(self) -> dict[PartitionId, _CompletePartition]:
        """The result of a complete scan. It uses an inventory of its own, because a read may be in progress."""
        from tierd.reader.inventory.bucket_inventory import BucketInventory

        with closing(Catalog.open(IN_MEMORY)) as catalog:
            complete = ArchiveContents(BucketInventory(self.inventory.bucket, catalog), self._names)
            return {
                PartitionId(topic.topic_id, number): _CompletePartition(
                    complete.segment_list(topic, number), complete.deleted_segments(topic, number)
                )
                for topic in complete.live.values()
                for number in range(len(topic.partitions))
            }

    def _find_deleted(
        self, topic: ArchivedTopic, number: int, rows: Sequence[CatalogSegment], head: HeadSummary
    ) -> DeletedSegments:
        view, tombstone = topic.partitions[number], self.tombstones.get(topic.topic_id)
        stop = view.log_start if tombstone is None else view.log_end
        if stop == head.begun_at and not self.include_deleted and is_displaced(head.topic, head.topic_id):
            return DeletedSegments(number)  # the earlier records of its first segment were not displaced
        segments = [
            row.remote
            for row in rows
            if row.remote.size_bytes and max(row.remote.base, head.erased_to) < min(row.remote.next_base, stop)
        ]
        if not segments:
            return DeletedSegments(number)
        start = max(segments[0].base, head.erased_to)
        deadlines = list(segment_deadlines(segments, head, topic.config, tombstone))
        is_taken_back = deadlines[0] is None and segments[0].next_base <= stop
        if is_taken_back and head.expiry is not None:
            start = max(start, head.expiry.start)
        return DeletedSegments(number, start, stop, list(zip(segments, deadlines, strict=True)))


def _scan(
    inventory: BucketInventory, options: ScanOptions, names: Collection[str] | None, depth: ScanDepth | None
) -> dict[Uuid, ArchivedTopic]:
    topics = inventory.scan(options, names=names, depth=depth)
    if names is not None and inventory.unscanned_displaced:  # a read of their origin names them
        topics = inventory.scan(options, names={*names, *inventory.unscanned_displaced}, depth=depth)
    return topics


def _read_deferred(inventory: BucketInventory) -> bool:
    """Read the claims and pages that a lazy scan has left out. Return False if a page is corrupt.

    The writer may have replaced a page by the time that its partition is listed.
    """
    for part in islice(inventory.heads, 1):
        inventory.runs_of(part)(-1)  # reads all claims
    blocks = (block for head in inventory.heads.values() for block in head.blocks if block.page is not None)
    try:
        with stoppable_group(inventory.bucket) as (_, group):
            list(group.imap_unordered(lambda block: len(block.read_lines()), blocks, _TABLES_IN_FLIGHT))
    except CorruptFile:
        return False
    return True


def find_topic(topics: Mapping[str, ArchivedTopic], name: str) -> ArchivedTopic | None:
    """Return the topic of that name. `<topic>.<id>` also finds a topic whose name has no suffix."""
    return topics.get(name) or next((item for item in topics.values() if name == f"{item.name}.{item.topic_id}"), None)


def _without_unlisted(rows: Sequence[CatalogSegment], head: HeadSummary, log_start: int) -> list[CatalogSegment]:
    """Drop the rows below *log_start* that the head does not list. They may have outlived what superseded them."""
    if head.expiry is not None:
        return list(rows)  # the selection of segments has compared them with what expired
    below = [row.remote for row in rows if row.remote.next_base <= log_start]
    named = {entry.segment_id for entry in head.read_between(below[0].base, below[-1].next_base)} if below else set()
    return [row for row in rows if row.remote.next_base > log_start or row.remote.segment_id in named]


def _is_head_of(key: object, part: PartitionId) -> bool:
    return isinstance(key, HeadKey) and PartitionId(key.topic_id, key.partition) == part


def _with_offsets(view: ArchivedPartition, offsets: Span, rows: Sequence[CatalogSegment]) -> ArchivedPartition:
    start, stop = offsets
    remote = replace(
        view.remote,
        start=rows[0].remote.base if rows else None,
        log_start=start,
        size_bytes=sum(row.remote.size_bytes for row in rows),
        lost=tuple(missing_ranges(rows, start, stop)),
    )
    starts: dict[int, int] = {}  # the last segment's history begins at the log start offset of its time
    for entry in (*view.epochs, *epochs_from_manifests(row for row in rows if row.remote.base < view.log_start)):
        starts[entry.epoch] = min(entry.start, starts.get(entry.epoch, entry.start))
    return replace(
        view,
        remote=remote,
        log_start=start,
        readable_to=rows[-1].remote.next_base if rows else start,
        log_end=stop,
        epochs=tuple(EpochStart(*item) for item in sorted(starts.items())),
    )


# --- Relates the names under which readers see topics to the names in object keys.
_ID_SUFFIX = re.compile(rf"\.[a-zA-Z0-9_-]{{{ID_CHARS}}}\Z")


def stored_names(name: str) -> frozenset[str]:
    """Return the names in the keys of all topics that *name*, which may be `<topic>.<id>`, can refer to."""
    return frozenset(item for item in (name, _ID_SUFFIX.sub("", name)) if find_name_error(item) is None)


def list_topic_names(bucket: Bucket) -> set[str]:
    """Return the names of all topics that have a topic file or objects. Blocking. Raises RemoteUnavailable."""
    return {name for name, _ in list_topics(bucket)} | {key.topic for key in list_topic_keys(bucket.store, bucket.keys)}


# --- Tells whether an archive follows a Kafka cluster, so that a recovery of it ends at a cut. Blocking.
def has_recovery_points(bucket: Bucket) -> bool:
    """Return whether the archive's last writer is one that publishes recovery points: a mirror, or watch mode.

    The points that such a writer has left do not cover what own mode has added since. An unreadable report counts, so
    that damage makes a recovery fail instead of making it inexact. Raises the bucket's errors.
    """
    if last_run := read_last_run(bucket):
        return last_run[0].mirror
    unreadable: dict[int, str] = {}
    reports = list(read_nodes(bucket.store, bucket.keys, unreadable.__setitem__))
    return bool(unreadable) or any(report.recovery_points is not None for report in reports)


# --- Dates added partitions by the groups snapshots, if no node report does, as in an archive of 0.3.0. Blocking.
@dataclass(frozen=True, slots=True)
class SnapshotCounts:
    """Searches for each partition once, because later snapshots never have fewer."""

    bucket: Bucket
    _times_ms: dict[PartitionId, int | None] = field(default_factory=dict)

    def find_times_before_addition(self, parts: Collection[PartitionId]) -> dict[PartitionId, int]:
        """Raises NewerFormat, RemoteUnavailable."""
        if wanted := set(parts) - self._times_ms.keys():
            for counts in self._read_newest_first():
                found = find_times_before_addition(wanted, counts)
                self._times_ms.update(found)
                wanted -= found.keys()
                if not wanted:
                    break
            self._times_ms.update(dict.fromkeys(wanted))
        return {part: time_ms for part in parts if (time_ms := self._times_ms[part]) is not None}

    def _read_newest_first(self) -> Iterator[list[PartitionCount]]:
        """A snapshot has no time for its listing of the partitions, but that followed the previous snapshot."""
        store, keys = self.bucket.store, self.bucket.keys
        files = read_snapshots(store, list_snapshots(store, keys, KafkaSeries.GROUPS), parse_kafka_groups)
        for file, previous in pairwise(files):
            yield [
                PartitionCount(topic_id=topic_id, partitions=len(ends), time_ms=previous.offsets.taken_ms)
                for topic_id, ends in (file.end_offsets or {}).items()
            ]
