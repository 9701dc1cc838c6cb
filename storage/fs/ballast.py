"""Ballast: files that reserve disk space, and are deleted when the disk is full."""

import errno
import logging
import os
from contextlib import suppress
from pathlib import Path

from tierd.base.files import path_exists
from tierd.config.state_files import BALLAST
from tierd.storage.fs.disk_space import DiskSpace, measure_disk_space

log = logging.getLogger(__name__)

# --- The ballast: a file in the state directory that is deleted to free space when the disk fills up.
# Without it tierd's SQLite databases could not record anything, not even the evictions that free space. It is released
# when a database write or a periodic check finds the disk full, and created again once there is enough space.
BALLAST_BYTES = 4 << 20
_FILE_SYSTEM_DIVISOR = 16  # the ballast takes at most 1/16 of the file system
_MIN_FREE_BYTES = 64 << 10
_NO_SPACE_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT})


def ballast_bytes(folder: Path) -> int:
    """Return the ballast's size for the file system of *folder*. Raises OSError."""
    return min(BALLAST_BYTES, measure_disk_space(folder).total_bytes // _FILE_SYSTEM_DIVISOR)


def reserve_bytes(folder: Path, data: Path, wanted_bytes: int) -> int:
    """Return the space that appends in *data* must leave free, which includes a released ballast. Raises OSError."""
    existing = next(path for path in (data, *data.parents) if path_exists(path))
    if existing.stat().st_dev != folder.stat().st_dev:
        return wanted_bytes
    return max(wanted_bytes, ballast_bytes(folder))


def is_full(folder: Path) -> bool:
    """Return whether the file system has almost no space or no inode left. Raises OSError."""
    return not measure_disk_space(folder).has_free(_MIN_FREE_BYTES, inodes=1)


def is_low_on_space(folder: Path) -> bool:
    """Return whether space is so low that optional writes must be skipped. Raises OSError."""
    return measure_disk_space(folder).free_bytes < 2 * ballast_bytes(folder)


def release(folder: Path) -> bool:
    """Delete the ballast, and return whether it existed. Raises OSError."""
    try:
        (folder / BALLAST).unlink()
    except FileNotFoundError:
        return False
    log.warning("disk full: deleted the file that reserved space", extra={"folder": str(folder)})
    return True


def update_ballast(folder: Path) -> None:
    """Release the ballast if free space is below its size, or create it if twice that is free. Raises OSError."""
    size_bytes, free_bytes = ballast_bytes(folder), measure_disk_space(folder).free_bytes
    path = folder / BALLAST
    if free_bytes < size_bytes:
        release(folder)
    elif size_bytes and not is_low_on_space(folder) and not path_exists(path):
        _create(path, size_bytes)


def maintain_ballast(folder: Path) -> None:
    """Call `update_ballast` and log any error. Meant to run periodically, in any thread."""
    try:
        update_ballast(folder)
    except OSError as error:
        log.warning(
            "cannot create or delete the file that reserves disk space: %s", error, extra={"folder": str(folder)}
        )


def _create(path: Path, size_bytes: int) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.posix_fallocate(fd, 0, size_bytes)
    except OSError as error:
        path.unlink(missing_ok=True)
        if error.errno not in _NO_SPACE_ERRNOS:
            raise
    finally:
        os.close(fd)


# --- The ballast of a data directory: enough space and inodes to roll a segment and to write the checkpoints.
# Another process can use up the reserve, but not this. The files have no names, so the directory stays as Kafka expects
# it, and their space is free again for the startup after a crash. The state directory's ballast does the same for the
# databases.
_FILES = 6
_DATA_FILE_SYSTEM_DIVISOR = 64
_AMPLE_FACTOR = 4
"""The ballast is allocated only if this many times its size is free."""


class DataBallast:
    """Unnamed files that reserve space and inodes in a data directory. Not thread-safe."""

    def __init__(self, directory: Path, reserve_bytes: int) -> None:
        self._directory = directory
        self._reserve_bytes = reserve_bytes
        self._fds: list[int] = []

    def should_allocate(self, space: DiskSpace) -> bool:
        ample_bytes = self._reserve_bytes + _AMPLE_FACTOR * _size_bytes(space)
        return not self._fds and _size_bytes(space) > 0 and space.has_free(ample_bytes, _AMPLE_FACTOR * _FILES)

    def should_release(self, space: DiskSpace) -> bool:
        return bool(self._fds) and not space.has_free(_size_bytes(space), _FILES)

    def allocate(self, space: DiskSpace) -> None:
        """A failure leaves no ballast. Some file systems, such as NFS, have no files without a name."""
        try:
            for _ in range(_FILES):
                self._fds.append(os.open(self._directory, os.O_TMPFILE | os.O_WRONLY | os.O_CLOEXEC, 0o600))
            os.posix_fallocate(self._fds[0], 0, _size_bytes(space))
        except OSError as error:
            log.debug("cannot reserve disk space: %s", error, extra={"directory": str(self._directory)})
            self.release()

    def release(self) -> None:
        while self._fds:
            with suppress(OSError):  # The descriptor is closed even if the disk has failed.
                os.close(self._fds.pop())


def _size_bytes(space: DiskSpace) -> int:
    return min(BALLAST_BYTES, space.total_bytes // _DATA_FILE_SYSTEM_DIVISOR)
