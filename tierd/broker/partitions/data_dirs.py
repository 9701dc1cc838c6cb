"""The data directories: which are online, why the others are offline, and where new partitions are placed."""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from tierd.base.errors import StartRefused, TierdError
from tierd.base.ids import PartitionId, TopicPartition
from tierd.broker.partitions.registry import MoveRow, Registry
from tierd.storage.format import file_names
from tierd.storage.fs.disk_space import DiskSpace, WriteRefusal, measure_disk_space
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory

log = logging.getLogger(__name__)

# --- Tracks the partitions that are unavailable because their data directory is offline.
# The topic database (the registry) stores the data directory of every partition. If a directory cannot be opened at
# startup, its partitions are therefore reported as offline instead of being recreated empty.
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
        """The authoritative, offline directory of each partition whose other copy may be stale, and is not served."""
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
        for row in self._registry.moves():
            source, target = self._data_dirs.by_id(row.source), self._data_dirs.by_id(row.target)
            if source is None or target is None:
                log.warning("dropping a move whose data directory is no longer configured", extra={"move": str(row)})
                self._registry.end_move(row.part)
            else:
                self._recover_move(row, source, target)
        check_duplicate_partitions(self._data_dirs)
        self._placements = self._registry.placements()

    def _recover_move(self, row: MoveRow, source: DataDir, target: DataDir) -> None:
        """Keep only the authoritative copy: the source, until `swapped` is set and the target's copy is renamed."""
        in_source, in_target = _find(source, row.part), _find(target, row.part)
        log.info("recovering a move", extra={"partition": row.folder, "from": source.path, "to": target.path})
        both_online = source.online and target.online
        if row.swapped and (in_target is not None or not target.online):
            self._keep_only(row.part, target, source, in_source)
        elif source.online and in_source is None and in_target is not None:
            log.warning("the source of a move is missing; using the target copy", extra={"partition": in_target})
        else:
            self._keep_only(row.part, source, target, in_target)
            if both_online and target.directory is not None:
                target.directory.discard(_name(row), row.folder)
                if in_source is not None:
                    self.unfinished.append((row.part, target))
        if both_online:
            self._registry.end_move(row.part)

    def _keep_only(self, part: PartitionId, kept: DataDir, other: DataDir, copy: TopicPartition | None) -> None:
        """Delete the *copy* in *other*. If the directory *kept* is offline, mark the partition offline instead."""
        if not kept.online:
            self._hidden[part] = kept
        elif copy is not None and other.directory is not None:
            log.warning("deleting the stale copy of a move", extra={"partition": copy, "in": other.path})
            other.directory.remove(copy)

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


def _find(data_dir: DataDir, part: PartitionId) -> TopicPartition | None:
    if data_dir.directory is None or not data_dir.online:
        return None
    for name, found in data_dir.directory.logs.items():
        if name.partition == part.partition and found.topic_id == part.topic_id:
            return name
    return None


def _name(row: MoveRow) -> TopicPartition:
    found = file_names.parse_marked_directory(row.folder)
    assert found is not None
    return TopicPartition(found.topic, found.partition)


def check_duplicate_partitions(data_dirs: DataDirs) -> None:
    """Raise StartRefused if a partition exists in two data directories, because either copy could be the valid one."""
    found: dict[TopicPartition, DataDir] = {}
    for data_dir in data_dirs:
        for name in data_dir.directory.logs if data_dir.directory is not None and data_dir.online else ():
            if name in found:
                raise StartRefused(f"{name} is in {found[name].path} and in {data_dir.path}; move the stale copy away")
            found[name] = data_dir


# --- The state of each directory, and the placement of new partitions.
@dataclass(frozen=True, slots=True)
class LowSpace:
    """The last scan of a directory that is low on space or inodes (see `maintenance/space_keeper.py`)."""

    space: DiskSpace
    pending_bytes: int
    """The size of the closed segments that uploads and evictions will free."""
    pending_segments: int


