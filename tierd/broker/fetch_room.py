"""Resource limits for Fetch: the memory of very large requests, and the file descriptors of remote reads."""

import asyncio
from collections.abc import Callable
from typing import Final

MOST_ROWS: Final = 400_000
"""Over all large fetches. Each partition costs about 300 bytes while its request lasts, and max wait may be days."""


class FetchRoom:
    """Limits the total partition count of the large fetches in progress. Event loop thread only.

    At the limit, fetches that are only long polling are made to respond early, oldest first.
    """

    def __init__(self, max_rows: int = MOST_ROWS) -> None:
        self._max_rows = max_rows
        self.rows = 0
        """Partitions of the admitted requests."""
        self._idle: dict[Callable[[], None], None] = {}
        self._waiters: list[asyncio.Future[None]] = []

    async def free(self, rows: int) -> None:
        """Wait until *rows* more partitions fit. A request above the limit waits until it is the only one."""
        while self.rows and self.rows + rows > self._max_rows:
            if self._idle:
                next(iter(self._idle))()
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            await waiter

    async def enter(self, rows: int) -> None:
        await self.free(rows)
        self.rows += rows

    def leave(self, rows: int) -> None:
        self.rows -= rows
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def idle(self, expire: Callable[[], None]) -> None:
        """Register a long-polling fetch. *expire* ends its wait, and is called at least once if capacity is needed."""
        self._idle[expire] = None
        if self._waiters:
            expire()

    def busy(self, expire: Callable[[], None]) -> None:
        self._idle.pop(expire, None)
