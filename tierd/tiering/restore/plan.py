"""Plans a restore: its topics, partitions and segments, selected by the same rules as for any read of the bucket."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from itertools import pairwise

from tierd.base.errors import CorruptFile, StartRefused, UsageError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.remote.errors import NotFound
from tierd.remote.metadata.kafka_topic_settings import read_kafka_topic_settings
from tierd.remote.segment.manifest import EpochStart
from tierd.remote.status.views import ArchivedTopic
from tierd.remote.store_factory import Bucket
from tierd.storage.format.file_names import is_topic
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.inventory.bucket_inventory import BucketInventory
from tierd.tiering.restore.journal import EndOffset
from tierd.tiering.restore.segment_prefix import SegmentPrefix, prefix_below, whole_segment
from tierd.tiering.verify.missing_offsets import LossEvidence


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionPlan:
    """A partition to restore, with offsets [log_start, log_end)."""

    source: PartitionId
    source_topic: str
    """The topic name in the bucket's object keys."""
    name: TopicPartition
    log_start: int
    log_end: int
    epochs: tuple[EpochStart, ...]
    prefixes: tuple[SegmentPrefix, ...]
    """In offset order. Empty ones have no objects."""
    source_end: int
    """The remote end offset."""
    is_end_lowered: bool = False
    """Whether the end was moved back from the requested point because a transaction is open there."""
    open_from: int | None = None
    """The first offset of the oldest transaction that is still open at the remote end offset."""
    evidence: LossEvidence = field(default_factory=LossEvidence)
    complete: frozenset[Uuid] = frozenset()
    """The segments whose record count shows that every offset has a record."""
    emptied: SegmentPrefix | None = None
    """The part of a segment before the cut, if it has no batch. No file is written for it."""

    @property
    def is_cut(self) -> bool:
        return self.log_end < self.source_end

    @property
    def segments(self) -> tuple[RemoteSegment, ...]:
        return tuple(prefix.segment for prefix in self.prefixes)

    @property
    def size_bytes(self) -> int:
        """The disk space needed for its log and index files."""
        return sum(prefix.size_bytes + prefix.segment.indexes_bytes for prefix in self.prefixes)

    @property
    def missing(self) -> tuple[tuple[int, int], ...]:
        ends = (self.log_start, *(prefix.stop for prefix in self.prefixes))
        holes = ((end, prefix.base) for end, prefix in zip(ends, self.prefixes, strict=False) if end < prefix.base)
        return (*holes, *self.lost_end)

    @property
    def lost_end(self) -> tuple[tuple[int, int], ...]:
        """Offsets after the last segment that are recorded as lost, unless the cut comes before them."""
        after = ((max(start, self.log_end), stop) for start, stop in self.evidence.lost if stop > self.log_end)
        return () if self.is_cut else tuple(after)

    def cut_at(self, offset: int, position: int | None, *, is_lowered: bool) -> "PartitionPlan":
        """Return the plan truncated before *offset*, which is at byte *position* of its segment."""
        end = max(offset, self.log_start)
        prefixes = [item for item in self.prefixes if item.base < end] if offset > self.log_start else []
        emptied = None
        if prefixes and prefixes[-1].stop > end:
            last = prefixes.pop()
            assert position is not None or not last.size_bytes
            if position:
                prefixes.append(SegmentPrefix(last.segment, end, position))
            else:
                emptied = SegmentPrefix(last.segment, end, 0)
        epochs = tuple(item for item in self.epochs if item.start < end)
        return replace(
            self, log_end=end, prefixes=tuple(prefixes), epochs=epochs, is_end_lowered=is_lowered, emptied=emptied
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicPlan:
    topic: ArchivedTopic
    partitions: tuple[PartitionPlan, ...]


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

    @property
    def partitions(self) -> Iterator[PartitionPlan]:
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

    def with_partitions(self, partitions: Iterable[PartitionPlan]) -> "RestorePlan":
        """Return the plan with each partition replaced by the one in *partitions* that has the same source."""
        by_source = {plan.source: plan for plan in partitions}
        topics = (
            replace(topic, partitions=tuple(by_source[old.source] for old in topic.partitions)) for topic in self.topics
        )
        return replace(self, topics=tuple(topics))


def make_plan(inventory: BucketInventory, wanted: Sequence[str], excluded: Sequence[str] = ()) -> RestorePlan:
    """Plan the restore of the *wanted* topics, or of all topics if *wanted* is empty, without the *excluded* ones.
    Raises UsageError for an unknown topic, StartRefused for an empty bucket, WrongBucket, RemoteUnavailable,
    KeyMissing, DiskFull."""
    found = {topic.name: topic for topic in inventory.scan().values()}
    url = inventory.bucket.url
    if not found:
        raise StartRefused(f"{url} contains no topic to restore; check --remote")
    for name in (*wanted, *excluded):
        if name not in found:
            raise UsageError(_explain_missing_topic(inventory.bucket, name, found))
    chosen = [found[name] for name in sorted(set(wanted or found) - set(excluded))]
    if not chosen:
        raise UsageError("--exclude-topic leaves no topic to restore")
    for topic in chosen:
        if not is_topic(topic.name):
            raise UsageError(f"cannot restore topic {topic.name!r}: it is not a valid Kafka topic name")
    topics = (TopicPlan(topic=source, partitions=tuple(_partitions(inventory, source))) for source in chosen)
    listed = inventory.topics_with_file
    without_file = tuple(source.name for source in chosen if inventory.has_owner and source.topic_id not in listed)
    excluded_ids = frozenset(found[name].topic_id for name in excluded)
    return RestorePlan(url, inventory.has_owner, tuple(topics), inventory.unreadable, without_file, excluded_ids)


def _explain_missing_topic(bucket: Bucket, name: str, found: Mapping[str, ArchivedTopic]) -> str:
    settings = read_kafka_topic_settings(bucket.store, bucket.keys)
    if settings is not None and any(topic.topic == name and topic.deleted_ms is None for topic in settings.topics):
        return (
            f"the records of topic {name!r} were not archived: {bucket.url} has only its settings, which a --dry-run "
            "without --topic prints"
        )
    close = get_close_matches(name, found, n=1)
    return f"{bucket.url} has no topic {name!r}" + (f": did you mean {close[0]}?" if close else "")


def _partitions(inventory: BucketInventory, topic: ArchivedTopic) -> Iterator[PartitionPlan]:
    for number, view in enumerate(topic.partitions):
        part = PartitionId(topic.topic_id, number)
        rows = inventory.catalog.segments(part, CopyState.COPY_FINISHED)
        segments = tuple(row.remote for row in rows if row.remote.next_base > view.log_start)
        complete = (row.remote for row in rows if row.has_all_records)
        yield PartitionPlan(
            source=part,
            source_topic=segments[0].topic if segments else topic.name,
            name=TopicPartition(topic.name, number),
            log_start=view.log_start,
            log_end=view.log_end,
            epochs=view.epochs,
            prefixes=tuple(_prefixes(inventory.bucket, segments)),
            source_end=view.log_end,
            open_from=view.open_from,
            evidence=LossEvidence.of(inventory.heads.get(part), topic.config),
            complete=frozenset(segment.segment_id for segment in complete),
        )


def _prefixes(bucket: Bucket, segments: Sequence[RemoteSegment]) -> Iterator[SegmentPrefix]:
    """Yield non-overlapping prefixes of *segments*. Replicas roll their segments at different offsets, so the bucket
    may have overlapping segments with identical records. The overlap is taken from the later segment."""
    for before, after in pairwise(segments):
        if after.base >= before.next_base:
            yield whole_segment(before)
            continue
        try:
            yield prefix_below(bucket, before, after.base)
        except (NotFound, CorruptFile):  # the download will report the error
            yield SegmentPrefix(before, after.base, before.size_bytes)
    if segments:
        yield whole_segment(segments[-1])