@dataclass(slots=True, eq=False)
class DataDir:
    """One configured data directory. Once offline, it stays offline until a restart."""

    path: Path
    """Absolute."""
    directory: LogDirectory | None
    """None if it could not be opened at startup."""
    id: str | None
    """Its directory.id; None if unknown."""
    reason: str | None = None
    """Why it is offline; None while it is online."""
    moving_in: int = 0
    """Partitions being moved here. As in Kafka, they count when a new partition is placed."""
    low_space: LowSpace | None = None
    """Set while tierd frees space here."""

    @property
    def online(self) -> bool:
        """False as soon as the disk has failed, even before the event loop has taken its partitions offline."""
        return self.directory is not None and self.reason is None and self.directory.health.reason is None

    def space(self) -> tuple[int, int] | None:
        """Return the total and available bytes of the file system; None if it is offline or they are unknown."""
        space = self.measure()
        return None if space is None else space.reported_bytes

    def measure(self) -> DiskSpace | None:
        """Return None if the directory is offline or statvfs fails."""
        if not self.online:
            return None
        try:
            return measure_disk_space(self.path)
        except OSError as error:
            assert self.directory is not None
            self.directory.health.note(error)
            return None

    def find_refusal(self) -> WriteRefusal | None:
        """Return why the directory refuses writes although it is online, or None."""
        if self.directory is None or not self.online:
            return None
        try:
            return self.directory.context.reserve.find_refusal()
        except OSError:
            return None  # The error has taken the directory offline.


def unusable_data_dir(path: Path, directory_id: str | None, reason: str) -> DataDir:
    """Return the entry for a directory that could not be opened."""
    return DataDir(path.absolute(), None, directory_id, reason)


class DataDirs:
    """All data directories, in configuration order. Event loop thread only."""

    def __init__(self, directories: Iterable[LogDirectory], missing: Iterable[DataDir] = ()) -> None:
        opened = [
            DataDir(directory.path.absolute(), directory, str(directory.directory_id), directory.health.reason)
            for directory in directories
        ]
        self._data_dirs = (*opened, *missing)
        self._by_path = {data_dir.path: data_dir for data_dir in self._data_dirs}
        self._by_id = {data_dir.id: data_dir for data_dir in self._data_dirs if data_dir.id is not None}

    def __iter__(self) -> Iterator[DataDir]:
        return iter(self._data_dirs)

    @property
    def online(self) -> tuple[LogDirectory, ...]:
        return tuple(
            data_dir.directory for data_dir in self._data_dirs if data_dir.directory is not None and data_dir.online
        )

    @property
    def offline(self) -> tuple[DataDir, ...]:
        return tuple(data_dir for data_dir in self._data_dirs if not data_dir.online)

    def of(self, log: Log) -> DataDir:
        """Return the data directory that contains *log*."""
        return self._by_path[log.directory.parent.absolute()]

    def at(self, path: Path) -> DataDir | None:
        return self._by_path.get(path)

    def by_id(self, directory_id: str) -> DataDir | None:
        return self._by_id.get(directory_id)

    def emptiest_first(self, count: int = 1) -> Iterator[list[DataDir]]:
        """Yield the online directories in order of their partition count, once for each of *count* new partitions."""
        counts = {data_dir: _partition_count(data_dir) for data_dir in self._data_dirs if data_dir.online}
        for _ in range(count):
            order = sorted(counts, key=counts.__getitem__)
            yield order
            if order:
                counts[order[0]] += 1


def _partition_count(data_dir: DataDir) -> int:
    assert data_dir.directory is not None
    return len(data_dir.directory.logs) + data_dir.moving_in


@dataclass(frozen=True, slots=True)
class OfflinePartition:
    """A partition that is unavailable because its data directory is offline."""

    data_dir: DataDir | None
    """None if the partition was not found and it is unknown which offline directory has it."""
    log: Log | None
    """The log as it was when it went offline; None if it has not been opened since startup."""

    @property
    def reason(self) -> str:
        """The cause, for a message that has already said that the partition is offline."""
        if self.data_dir is None:
            return "not found; a data directory is unavailable"
        return f"data directory {self.data_dir.path} is unavailable: {self.data_dir.reason}"


class NoDirectoryLeft(TierdError):
    """All data directories are offline. The daemon exits; a restart checks the disks again."""

    def __init__(self, data_dirs: Iterable[DataDir]) -> None:
        reasons = "; ".join(f"{data_dir.path} is offline: {data_dir.reason}" for data_dir in data_dirs)
        super().__init__(f"no data directory is online: {reasons}; repair the disks and restart tierd")
