"""The quarantine: the `set-aside` directory, which keeps files and bytes that were removed from a log. Recovery
truncates nothing that it has not copied here first."""

import errno
import os
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.errors import DiskFull
from tierd.base.files import Disk, path_exists, write_atomically
from tierd.base.ids import TopicPartition, Uuid
from tierd.storage.format.file_names import partition_directory
from tierd.storage.fs.disk_failure import DirectoryHealth
from tierd.storage.fs.disk_space import DiskReserve
from tierd.storage.fs.fd_cache import FdCache
from tierd.storage.fs.posix_disk import make_directory
from tierd.storage.segment.index_cache import IndexCache
from tierd.storage.segment.index_rebuild import RebuiltIndexes, RepairQueue
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import DelayedFileDeleter
from tierd.storage.state.offset_gaps import GapFile
from tierd.storage.state.segment_inventory import TxnIndexInventory

TXN_INVENTORY_DIRECTORY = "txnindexes"
"""The name of the inventory directory, a sibling of the quarantine directory."""
_CHUNK_BYTES = 1024 * 1024


class Quarantine:
    """The directory that keeps damaged files and truncated bytes for the operator.

    *root* has one subdirectory per partition. File names show the origin of the bytes. Thread-safe.
    """

    def __init__(self, root: Path, disk: Disk) -> None:
        self._root = root
        self._disk = disk
        self._lock = threading.Lock()
        self.count = 0
        """The number of files quarantined since startup."""

    def cut(
        self, tp: TopicPartition, path: Path, position: int, size_bytes: int, name: str | None = None
    ) -> Path | None:
        """Durably copy bytes [position, size_bytes) of *path*, under its name or *name*. Return None if they are all
        zeros."""
        with path.open("rb") as source:
            if _only_zeros(source.fileno(), position, size_bytes):
                return None
            return self._copy(tp, f"{name or path.name}.{position}-{size_bytes}", source.fileno(), position, size_bytes)

    def copy(self, tp: TopicPartition, path: Path, start: int, stop: int, name: str) -> Path:
        """Durably copy bytes [start, stop) of *path* to *name*, with a number appended if the name is taken."""
        with path.open("rb") as source:
            return self._copy(tp, name, source.fileno(), start, stop)

    def holds(self, path: Path) -> bool:
        """Return whether *path* contains any non-zero byte. Raises OSError."""
        with path.open("rb") as source:
            return not _only_zeros(source.fileno(), 0, path.stat().st_size)

    def move(self, tp: TopicPartition, path: Path) -> Path:
        """Move the file *path* into quarantine."""
        folder = self._folder(tp)
        target = _unused_path(folder, path.name)
        try:
            self._disk.replace(path, target)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            target = self.copy(tp, path, 0, path.stat().st_size, path.name)
            self._disk.unlink(path)
        else:
            self._disk.fsync_dir(folder)
            self._count()
        return target

    def keep(self, tp: TopicPartition, name: str, raw: bytes) -> Path:
        """Durably store *raw* under *name*, with a number appended if the name is taken."""
        folder = self._folder(tp)
        target = _unused_path(folder, name)
        write_atomically(self._disk, target, raw)
        self._count()
        return target

    def gap_file(self, tp: TopicPartition, topic_id: Uuid, directory: Path | None = None) -> GapFile:
        """Return the file that records the partition's lost offsets. It has a copy in the partition's *directory*."""
        return GapFile(self._root, self._disk, tp, topic_id, directory)

    def txn_listed(self, tp: TopicPartition, topic_id: Uuid) -> TxnIndexInventory:
        """Return the inventory of the partition's transaction indexes."""
        folder = self._root.parent / TXN_INVENTORY_DIRECTORY / partition_directory(tp)
        return TxnIndexInventory(folder / f"{topic_id}.json", self._disk)

    def _copy(self, tp: TopicPartition, name: str, fd: int, position: int, stop: int) -> Path:
        """A failure leaves no file. After a crash, the next attempt overwrites the temporary one."""
        folder = self._folder(tp)
        target = _unused_path(folder, name)
        temporary = folder / f"{name}.tmp"
        try:
            self._disk.write_new(temporary, b"")
            with closing(self._disk.open(temporary)) as file:
                written = 0
                while chunk := os.pread(fd, min(_CHUNK_BYTES, stop - position - written), position + written):
                    file.pwrite(chunk, written)
                    written += len(chunk)
                file.fsync()
            self._disk.replace(temporary, target)
        except DiskFull, OSError:
            with suppress(OSError):
                self._disk.unlink(temporary)
            raise
        self._disk.fsync_dir(folder)
        self._count()
        return target

    def _count(self) -> None:
        with self._lock:
            self.count += 1

    def _folder(self, tp: TopicPartition) -> Path:
        folder = self._root / partition_directory(tp)
        make_directory(self._disk, folder)
        return folder


def _only_zeros(fd: int, position: int, stop: int) -> bool:
    while chunk := os.pread(fd, min(_CHUNK_BYTES, stop - position), position):
        if chunk.count(0) != len(chunk):
            return False
        position += len(chunk)
    return True


def _unused_path(folder: Path, name: str) -> Path:
    target, number = folder / name, 1
    while path_exists(target):
        target = folder / f"{name}.{number}"
        number += 1
    return target


# --- The dependencies that all logs of one data directory share.
@dataclass(frozen=True, slots=True, kw_only=True)
class LogContext:
    disk: Disk
    clock: Clock
    fds: FdCache
    indexes: IndexCache
    repairs: RepairQueue
    remake: Callable[[Segment, int], RebuiltIndexes]
    """Rebuilds the indexes for the given number of bytes of a segment. Safe in any thread."""
    reserve: DiskReserve
    set_aside: Quarantine
    trash: DelayedFileDeleter
    persist_start: Callable[[TopicPartition, int], None]
    """Durably checkpoints a partition's log start offset, unless the checkpoint already has it."""
    health: DirectoryHealth | None = None
    """None for logs that are only read."""
