"""Restores group offsets, and writes the partitions in which Kafka's coordinators find them."""

import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from tierd.base.files import Disk, path_exists
from tierd.base.ids import TopicPartition, Uuid
from tierd.protocol.primitives import I16, I32, compact_string, string, uvarint
from tierd.recovery.restore.partition_directory import staging_path
from tierd.recovery.restore.plan import PartitionRestorePlan, RestorePlan
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import parse_header
from tierd.storage.format.file_names import Suffix, partition_directory, segment_file
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs, encode_partition_metadata
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.tiering.snapshots.restore_policy import (
    ClampedOffset,
    LoweredOffset,
    LoweredReason,
    UnverifiedCommit,
    clamp_offset,
)

# --- Writes a one-segment partition from batches that the restore generates, such as consumer group offsets.
_INTERVAL_BYTES = 4096
EPOCH = 0
"""The leader epoch of the generated batches."""


def remove_partitions(disk: Disk, root: Path, names: Iterable[TopicPartition], topic_id: Uuid) -> None:
    """Durably remove what an earlier run has written of these partitions. Raises OSError."""
    for name in names:
        folder = staging_path(root, name, topic_id)
        final = root / partition_directory(name)
        if path_exists(final):
            disk.replace(final, folder)  # so that a crash leaves no partition without some of its files
            disk.fsync_dir(root)
        if path_exists(folder):
            for file in folder.iterdir():
                disk.unlink(file)
            disk.rmdir(folder)


def make_partition(disk: Disk, root: Path, name: TopicPartition, topic_id: Uuid, batches: Sequence[bytes]) -> int:
    """Durably create the partition in *root* from *batches*, which start at offset 0, and return its log end offset.

    A directory from an earlier run is replaced. Raises DiskFull, OSError.
    """
    remove_partitions(disk, root, [name], topic_id)
    folder = staging_path(root, name, topic_id)
    final = root / partition_directory(name)
    builder, end, position = IndexBuilder(0), 0, 0
    for raw in batches:
        header = parse_header(raw)
        builder.note(position, len(raw), header.last_offset, header.max_timestamp_ms, _INTERVAL_BYTES)
        position, end = position + len(raw), header.next_offset
    builder.note_time()
    disk.mkdir(folder)
    for file, content in (
        (segment_file(0, Suffix.LOG), b"".join(batches)),
        (segment_file(0, Suffix.INDEX), builder.offsets.to_bytes()),
        (segment_file(0, Suffix.TIME_INDEX), builder.times.to_bytes()),
        (segment_file(end, Suffix.SNAPSHOT), encode_snapshot([])),
        (file_names.LEADER_EPOCH_CHECKPOINT, encode_epochs([EpochEntry(EPOCH, 0)])),
        (file_names.PARTITION_METADATA, encode_partition_metadata(topic_id)),
    ):
        disk.write_new(folder / file, content)
        disk.fsync_file(folder / file)
    disk.fsync_dir(folder)
    disk.replace(folder, final)
    disk.fsync_dir(root)
    return end


# --- Encodes the records from which Kafka 4.1 and later load share groups. No I/O.
# A start offset is a snapshot in `__share_group_state`. The group's records in `__consumer_offsets` must list its
# partition as initialized, or the first member would initialize it again.
SHARE_STATE_TOPIC = "__share_group_state"
SHARE_STATE_PARTITIONS = 50
"""Kafka's default. A broker uses the partition count of the existing topic."""

_SHARE_SNAPSHOT, _GROUP_METADATA, _PARTITION_METADATA = 0, 11, 15
_VERSION = I16.pack(0)
_GROUP_EPOCH = 1
_GROUP_FIELDS = struct.Struct(">iq")  # epoch, hash of the subscribed topics
_SNAPSHOT_FIELDS = struct.Struct(">iiiqqq")  # snapshot, state and leader epoch, start offset, creation and write time
_EMPTY_ARRAY = uvarint(1)
_NO_TAGS = b"\0"
_NOTHING_DELIVERED = uvarint(1) + uvarint(0) + uvarint(I32.size) + I32.pack(0)
"""The tagged field DeliveryCompleteCount, without which Kafka reports no lag."""


class CoordinatorRecord(NamedTuple):
    coordinator_key: str
    """Its hash selects the partition."""
    key: bytes
    value: bytes


