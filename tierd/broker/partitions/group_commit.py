"""Group commit: requests that need durability wait here, and one fsync completes all of them.

Each data directory has one flush thread. Requests that arrive during an fsync are served by the next round.
"""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tierd.base.futures import consume_exception
from tierd.broker.common.counters import Counters
from tierd.broker.partitions.partition import Partition
from tierd.storage.errors import FlushDeferred, StorageFailed
from tierd.storage.log.flush import FlushJob

log = logging.getLogger(__name__)

_RETRY_DELAY_S = 0.1
"""Delay before retrying a flush that could not get a file descriptor."""

Waiter = tuple[int, "asyncio.Future[None]"]
"""The log end offset that must be durable, and the future to complete."""


class GroupCommitter:
    """Routes each flush request to the flusher of its data directory. Event loop thread only."""

    def __init__(
        self,
        counters: Counters,
        committed: Callable[[Partition], None],
        on_fatal_error: Callable[[BaseException], None],
    ) -> None:
        """*committed* is called after each flush, *on_fatal_error* with an error that must end the daemon."""
        self._counters = counters
        self._committed = committed
        self._on_fatal_error = on_fatal_error
        self._flushers: dict[Path, _DirectoryFlusher] = {}

    def wait(self, partition: Partition) -> "asyncio.Future[None]":
        """Return a future that completes when the log is durable up to its current end, or fails with StorageFailed.

        The caller need not await it.
        """
        data_dir = partition.log.directory.parent
        flusher = self._flushers.get(data_dir)
        if flusher is None:
            flusher = self._flushers[data_dir] = _DirectoryFlusher(
                self._counters, self._committed, self._on_fatal_error
            )
        return flusher.wait(partition)

    async def close(self) -> None:
        """Wait for the flushes in progress."""
        for flusher in self._flushers.values():
            await flusher.close()


class _DirectoryFlusher:
    """Runs the flush rounds of one data directory."""

    def __init__(
        self,
        counters: Counters,
        committed: Callable[[Partition], None],
        on_fatal_error: Callable[[BaseException], None],
    ) -> None:
        self._counters = counters
        self._committed = committed
        self._on_fatal_error = on_fatal_error
        self._thread = ThreadPoolExecutor(1, "commit")
        self._waiting: dict[Partition, list[Waiter]] = {}
        self._task: asyncio.Task[None] | None = None

    def wait(self, partition: Partition) -> "asyncio.Future[None]":
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        waiter.add_done_callback(consume_exception)  # flush errors are logged
        self._waiting.setdefault(partition, []).append((partition.log.log_end, waiter))
        if self._task is None or self._task.done():
            self._task = loop.create_task(self._run())
            self._task.add_done_callback(self._on_task_done)
        return waiter

    async def close(self) -> None:
        if self._task is not None:
            await asyncio.wait({self._task})
        self._thread.shutdown(wait=True)

    def _on_task_done(self, task: "asyncio.Task[None]") -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._on_fatal_error(error)

    async def _run(self) -> None:
        while self._waiting:
            pending, self._waiting = self._waiting, {}
            if not await self._flush_batch(pending):
                await asyncio.sleep(_RETRY_DELAY_S)

    async def _flush_batch(self, pending: dict[Partition, list[Waiter]]) -> bool:
        """Flush the partitions and complete their waiters. Return False if a flush was postponed to the next round."""
        loop = asyncio.get_running_loop()
        jobs: list[tuple[Partition, FlushJob | None]] = [(p, p.log.unflushed(active=True)) for p in pending]
        # Submit all jobs at once, so that the thread does not wait for the event loop between them.
        running = [None if job is None else loop.run_in_executor(self._thread, job.run) for _, job in jobs]
        for flushing in running:
            if flushing is not None:
                flushing.add_done_callback(consume_exception)
        complete = True
        for (partition, job), flushing in zip(jobs, running, strict=True):
            if job is not None and flushing is not None:
                await self._finish_flush(partition, job, flushing)
            if job is not None and job.put_off and not partition.deleted:
                self._waiting.setdefault(partition, [])[:0] = pending[partition]
                complete = False
            else:
                self._complete_waiters(partition, pending[partition])
        return complete

    async def _finish_flush(self, partition: Partition, job: FlushJob, running: "asyncio.Future[None]") -> None:
        try:
            await running
        except FlushDeferred as error:
            log.warning("flush postponed", extra={"partition": str(partition), "why": str(error)})
            return
        except StorageFailed as error:
            log.error("flush failed", extra={"partition": str(partition), "why": str(error)})
        self._counters.commits += 1
        partition.log.flushed(job)
        self._committed(partition)

    def _complete_waiters(self, partition: Partition, waiters: list[Waiter]) -> None:
        local_log = partition.log
        for end, waiter in waiters:
            if waiter.done():
                continue  # The client has disconnected.
            if local_log.recovery_point >= end:
                waiter.set_result(None)
                self._counters.committed_requests += 1
            else:
                waiter.set_exception(StorageFailed(local_log.failed or f"{local_log.directory}: flush failed"))
