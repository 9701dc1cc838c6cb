"""Resource limits for Fetch: the memory of very large requests, and the file descriptors of remote reads."""

import asyncio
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
