"""Plans an export to Kafka's `__remote_log_metadata` topic, and builds its records from the manifests."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.base.errors import CorruptFile, StartRefused, UsageError
from tierd.base.ids import PartitionId
from tierd.config.topic_names import find_unmatched, matches_any
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.remote.errors import NotFound
from tierd.remote.segment.manifest import Manifest, parse_manifest
from tierd.remote.store_factory import Bucket, advise_on_empty_location
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record
from tierd.tools.handover.remote_log_metadata import (
    PartitionState,
    SegmentState,
    metadata_partition,
    partition_deleted,
    segment_copied,
    segment_update,
)

_BATCH_RECORDS = 1000
"""A record has at most 350 bytes, so a batch stays below half of a broker's default size limit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportedPartition:
    """A partition to export. Segments entirely below the log start offset remain until their deletion is due."""

    part: PartitionId
    topic: str
    log_start: int
    log_end: int
    segments: tuple[RemoteSegment, ...]
    """In offset order, excluding empty ranges, which have no objects."""
    lost: tuple[tuple[int, int], ...]
    """The offset ranges [start, stop) that are missing from the bucket."""

    def is_released(self, segment: RemoteSegment) -> bool:
        return segment.next_base <= self.log_start

    @property
    def released(self) -> int:
        return sum(map(self.is_released, self.segments))

    @property
    def size_bytes(self) -> int:
        """The total size of the segments' `.log` files before compression."""
        return sum(segment.size_bytes for segment in self.segments)

    @property
    def records(self) -> int:
        return 2 * len(self.segments) + self.released


@dataclass(frozen=True, slots=True)
class DeletedPartition:
    part: PartitionId
    topic: str
    deleted_ms: int
    has_objects: bool
    """Whether objects remain in the bucket. Kafka does not delete the objects of a topic that it does not know."""

    @property
    def states(self) -> Sequence[PartitionState]:
        started = [PartitionState.DELETE_MARKED, PartitionState.DELETE_STARTED]
        return started if self.has_objects else [*started, PartitionState.DELETE_FINISHED]


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportPlan:
    partitions: tuple[ExportedPartition, ...]
    deleted: tuple[DeletedPartition, ...]

    @property
    def segments(self) -> int:
        """The number of segments, which is also the number of manifests to read."""
        return sum(len(partition.segments) for partition in self.partitions)

    @property
    def records(self) -> int:
        deletions = sum(len(partition.states) for partition in self.deleted)
        return deletions + sum(partition.records for partition in self.partitions)


@dataclass(frozen=True, slots=True)
class SkippedSegment:
    """A segment that is left out: its manifest is missing or corrupt, or Kafka would reject it."""

    key: str
    reason: str


def plan_export(inventory: BucketInventory, wanted: Sequence[str]) -> ExportPlan:
    """Plan the export of the *wanted* topics, or of all topics and topic deletions if *wanted* is empty.

    Topics that Kafka never tiers, such as `__remote_log_metadata` itself, are excluded. Raises UsageError for an
    unknown topic, StartRefused for an empty bucket, WrongBucket, RemoteUnavailable, DiskFull.
    """
    found = {topic.name: topic for topic in inventory.scan().values()}
    if not found and not inventory.deleted:
        url = inventory.bucket.url
        raise StartRefused(f"{url} contains no segments; {advise_on_empty_location(url)}")
    found = {name: topic for name, topic in found.items() if name not in LOCAL_ONLY_TOPICS}
    if unknown := find_unmatched(wanted, found):
        raise UsageError(f"{inventory.bucket.url} has no topic {unknown[0]!r} that Kafka can tier; see `tierd ls`")
    partitions = [
        ExportedPartition(
            part=PartitionId(topic.topic_id, number),
            topic=topic.name,
            log_start=view.log_start,
            log_end=view.log_end,
            segments=_segments(inventory, PartitionId(topic.topic_id, number)),
            lost=view.remote.lost,
        )
        for topic in (found[name] for name in sorted(found) if not wanted or matches_any(name, wanted))
        for number, view in enumerate(topic.partitions)
    ]
    deleted = () if wanted else tuple(_deleted(inventory))
    return ExportPlan(partitions=tuple(partitions), deleted=deleted)


