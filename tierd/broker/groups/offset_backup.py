"""Periodic backup of committed offsets to the bucket, and their restore after the local disks are lost.

Each backup is a consistent snapshot of all groups. It excludes pending transactional commits.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import Protocol

from tierd.base.bounded_input import LimitExceeded
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import NO_ID, PartitionId
from tierd.broker.common.periodic_backup import ClaimedStore, PeriodicBackup
from tierd.broker.groups.coordinator import GroupCoordinator, OffsetsLog
from tierd.broker.groups.memory_limit import Commits
from tierd.broker.groups.shard import Shard
from tierd.broker.topics.internal_topic_loader import iter_checked_records
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, GroupOffsets, encode_groups
from tierd.remote.status.failures import Failure, Operation
from tierd.wire.offset_records import CommitKey, OffsetCommit, decode_key

log = logging.getLogger(__name__)

MAX_BYTES = 32 * 1024 * 1024
"""Maximum size of a backup file. It is more than the groups can reach within their memory limit."""
_RESTORE_BATCH_OFFSETS = 100


class OffsetBackupStore(ClaimedStore, Protocol):
    """Stores a backup of the committed offsets in the bucket."""

    async def save_groups(self, raw: bytes) -> None: ...


class OffsetBackup(PeriodicBackup):
    """Uploads the offsets every *every_ms* if they have changed. It fails while they are too large."""

    def __init__(
        self,
        coordinator: GroupCoordinator,
        offsets: OffsetsLog,
        tier: OffsetBackupStore,
        every_ms: int,
        list_log_ends: Callable[[], Mapping[PartitionId, int]] = dict,
        list_log_starts: Callable[[], Mapping[PartitionId, int]] = dict,
        sync_wal: Callable[[], Awaitable[TierdError | None]] | None = None,
    ) -> None:
        """A change of the log start offsets also causes an upload, so that a DeleteRecords request is recorded.

        *sync_wal* writes a cut of the write-ahead log. A backup waits for it, so that it is not ahead of the records.
        """
        super().__init__("committed offsets", tier, every_ms)
        self._sync_wal = sync_wal
        self._list_log_ends = list_log_ends
        self._list_log_starts = list_log_starts
        self._exported_starts: Mapping[PartitionId, int] = {}
        self._coordinator = coordinator
        self._offsets = offsets
        self._tier = tier
        self._exported_ends: tuple[int, ...] = ()
        """The log end offsets of `__consumer_offsets` at the last backup."""

    def _to_failure(self, error: TierdError) -> Failure | None:
        if isinstance(error, LimitExceeded):
            return Failure(operation=Operation.GROUP_FILE, error=f"{error}; delete unused consumer groups")
        return None

    async def _export(self) -> None:
        starts = self._list_log_starts()
        if self._end_offsets() == self._exported_ends and starts == self._exported_starts:
            return
        shards = await self._coordinator.load_all()
        ends, snapshot = self._end_offsets(), snapshot_offsets(shards)
        taken_ms = self._coordinator.wall_ms()
        revision = None if self._sync_wal is None else self._coordinator.revision
        groups = to_group_offsets(snapshot)
        raw = await asyncio.to_thread(encode_groups, taken_ms, groups, self._list_log_ends(), starts, revision=revision)
        if self._sync_wal is not None and (wal_error := await self._sync_wal()) is not None:
            raise wal_error
        if len(raw) > MAX_BYTES:
            log.error("committed offsets are too large to back up", extra={"bytes": len(raw)})
            error = f"the offsets take {len(raw)} bytes and the limit is {MAX_BYTES}; delete unused consumer groups"
            self.failure = Failure(operation=Operation.GROUP_FILE, error=error)
        else:
            await self._tier.save_groups(raw)
            self.failure = None
        self._exported_ends = ends
        self._exported_starts = starts

    def _end_offsets(self) -> tuple[int, ...]:
        """Return the log end offsets, which change with every write. May raise TierdError."""
        return tuple(self._offsets.end(index) for index in range(self._offsets.count() or 0))


def snapshot_offsets(shards: Iterable[Shard]) -> list[tuple[str, Commits]]:
    """Copy the current offsets of every group that has any."""
    return [(group, dict(commits)) for shard in shards for group, commits in shard.commits.items() if commits]


def to_group_offsets(snapshot: Iterable[tuple[str, Commits]]) -> Iterator[GroupOffsets]:
    for group, commits in sorted(snapshot, key=lambda item: item[0]):
        yield GroupOffsets(group, tuple(_offset(*tp, commit) for tp, commit in commits.items()))


def _offset(topic: str, partition: int, commit: OffsetCommit) -> GroupOffset:
    return GroupOffset(
        topic,
        None if commit.topic_id == NO_ID else commit.topic_id,
        partition,
        commit.offset,
        commit.leader_epoch,
        commit.metadata,
        commit.commit_ms,
        commit.expire_ms,
    )


@dataclass(slots=True)
class RestoreCounts:
    groups: int = 0
    offsets: int = 0
    clamped: int = 0
    """Offsets lowered to the log end offset, because the records after it were never uploaded."""
    dropped: int = 0
    """Offsets of partitions that no longer exist."""


EndOffsetLookup = Callable[[GroupOffset], int | None]
"""Returns the log end offset of a committed offset's partition, or None if the partition no longer exists."""


