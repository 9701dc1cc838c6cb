"""A disk whose fsync is slow or blocks."""

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path

from tierd.storage.fs.posix_disk import PosixDisk, PosixFile


class _SlowFile(PosixFile):
    __slots__ = ("before",)
    before: Callable[[], None]

    def fsync(self) -> None:
        self.before()
        super().fsync()


class SlowDisk(PosixDisk):
    """Every fsync of a path takes `delay_s` longer, and blocks while `gate` is cleared."""

    def __init__(self, thread_prefix: str = "", *, open_files: bool = False) -> None:
        """Only threads whose names start with *thread_prefix* set `blocked`.

        With *open_files*, DiskFile.fsync is affected too.
        """
        self._open_files = open_files
        self.delay_s = 0.0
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
        time.sleep(self.delay_s)

    def open(self, path: Path, *, create: bool = False) -> PosixFile:
        file = super().open(path, create=create)
        if not self._open_files:
            return file
        slow = _SlowFile(os.dup(file.fd), path)
        slow.before = self._wait
        file.close()
        return slow

    def fsync_file(self, path: Path) -> None:
        self._wait()
        super().fsync_file(path)

    def fsync_dir(self, path: Path) -> None:
        self._wait()
        super().fsync_dir(path)
