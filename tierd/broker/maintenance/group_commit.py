"""Group commit: makes the appends to many logs durable together. Event loop thread only.

`storage/logdir/commit_journal.py` explains the journal and its rules. Each data directory runs one *round* at a time,
which writes one block in the directory's thread. Requests that arrive meanwhile share the next round. A log that the
journal does not take is flushed by the `LogFlusher`, which delays no other log.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from tierd.base.errors import DiskFull
from tierd.base.futures import consume_exception, shield
from tierd.broker.common.counters import Counters
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import BackgroundTasks, iter_slices, iter_yielding
from tierd.broker.partitions.partition import Partition
from tierd.storage.errors import FlushDeferred, StorageFailed
from tierd.storage.fs.disk_failure import DirectoryHealth
from tierd.storage.log.flush import FlushJob, LogEnd, run_together
from tierd.storage.logdir.log_directory import LogDirectory

log = logging.getLogger(__name__)

MAX_ENTRY_BYTES = 128 * 1024
"""More than this is flushed in its segment, because writing it twice would cost more than another fsync."""
_MAX_BLOCK_BYTES = 4 * 1024 * 1024
_MAX_LOGS_PER_ROUND = 1024
"""With `_MAX_BLOCK_BYTES`, it bounds the time for which a round blocks the event loop."""
_RETRY_DELAY_S = 0.1
"""Delay before retrying a flush that could not get a file descriptor."""

Ends = list[tuple[Partition, int]]
"""Logs, and the offset up to which each must be durable."""


class _Waiter(NamedTuple):
    remaining: Ends
    future: asyncio.Future[None]
    awaits_retries: bool


def find_commit_error(partition: Partition, end: int) -> StorageFailed | None:
    """Return why the log is not durable up to *end* after a wait. The records of a deleted topic do not matter."""
    local_log = partition.log
    if local_log.durable_end >= end or partition.deleted:
        return None
    return StorageFailed(local_log.failed or f"{local_log.directory}: flush failed")


class GroupCommitter:
    """Routes each log to the committer of its data directory, and completes the waiting requests."""

    def __init__(
        self,
        directories: Iterable[LogDirectory],
        flusher: LogFlusher,
        counters: Counters,
        committed: Callable[[Partition], None],
        on_fatal_error: Callable[[BaseException], None],
    ) -> None:
        """*committed* is called after each commit of a log, *on_fatal_error* with an error that must end the daemon."""
        self._flusher = flusher
        self._counters = counters
        self._committed = committed
        self._tasks = BackgroundTasks(on_fatal_error, expected=())
        self._directories: dict[DirectoryHealth | None, _DirectoryCommitter] = {
            directory.health: _DirectoryCommitter(
                directory, flusher, self._tasks, self._on_commit, self._flush_directly
            )
            for directory in directories
        }
        self._waiters: list[_Waiter] = []
        self._flushing: dict[Partition, bool] = {}
        """The logs that are being flushed in their segments, and whether each needs another commit afterwards."""
        self._deferred: set[Partition] = set()
        """Those of them that wait for a file descriptor."""
        self._is_closed = False

    def request(self, partition: Partition) -> None:
        """Have the log made durable up to its current end."""
        if partition in self._flushing:
            self._flushing[partition] = True
        elif not self._is_closed:
            self._directories[partition.log.health].request(partition)

    def wait_for(self, ends: Ends, *, awaits_retries: bool = True) -> asyncio.Future[None]:
        """Return a future that completes when the requested commits have ended. See `find_commit_error`."""
        waiter = _Waiter(ends, asyncio.get_running_loop().create_future(), awaits_retries)
        if self._is_waiting(waiter):
            self._waiters.append(waiter)
        return waiter.future

    def wait(self, partition: Partition) -> asyncio.Future[None]:
        """Return a future that completes when the log is durable up to its current end, or fails with StorageFailed.

        The caller need not await it.
        """
        end = partition.log.log_end
        self.request(partition)
        result: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        result.add_done_callback(consume_exception)  # flush errors are logged

        def complete(_: object) -> None:
            if result.done():
                return  # The client has disconnected.
            if (error := find_commit_error(partition, end)) is None:
                result.set_result(None)
            else:
                result.set_exception(error)

        self.wait_for([(partition, end)]).add_done_callback(complete)
        return result

    async def commit(self, ends: Iterable[tuple[Partition, int]]) -> None:
        """Make one attempt to commit the logs up to *ends*. Their `durable_end` shows the outcome."""
        pending = [(partition, end) for partition, end in ends if partition.log.durable_end < end]
        for partition, _ in pending:
            self.request(partition)
        await self.wait_for(pending, awaits_retries=False)

    async def empty_journal(self, directory: LogDirectory) -> None:
        """Remove all batches that the directory's journal has now. Raises StorageFailed, DiskFull, OSError."""
        await self._directories[directory.health].empty()

    def empty_quiet_journals(self) -> None:
        """Start to empty each journal that has not filled a file since the last call."""
        for committer in self._directories.values():
            committer.empty_if_quiet()

    async def close(self) -> None:
        """Wait for the flushes in progress. Later commits fail."""
        self._is_closed = True
        await self._tasks.drain()
        self._on_commit(())
        for committer in self._directories.values():
            committer.close()

    def _on_commit(self, partitions: Iterable[Partition]) -> None:
        self._counters.commits += 1
        # Producers are scheduled before consumers, because each may have only a few requests in flight.
        self._waiters = [waiter for waiter in self._waiters if self._is_waiting(waiter)]
        for partition in partitions:
            self._committed(partition)

    def _is_waiting(self, waiter: _Waiter) -> bool:
        """Drop the logs whose commit has ended from *waiter*, and complete it if none remains."""
        remaining, future, awaits_retries = waiter
        while remaining and not self._is_closed:
            partition, end = remaining[-1]
            if _is_pending(partition, end) and (awaits_retries or partition not in self._deferred):
                return True
            remaining.pop()
            self._counters.committed_requests += awaits_retries and partition.log.durable_end >= end
        if not future.done():
            future.set_result(None)
        return False

    def _flush_directly(self, partitions: list[Partition]) -> None:
        self._flushing.update(dict.fromkeys(partitions, False))
        self._tasks.spawn(self._flush({partition: partition.log.log_end for partition in partitions}))

    async def _flush(self, ends: dict[Partition, int]) -> None:
        await self._flusher.flush_together(ends)
        deferred = {partition: end for partition, end in ends.items() if _is_pending(partition, end)}
        self._deferred.update(deferred)
        self._on_commit(ends)
        for partition in ends:
            if partition not in deferred and self._flushing.pop(partition, False):
                self.request(partition)
        if deferred:
            await asyncio.sleep(_RETRY_DELAY_S)
            self._deferred.difference_update(deferred)
            for partition in deferred:
                self._flushing.pop(partition, None)
                self.request(partition)