def _segments(inventory: BucketInventory, part: PartitionId) -> tuple[RemoteSegment, ...]:
    rows = inventory.catalog.segments(part, CopyState.COPY_FINISHED)
    return tuple(sorted((row.remote for row in rows if row.remote.size_bytes), key=lambda segment: segment.base))


def _deleted(inventory: BucketInventory) -> Iterator[DeletedPartition]:
    tombstones = [file for file in inventory.deleted if file.topic not in LOCAL_ONLY_TOPICS]
    for file in sorted(tombstones, key=lambda file: (file.topic, str(file.topic_id))):
        for number in range(file.partitions):
            part = PartitionId(file.topic_id, number)
            yield DeletedPartition(part, file.topic, file.deleted_ms or 0, part in inventory.deleted_with_objects)


@dataclass(frozen=True, slots=True)
class ExportedValues:
    """The record values for each partition of `__remote_log_metadata`, in the order in which Kafka must read them."""

    values: dict[int, list[bytes]]
    unreadable: tuple[SkippedSegment, ...]


def encode_values(
    bucket: Bucket,
    export: ExportPlan,
    *,
    partitions: int,
    node_id: int,
    now_ms: int,
    progress: Callable[[int], None],
) -> ExportedValues:
    """Read every manifest and encode the records. Raises RemoteUnavailable. *node_id* is recorded as the broker that
    deleted topics. *progress* receives the number of manifests read."""
    values: dict[int, list[bytes]] = defaultdict(list)
    unreadable: list[SkippedSegment] = []
    done = 0
    with bucket.transfers.group() as group:
        segments = (segment for partition in export.partitions for segment in partition.segments)
        manifests = group.imap(partial(_read, bucket), segments)
        for partition in export.partitions:
            out = values[metadata_partition(partition.part, partitions)]
            for segment, manifest in zip(partition.segments, manifests, strict=False):
                if isinstance(manifest, SkippedSegment):
                    unreadable.append(manifest)
                else:
                    out += segment_copied(manifest)
                    if partition.is_released(segment):
                        out.append(segment_update(manifest, SegmentState.DELETE_STARTED, now_ms))
                done += 1
                progress(done)
    for deleted in export.deleted:
        out = values[metadata_partition(deleted.part, partitions)]
        for state in deleted.states:
            out.append(partition_deleted(deleted.topic, deleted.part, state, node_id, deleted.deleted_ms))
    return ExportedValues(values, tuple(unreadable))


def _read(bucket: Bucket, segment: RemoteSegment) -> Manifest | SkippedSegment:
    try:
        manifest = parse_manifest(bucket.store.get(segment.manifest_key), segment.manifest_key)
    except (NotFound, CorruptFile) as error:
        return SkippedSegment(segment.manifest_key, str(error))
    if not manifest.epochs:  # Kafka's RemoteLogSegmentMetadata cannot be constructed without one
        reason = "the segment has message format v0 or v1, and Kafka cannot tier it without leader epochs"
        return SkippedSegment(segment.manifest_key, f"{reason}; use `tierd restore` for this topic")
    return manifest


def encode_batches(values: Sequence[bytes], now_ms: int) -> list[bytes]:
    """Encode the batches of one partition. The records get the current time, because they are new to Kafka."""
    encoded = []
    for start in range(0, len(values), _BATCH_RECORDS):
        chunk = values[start : start + _BATCH_RECORDS]
        encoded.append(encode_batch([Record(start + i, now_ms, None, value) for i, value in enumerate(chunk)]))
    return encoded
