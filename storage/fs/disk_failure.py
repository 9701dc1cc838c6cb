"""Disk failure detection: a data directory goes offline until the next restart at the first I/O error, or once its path
no longer leads to it. MonitoredDisk reports write errors; readers call `DirectoryHealth.note` themselves, from any
thread."""

import errno
import logging
import os
from collections.abc import Buffer, Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tierd.base.errors import DiskFull
from tierd.base.files import Disk, DiskFile, FsyncErrors
from tierd.config.state_files import REGISTRY
from tierd.storage.fs.directory_lock import is_at_path

log = logging.getLogger(__name__)

_HARMLESS_ERRNOS = frozenset(
    {
        errno.ENOENT,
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

NOT_IN_PLACE = "it was unmounted, removed or replaced while tierd was running"


class DirectoryHealth:
    """Records the first failure of one data directory."""

    def __init__(self, path: Path, is_in_place: Callable[[], bool] | None = None) -> None:
        """*is_in_place* returns whether *path* still leads to the directory that was opened."""
        self.path = path
        self._is_in_place = is_in_place or path.is_dir
        self.has_vanished = False
        """Whether `check_identity` has taken the directory offline."""
        self.reason: str | None = None
        """Why the directory is offline, or None if it is online."""
        self.on_failure: Callable[[], None] | None = None
        """Called once, in the thread that hit the error. It must not block."""

    def note(self, error: BaseException) -> bool:
        """Report an error from this directory, and return whether it indicates a disk failure."""
        if not isinstance(error, OSError):
            return False
        if error.errno in _HARMLESS_ERRNOS:
            return not self.check_identity()
        self.fail(str(error))
        return True

    def check_identity(self) -> bool:
        """Return whether the path still leads to the directory that was opened. If not, take it offline."""
        if self.has_vanished:
            return False
        try:
            if self._is_in_place():
                return True
        except OSError as error:
            self.fail(str(error))
            return False
        self.has_vanished = True
        self.fail(NOT_IN_PLACE)
        return False

    def require_identity(self) -> None:
        """Raise OSError unless `check_identity` succeeds."""
        if not self.check_identity():
            raise OSError(errno.ENODEV, f"the data directory is offline: {self.reason}", str(self.path))

    def fail(self, reason: str) -> None:
        if self.reason is not None:
            return
        self.reason = reason
        log.error("data directory failed and is offline until restart", extra={"path": self.path, "why": reason})
        if self.on_failure is not None:
            self.on_failure()


class MonitoredDisk:
    """A Disk that reports errors under the data directory to *health* and re-raises them.

    It checks the directory's identity before each change by path, so that nothing is created in an empty mount point,
    and nothing is changed in a directory that has taken its place.
    """

    def __init__(self, disk: Disk, health: DirectoryHealth) -> None:
        self._disk = disk
        self._health = health
        self._parts = health.path.parts

    def _is_inside(self, path: Path) -> bool:
        return path.parts[: len(self._parts)] == self._parts  # several times as fast as `is_relative_to`

    @contextmanager
    def _reporting(self, *paths: Path) -> Iterator[None]:
        is_inside = any(map(self._is_inside, paths))
        if is_inside:
            self._health.require_identity()
        try:
            yield
        except OSError as error:
            if is_inside:
                self._health.note(error)
            raise

    def open(self, path: Path, *, create: bool = False) -> DiskFile:
        with self._reporting(path):
            file = self._disk.open(path, create=create)
        return MonitoredFile(file, self._health) if self._is_inside(path) else file

    def write_new(self, path: Path, data: Buffer) -> None:
        with self._reporting(path):
            self._disk.write_new(path, data)

    def fsync_file(self, path: Path) -> None:
        self._fsync(path, self._disk.fsync_file)

    def fsync_files(self, paths: Sequence[Path]) -> FsyncErrors:
        errors = self._disk.fsync_files(paths)
        for path, error in errors.items():
            self._note_fsync_error(path, error)
        return errors

    def fsync_dir(self, path: Path) -> None:
        self._fsync(path, self._disk.fsync_dir)

    def _fsync(self, path: Path, fsync: Callable[[Path], None]) -> None:
        try:
            fsync(path)
        except (OSError, DiskFull) as error:
            self._note_fsync_error(path, error)
            raise

    def _note_fsync_error(self, path: Path, error: OSError | DiskFull) -> None:
        if not self._is_inside(path):
            return
        if isinstance(error, DiskFull):
            # The kernel could not write data that it had accepted, so the file's contents are unknown.
            self._health.fail(f"fsync failed: {error}")
        else:
            self._health.note(error)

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
        self._sync(self._file.fsync)

    def fdatasync(self) -> None:
        self._sync(self._file.fdatasync)

    def _sync(self, sync: Callable[[], None]) -> None:
        try:
            sync()
        except OSError as error:
            self._health.note(error)
            raise
        except DiskFull as error:
            self._health.fail(f"fsync failed: {error}")
            raise

    def close(self) -> None:
        self._file.close()


# --- Detects that the state directory was unmounted, removed or replaced while the daemon runs.
class StateDirectoryHealth(DirectoryHealth):
    """Recognizes the state directory by its registry. The daemon must stop once that is gone, because it would commit
    changes to a file that the next startup does not find. Other errors concern only the failed operation."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, self._has_same_registry)
        self._registry: os.stat_result | None = None

    def start_checking(self) -> None:
        """Call it while the registry is open. Raises OSError."""
        self._registry = os.stat(self.path / REGISTRY)

    def _has_same_registry(self) -> bool:
        return self._registry is None or is_at_path(self._registry, self.path / REGISTRY)

    def fail(self, reason: str) -> None:
        """Do nothing: the state directory cannot go offline."""

    def require_identity(self) -> None:
        if not self.check_identity() and self.has_vanished:
            problem = "was unmounted, removed or replaced while tierd was running; restore it if possible, and restart"
            raise OSError(errno.ENODEV, f"the state directory or its registry {problem}", str(self.path))
