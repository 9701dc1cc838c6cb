"""Incremental copy of a partition directory, for moving it to another data directory.

Each `round` durably copies what has changed. Rounds run in a thread, except the last, which runs on the event loop so
that nothing can change. Only the new bytes of a `.log` are copied; other files are small and are copied in full. A file
that compaction has replaced is recognized by its inode.
"""

import errno
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import CorruptFile, DiskFull, TierdError
from tierd.base.files import Disk, DiskFile
from tierd.storage.format.file_names import (
    LEADER_EPOCH_CHECKPOINT,
    PARTITION_METADATA,
    TMP,
    Mark,
    Suffix,
    parse_segment_file,
)
from tierd.storage.fs.disk_failure import DirectoryHealth
from tierd.storage.state.fetched_outcomes import OUTCOMES_FILE
from tierd.storage.state.offset_gaps import GAP_COPY_PREFIX
from tierd.storage.state.segment_inventory import INVENTORY_FILE

_CHUNK_BYTES = 1024 * 1024
_MTIME_GRANULARITY_NS = 1_000_000_000
"""A file modified this recently may change again without getting a new mtime."""


class CopyStopped(TierdError):
    """The *stopping* callback cancelled the copy."""


@dataclass(slots=True)
class _CopiedLog:
    """The progress of copying one `.log`."""

    inode: int
    size_bytes: int


