"""The lock on a data directory. It uses `fcntl.lockf` on `.lock`, because Kafka's JVM does not see `flock` locks."""

import errno
import fcntl
import os
from pathlib import Path

from tierd.base.errors import StartRefused
from tierd.storage.format.file_names import LOCK
from tierd.storage.fs.directory_identity import is_at_path
from tierd.storage.fs.file_modes import choose_file_mode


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
