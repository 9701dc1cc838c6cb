"""Exclusive access to a state directory, for commands that must not run at the same time as a daemon."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tierd.base.errors import StartRefused
from tierd.config.state_files import TIERER_LOCK


@contextmanager
def lock_state_dir(state_dir: Path, message: str) -> Iterator[None]:
    """Lock the state directory for the duration of the block, or raise StartRefused with *message* if it is in use.

    This is the lock that a running daemon's tierer holds, so a daemon that starts meanwhile waits for it.
    """
    fd = os.open(state_dir / TIERER_LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        try:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise StartRefused(f"{state_dir}: {message}") from error
        yield
    finally:
        os.close(fd)