def _is_pending(partition: Partition, end: int) -> bool:
    """Return whether the log is not durable up to *end* yet, but still can be. A mirror may have shortened it."""
    local_log = partition.log
    return local_log.durable_end < end <= local_log.log_end and not (local_log.failed or partition.is_gone)


class _DirectoryCommitter:
    """Runs the rounds of one data directory, and the releases of its journal."""

    def __init__(
        self,
        directory: LogDirectory,
        flusher: LogFlusher,
        tasks: BackgroundTasks,
        on_commit: Callable[[Iterable[Partition]], None],
        flush_directly: Callable[[list[Partition]], None],
    ) -> None:
        self._directory = directory
        self._journal = directory.journal
        self._flusher = flusher
        self._tasks = tasks
        self._on_commit = on_commit
        self._flush_directly = flush_directly
        self._thread = ThreadPoolExecutor(1, "commit")
        self._requested: dict[Partition, None] = {}
        self._is_running = False
        self._active_lock = asyncio.Lock()
        """Held while a block is planned and written, or the files change roles."""
        self._spare_lock = asyncio.Lock()
        """Held while the spare is being released or wiped."""
        self._in_active: dict[Partition, int] = {}
        """The end offset of each log that has entries in the active file."""
        self._in_spare: dict[Partition, int] = {}
        self._has_filled_file = False

    def request(self, partition: Partition) -> None:
        self._requested[partition] = None
        if not self._is_running:
            self._is_running = True
            self._tasks.spawn(self._run_rounds())

    def close(self) -> None:
        self._thread.shutdown(wait=True)

    async def _run_rounds(self) -> None:
        while self._requested:
            async with self._active_lock:
                await self._run_round()
        self._is_running = False

    async def _run_round(self) -> None:
        if self._journal.free_bytes < MAX_ENTRY_BYTES and self._can_switch:
            with suppress(OSError):  # The logs are then flushed directly.
                self._switch()
                self._has_filled_file = True
                self._tasks.spawn(self._release_in_background())
        pieces: list[bytes] = []
        ends, others = self._plan_block(pieces)
        if others:
            self._flush_directly(others)
        if not ends:
            return
        try:
            if pieces:  # Otherwise the logs are durable already, and there may be no journal.
                await self._in_thread(self._journal.write, pieces)
        except (DiskFull, OSError) as error:
            log.debug("cannot write the commit journal: %s", error, extra={"directory": str(self._directory.path)})
        else:
            if self._directory.health.check_identity():
                for partition, end in ends.items():
                    partition.log.durability.journaled(end)
                self._on_commit(ends)
                return
        for partition in ends:
            self._requested.pop(partition, None)
        self._flush_directly(list(ends))

    def _plan_block(self, pieces: list[bytes]) -> tuple[dict[Partition, LogEnd], list[Partition]]:
        """Add the entries of the next block to *pieces*. Return where they end, and the logs that get no entry."""
        ends, others, size_bytes = {}, [], 0
        free_bytes, health = self._journal.free_bytes, self._directory.health
        for partition in list(islice(self._requested, _MAX_LOGS_PER_ROUND)):
            local_log = partition.log
            is_here = local_log.health is health and not partition.is_gone
            max_bytes = min(free_bytes - size_bytes, MAX_ENTRY_BYTES)
            added = local_log.durability.copy_pending(pieces, max_bytes) if is_here else None
            if added is not None:
                size_bytes += added
                end = ends[partition] = local_log.durability.mark_end()
                self._in_active[partition] = end.offset
            elif size_bytes and free_bytes - size_bytes < MAX_ENTRY_BYTES:
                break  # the other file may take it
            else:
                others.append(partition)
            del self._requested[partition]
            if size_bytes >= _MAX_BLOCK_BYTES:
                break
        return ends, others

    async def _in_thread(self, work: Callable[..., None], *arguments: object) -> None:
        await asyncio.get_running_loop().run_in_executor(self._thread, work, *arguments)

    # -- releasing the spare --

    @property
    def _can_switch(self) -> bool:
        return self._journal.is_open and self._journal.is_spare_released and not self._spare_lock.locked()

    def _switch(self) -> None:
        self._journal.switch()
        self._in_spare, self._in_active = self._in_active, {}

    async def _release(self) -> None:
        """Flush the logs that depend on the spare, and release it. Raises StorageFailed, DiskFull, OSError."""
        if self._journal.is_spare_released:
            return
        await self._flusher.flush_together(self._in_spare)
        for partition, end in self._in_spare.items():
            if partition.log.recovery_point < end and not partition.deleted:
                raise StorageFailed(f"cannot flush {partition.log.directory}, so the commit journal keeps its records")
        self._in_spare = {}
        async with self._active_lock:
            await self._in_thread(self._journal.release_spare)

    async def _release_in_background(self) -> None:
        with suppress(StorageFailed, DiskFull, OSError):  # The flusher has logged it, and `empty_if_quiet` retries.
            async with self._spare_lock:
                await self._release()

    async def empty(self) -> None:
        if not (self._journal.has_records or self._in_active):
            return
        async with self._spare_lock:
            await self._release()
            await asyncio.to_thread(self._journal.wipe_spare)
            async with self._active_lock:
                self._switch()
            await self._release()
            await asyncio.to_thread(self._journal.wipe_spare)

    def empty_if_quiet(self) -> None:
        is_quiet, self._has_filled_file = not self._has_filled_file, False
        if is_quiet and not self._spare_lock.locked() and self._directory.health.reason is None:
            self._tasks.spawn(self._empty_in_background())

    async def _empty_in_background(self) -> None:
        try:
            if self._directory.needs_journal and not self._journal.is_open:
                async with self._active_lock:
                    await self._in_thread(self._journal.create)
            await self.empty()
        except (StorageFailed, DiskFull, OSError) as error:
            log.warning("cannot renew the commit journal: %s", error, extra={"directory": str(self._directory.path)})


# --- Flushes local logs, several at a time, because a file system commits concurrent fsync calls together.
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
        await shield(asyncio.gather(*tasks))

    def close(self) -> None:
        """Wait for the fsync calls in progress."""
        self._is_closed = True
        self._threads.shutdown(wait=True)

    async def _flush(self, partition: Partition, *, force_active: bool = False) -> None:
        while (running := self._running.get(partition)) is not None:
            await asyncio.wait([running])
        if partition.is_gone:
            return
        job = partition.log.durability.unflushed(active=force_active)
        if job is not None:
            task = self._running[partition] = asyncio.create_task(self._run(partition, job))
            await shield(task)  # a cancelled caller must not lose the outcome of an fsync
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
            elif (job := partition.log.durability.unflushed(active=True, rechecks_file=partition.internal)) is not None:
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
            has_closed_segments = job.sealed > partition.log.durability.sealed
            self._apply(partition, job)
            if has_closed_segments or partition.needs_notification:
                partition.notify_tierer(self._tier)

    def _apply(self, partition: Partition, job: FlushJob) -> None:
        if job.put_off:
            self._on_unflushed(partition)
        old_watermark = partition.log.high_watermark
        partition.log.durability.flushed(job)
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
