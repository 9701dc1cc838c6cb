"""The ballast of a data directory: enough space and inodes to roll a segment and to write the checkpoints.

Another process can use up the reserve, but not this. The files have no names, so the directory stays as Kafka expects
it, and their space is free again for the startup after a crash. `ballast.py` does the same for the databases.
"""

import logging
import os
from contextlib import suppress
from pathlib import Path

from tierd.storage.fs.ballast import BALLAST_BYTES
from tierd.storage.fs.disk_space import DiskSpace

log = logging.getLogger(__name__)

_FILES = 6
_FILE_SYSTEM_DIVISOR = 64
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
    return min(BALLAST_BYTES, space.total_bytes // _FILE_SYSTEM_DIVISOR)
