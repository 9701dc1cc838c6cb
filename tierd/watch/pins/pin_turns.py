"""Lets the threads that pin segments overlap their fsyncs, and otherwise run one at a time.

Pinning a replica takes about a hundred short system calls. Threads that run together pass the GIL between cores at each
of them, which doubles their CPU time.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

_MAX_WAIT_S = 0.02
"""After this wait, a thread runs out of turn, because the one that has the turn may be waiting for a slow disk."""


class PinTurns:
    """Turns that let the threads which pin segments run one at a time, except for their fsyncs.

    Thread-safe. Turns affect only the speed, so nothing may rely on them for mutual exclusion.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._holder: int | None = None

    @contextmanager
    def take(self) -> Iterator[None]:
        """Run the block in turns with those of other threads. Blocks must not be nested."""
        self._acquire()
        try:
            yield
        finally:
            self._release()

    @contextmanager
    def give_up(self) -> Iterator[None]:
        """Let another thread run while the block waits for the disk. Do not hold a lock around it."""
        had_turn = self._release()
        yield
        if had_turn:
            self._acquire()

    def _acquire(self) -> None:
        if self._lock.acquire(timeout=_MAX_WAIT_S):
            self._holder = threading.get_ident()

    def _release(self) -> bool:
        """Return whether this thread had the turn."""
        if self._holder != threading.get_ident():
            return False
        self._holder = None
        self._lock.release()
        return True
