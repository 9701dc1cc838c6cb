"""A disk whose fsync blocks on demand."""

import os
import threading
from collections.abc import Callable
from pathlib import Path

from tierd.base.files import fsync_each
from tierd.storage.fs.posix_disk import PosixDisk, PosixFile


class _BlockingFile(PosixFile):
    __slots__ = ("before",)
    before: Callable[[], None]

    def fsync(self) -> None:
        self.before()
        super().fsync()

    fdatasync = fsync


class BlockingDisk(PosixDisk):
    """Every fsync of a path blocks while `gate` is cleared."""

    def __init__(self, thread_prefix: str = "", *, open_files: bool = False) -> None:
        """Only threads whose names start with *thread_prefix* set `blocked`.

        With *open_files*, DiskFile.fsync is affected too.
        """
        self._open_files = open_files
        self.thread_prefix = thread_prefix
        self.gate = threading.Event()
        self.gate.set()
        self.blocked = threading.Event()
        """Set as soon as one of those threads waits for `gate`."""
        self.threads: set[int] = set()
        """The threads that have called fsync."""

    def _wait(self) -> None:
        self.threads.add(threading.get_ident())
        if not self.gate.is_set() and threading.current_thread().name.startswith(self.thread_prefix):
            self.blocked.set()
        self.gate.wait()

    def open(self, path: Path, *, create: bool = False) -> PosixFile:
        file = super().open(path, create=create)
        if not self._open_files:
            return file
        blocking = _BlockingFile(os.dup(file.fd), path)
        blocking.before = self._wait
        file.close()
        return blocking

    def fsync_file(self, path: Path) -> None:
        self._wait()
        super().fsync_file(path)

    fsync_files = fsync_each

    def fsync_dir(self, path: Path) -> None:
        self._wait()
        super().fsync_dir(path)
