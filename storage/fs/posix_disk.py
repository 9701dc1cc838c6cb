"""The POSIX implementation of `tierd.base.files.Disk`, which performs every durable write, rename and unlink."""

import errno
import os
import stat
from collections.abc import Buffer, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tierd.base.errors import DiskFull
from tierd.base.files import Disk, FsyncErrors, fsync_each, path_exists
from tierd.storage.fs.disk_space import measure_disk_space

_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})


def _describe_disk_full(path: Path, code: int) -> DiskFull:
    return DiskFull(f"{path}: {os.strerror(code)}; free space on this file system")


def _create_error(path: Path, code: int) -> OSError | DiskFull:
    return _describe_disk_full(path, code) if code in _FULL else OSError(code, os.strerror(code), str(path))


@contextmanager
def _translate_disk_full(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in _FULL:
            raise _describe_disk_full(path, error.errno) from error
        raise


class PosixFile:
    """The POSIX implementation of `DiskFile`."""

    __slots__ = ("_fd", "_path")

    def __init__(self, fd: int, path: Path) -> None:
        self._fd = fd
        self._path = path

    @property
    def fd(self) -> int:
        return self._fd

    def pwrite(self, data: Buffer, position: int) -> None:
        try:
            written = os.pwrite(self._fd, data, position)
        except OSError as error:
            if error.errno in _FULL:
                raise _describe_disk_full(self._path, error.errno) from error
            raise
        view = memoryview(data)
        if written < view.nbytes:
            self._write_rest(view.cast("B"), written, position)

    def _write_rest(self, view: memoryview, written: int, position: int) -> None:
        """Write the rest after a short write, which either succeeds or reports the cause."""
        with _translate_disk_full(self._path):
            while written < len(view):
                written += os.pwrite(self._fd, view[written:], position + written)

    def truncate(self, size_bytes: int) -> None:
        with _translate_disk_full(self._path):
            os.ftruncate(self._fd, size_bytes)

    def fsync(self) -> None:
        with _translate_disk_full(self._path):
            os.fsync(self._fd)

    def fdatasync(self) -> None:
        with _translate_disk_full(self._path):
            os.fdatasync(self._fd)

    def close(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)


class PosixDisk:
    """Durable file operations on local file systems. Thread-safe."""

    def open(self, path: Path, *, create: bool = False) -> PosixFile:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        with _translate_disk_full(path):
            return PosixFile(os.open(path, flags, choose_file_mode(path) if create else 0), path)

    def write_new(self, path: Path, data: Buffer) -> None:
        with _translate_disk_full(path):
            fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, choose_file_mode(path))
        file = PosixFile(fd, path)
        try:
            file.pwrite(data, 0)
        finally:
            file.close()

    def fsync_file(self, path: Path) -> None:
        # fsync acts on the inode, so a read-only descriptor suffices and also works for a write-protected file.
        self._fsync(path, os.O_RDONLY | os.O_CLOEXEC)

    def fsync_files(self, paths: Sequence[Path]) -> FsyncErrors:
        """Fsync the files, and return the errors by path.

        It does not use `syncfs`, which waits for other programs' data and reports no errors before Linux 5.8.
        """
        from tierd.storage.fs import group_fsync

        if not group_fsync.IS_AVAILABLE:
            return fsync_each(self, paths)
        return {path: _create_error(path, code) for path, code in group_fsync.fsync_files(paths).items()}

    def fsync_dir(self, path: Path) -> None:
        self._fsync(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def _fsync(self, path: Path, flags: int) -> None:
        with _translate_disk_full(path):
            fd = os.open(path, flags)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)

    def replace(self, source: Path, target: Path) -> None:
        with _translate_disk_full(target):
            os.replace(source, target)

    def link_new(self, source: Path, target: Path) -> None:
        with _translate_disk_full(target):
            os.link(source, target)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def mkdir(self, path: Path) -> None:
        with _translate_disk_full(path):
            try:
                path.mkdir(choose_directory_mode(path), exist_ok=True)
            except FileNotFoundError:
                if path.parent == path:
                    raise
                self.mkdir(path.parent)
                path.mkdir(choose_directory_mode(path), exist_ok=True)

    def rmdir(self, path: Path) -> None:
        os.rmdir(path)

    def set_mtime(self, path: Path, mtime_ms: int) -> None:
        os.utime(path, ns=(mtime_ms * 1_000_000, mtime_ms * 1_000_000))

    def free_bytes(self, path: Path) -> int:
        return measure_disk_space(path).free_bytes


def make_directory(disk: Disk, path: Path) -> None:
    """Durably create *path* and its missing parents, without access for the group. Raises DiskFull, OSError."""
    missing = [folder for folder in (path, *path.parents) if not path_exists(folder)]
    disk.mkdir(path)
    for folder in reversed(missing):
        if (mode := folder.stat().st_mode) & stat.S_IRWXG:
            folder.chmod(stat.S_IMODE(mode) & ~stat.S_IRWXG)
        disk.fsync_dir(folder.parent)


# --- The modes of new files and directories. They hold records in plain text, so other users get no access.
# A file is 0600 and a directory 0700, plus the access that the group has to the directory in which it is created. So an
# operator shares a directory by creating it beforehand. A directory that tierd creates for a command, such as a data
# directory or the target of an export, inherits nothing (`posix_disk.make_directory`). The umask applies on top.
PRIVATE_FILE = 0o600
PRIVATE_DIRECTORY = 0o700


def choose_file_mode(path: Path) -> int:
    return PRIVATE_FILE | (_read_group_access(path) & ~stat.S_IXGRP)


def choose_directory_mode(path: Path) -> int:
    return PRIVATE_DIRECTORY | _read_group_access(path)


def _read_group_access(path: Path) -> int:
    """Return the group's bits of the directory that contains *path*, unless a new entry would get another group."""
    try:
        status = os.stat(os.path.dirname(path) or ".")
    except OSError:
        return 0  # the creation reports the error
    has_same_group = status.st_mode & stat.S_ISGID or status.st_gid == os.getegid()
    return status.st_mode & stat.S_IRWXG if has_same_group else 0
