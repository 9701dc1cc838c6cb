"""An LRU cache of open segment files. A descriptor is never closed between `acquire` and `release`, so it stays valid
if the file is renamed or unlinked. Event loop thread only."""

import os
from collections import OrderedDict
from pathlib import Path

from tierd.base import fd_limits
from tierd.base.files import Disk, DiskFile


class FileHandle:
    """A `.log` file that is opened on demand. Readers and the writer share one descriptor."""

    __slots__ = ("_cache", "_dropped", "_fd", "_file", "_refs", "path", "writable_by")

    def __init__(self, cache: FdCache, path: Path, writable_by: Disk | None) -> None:
        self._cache = cache
        self.path = path
        self.writable_by = writable_by
        """Set for the active segment, whose file is opened for writing through this disk."""
        self._fd = -1
        self._file: DiskFile | None = None
        self._refs = 0
        self._dropped = False

    @property
    def is_open(self) -> bool:
        return self._fd >= 0

    @property
    def busy(self) -> bool:
        return self._refs > 0

    def stat_open_file(self) -> os.stat_result | None:
        """Return the status of the file that is open, which may no longer be at `path`, or None. Raises OSError."""
        return os.fstat(self._fd) if self._fd >= 0 else None

    def acquire(self) -> int:
        """Return the descriptor, opening the file if needed. Call `release` afterwards. Raises OSError."""
        if self._fd < 0:
            self._open()
        else:
            self._cache.touch(self)
        self._refs += 1
        return self._fd

    def release(self) -> None:
        self._refs -= 1
        if not self._refs and self._dropped:
            self._close()

    def writer(self) -> DiskFile:
        """Return the writable file for immediate use; it is not acquired. Requires `writable_by`."""
        file = self._file
        if file is None:
            self._open()
            file = self._file
            assert file is not None
        else:
            self._cache.touch(self)
        return file

    def drop(self) -> None:
        """Close the file now, or when the last reader releases it. A later use reopens it."""
        if self._refs:
            self._dropped = True
        else:
            self._close()

    def _open(self) -> None:
        self._cache.make_room()
        if self.writable_by is None:
            self._fd = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        else:
            self._file = self.writable_by.open(self.path)
            self._fd = self._file.fd
        self._dropped = False
        self._cache.add(self)

    def _close(self) -> None:
        self._cache.forget(self)
        self._dropped = False
        file, self._file = self._file, None
        fd, self._fd = self._fd, -1
        if file is not None:
            file.close()
        elif fd >= 0:
            os.close(fd)


class FdCache:
    """The open file handles, least recently used first."""

    def __init__(self, limit: int | None = None) -> None:
        """*limit* defaults to a share of the process's open file limit."""
        self._limit = fd_limits.max_open_log_files() if limit is None else limit
        self._open: OrderedDict[FileHandle, None] = OrderedDict()
        self.touch = self._open.move_to_end

    def __len__(self) -> int:
        return len(self._open)

    def handle(self, path: Path, writable_by: Disk | None = None) -> FileHandle:
        """Return a handle for *path* without opening it."""
        return FileHandle(self, path, writable_by)

    def add(self, handle: FileHandle) -> None:
        self._open[handle] = None

    def forget(self, handle: FileHandle) -> None:
        self._open.pop(handle, None)

    def make_room(self) -> None:
        """At the limit, close the least recently used idle handle. If all are in use, the limit is exceeded."""
        if len(self._open) < self._limit:
            return
        for handle in self._open:
            if not handle.busy:
                handle.drop()
                return

    def close(self) -> None:
        """Close the idle handles now, and the others when they are released."""
        for handle in list(self._open):
            handle.drop()
