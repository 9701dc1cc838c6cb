"""The data directories: which are online, why the others are offline, and where new partitions are placed."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import TierdError
from tierd.storage.fs.disk_reserve import WriteRefusal
from tierd.storage.fs.disk_space import DiskSpace, measure_disk_space
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory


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