def encode_group_records(group: GroupOffsets) -> Iterator[CoordinatorRecord]:
    """Yield the records for `__consumer_offsets`. *group* has all of the group's start offsets, with topic ids."""
    partitions: dict[tuple[Uuid, str], list[bytes]] = defaultdict(list)
    for entry in group.offsets:
        assert entry.topic_id is not None
        partitions[entry.topic_id, entry.topic].append(I32.pack(entry.partition))
    topics = [key.raw + compact_string(name) + _array(rows) + _NO_TAGS for (key, name), rows in partitions.items()]
    values = {
        _GROUP_METADATA: _GROUP_FIELDS.pack(_GROUP_EPOCH, 0),
        _PARTITION_METADATA: _EMPTY_ARRAY + _array(topics) + _EMPTY_ARRAY,  # initializing, initialized, deleting
    }
    for kind, fields in values.items():
        yield CoordinatorRecord(group.group, I16.pack(kind) + string(group.group), _VERSION + fields + _NO_TAGS)


def encode_state_records(group: GroupOffsets) -> Iterator[CoordinatorRecord]:
    """Yield the records for `__share_group_state`. Every record from a start offset on is delivered again."""
    for entry in group.offsets:
        assert entry.topic_id is not None
        key = I16.pack(_SHARE_SNAPSHOT) + string(group.group) + entry.topic_id.raw + I32.pack(entry.partition)
        fields = _SNAPSHOT_FIELDS.pack(0, _GROUP_EPOCH, 0, entry.offset, entry.commit_ms, entry.commit_ms)
        value = _VERSION + fields + _EMPTY_ARRAY + _NOTHING_DELIVERED
        yield CoordinatorRecord(f"{group.group}:{entry.topic_id}:{entry.partition}", key, value)


def _array(items: list[bytes]) -> bytes:
    return uvarint(len(items) + 1) + b"".join(items)


# --- Restores consumer group offsets from a backup in the bucket, clamped to the restored logs.
@dataclass(frozen=True, slots=True, kw_only=True)
class RestoredOffsets:
    taken_ms: int
    """When the backup was taken."""
    groups: tuple[GroupOffsets, ...]
    """With the names and ids of the restored topics."""
    lowered: Sequence[LoweredOffset]
    unverified: Sequence[UnverifiedCommit]
    dropped: int
    """The number of offsets for partitions that are not restored."""
    reset: Mapping[str, Sequence[TopicPartition]]
    """By group, the partitions whose offset became the log start offset because it was committed after the cut."""

    @property
    def offsets(self) -> int:
        return sum(len(group.offsets) for group in self.groups)


def clamp_offsets(
    file: GroupFile, plan: RestorePlan, ids: Mapping[Uuid, Uuid], now_ms: int, cut_ms: int | None = None
) -> RestoredOffsets:
    """Map the offsets in *file* to the restored partitions. *ids* maps source topic ids to restored ones. The commit
    time becomes *now_ms*, so that the offsets do not expire before the group can reconnect."""
    by_id = {(entry.source.topic_id, entry.name.partition): entry for entry in plan.partitions}
    by_name = {(entry.name.topic, entry.name.partition): entry for entry in plan.partitions}
    groups, lowered, dropped = list[GroupOffsets](), list[LoweredOffset](), 0
    unverified: list[UnverifiedCommit] = []
    reset: dict[str, list[TopicPartition]] = {}
    for group in file.groups:
        kept = []
        for entry in group.offsets:
            part = by_name.get((entry.topic, entry.partition))
            if entry.topic_id is not None:
                part = by_id.get((entry.topic_id, entry.partition))
            if part is None:
                dropped += 1
                continue
            clamped = clamp_to_partition(group.group, entry, part, cut_ms)
            if clamped.lowered is not None and clamped.lowered.reason is LoweredReason.LATER_COMMIT:
                reset.setdefault(group.group, []).append(part.name)
            elif clamped.lowered is not None:
                lowered.append(clamped.lowered)
            if clamped.unverified is not None:
                unverified.append(clamped.unverified)
            kept.append(_to_restored_topic(clamped.entry, ids[part.source.topic_id], now_ms))
        if kept:
            groups.append(GroupOffsets(group.group, tuple(kept)))
    return RestoredOffsets(
        taken_ms=file.taken_ms,
        groups=tuple(groups),
        lowered=lowered,
        unverified=unverified,
        dropped=dropped,
        reset=reset,
    )


def clamp_to_partition(group: str, entry: GroupOffset, plan: PartitionRestorePlan, cut_ms: int | None) -> ClampedOffset:
    """Apply `clamp_offset` to the planned log. The result has the restored topic's name."""
    renamed = replace(entry, topic=plan.name.topic)
    epoch_starts = {item.epoch: item.start for item in plan.epochs}
    return clamp_offset(group, renamed, plan.log_start, plan.log_end, epoch_starts, cut_ms)


def _to_restored_topic(committed: GroupOffset, topic_id: Uuid, now_ms: int) -> GroupOffset:
    return replace(
        committed,
        topic_id=topic_id,
        commit_ms=now_ms,
        expire_ms=None if committed.expire_ms is None else now_ms + max(0, committed.expire_ms - committed.commit_ms),
    )
