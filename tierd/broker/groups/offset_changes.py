"""Adds the committed group offsets to each cut of the write-ahead log. Event loop thread only.

The offsets are read at the instant of the cut, so they match its records. The first section has all of them. A later
one has only the changes since the last *confirmed* cut, so a failed upload loses none. Each section states the
coordinator's *revision*, a count of changes, and the revision that it builds on, from which a recovery notices a
missing section (`archive/wal/group_offsets.py`).
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress

from tierd.base.ids import PartitionId
from tierd.broker.common.cut_listener import CutDemands, CutListener
from tierd.broker.groups.coordinator import GroupCoordinator, OffsetsLog
from tierd.broker.groups.errors import CoordinatorNotAvailable
from tierd.broker.groups.memory_limit import Commits
from tierd.broker.groups.offset_backup import snapshot_offsets, to_group_offsets
from tierd.broker.groups.shard import Shard
from tierd.remote.object_keys import WalPosition
from tierd.remote.wal.cut import WalSection
from tierd.remote.wal.group_section import GROUPS, OffsetKey, encode_group_section

_Changes = dict[tuple[int, str], set[tuple[str, int]]]
"""The partitions whose offset has changed, by shard and group."""


class OffsetChanges(CutListener):
    """Create it before the first commit. *list_log_ends* returns those of `__consumer_offsets`."""

    def __init__(
        self, coordinator: GroupCoordinator, offsets: OffsetsLog, list_log_ends: Callable[[], Mapping[PartitionId, int]]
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
                with suppress(CoordinatorNotAvailable):
                    await self._coordinator.load(index)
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