class PartitionCopy:
    """Copies the partition directory *source* to *target* through *disk*. Read errors are reported to *health*."""

    def __init__(self, source: Path, target: Path, disk: Disk, health: DirectoryHealth, reserve_bytes: int) -> None:
        self.source = source
        self.target = target
        self._disk = disk
        self._health = health
        self._reserve_bytes = reserve_bytes
        self._logs: dict[str, _CopiedLog] = {}
        self._others: dict[str, tuple[int, int, int]] = {}

    @property
    def size_bytes(self) -> int:
        """The number of `.log` bytes copied so far."""
        return sum(log.size_bytes for log in list(self._logs.values()))

    def begin(self) -> None:
        """Create the target directory. Raises DiskFull, OSError."""
        self._disk.mkdir(self.target)
        self._disk.fsync_dir(self.target.parent)

    def round(self, active: str, active_bytes: int, stopping: Callable[[], bool] = lambda: False) -> int:
        """Bring the copy up to date, and return the number of `.log` bytes copied.

        The `.log` named *active* is copied up to *active_bytes*. Files that disappear meanwhile are handled by the next
        round. Raises CopyStopped, OSError, and DiskFull before the copy would use the disk reserve.
        """
        try:
            with os.scandir(self.source) as entries:
                files = {entry.name: entry for entry in entries if _is_partition_file(entry.name)}
        except OSError as error:
            self._health.note(error)
            raise
        for name in [name for name in (*self._logs, *self._others) if name not in files]:
            self._disk.unlink(self.target / name)
            self._logs.pop(name, None)
            self._others.pop(name, None)
        copied_bytes = 0
        for name in sorted(files):
            if stopping():
                raise CopyStopped(f"the copy of {self.source} was cancelled")
            is_log = name.endswith(Suffix.LOG)
            if is_log and name > active:
                continue  # rolled during this round, so its valid size is unknown
            try:
                stat = files[name].stat()
                if is_log:
                    size = active_bytes if name == active else stat.st_size
                    copied_bytes += self._copy_log(name, stat, size, stopping)
                else:
                    self._copy_small_file(name, stat)
            except FileNotFoundError:
                continue
        self._disk.fsync_dir(self.target)
        return copied_bytes

    def _copy_log(self, name: str, stat: os.stat_result, size: int, stopping: Callable[[], bool]) -> int:
        inode, known = stat.st_ino, self._logs.get(name)
        if known is not None and known.inode == inode and known.size_bytes == size:
            return 0
        with self._open_source(name) as fd:
            if os.fstat(fd).st_ino != inode:
                return 0  # just replaced; the next round copies it
            if known is None or known.inode != inode or known.size_bytes > size:
                known = self._logs[name] = _CopiedLog(inode, 0)
                self._disk.write_new(self.target / name, b"")
            start = known.size_bytes
            with closing(self._disk.open(self.target / name)) as file:
                while known.size_bytes < size:
                    if stopping():
                        raise CopyStopped(f"the copy of {self.source} was cancelled")
                    chunk = self._read(fd, known.size_bytes, min(_CHUNK_BYTES, size - known.size_bytes))
                    if not chunk and size == stat.st_size:
                        return known.size_bytes - start  # truncated by a repair; the next round copies it again
                    if not chunk:
                        raise CorruptFile(str(self.source / name), known.size_bytes, f"expected a file of {size} bytes")
                    self._write(file, chunk, known.size_bytes)
                    known.size_bytes += len(chunk)
                self._disk.set_mtime(self.target / name, stat.st_mtime_ns // 1_000_000)
                file.fsync()
        return size - start

    def _copy_small_file(self, name: str, stat: os.stat_result) -> None:
        stamp = (stat.st_ino, stat.st_size, stat.st_mtime_ns)
        if self._others.get(name) == stamp:
            return
        is_mtime_reliable = stat.st_mtime_ns + _MTIME_GRANULARITY_NS < time.time_ns()
        self._others[name] = stamp if is_mtime_reliable else (stat.st_ino, -1, 0)
        with self._open_source(name) as fd:
            self._disk.write_new(self.target / name, b"")
            with closing(self._disk.open(self.target / name)) as file:
                for position, size in _extents(fd, stat.st_size):
                    chunk = self._read(fd, position, size)
                    if len(chunk) != size:
                        self._others[name] = (stat.st_ino, -1, 0)  # truncated meanwhile; the next round copies it again
                        break
                    self._write(file, chunk, position)
                file.truncate(stat.st_size)
                self._disk.set_mtime(self.target / name, stat.st_mtime_ns // 1_000_000)
                file.fsync()

    @contextmanager
    def _open_source(self, name: str) -> Iterator[int]:
        try:
            fd = os.open(self.source / name, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            self._health.note(error)
            raise
        try:
            yield fd
        finally:
            os.close(fd)

    def _read(self, fd: int, position: int, size: int) -> bytes:
        try:
            return os.pread(fd, size, position)
        except OSError as error:
            self._health.note(error)
            raise

    def _write(self, file: DiskFile, chunk: bytes, position: int) -> None:
        free = self._disk.free_bytes(self.target)
        if free - len(chunk) < self._reserve_bytes:
            raise DiskFull(
                f"cannot move the partition to {self.target}: only {free} bytes are free, and {self._reserve_bytes} "
                "are reserved (tierd.disk.reserve.bytes); free space or choose another data directory"
            )
        file.pwrite(chunk, position)


def _is_partition_file(name: str) -> bool:
    if name in (LEADER_EPOCH_CHECKPOINT, PARTITION_METADATA, OUTCOMES_FILE, INVENTORY_FILE):
        return True
    if name.startswith(GAP_COPY_PREFIX):
        return not name.endswith(TMP)
    file = parse_segment_file(name)
    return file is not None and file.mark is Mark.NONE


def _extents(fd: int, size_bytes: int) -> list[tuple[int, int]]:
    """Return the (position, size) chunks that hold data. Preallocated index files are sparse."""
    chunks = []
    position = 0
    while position < size_bytes:
        try:
            start = os.lseek(fd, position, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                break  # only a hole is left
            raise
        stop = min(os.lseek(fd, start, os.SEEK_HOLE), size_bytes)
        while start < stop:
            size = min(_CHUNK_BYTES, stop - start)
            chunks.append((start, size))
            start += size
        position = stop
    return chunks
