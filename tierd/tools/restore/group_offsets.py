"""Restores consumer group offsets from a backup in the bucket, clamped to the restored logs."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from tierd.base.ids import TopicPartition, Uuid
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, GroupOffsets
from tierd.tiering.metadata.offset_clamping import (
    ClampedOffset,
    LoweredOffset,
    LoweredReason,
    UnverifiedCommit,
    clamp_offset,
)
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan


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
