"""Applies a backup of committed offsets to `__consumer_offsets`, before clients connect. Event loop thread only."""

import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.broker.groups.coordinator import GroupCoordinator, OffsetsLog
from tierd.broker.groups.memory_limit import Commits
from tierd.broker.groups.shard import Shard
from tierd.broker.topics.internal_topic_loader import iter_checked_records
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, GroupOffsets
from tierd.wire.offset_records import CommitKey, OffsetCommit, decode_key

log = logging.getLogger(__name__)

_RESTORE_BATCH_OFFSETS = 100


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
            commits[saved.topic, saved.partition] = _clamp(to_commit(saved), end)
        if commits:
            _commit_restored(coordinator, await coordinator.shard(group.group), group.group, commits)
        restored.offsets += len(commits)
        groups |= {group.group} if commits else set()
    restored.groups = len(groups)
    return restored


def lower_offsets(coordinator: GroupCoordinator, shard: Shard, ends: Mapping[tuple[str, int], int]) -> set[str]:
    """Lower the offsets that are beyond the *ends* of their logs, and return their groups. May raise TierdError."""
    changed = set()
    for group, commits in list(shard.commits.items()):
        beyond = [name for name, commit in commits.items() if name in ends and commit.offset > ends[name]]
        if beyond:
            _commit_restored(coordinator, shard, group, {name: _clamp(commits[name], ends[name]) for name in beyond})
            changed.add(group)
    return changed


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
        saved = _index_by_key(groups)
        restored: dict[str, dict[tuple[str, int], OffsetCommit]] = {}
        for key, offset in saved.items():
            if key in later or key.group in shard.damaged or (end := self.end_of(offset)) is None:
                continue
            commit = _clamp(to_commit(offset), end)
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
        if self.offsets.end(index) <= start:
            return set()
        return {record.key async for record in _read_commit_records(self.offsets, index) if record.offset >= start}


@dataclass(frozen=True, slots=True)
class TransactionalReset:
    """Resets the groups of producers whose records were discarded to a backup, so that they repeat that input."""

    coordinator: GroupCoordinator
    offsets: OffsetsLog
    end_of: EndOffsetLookup
    producer_ids: Collection[int]

    async def apply(self, index: int, groups: Iterable[GroupOffsets]) -> set[str]:
        """Reset the offsets that transactions have committed in partition *index* to the backup's *groups*.

        Return the groups for which the producers have committed. Idempotent; may raise TierdError.
        """
        shard = await self.coordinator.load(index)
        affected = set()
        is_transactional: dict[CommitKey, bool] = {}
        async for record in _read_commit_records(self.offsets, index):
            is_transactional[record.key] = record.producer_id is not None
            if record.producer_id in self.producer_ids:
                affected.add(record.key.group)
        saved = _index_by_key(groups)
        for key in is_transactional:
            if is_transactional[key] and key.group in affected and key.group not in shard.damaged:
                self._reset(shard, key, saved.get(key))
        return affected

    def _reset(self, shard: Shard, key: CommitKey, saved: GroupOffset | None) -> None:
        """The new record also overrides the offset of a transaction that is still open."""
        end = None if saved is None else self.end_of(saved)
        wanted = None if saved is None or end is None else _clamp(to_commit(saved), end)
        local = shard.commits.get(key.group, {}).get((key.topic, key.partition))
        old_offset = None if local is None else local.offset
        new_offset = None if wanted is None else wanted.offset
        if old_offset == new_offset and key not in shard.pending:
            return
        fields = {"group": key.group, "partition": f"{key.topic}-{key.partition}", "from": old_offset, "to": new_offset}
        log.warning("resetting an offset whose transaction may have been discarded", extra=fields)
        if wanted is None:
            self.coordinator.delete(shard, [key])
        else:
            _commit_restored(self.coordinator, shard, key.group, {(key.topic, key.partition): wanted})


class _CommitRecord(NamedTuple):
    """A record of `__consumer_offsets` that commits or deletes an offset."""

    key: CommitKey
    offset: int
    producer_id: int | None
    """None outside a transaction."""


async def _read_commit_records(offsets: OffsetsLog, index: int) -> AsyncIterator[_CommitRecord]:
    where = f"partition {index} of the offsets topic"
    async for chunk in offsets.replay(index):
        for header, record in iter_checked_records(chunk, where):
            if header.control or record.key is None:
                continue
            try:
                key = decode_key(bytes(record.key), where)
            except CorruptFile:  # loading the partition has reported it
                continue
            if isinstance(key, CommitKey):
                yield _CommitRecord(key, record.offset, header.producer_id if header.transactional else None)


def _index_by_key(groups: Iterable[GroupOffsets]) -> dict[CommitKey, GroupOffset]:
    return {CommitKey(group.group, one.topic, one.partition): one for group in groups for one in group.offsets}


def _clamp(commit: OffsetCommit, end: int) -> OffsetCommit:
    return commit if commit.offset <= end else replace(commit, offset=end, leader_epoch=None)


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
