"""How many descriptors of remote reads may be out to clients: further reads wait until some have come back."""

import asyncio
from collections import deque
from collections.abc import Callable

DESCRIPTORS_PER_READ = 16
"""The most that one remote read returns (`ReaderOptions.spans`). Reserved while the read is in flight."""


class DescriptorBudget:
    """Limits the file descriptors that remote reads hold for clients. Event loop thread only."""

    def __init__(self, limit: int, reclaim: Callable[[], bool]) -> None:
        """*reclaim* frees one unclaimed read result per call, and returns False if there is none."""
        self._limit = limit
        self._reclaim = reclaim
        self._waiting: deque[asyncio.Future[None]] = deque()
        self.used = 0

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiting)

    async def acquire(self) -> None:
        """Wait for and reserve DESCRIPTORS_PER_READ. One read is always admitted, however low the limit."""
        while not self._has_capacity():
            if self._reclaim():
                continue
            waiter = asyncio.get_running_loop().create_future()
            self._waiting.append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                self._wake()  # Pass on a wakeup that this waiter may have consumed.
                raise
        self.used += DESCRIPTORS_PER_READ

    def release(self, number: int) -> None:
        self.used -= number
        self._wake()

    def _has_capacity(self) -> bool:
        return self.used == 0 or self.used + DESCRIPTORS_PER_READ <= self._limit

    def _wake(self) -> None:
        free = max((self._limit - self.used) // DESCRIPTORS_PER_READ, int(self.used == 0))
        while free and self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                free -= 1
