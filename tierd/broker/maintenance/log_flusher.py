"""Flushes local logs, several at a time, because a file system commits concurrent fsync calls together."""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor

from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import iter_slices, iter_yielding
from tierd.broker.partitions.partition import Partition
from tierd.storage.errors import FlushDeferred
from tierd.storage.log.flush import FlushJob, run_together

log = logging.getLogger(__name__)

FLUSH_THREADS = 8
_PARTITIONS_PER_YIELD = 4
"""For each of the FLUSH_THREADS tasks, which check a file even if they have nothing to flush."""
_MAX_THREADS = 16
"""For `flush_together`."""
_MAX_GROUP_SIZE = 32


class LogFlusher:
    """Runs flush jobs in threads, never two of one log at once. Event loop thread only.

    *on_unflushed* receives each partition that needs another flush later.
    """

    def __init__(self, tier: RemoteTier | None, on_unflushed: Callable[[Partition], None]) -> None:
        self._tier = tier
        self._on_unflushed = on_unflushed
        self._threads = ThreadPoolExecutor(_MAX_THREADS, "flush-log")
        self._is_closed = False
        self._running: dict[Partition, asyncio.Task[None]] = {}

    async def flush(self, partitions: Collection[Partition]) -> None:
        """Flush the closed segments, and notify the tierer."""
        remaining = iter(partitions)

        async def work() -> None:
            async for partition in iter_yielding(remaining, _PARTITIONS_PER_YIELD):
                await self._flush(partition)

        await asyncio.gather(*(work() for _ in range(min(FLUSH_THREADS, len(partitions)))))

    async def flush_to_end(self, partition: Partition) -> bool:
        """Flush the log up to its current end offset, and return whether all of that is durable."""
        end = partition.log.log_end
        await self._flush(partition, force_active=True)
        return partition.log.recovery_point >= end

    async def flush_together(self, ends: Mapping[Partition, int]) -> None:
        """Flush the logs at least up to *ends*, in few tasks. Their recovery points show the outcome."""
        partitions = [partition for partition, end in ends.items() if partition.log.recovery_point < end]
        group_size = min(1 + len(partitions) // _MAX_THREADS, _MAX_GROUP_SIZE)
        tasks: list[asyncio.Task[None]] = []
        async for group in iter_slices(partitions, group_size):
            if not self._is_closed:  # a fatal error ends the housekeeping early
                tasks += self._start_group(group)
        await asyncio.shield(asyncio.gather(*tasks))

    def close(self) -> None:
        """Wait for the fsync calls in progress."""
        self._is_closed = True
        self._threads.shutdown(wait=True)

    async def _flush(self, partition: Partition, *, force_active: bool = False) -> None:
        while (running := self._running.get(partition)) is not None:
            await asyncio.wait([running])
        if partition.is_gone:
            return
        job = partition.log.unflushed(active=force_active)
        if job is not None:
            task = self._running[partition] = asyncio.create_task(self._run(partition, job))
            await asyncio.shield(task)  # a cancelled caller must not lose the outcome of an fsync
        elif partition.needs_notification:
            partition.notify_tierer(self._tier)

    async def _run(self, partition: Partition, job: FlushJob) -> None:
        try:
            await asyncio.get_running_loop().run_in_executor(self._threads, _run_jobs, {partition: job})
        finally:
            del self._running[partition]
        self._apply(partition, job)
        partition.notify_tierer(self._tier)

    def _start_group(self, partitions: Iterable[Partition]) -> list[asyncio.Task[None]]:
        jobs: dict[Partition, FlushJob] = {}
        tasks = []
        for partition in partitions:
            if partition in self._running or partition.is_gone:
                tasks.append(asyncio.create_task(self._flush(partition, force_active=True)))
            elif (job := partition.log.unflushed(active=True, rechecks_file=partition.internal)) is not None:
                jobs[partition] = job
        task = asyncio.create_task(self._run_group(jobs))
        self._running.update(dict.fromkeys(jobs, task))
        return [*tasks, task]

    async def _run_group(self, jobs: Mapping[Partition, FlushJob]) -> None:
        try:
            await asyncio.get_running_loop().run_in_executor(self._threads, _run_jobs, jobs)
        finally:
            for partition in jobs:
                del self._running[partition]
        for partition, job in jobs.items():
            has_closed_segments = job.sealed > partition.log.sealed
            self._apply(partition, job)
            if has_closed_segments or partition.needs_notification:
                partition.notify_tierer(self._tier)

    def _apply(self, partition: Partition, job: FlushJob) -> None:
        if job.put_off:
            self._on_unflushed(partition)
        old_watermark = partition.log.high_watermark
        partition.log.flushed(job)
        if partition.log.high_watermark != old_watermark:
            partition.wake()


def _run_jobs(jobs: Mapping[Partition, FlushJob]) -> None:
    """Run the flush jobs together, and log their errors. Blocking. Each job records its own outcome."""
    partitions = list(jobs)
    for at, error in run_together(list(jobs.values())).items():
        fields = {"partition": str(partitions[at]), "why": str(error)}
        if isinstance(error, FlushDeferred):
            log.warning("flush postponed", extra=fields)
        else:
            log.error("flush failed", extra=fields)
