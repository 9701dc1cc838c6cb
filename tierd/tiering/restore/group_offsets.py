"""Restores consumer group offsets from a backup in the bucket, clamped to the restored log end offsets."""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.errors import NotFound
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, GroupOffsets, parse_groups
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.object_keys import Series
from tierd.remote.store_factory import Bucket
from tierd.tiering.metadata.group_and_acl_backups import list_files
from tierd.tiering.restore.plan import PartitionPlan, RestorePlan

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoredOffsets:
    taken_ms: int
    """When the backup was taken."""
    groups: tuple[GroupOffsets, ...]
    """With the names and ids of the restored topics."""
    lowered: int
    """The number of offsets that were after the restored log end offset and were reset to it."""
    dropped: int
    """The number of offsets for partitions that are not restored."""

    @property
    def offsets(self) -> int:
        return sum(len(group.offsets) for group in self.groups)


def find_offsets_backup(bucket: Bucket, until_ms: int | None) -> GroupFile | None:
    """Return the newest backup taken by *until_ms*, or else the oldest one, whose later commits will be clamped. Return
    None if the bucket has no valid backup. Raises NewerFormat, RemoteUnavailable."""
    last = None
    for file in _files(bucket):
        last = file
        if until_ms is None or file.taken_ms <= until_ms:
            break
    return last


def _files(bucket: Bucket) -> Iterator[GroupFile]:
    """Yield the valid backups, newest first."""
    for written in reversed(list_files(bucket, Series.GROUPS)):
        key = bucket.keys.numbered(Series.GROUPS, written.epoch, written.sequence)
        try:
            yield parse_groups(bucket.store.get(key), key)
        except NotFound:
            continue
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.warning("skipping a corrupt group offsets backup: %s", error)


def clamp_offsets(file: GroupFile, plan: RestorePlan, ids: Mapping[Uuid, Uuid], now_ms: int) -> RestoredOffsets:
    """Map the offsets in *file* to the restored partitions. *ids* maps source topic ids to restored ones. The commit
    time becomes *now_ms*, so that the offsets do not expire before the group can reconnect."""
    by_id = {(entry.source.topic_id, entry.name.partition): entry for entry in plan.partitions}
    by_name = {(entry.name.topic, entry.name.partition): entry for entry in plan.partitions}
    groups, lowered, dropped = list[GroupOffsets](), 0, 0
    for group in file.groups:
        kept = []
        for entry in group.offsets:
            part = by_name.get((entry.topic, entry.partition))
            if entry.topic_id is not None:
                part = by_id.get((entry.topic_id, entry.partition))
            if part is None:
                dropped += 1
                continue
            kept.append(_clamped(entry, part, ids[part.source.topic_id], now_ms))
            lowered += entry.offset > part.log_end
        if kept:
            groups.append(GroupOffsets(group.group, tuple(kept)))
    return RestoredOffsets(taken_ms=file.taken_ms, groups=tuple(groups), lowered=lowered, dropped=dropped)


def _clamped(committed: GroupOffset, part: PartitionPlan, topic_id: Uuid, now_ms: int) -> GroupOffset:
    is_past_end = committed.offset > part.log_end
    return replace(
        committed,
        topic=part.name.topic,
        topic_id=topic_id,
        offset=min(committed.offset, part.log_end),
        leader_epoch=None if is_past_end else committed.leader_epoch,
        commit_ms=now_ms,
        expire_ms=None if committed.expire_ms is None else now_ms + max(0, committed.expire_ms - committed.commit_ms),
    )
