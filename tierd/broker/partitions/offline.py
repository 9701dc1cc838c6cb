"""Tracks the partitions that are unavailable because their data directory is offline.

The topic database (the registry) stores the data directory of every partition. If a directory cannot be opened at
startup, its partitions are therefore reported as offline instead of being recreated empty.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from tierd.base.ids import PartitionId
from tierd.broker.partitions.data_dirs import DataDir, DataDirs, OfflinePartition
from tierd.broker.partitions.move_recovery import check_duplicate_partitions, recover_interrupted_moves
from tierd.broker.partitions.registry import Registry
from tierd.storage.log.log import Log

log = logging.getLogger(__name__)

NO_DIRECTORY = ""
"""The placement of partitions whose directory was declared lost. They are recreated at startup."""


class OfflinePartitions:
    """The set of offline partitions. Event loop thread only, except for the callback that `watch` installs."""

    def __init__(self, registry: Registry, data_dirs: DataDirs) -> None:
        self._registry = registry
        self._data_dirs = data_dirs
        self._offline: dict[PartitionId, OfflinePartition] = {}
        self._placements: dict[PartitionId, str] = {}
        self._hidden: dict[PartitionId, DataDir] = {}
        self.unfinished: list[tuple[PartitionId, DataDir]] = []
        """The partition and target of each move to restart. Set by `recover_moves`."""

    def __iter__(self) -> Iterator[tuple[PartitionId, OfflinePartition]]:
        return iter(list(self._offline.items()))

    def get(self, part: PartitionId) -> OfflinePartition | None:
        return self._offline.get(part)

    def add(self, part: PartitionId, data_dir: DataDir | None, log: Log | None) -> OfflinePartition:
        found = self._offline[part] = OfflinePartition(data_dir, log)
        return found

    def forget(self, part: PartitionId) -> None:
        """Stop tracking an offline partition whose topic was deleted. The next startup that finds its files removes
        them."""
        self._offline.pop(part, None)

    def recover_moves(self) -> None:
        """Finish or undo interrupted moves. Raise OSError, or StartRefused if a partition is in two directories."""
        recovery = recover_interrupted_moves(self._registry, self._data_dirs)
        self._hidden, self.unfinished = recovery.hidden, recovery.to_restart
        check_duplicate_partitions(self._data_dirs)
        self._placements = self._registry.placements()

    def is_authoritative(self, part: PartitionId) -> bool:
        """Return False for a copy that may be stale because the other copy is in an offline directory."""
        return part not in self._hidden

    def find_offline(self, part: PartitionId) -> OfflinePartition | None:
        """Register a partition that was not found as offline, if it is or may be in an offline directory."""
        data_dir, is_offline = self._locate(part)
        return self.add(part, data_dir, None) if is_offline else None

    def _locate(self, part: PartitionId) -> tuple[DataDir | None, bool]:
        if part in self._hidden:
            return self._hidden[part], True
        offline: Sequence[DataDir] = self._data_dirs.offline
        if part in self._placements:
            data_dir = self._data_dirs.by_id(self._placements[part])
            if data_dir is not None:
                return data_dir, not data_dir.online
            offline = [other for other in offline if other.id is None]
        return (offline[0] if len(offline) == 1 else None), bool(offline)

    def has_placement(self, part: PartitionId) -> bool:
        """Return whether the partition has had a directory. Otherwise its creation was interrupted."""
        return part in self._placements

    def is_lost(self, part: PartitionId, *, tiered: bool) -> bool:
        """Return whether a missing partition must be recreated: its directory was declared lost, or it is *tiered* and
        has vanished from an online directory. The bucket then determines its next offset."""
        placement = self._placements.get(part)
        if tiered and placement is not None and placement != NO_DIRECTORY:
            log.error("partition directory is missing", extra={"partition": str(part), "directory": placement})
        return placement == NO_DIRECTORY or (tiered and placement is not None)

    def save_placements(self, parts: Iterable[tuple[PartitionId, Log]]) -> None:
        """Record the data directory of each partition in the registry, and remove the entries that no longer apply."""
        current = {part: self._data_dirs.of(found).id or "" for part, found in parts}
        self._registry.place({part: dir_id for part, dir_id in current.items() if self._placements.get(part) != dir_id})
        lost = [part for part in self._placements if part not in current and part not in self._offline]
        self._registry.unplace(part for part in lost if self._is_online(self._placements[part]))
        self._placements = {}

    def _is_online(self, directory_id: str) -> bool:
        data_dir = self._data_dirs.by_id(directory_id)
        return data_dir is not None and data_dir.online

    def watch(self, call: Callable[[Callable[[], None]], Any], failed: Callable[[DataDir], None]) -> None:
        """Call *failed* on the event loop for every directory that has failed or fails later. *call* schedules a
        function on the loop from any thread."""
        for data_dir in self._data_dirs:
            if data_dir.directory is None:
                continue
            health = data_dir.directory.health
            health.on_failure = partial(call, partial(failed, data_dir))
            if health.reason is not None:
                failed(data_dir)

    def unwatch(self) -> None:
        """Remove the callbacks before the event loop closes."""
        for data_dir in self._data_dirs:
            if data_dir.directory is not None:
                data_dir.directory.health.on_failure = None
