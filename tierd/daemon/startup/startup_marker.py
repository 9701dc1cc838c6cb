"""Shows commands that a daemon is starting, until its control socket is open.

The marker is a lock on the state directory itself, so it needs no disk space and ends with the process. A file system
that refuses the lock does not prevent a startup.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path


@contextmanager
def mark_starting(state_dir: Path) -> Iterator[None]:
    """Make `is_starting` return True during the block."""
    with ExitStack() as stack:
        with suppress(OSError):
            stack.enter_context(_lock(state_dir, fcntl.LOCK_EX))
        yield


def is_starting(state_dir: Path) -> bool:
    try:
        with _lock(state_dir, fcntl.LOCK_SH):
            return False
    except OSError as error:
        return isinstance(error, BlockingIOError)


@contextmanager
def _lock(directory: Path, kind: int) -> Iterator[None]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
        yield
    finally:
        os.close(fd)
