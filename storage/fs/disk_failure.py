"""Disk failure detection: the first I/O error takes a data directory offline until the next restart. MonitoredDisk
reports write errors; readers call `DirectoryHealth.note` themselves, from any thread."""

import errno
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from typing_extensions import Buffer

from tierd.base.disk import Disk, DiskFile
from tierd.base.errors import DiskFull

log = logging.getLogger(__name__)

_HARMLESS_ERRNOS = frozenset(
    {
        errno.EEXIST,
        errno.ENOTEMPTY,
        errno.EXDEV,
        errno.EMFILE,
        errno.ENFILE,
        errno.ENOMEM,
        errno.EINTR,
        errno.EAGAIN,
        errno.EPIPE,
        errno.ECONNRESET,
    }
)
"""Errors that do not indicate a disk failure. All others do; Kafka takes a directory offline for any I/O error."""


class DirectoryHealth:
    """Records the first failure of one data directory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.reason: str | None = None
        """Why the directory is offline, or None if it is online."""
        self.on_failure: Callable[[], None] | None = None
        """Called once, in the thread that hit the error. It must not block."""

    def note(self, error: BaseException) -> bool:
        """Report an error from this directory, and return whether it indicates a disk failure."""
        if not isinstance(error, OSError) or not self._is_disk_failure(error):
            return False
        self.fail(str(error))
        return True

    def _is_disk_failure(self, error: OSError) -> bool:
        if error.errno == errno.ENOENT:
            return not self.path.is_dir()  # a missing file is normal, but a missing data directory is not
        return error.errno not in _HARMLESS_ERRNOS

    def fail(self, reason: str) -> None:
        if self.reason is not None:
            return
        self.reason = reason
        log.error("data directory failed and is offline until restart", extra={"path": self.path, "why": reason})
        if self.on_failure is not None:
            self.on_failure()


class MonitoredDisk:
    """A Disk that reports errors under the data directory to *health* and re-raises them."""

    def __init__(self, disk: Disk, health: DirectoryHealth) -> None:
        self._disk = disk
        self._health = health

    @contextmanager
    def _reporting(self, *paths: Path) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if any(path.is_relative_to(self._health.path) for path in paths):
                self._health.note(error)
            raise

    def open(self, path: Path, *, create: bool = False) -> DiskFile:
        with self._reporting(path):
            file = self._disk.open(path, create=create)
        return MonitoredFile(file, self._health) if path.is_relative_to(self._health.path) else file

    def write_new(self, path: Path, data: Buffer) -> None:
        with self._reporting(path):
            self._disk.write_new(path, data)

    def fsync_file(self, path: Path) -> None:
        self._fsync(path, self._disk.fsync_file)

    def fsync_dir(self, path: Path) -> None:
        self._fsync(path, self._disk.fsync_dir)

    def _fsync(self, path: Path, fsync: Callable[[Path], None]) -> None:
        try:
            with self._reporting(path):
                fsync(path)
        except DiskFull as error:
            # The kernel could not write data that it had accepted, so the file's contents are unknown.
            if path.is_relative_to(self._health.path):
                self._health.fail(f"fsync failed: {error}")
            raise

    def replace(self, source: Path, target: Path) -> None:
        with self._reporting(source, target):
            self._disk.replace(source, target)

    def link_new(self, source: Path, target: Path) -> None:
        with self._reporting(target):
            self._disk.link_new(source, target)

    def unlink(self, path: Path) -> None:
        with self._reporting(path):
            self._disk.unlink(path)

    def mkdir(self, path: Path) -> None:
        with self._reporting(path):
            self._disk.mkdir(path)

    def rmdir(self, path: Path) -> None:
        with self._reporting(path):
            self._disk.rmdir(path)

    def set_mtime(self, path: Path, mtime_ms: int) -> None:
        with self._reporting(path):
            self._disk.set_mtime(path, mtime_ms)

    def free_bytes(self, path: Path) -> int:
        with self._reporting(path):
            return self._disk.free_bytes(path)


class MonitoredFile:
    """A DiskFile that reports its errors to a DirectoryHealth."""

    __slots__ = ("_file", "_health", "fd")

    def __init__(self, file: DiskFile, health: DirectoryHealth) -> None:
        self._file = file
        self._health = health
        self.fd = file.fd

    def pwrite(self, data: Buffer, position: int) -> None:
        try:
            self._file.pwrite(data, position)
        except OSError as error:
            self._health.note(error)
            raise

    def truncate(self, size_bytes: int) -> None:
        try:
            self._file.truncate(size_bytes)
        except OSError as error:
            self._health.note(error)
            raise

    def fsync(self) -> None:
        try:
            self._file.fsync()
        except OSError as error:
            self._health.note(error)
            raise
        except DiskFull as error:
            self._health.fail(f"fsync failed: {error}")
            raise

    def close(self) -> None:
        self._file.close()
