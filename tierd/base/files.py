"""The interface for durable file operations, and tests for files that raise when the answer is unknown."""

import stat
from collections.abc import Buffer, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import BinaryIO, Protocol

from tierd.base.errors import DiskFull

# --- Tests for files that raise when the answer is unknown, and files in memory.
# `Path.exists`, `Path.is_dir`, `Path.is_file` and `Path.glob` ignore every error. tierd must not take a file on a
# failing disk for a missing one.
_CLOSE_ON_EXEC = 1
"""MFD_CLOEXEC from linux/memfd.h."""


def path_exists(path: Path) -> bool:
    return _read_mode(path) is not None


def is_directory(path: Path) -> bool:
    return stat.S_ISDIR(_read_mode(path) or 0)


def is_regular_file(path: Path) -> bool:
    return stat.S_ISREG(_read_mode(path) or 0)


def match_paths(directory: Path, pattern: str) -> Iterator[Path]:
    """Like `Path.glob`. It skips only missing and forbidden directories, such as `lost+found`."""
    first, _, rest = pattern.partition("/")
    try:
        children = [child for child in directory.iterdir() if fnmatchcase(child.name, first)]
    except FileNotFoundError, NotADirectoryError, PermissionError:
        return
    for child in children:
        yield from match_paths(child, rest) if rest else (child,)


def _read_mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except FileNotFoundError, NotADirectoryError, ValueError:  # No file has a name with a NUL character.
        return None


def open_memory_file() -> BinaryIO:
    """Return an unnamed file that is never on a disk. conda's Python lacks `os.memfd_create`, so this calls libc."""
    import ctypes

    fd = ctypes.CDLL(None, use_errno=True).memfd_create(b"tierd", _CLOSE_ON_EXEC)
    if fd < 0:
        raise OSError(ctypes.get_errno(), "cannot create a file in memory")
    return open(fd, "wb+")


# --- The interface for durable file operations. `PosixDisk` implements it, and a test double simulates power loss.
# Code that writes durable files must use a Disk instead of os.write, os.rename or os.unlink. Readers open files
# directly.
FsyncErrors = dict[Path, OSError | DiskFull]


class DiskFile(Protocol):
    """A file that is open for writing. Not thread-safe, except that `fsync` may run concurrently with appends."""

    @property
    def fd(self) -> int:
        """The descriptor, which this object owns. It may be read with pread."""

    def pwrite(self, data: Buffer, position: int) -> None:
        """Write all of *data* at *position*, continuing after a short write. Raise DiskFull or OSError."""

    def truncate(self, size_bytes: int) -> None: ...

    def fsync(self) -> None: ...

    def fdatasync(self) -> None:
        """Like `fsync`, without the modification time."""

    def close(self) -> None: ...


class Disk(Protocol):
    """Durable file operations. Each is one step after which a test can simulate power loss."""

    def open(self, path: Path, *, create: bool = False) -> DiskFile:
        """Open for reading and writing. With *create*, create a missing file; its name is durable after `fsync_dir`."""

    def write_new(self, path: Path, data: Buffer) -> None:
        """Create or overwrite *path* with *data*. The content is durable only after `fsync_file`."""

    def fsync_file(self, path: Path) -> None: ...

    def fsync_files(self, paths: Sequence[Path]) -> FsyncErrors:
        """Like `fsync_file` for each of *paths*, but return the errors. A failure does not affect the other files."""

    def fsync_dir(self, path: Path) -> None: ...

    def replace(self, source: Path, target: Path) -> None: ...

    def link_new(self, source: Path, target: Path) -> None:
        """Hard-link *source* as *target*, or raise FileExistsError. This is an atomic create-if-absent."""

    def unlink(self, path: Path) -> None: ...

    def mkdir(self, path: Path) -> None:
        """Create *path* and any missing parents. An existing directory is not an error."""

    def rmdir(self, path: Path) -> None: ...

    def set_mtime(self, path: Path, mtime_ms: int) -> None: ...

    def free_bytes(self, path: Path) -> int:
        """Return the space available to this process on the file system of *path*; unlimited if it is unknown."""


def fsync_each(disk: Disk, paths: Sequence[Path]) -> FsyncErrors:
    """Implement `Disk.fsync_files` with one `fsync_file` after another."""
    errors: FsyncErrors = {}
    for path in paths:
        try:
            disk.fsync_file(path)
        except (OSError, DiskFull) as error:
            errors[path] = error
    return errors


def write_atomically(disk: Disk, path: Path, data: Buffer) -> None:
    """Replace *path* with *data* durably. After a power loss, it has either the old or the new content."""
    tmp = path.with_name(path.name + ".tmp")
    disk.write_new(tmp, data)
    disk.fsync_file(tmp)  # the content must be durable before the rename
    disk.replace(tmp, path)
    disk.fsync_dir(path.parent)  # makes the rename durable
