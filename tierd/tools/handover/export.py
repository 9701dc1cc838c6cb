"""Plans an export to Kafka's `__remote_log_metadata` topic, and builds its records from the manifests."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched
from pathlib import Path
from tempfile import gettempdir

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.archive.inventory.bucket_inventory import BucketInventory
from tierd.archive.inventory.segment_table import SegmentTable, create_block_store
from tierd.archive.listing.packed_sequence import BlockStore, PackedSequence
from tierd.base.errors import CorruptFile, StartRefused, UsageError
from tierd.base.ids import PartitionId
from tierd.config.topic_names import find_unmatched, matches_any
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.remote.errors import NotFound
from tierd.remote.segment.manifest import Manifest, parse_manifest
from tierd.remote.status.views import ArchivedTopic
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
    table: SegmentTable
    """Without the empty ranges, which have no objects."""
    released: int
    """The number of segments below the log start offset."""
    size_bytes: int
    """The total size of the segments' `.log` files before compression."""
    lost: tuple[tuple[int, int], ...]
    """The offset ranges [start, stop) that are missing from the bucket."""

    def is_released(self, segment: RemoteSegment) -> bool:
        return segment.next_base <= self.log_start

    @property
    def segments(self) -> int:
        return len(self.table.rows)

    @property
    def records(self) -> int:
        return 2 * self.segments + self.released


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
        return sum(partition.segments for partition in self.partitions)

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
    store = create_block_store(inventory.catalog.directory)
    partitions = [
        _plan_partition(inventory, store, topic, number)
        for topic in (found[name] for name in sorted(found) if not wanted or matches_any(name, wanted))
        for number in range(len(topic.partitions))
    ]
    deleted = () if wanted else tuple(_deleted(inventory))
    return ExportPlan(partitions=tuple(partitions), deleted=deleted)


def _plan_partition(
    inventory: BucketInventory, store: BlockStore, topic: ArchivedTopic, number: int
) -> ExportedPartition:
    part, view = PartitionId(topic.topic_id, number), topic.partitions[number]
    rows = [row for row in inventory.catalog.segments(part, CopyState.COPY_FINISHED) if row.remote.size_bytes]
    return ExportedPartition(
        part=part,
        topic=topic.name,
        log_start=view.log_start,
        log_end=view.log_end,
        table=SegmentTable(store, rows),
        released=sum(row.remote.next_base <= view.log_start for row in rows),
        size_bytes=sum(row.remote.size_bytes for row in rows),
        lost=view.remote.lost,
    )


def _deleted(inventory: BucketInventory) -> Iterator[DeletedPartition]:
    tombstones = [file for file in inventory.deleted if file.topic not in LOCAL_ONLY_TOPICS]
    for file in sorted(tombstones, key=lambda file: (file.topic, str(file.topic_id))):
        for number in range(file.partitions):
            part = PartitionId(file.topic_id, number)
            yield DeletedPartition(part, file.topic, file.deleted_ms or 0, part in inventory.deleted_with_objects)


@dataclass(frozen=True, slots=True)
class ExportedValues:
    """The record values for each partition of `__remote_log_metadata`, in the order in which Kafka must read them."""

    values: Mapping[int, Sequence[bytes]]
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
    store = create_block_store(Path(gettempdir()))
    values: dict[int, PackedSequence[bytes]] = defaultdict(lambda: PackedSequence(store, bytes, bytes))

    def add(part: PartitionId, new: Iterable[bytes]) -> None:
        for block in batched(new, _BATCH_RECORDS, strict=False):
            values[metadata_partition(part, partitions)].add_block(block)

    unreadable: list[SkippedSegment] = []
    done = 0
    with bucket.transfers.group() as group:
        segments = (row.remote for partition in export.partitions for row in partition.table.rows)
        manifests = group.imap(partial(_read, bucket), segments)
        for partition in export.partitions:
            out: list[bytes] = []
            for row, manifest in zip(partition.table.rows, manifests, strict=False):
                if isinstance(manifest, SkippedSegment):
                    unreadable.append(manifest)
                else:
                    out += segment_copied(manifest)
                    if partition.is_released(row.remote):
                        out.append(segment_update(manifest, SegmentState.DELETE_STARTED, now_ms))
                done += 1
                progress(done)
            add(partition.part, out)
    for deleted in export.deleted:
        add(
            deleted.part,
            (
                partition_deleted(deleted.topic, deleted.part, state, node_id, deleted.deleted_ms)
                for state in deleted.states
            ),
        )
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
    for chunk in batched(enumerate(values), _BATCH_RECORDS, strict=False):
        encoded.append(encode_batch([Record(offset, now_ms, None, value) for offset, value in chunk]))
    return encoded
