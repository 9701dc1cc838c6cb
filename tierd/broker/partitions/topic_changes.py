"""Serializes topic changes. A thread writes each to the topic database (the registry); then it is applied in memory.

Changes come from admin clients, and from the bucket when it has settings or deletions that the registry lacks.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tierd.base.errors import DiskFull
from tierd.broker.common.tasks import BackgroundTasks

log = logging.getLogger(__name__)

_THREADS = 4


class TopicChangeQueue:
    """Runs topic changes one at a time, and provides their lock, threads and tasks. Event loop thread only."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        """Held from the validation of a change until it is applied. Waiters acquire it in FIFO order."""
        self._threads = ThreadPoolExecutor(_THREADS, "topics")
        self._tasks = BackgroundTasks()
        self._closed = False

    async def in_thread[T](self, work: Callable[..., T], *args: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, work, *args)

    async def run_shielded[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run *work* and return its result. Cancelling the caller does not cancel the work."""
        return await self._tasks.run_shielded(work)

    def submit(self, event: str, work: Coroutine[Any, Any, None]) -> None:
        """Run *work* in the background. If it hits a disk error, or the queue is closed, log *event* and drop the
        change: the tierer reports it again at the next startup."""
        if self._closed:
            work.close()
            log.info("%s: skipped during shutdown", event)
        else:
            self._tasks.spawn(_log_disk_errors(event, work))

    async def drain(self) -> None:
        """Wait for all changes in progress."""
        await self._tasks.drain()

    async def close(self) -> None:
        """Wait for the changes in progress and reject new ones."""
        self._closed = True
        await self._tasks.drain()
        self._threads.shutdown()


async def _log_disk_errors(event: str, work: Coroutine[Any, Any, None]) -> None:
    try:
        await work
    except (DiskFull, OSError) as error:
        log.error("%s: cannot update the registry", event, extra={"why": str(error)})
