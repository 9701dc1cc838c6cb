"""Resource limits for Fetch: the memory of very large requests, and the file descriptors of remote reads."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

MAX_PARTITIONS_IN_FLIGHT: Final = 400_000
"""Over all large fetches. Each partition costs about 300 bytes while its request lasts, and max wait may be days."""


class LargeFetchLimiter:
    """Limits the total partition count of the large fetches in progress. Event loop thread only.

    At the limit, fetches that are only long polling are made to respond early, oldest first.
    """

    def __init__(self, max_rows: int = MAX_PARTITIONS_IN_FLIGHT) -> None:
        self._max_rows = max_rows
        self.rows = 0
        """Partitions of the admitted requests."""
        self._idle: dict[Callable[[], None], None] = {}
        self._waiters: list[asyncio.Future[None]] = []

    async def wait_for_capacity(self, rows: int) -> None:
        """Wait until *rows* more partitions fit. A request above the limit waits until it is the only one."""
        while self.rows and self.rows + rows > self._max_rows:
            if self._idle:
                next(iter(self._idle))()
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            await waiter

    async def acquire(self, rows: int) -> None:
        await self.wait_for_capacity(rows)
        self.rows += rows

    def release(self, rows: int) -> None:
        self.rows -= rows
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def mark_idle(self, expire: Callable[[], None]) -> None:
        """Register a long-polling fetch. *expire* ends its wait, and is called at least once if capacity is needed."""
        self._idle[expire] = None
        if self._waiters:
            expire()

    def mark_busy(self, expire: Callable[[], None]) -> None:
        self._idle.pop(expire, None)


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
        """Wait until the file descriptors for one remote read (DESCRIPTORS_PER_READ) are available, and reserve them.

        One read is always admitted, however low the limit.
        """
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
