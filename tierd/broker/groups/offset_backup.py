"""Periodic backup of committed offsets to the bucket. `offset_restore.py` applies one.

Each backup is a consistent snapshot of all groups. It excludes pending transactional commits.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Protocol

from tierd.base.bounded_input import LimitExceeded
from tierd.base.errors import TierdError
from tierd.base.ids import NO_ID, PartitionId
from tierd.broker.common.periodic_backup import ClaimedStore, PeriodicBackup
from tierd.broker.groups.coordinator import GroupCoordinator, OffsetsLog
from tierd.broker.groups.memory_limit import Commits
from tierd.broker.groups.shard import Shard
from tierd.remote.metadata.group_offset_files import GroupOffset, GroupOffsets, encode_groups
from tierd.remote.status.failures import Failure, Operation
from tierd.wire.offset_records import OffsetCommit

log = logging.getLogger(__name__)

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
