"""Describes the topics and partitions of an archive, for `tierd ls` and `Archive.topics`. Blocking."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.segment_loader import rows_from_head
from tierd.archive.inventory.archive_contents import ArchiveContents
from tierd.archive.inventory.deleted_records import Deadline, DeletedRange
from tierd.archive.inventory.head_summary import HeadSummary
from tierd.archive.records.not_covered import NotCovered
from tierd.archive.records.partition_log import UnknownEnd
from tierd.archive.records.time_range import find_time_range
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.metadata.heads import ALL_OFFSETS
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile
from tierd.remote.metadata.loss_map import LossState
from tierd.remote.metadata.page_totals import PageTotals
from tierd.remote.object_keys import HeadKey, Keys, ObjectKind, TopicFileKey
from tierd.remote.status.views import ArchivedTopic
from tierd.remote.transfer.task_group import TaskGroup
from tierd.remote.wrappers.overlay import find_local_file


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
