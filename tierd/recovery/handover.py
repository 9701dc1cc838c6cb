"""Plans an export to Kafka's `__remote_log_metadata` topic, and builds its records from the manifests."""

import struct
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from itertools import batched
from pathlib import Path
from tempfile import gettempdir

from tierd.base.errors import CorruptFile, StartRefused, UsageError
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_names import find_unmatched, matches_any
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.protocol.primitives import I32, compact_string, uvarint
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CopyState
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.segment_list import SegmentTable, create_block_store
from tierd.reader.listing.partition_windows import BlockStore, PackedSequence
from tierd.remote.errors import NotFound
from tierd.remote.format.segment.manifest import Manifest, parse_manifest
from tierd.remote.format.views import ArchivedTopic
from tierd.remote.stores.factory import Bucket, advise_on_empty_location
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record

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
    records = (Record(offset, now_ms, None, value) for offset, value in enumerate(values))
    return [encode_batch(chunk) for chunk in batched(records, _BATCH_RECORDS, strict=False)]


# --- Encodes the records of Kafka's `__remote_log_metadata` topic and computes their partition. No I/O.
# A value starts with three varints: frame version 1, the record type (Kafka's API key) and record version 0. The fields
# follow in Kafka's flexible encoding. Records have no key.
TOPIC = "__remote_log_metadata"
PARTITIONS = 50
"""Kafka's default partition count for the topic."""

_FRAME = 1
_SEGMENT = 0
_SEGMENT_UPDATE = 1
_PARTITION_DELETE = 2
_VERSION = 0
_NO_TAGS = b"\0"
_NO_TRANSACTIONS = b"\1\0\1\1"
"""Tagged field 0 (`TxnIndexEmpty`) with the one-byte value true. It is omitted when false."""
_NO_CUSTOM_METADATA = b"\0"
"""Without custom metadata, the plugin derives object keys from its `key.prefix` and the segment id."""
_OFFSETS = struct.Struct(">qqiqq")
_BROKER_AND_TIME = struct.Struct(">iq")
_EPOCH = struct.Struct(">iq")
_I64_PAIR = struct.Struct(">qq")

_M = 0x5BD1E995
_SEED = 0x9747B28C
_U32 = 0xFFFFFFFF


class SegmentState(IntEnum):
    """Kafka's RemoteLogSegmentState."""

    COPY_STARTED = 0
    COPY_FINISHED = 1
    DELETE_STARTED = 2


class PartitionState(IntEnum):
    """Kafka's RemotePartitionDeleteState."""

    DELETE_MARKED = 0
    DELETE_STARTED = 1
    DELETE_FINISHED = 2


def segment_copied(manifest: Manifest) -> tuple[bytes, bytes]:
    """Encode the COPY_STARTED and COPY_FINISHED records of a committed segment. Kafka requires both, in this order."""
    return _segment_started(manifest), segment_update(manifest, SegmentState.COPY_FINISHED, manifest.written_ms)


def _segment_started(manifest: Manifest) -> bytes:
    epochs = [_EPOCH.pack(entry.epoch, entry.start) + _NO_TAGS for entry in manifest.epochs]
    fields = [
        _segment_id(manifest),
        _OFFSETS.pack(
            manifest.base,
            manifest.next_base - 1,
            manifest.node_id,
            -1 if manifest.largest_timestamp_ms is None else manifest.largest_timestamp_ms,
            manifest.written_ms,
        ),
        uvarint(len(epochs) + 1),
        *epochs,
        I32.pack(manifest.size_bytes),
        _NO_CUSTOM_METADATA,
        bytes([SegmentState.COPY_STARTED]),
        _NO_TRANSACTIONS if manifest.transactions_empty else _NO_TAGS,
    ]
    return _framed(_SEGMENT, *fields)


def segment_update(manifest: Manifest, state: SegmentState, at_ms: int) -> bytes:
    """Encode a state change of a segment that Kafka already knows."""
    origin = _BROKER_AND_TIME.pack(manifest.node_id, at_ms)
    return _framed(_SEGMENT_UPDATE, _segment_id(manifest), origin, _NO_CUSTOM_METADATA, bytes([state]), _NO_TAGS)


def partition_deleted(topic: str, part: PartitionId, state: PartitionState, node_id: int, at_ms: int) -> bytes:
    """Encode a state change in the deletion of a partition whose topic was deleted."""
    origin = _BROKER_AND_TIME.pack(node_id, at_ms)
    return _framed(_PARTITION_DELETE, _partition(topic, part), origin, bytes([state]), _NO_TAGS)


def _segment_id(manifest: Manifest) -> bytes:
    part = PartitionId(manifest.topic_id, manifest.partition)
    return _partition(manifest.topic, part) + manifest.segment_id.raw + _NO_TAGS


def _partition(topic: str, part: PartitionId) -> bytes:
    return compact_string(topic) + part.topic_id.raw + I32.pack(part.partition) + _NO_TAGS


def _framed(kind: int, *fields: bytes) -> bytes:
    return uvarint(_FRAME) + uvarint(kind) + uvarint(_VERSION) + b"".join(fields)


def metadata_partition(part: PartitionId, partitions: int) -> int:
    """Return the metadata partition for *part*, as Kafka's RemoteLogMetadataTopicPartitioner does. It applies the
    producer's murmur2 hash to Java's hash of the topic id's low half, its high half and the partition."""
    value = 1
    for component in (*reversed(_halves(part.topic_id)), part.partition):
        value = (31 * value + component) & _U32
    return (_murmur2_of(value) & 0x7FFFFFFF) % partitions


def _halves(topic_id: Uuid) -> list[int]:
    """Return Java's `Long.hashCode` of each half of the id."""
    return [(half ^ (half >> 32)) & _U32 for half in _I64_PAIR.unpack(topic_id.raw)]


def _murmur2_of(value: int) -> int:
    """Return Kafka's murmur2 hash of *value* as four big-endian bytes."""
    k = int.from_bytes(value.to_bytes(4, "big"), "little") * _M & _U32
    k = (k ^ (k >> 24)) * _M & _U32
    h = ((_SEED ^ 4) * _M & _U32) ^ k
    h = (h ^ (h >> 13)) * _M & _U32
    return h ^ (h >> 15)
