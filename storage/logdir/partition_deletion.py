"""Deletion of partition directories: they get a `-delete` name at once and are removed after a delay."""

import threading
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import DiskFull
from tierd.base.files import is_directory, path_exists
from tierd.base.ids import TopicPartition
from tierd.storage.format import file_names


@dataclass(frozen=True, slots=True)
class PendingDeletion:
    """A partition directory to delete, with its current name and the delay before its files are removed."""

    partition: TopicPartition
    folder: str
    delay_ms: int


class PartitionDeleter:
    """Deletes the partition directories of one data directory. Usable from any thread."""

    def __init__(self, path: Path, disk: Disk, clock: Clock) -> None:
        self._path = path
        self._disk = disk
        self._clock = clock
        self._waiting: deque[tuple[int, Path]] = deque()
        self._purging = threading.Lock()

    def found(self, directory: Path) -> None:
        """Queue a `-delete` directory left by an earlier run."""
        self._waiting.append((0, directory))

    def doom(self, leaving: PendingDeletion) -> None:
        """Durably rename the directory of *leaving* and queue it for `purge`. Raises DiskFull, OSError."""
        self._rename(leaving)
        self._disk.fsync_dir(self._path)

    def doom_all(self, leaving: Iterable[PendingDeletion]) -> dict[TopicPartition, DiskFull | OSError]:
        """Like `doom` for many directories with one fsync. Return the errors of those not durably renamed."""
        failed: dict[TopicPartition, DiskFull | OSError] = {}
        renamed = []
        for deletion in leaving:
            try:
                self._rename(deletion)
            except (DiskFull, OSError) as error:
                failed[deletion.partition] = error
            else:
                renamed.append(deletion.partition)
        try:
            self._disk.fsync_dir(self._path)
        except (DiskFull, OSError) as error:
            failed |= dict.fromkeys(renamed, error)
        return failed

    def _rename(self, leaving: PendingDeletion) -> None:
        target = self._path / file_names.marked_directory(leaving.partition, uuid4(), file_names.DirectoryMark.DELETE)
        self._disk.replace(self._path / leaving.folder, target)
        self._waiting.append((self._clock.monotonic_ms() + leaving.delay_ms, target))

    def purge(self, *, without_delay: bool = False) -> int:
        """Remove the directories whose delay has passed, and return the number of files."""
        count = 0
        now_ms = self._clock.monotonic_ms()
        with self._purging:
            for _ in range(len(self._waiting)):
                due_ms, directory = self._waiting.popleft()
                if due_ms > now_ms and not without_delay:
                    self._waiting.append((due_ms, directory))
                elif path_exists(directory):
                    count += self._remove(directory)
        return count

    def purge_topic(self, topic: str, is_selected: Callable[[Path], bool] = lambda _: True) -> None:
        """Durably remove the topic's selected `-delete` directories now. Raises OSError."""
        with self._purging:
            for directory in list(self._path.iterdir()):
                marked = file_names.parse_marked_directory_of(directory.name, topic)
                if marked is not None and marked.mark is file_names.DirectoryMark.DELETE and is_selected(directory):
                    self._remove(directory)
            self._disk.fsync_dir(self._path)

    def _remove(self, directory: Path) -> int:
        """Delete *directory* and return the number of files removed. Unexpected subdirectories are deleted recursively,
        because a failed unlink would take the data directory offline."""
        count = 0
        for path in list(directory.iterdir()):
            if is_directory(path) and not path.is_symlink():
                count += self._remove(path)
            else:
                self._disk.unlink(path)
                count += 1
        self._disk.rmdir(directory)
        return count