async def restore(file: GroupFile, coordinator: GroupCoordinator, end_of: EndOffsetLookup) -> RestoreCounts:
    """Commit the offsets in *file*, before clients connect. Idempotent; may raise TierdError. An offset beyond the log
    end offset is lowered to it, or the group would skip the records that are written next."""
    restored, groups = RestoreCounts(), set[str]()
    for group in file.groups:
        commits: dict[tuple[str, int], OffsetCommit] = {}
        for saved in group.offsets:
            end = end_of(saved)
            if end is None:
                restored.dropped += 1
                continue
            if saved.offset > end:
                restored.clamped += 1
                fields = {"group": group.group, "partition": f"{saved.topic}-{saved.partition}"}
                log.warning("lowered offset %d to %d, because the log ends there", saved.offset, end, extra=fields)
            commits[saved.topic, saved.partition] = _clamped_commit(saved, end)
        if commits:
            _commit_restored(coordinator, await coordinator.shard(group.group), group.group, commits)
        restored.offsets += len(commits)
        groups |= {group.group} if commits else set()
    restored.groups = len(groups)
    return restored


@dataclass(frozen=True, slots=True)
class BackupMerge:
    """Applies a backup to partitions of `__consumer_offsets` that are older than it, before clients connect."""

    coordinator: GroupCoordinator
    offsets: OffsetsLog
    end_of: EndOffsetLookup
    taken_ms: int
    is_same_log: bool
    """Whether the backup comes from this topic or a copy. Only then does it show that an offset was deleted."""

    async def apply(self, index: int, groups: Iterable[GroupOffsets], shared_end: int) -> set[str]:
        """Merge the backup's *groups* into partition *index*, and return those that change. Idempotent.

        The partition's records from *shared_end* on are later than the backup. May raise TierdError.
        """
        shard = await self.coordinator.load(index)
        later = await self._list_keys_from(index, shared_end)
        saved = {CommitKey(group.group, one.topic, one.partition): one for group in groups for one in group.offsets}
        restored: dict[str, dict[tuple[str, int], OffsetCommit]] = {}
        for key, offset in saved.items():
            if key in later or key.group in shard.damaged or (end := self.end_of(offset)) is None:
                continue
            commit = _clamped_commit(offset, end)
            local = shard.commits.get(key.group, {}).get((key.topic, key.partition))
            if local is None or (local.offset != commit.offset and self._is_older(local, commit)):
                restored.setdefault(key.group, {})[key.topic, key.partition] = commit
        for group, commits in restored.items():
            _commit_restored(self.coordinator, shard, group, commits)
        deleted = self._delete_missing(shard, {*saved, *later}) if self.is_same_log else set()
        return {*restored, *deleted}

    def _is_older(self, local: OffsetCommit, saved: OffsetCommit) -> bool:
        """A fenced owner may have accepted commits after its successor's backup."""
        return local.commit_ms <= (self.taken_ms if self.is_same_log else saved.commit_ms)

    def _delete_missing(self, shard: Shard, kept: set[CommitKey]) -> set[str]:
        """Delete the older offsets that are not *kept*, and the groups that have no others. Return their groups."""
        changed = set()
        for group, commits in list(shard.commits.items()):
            older = (CommitKey(group, *tp) for tp, commit in commits.items() if commit.commit_ms <= self.taken_ms)
            if keys := [key for key in older if key not in kept]:
                self.coordinator.delete(shard, keys, [group] if len(keys) == len(commits) else ())
                changed.add(group)
        return changed

    async def _list_keys_from(self, index: int, start: int) -> set[CommitKey]:
        """Return the offsets that the records from *start* on commit or delete."""
        keys: set[CommitKey] = set()
        if self.offsets.end(index) <= start:
            return keys
        where = f"partition {index} of the offsets topic"
        async for chunk in self.offsets.replay(index):
            for header, record in iter_checked_records(chunk, where):
                if record.offset >= start and not header.control and record.key is not None:
                    with suppress(CorruptFile):  # loading the partition has reported it
                        if isinstance(key := decode_key(bytes(record.key), where), CommitKey):
                            keys.add(key)
        return keys


def _clamped_commit(saved: GroupOffset, end: int) -> OffsetCommit:
    commit = to_commit(saved)
    return commit if saved.offset <= end else replace(commit, offset=end, leader_epoch=None)


def to_commit(saved: GroupOffset) -> OffsetCommit:
    return OffsetCommit(
        offset=saved.offset,
        leader_epoch=saved.leader_epoch,
        metadata=saved.metadata,
        commit_ms=saved.commit_ms,
        topic_id=saved.topic_id,
        expire_ms=saved.expire_ms,
    )


def _commit_restored(coordinator: GroupCoordinator, shard: Shard, group: str, commits: Commits) -> None:
    """Commit offsets from a backup. Their retention starts again.

    The backup does not show whether the group had members, which keep old offsets, or whether the clock was slow.
    """
    now_ms = coordinator.wall_ms()
    rows = ((partition, replace(commit, commit_ms=now_ms)) for partition, commit in commits.items())
    while batch := dict(islice(rows, _RESTORE_BATCH_OFFSETS)):
        coordinator.commit(shard, group, batch)
