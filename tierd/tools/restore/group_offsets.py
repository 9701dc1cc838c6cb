"""Restores consumer group offsets from a backup in the bucket, clamped to the restored logs."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from tierd.base.ids import TopicPartition, Uuid
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, GroupOffsets
from tierd.tiering.metadata.kafka_restore_policy import LoweredOffset, LoweredReason, clamp_offset
from tierd.tools.restore.plan import RestorePlan


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoredOffsets:
    taken_ms: int
    """When the backup was taken."""
    groups: tuple[GroupOffsets, ...]
    """With the names and ids of the restored topics."""
    lowered: Sequence[LoweredOffset]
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
            moved = replace(entry, topic=part.name.topic)
            epoch_starts = {item.epoch: item.start for item in part.epochs}
            restored, change = clamp_offset(group.group, moved, part.log_start, part.log_end, epoch_starts, cut_ms)
            if change is not None and change.reason is LoweredReason.LATER_COMMIT:
                reset.setdefault(group.group, []).append(part.name)
            elif change is not None:
                lowered.append(change)
            kept.append(_to_restored_topic(restored, ids[part.source.topic_id], now_ms))
        if kept:
            groups.append(GroupOffsets(group.group, tuple(kept)))
    return RestoredOffsets(taken_ms=file.taken_ms, groups=tuple(groups), lowered=lowered, dropped=dropped, reset=reset)


def _to_restored_topic(committed: GroupOffset, topic_id: Uuid, now_ms: int) -> GroupOffset:
    return replace(
        committed,
        topic_id=topic_id,
        commit_ms=now_ms,
        expire_ms=None if committed.expire_ms is None else now_ms + max(0, committed.expire_ms - committed.commit_ms),
    )
