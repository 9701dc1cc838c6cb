"""Locks a data directory, and distinguishes it from a later directory with the same path."""

import ctypes
import errno
import fcntl
import hashlib
import os
import struct
from pathlib import Path
from typing import NamedTuple

from tierd.base.errors import StartRefused
from tierd.storage.format.file_names import LOCK
from tierd.storage.fs.posix_disk import choose_file_mode


# --- The lock on a data directory. It uses `fcntl.lockf` on `.lock`, because Kafka's JVM does not see `flock` locks.
class DirectoryLock:
    """An exclusive lock on a data directory, held from construction until `release`.

    This process must not open the `.lock` file a second time, because closing any descriptor of it releases the lock.
    """

    def __init__(self, directory: Path) -> None:
        """Take the lock. Raise StartRefused if another process holds it, or OSError if the directory is unusable."""
        self._path = directory / LOCK
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, choose_file_mode(self._path))
        try:
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(self._fd)
            if error.errno not in (errno.EACCES, errno.EAGAIN):
                raise
            raise StartRefused(
                f"{directory} is in use: another tierd or a Kafka broker holds {LOCK}; "
                "stop it or use another directory",
                may_pass=True,
            ) from error
        self._opened = os.fstat(self._fd)

    def check_in_place(self) -> bool:
        """Like `is_in_place`, but raise OSError if the disk has failed."""
        return is_at_path(self._opened, self._path)

    @property
    def is_in_place(self) -> bool:
        """Whether the locked file is still at its path. False once the directory was removed, unmounted or replaced, or
        its disk has failed."""
        try:
            return self._fd >= 0 and self.check_in_place()
        except OSError:
            return False

    def release(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)


# --- Distinguishes a directory from a later one with the same path.
# File systems reuse inode numbers immediately, so the inode's generation number or birth time is needed as well. The
# identity survives renames and reboots, but not copying.
_FS_IOC_GETVERSION = 0x80087601
_AT_EMPTY_PATH = 0x1000
_STATX_BTIME = 0x800
_STATX = struct.Struct("=I76xqI164x")  # stx_mask, stx_btime.tv_sec, stx_btime.tv_nsec
_statx = getattr(ctypes.CDLL(None), "statx", None)


class DirectoryIdentity(NamedTuple):
    digest: str
    is_unique: bool
    """False if the file system reports only an inode number, which a later directory may have too."""


def is_at_path(opened: os.stat_result, path: Path) -> bool:
    """Return whether *path* still leads to the file that had the status *opened*. The caller must keep that file open,
    so that its inode number is not reused. Raises OSError if the disk has failed."""
    try:
        return os.path.samestat(opened, os.stat(path))
    except FileNotFoundError, NotADirectoryError:
        return False


def identify_directory(path: Path) -> DirectoryIdentity:
    """Return an identity that distinguishes this directory from a later one at *path*. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        return identify_open_directory(fd)
    finally:
        os.close(fd)


def identify_open_directory(fd: int) -> DirectoryIdentity:
    """Return the open directory's identity, a hash of its inode number, generation and birth time. Raises OSError."""
    generation, birth_ns = _read_generation(fd), _read_birth_ns(fd)
    digest = hashlib.sha256(f"{os.fstat(fd).st_ino} {generation} {birth_ns}".encode()).hexdigest()[:24]
    return DirectoryIdentity(digest, is_unique=bool(generation or birth_ns))


def _read_generation(fd: int) -> int:
    """Return the inode's generation number, or 0 if the file system does not report one."""
    try:
        return int.from_bytes(fcntl.ioctl(fd, _FS_IOC_GETVERSION, bytes(8)), "little")
    except OSError:
        return 0


def _read_birth_ns(fd: int) -> int:
    """Return the inode's creation time, or 0 if the C library, the kernel or the file system does not report one."""
    result = ctypes.create_string_buffer(_STATX.size)
    if _statx is None or _statx(fd, b"", _AT_EMPTY_PATH, _STATX_BTIME, result) != 0:
        return 0
    mask, seconds, nanoseconds = _STATX.unpack(result.raw)
    return int(seconds * 1_000_000_000 + nanoseconds) if mask & _STATX_BTIME else 0
