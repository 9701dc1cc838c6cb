"""Stores the committed offsets in the bucket, in backups and in the write-ahead log, and applies such a backup."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import NamedTuple, Protocol

from tierd.base.bounded_input import LimitExceeded
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import NO_ID, PartitionId
from tierd.broker.common.ports import CutDemands, CutListener
from tierd.broker.common.tasks import ClaimedStore, PeriodicBackup
from tierd.broker.groups.coordinator import GroupCoordinator
from tierd.broker.groups.shard import Commits, Shard
from tierd.broker.topics.internal_topic import InternalTopic, iter_checked_records
from tierd.protocol.offset_records import CommitKey, OffsetCommit, decode_key
from tierd.remote.format.failures import Failure, Operation
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets, encode_groups
from tierd.remote.format.wal.sections import GROUPS, OffsetKey, encode_group_section
from tierd.remote.format.wal.tables import WalSection
from tierd.remote.object_keys import WalPosition

log = logging.getLogger(__name__)

# --- Periodic backup of committed offsets to the bucket.
# Each backup is a consistent snapshot of all groups. It excludes pending transactional commits.
MAX_BYTES = 32 * 1024 * 1024
"""Maximum size of a backup file. It is more than the groups can reach within their memory limit."""


class OffsetBackupStore(ClaimedStore, Protocol):
    """Stores a backup of the committed offsets in the bucket."""

    async def save_groups(self, raw: bytes) -> None: ...


class OffsetBackup(PeriodicBackup):
    """Uploads the offsets every *every_ms* if they have changed. It fails while they are too large."""

    def __init__(
        self,
        coordinator: GroupCoordinator,
        offsets: InternalTopic,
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


# --- Adds the committed group offsets to each cut of the write-ahead log. Event loop thread only.
# The offsets are read at the instant of the cut, so they match its records. The first section has all of them. A later
# one has only the changes since the last *confirmed* cut, so a failed upload loses none. Each section states the
# coordinator's *revision*, a count of changes, and the revision that it builds on, from which a recovery notices a
# missing section (`reader/wal/group_offsets.py`).
_Changes = dict[tuple[int, str], set[tuple[str, int]]]
"""The partitions whose offset has changed, by shard and group."""


class OffsetChanges(CutListener):
    """Create it before the first commit. *list_log_ends* returns those of `__consumer_offsets`."""

    def __init__(
        self,
        coordinator: GroupCoordinator,
        offsets: InternalTopic,
        list_log_ends: Callable[[], Mapping[PartitionId, int]],
    ) -> None:
        self._coordinator = coordinator
        self._offsets = offsets
        self._list_log_ends = list_log_ends
        self._unloadable: list[int] | None = None
        """The shards that `prepare_cut` could not load. None before it has tried."""
        self._new: _Changes = {}
        """The changes after the last cut."""
        self._unconfirmed: _Changes = {}
        """The changes between the last confirmed cut and the last cut."""
        self._cut_revision = 0
        self._confirmed_revision = 0
        self._cut_has_log = False
        """Whether `__consumer_offsets` existed at the last cut."""
        self._has_base = False
        """Whether changes can build on a written section. Nothing keeps those from before `__consumer_offsets`."""
        coordinator.on_offsets_changed = self._add

    def _add(self, shard: Shard, group: str, partitions: Iterable[tuple[str, int]]) -> None:
        self._new.setdefault((shard.index, group), set()).update(partitions)

    async def prepare_cut(self) -> None:
        """Load the shards once. Those of a topic that is created later are empty until they are loaded."""
        if self._unloadable is None:
            indexes = range(self._offsets.count() or 0)
            for index in indexes:
                await self._coordinator.try_load(index)
            self._unloadable = [index for index in indexes if self._coordinator.loaded(index) is None]

    def on_cut(self, *, is_full: bool) -> CutDemands:
        coordinator = self._coordinator
        for key, partitions in self._new.items():
            self._unconfirmed.setdefault(key, set()).update(partitions)
        self._new = {}
        revision = coordinator.revision
        self._cut_revision = revision
        since: int | None = self._confirmed_revision
        commits, deleted = self._read_changes()
        if is_full or not self._has_base:
            shards = map(coordinator.loaded, range(self._offsets.count() or 0))
            commits = snapshot_offsets(filter(None, shards))
            # A section without `since` replaces all offsets, so it must not lack those of an unloadable shard.
            has_all_shards = all(map(coordinator.loaded, self._unloadable or ()))
            if has_all_shards:
                since = None
        is_change = bool(commits) or revision != self._confirmed_revision
        taken_ms = coordinator.wall_ms()
        log_ends = self._list_log_ends()
        self._cut_has_log = bool(log_ends)

        def encode() -> list[WalSection]:
            groups = to_group_offsets(commits)
            data = encode_group_section(taken_ms, groups, log_ends, revision=revision, since=since, deleted=deleted)
            return [WalSection(GROUPS, data, is_change)]

        return CutDemands(encode_sections=encode)

    def _read_changes(self) -> tuple[Collection[tuple[str, Commits]], list[OffsetKey]]:
        """Return the current values of the unconfirmed offsets, and the keys of those that are deleted."""
        commits = []
        deleted: list[OffsetKey] = []
        for (index, group), partitions in self._unconfirmed.items():
            shard = self._coordinator.loaded(index)
            assert shard is not None
            current = shard.commits.get(group, {})
            changed = sorted(partitions)
            commits.append((group, {name: current[name] for name in changed if name in current}))
            deleted += ((group, *name) for name in changed if name not in current)
        return commits, deleted

    def on_confirmed(self, logged_end: Callable[[PartitionId], int], position: WalPosition | None) -> None:
        self._unconfirmed = {}
        self._confirmed_revision = self._cut_revision
        if self._cut_has_log and position is not None:
            self._has_base = True


# --- Applies a backup of committed offsets to `__consumer_offsets`, before clients connect. Event loop thread only.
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
    offsets: InternalTopic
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
    offsets: InternalTopic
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


async def _read_commit_records(offsets: InternalTopic, index: int) -> AsyncIterator[_CommitRecord]:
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
