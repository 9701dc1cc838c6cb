"""A cache for the result of one expensive query. Event loop thread only."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from tierd.base.clock import Clock


class SharedResult[T]:
    """Runs *query* on demand, and gives its result or error to all callers until *max_age_ms* after it has ended.

    At most one query runs at a time. Cancelling a caller does not cancel it.
    """

    def __init__(self, query: Callable[[], Coroutine[Any, Any, T]], clock: Clock, max_age_ms: int) -> None:
        self._query = query
        self._clock = clock
        self._max_age_ms = max_age_ms
        self._task: asyncio.Task[T] | None = None
        self._ended_ms = 0

    async def get(self) -> T:
        task = self._task
        if task is None or (task.done() and self._clock.monotonic_ms() - self._ended_ms >= self._max_age_ms):
            task = self._task = asyncio.create_task(self._run())
        return await asyncio.shield(task)

    async def _run(self) -> T:
        try:
            return await self._query()
        finally:
            self._ended_ms = self._clock.monotonic_ms()
