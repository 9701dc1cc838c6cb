"""Log compaction: picks the dirtiest partition, has the worker process clean it, and swaps in the result.

The worker writes `.cleaned` files next to the segments; they replace the originals on the event loop. Before a
partition is cleaned, its uploads are suspended, and the upload in progress is awaited. The log is flushed too,
because the job depends on transaction markers that a power failure could otherwise remove.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

from tierd.base.clock import Clock
from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import CorruptFile, DiskFull, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.broker.common.counters import Counters
from tierd.broker.common.ports import RemoteTier, Worker
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.maintenance.group_commit import LogFlusher
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.config.model import CleanerSettings
from tierd.remote.format.rewrites import find_settled_end
from tierd.remote.format.views import ClaimState, RemotePartition
from tierd.storage.compaction.job import CleanedGroup, CleanPlan, find_settled_before_ms
from tierd.storage.errors import RepairInProgress, StorageFailed
from tierd.storage.format.file_names import MAX_OFFSET

log = logging.getLogger(__name__)


_PARTITIONS_PER_YIELD = 100
_UPLOAD_WAIT_S = 30.0
"""How long to wait for an upload in progress before moving on to another partition."""
_FAILURE_BACKOFF_MS = 300_000
"""How long a partition is skipped after cleaning it failed."""
_TRANSIENT_BACKOFF_MS = 30_000
"""The same, if the bucket was unreachable or a segment was being repaired."""


class LogCleaner:
    """Runs compactions. *changed* is called when a partition's checkpoint is outdated. Event loop thread only."""

    def __init__(
        self,
        partitions: PartitionManager,
        worker: Worker,
        flusher: LogFlusher,
        tier: RemoteTier | None,
        clock: Clock,
        counters: Counters,
        settings: CleanerSettings,
        *,
        reserve_bytes: int,
        clock_guard: ClockGuard,
        changed: Callable[[Partition], None],
    ) -> None:
        """*reserve_bytes* is the disk space that cleaning leaves free."""
        self._partitions = partitions
        self._worker = worker
        self._flusher = flusher
        self._tier = tier
        self._clock = clock
        self._clock_guard = clock_guard
        self._counters = counters
        self._settings = settings
        self._reserve_bytes = reserve_bytes
        self._changed = changed
        self._stopped = asyncio.Event()
        self._stop_task: asyncio.Future[Any] | None = None
        self._skip_until_ms: dict[PartitionId, int] = {}
        """The monotonic time until which each partition is skipped."""
        self._compacted: list[Partition] = []
        self._cleaning = asyncio.Lock()
        self._generation: int | None = None
        """The partition manager's generation for which `_compacted` was listed."""

    def stop(self) -> None:
        """Make `run` return, aborting the cleaning in progress."""
        self._stopped.set()

    async def run(self) -> None:
        """Clean partitions until `stop` is called. An unexpected exception must terminate the daemon."""
        stop_task: asyncio.Future[Any] = asyncio.ensure_future(self._stopped.wait())
        self._stop_task = stop_task
        try:
            while not self._stopped.is_set():
                partition = await self._dirtiest()
                if partition is not None:
                    async with self._cleaning:
                        await self._clean(partition)
                else:
                    await asyncio.wait({stop_task}, timeout=self._settings.backoff_ms / 1000)
        finally:
            stop_task.cancel()
            await self._worker.close()

    async def clean_now(self, partitions: Iterable[Partition]) -> list[str]:
        """Compact the closed segments of *partitions* whatever their dirty ratio. Return the errors."""
        errors = []
        for partition in partitions:
            if partition.archived or not partition.log.settings.compacted or self._stop_task is None:
                continue
            compaction = partition.log.compaction
            self._skip_until_ms.pop(partition.id, None)
            async with self._cleaning:
                while self._plan(partition, is_forced=True) is not None:  # a pass ends when the offset map is full
                    before = compaction.cleaned_to, partition.log.local_start
                    await self._clean(partition, is_forced=True)
                    if (compaction.cleaned_to, partition.log.local_start) == before:
                        break
            if compaction.problem is not None:
                errors.append(f"cannot compact the local log of {partition}: {compaction.problem}")
        return errors

    async def _dirtiest(self) -> Partition | None:
        """Return the partition with the highest dirty ratio among those that are due for cleaning."""
        if self._generation != self._partitions.generation:
            self._generation = self._partitions.generation
            for partition in (item for item in self._compacted if not item.log.settings.compacted):
                partition.log.compaction.problem = None
            self._compacted = [partition for partition in self._partitions if partition.log.settings.compacted]
        best: tuple[float, Partition] | None = None
        async for partition in iter_yielding(self._compacted, _PARTITIONS_PER_YIELD):
            plan = self._plan(partition)
            if plan is not None and (best is None or plan.ratio > best[0]):
                best = plan.ratio, partition
        return None if best is None else best[1]

    def _plan(self, partition: Partition, *, is_forced: bool = False) -> CleanPlan | None:
        """Plan a cleaning from the last known remote state. Return None if none is due or possible."""
        local_log = partition.log
        if not local_log.settings.compacted or partition.is_gone or local_log.failed is not None:
            return None
        if local_log.compaction.running:
            return None
        if self._clock.monotonic_ms() < self._skip_until_ms.get(partition.id, 0) or not self._can_clean(partition):
            return None
        try:
            plan = self._plan_clean(partition, partition.remote, is_forced=is_forced)
        except (CorruptFile, OSError) as error:
            self._record_failure(partition, error)
            return None
        if plan is None:  # whatever has failed is no longer due, for example because it was evicted
            local_log.compaction.problem = None
        return plan

    def _plan_clean(self, partition: Partition, remote: RemotePartition | None, *, is_forced: bool) -> CleanPlan | None:
        now_ms = self._clock_guard.expiry_time_ms(partition.log.settings.min_compaction_lag_ms)
        compaction, earlier_end = partition.log.compaction, 0 if remote is None else remote.rewrites.earlier_end
        return compaction.dirty(earlier_end) if is_forced else compaction.plan(earlier_end, now_ms)

    def _can_clean(self, partition: Partition) -> bool:
        """Return whether the partition can be compacted now. A tiered one requires a known remote end offset."""
        if self._tier is None or not partition.tiered:
            return True
        return self._tier.claim.state is ClaimState.HELD and partition.id not in self._partitions.waiting

    async def _clean(self, partition: Partition, *, is_forced: bool = False) -> None:
        compaction, local_start = partition.log.compaction, partition.log.local_start
        if compaction.running:  # an erasure has begun since the partition was chosen
            return
        compaction.running = True
        partition.notify_tierer(self._tier)
        try:
            remote = await self._suspend_uploads(partition)
            plan = self._plan_clean(partition, remote, is_forced=is_forced)
            if plan is not None:
                await self._run_job(partition, plan, remote)
        except _Stopping:
            return
        except CorruptFile as error:
            if not await self._handle_missing_txn_index(partition, error):
                self._record_failure(partition, error)
        except (TierdError, OSError) as error:  # TimeoutError is an OSError
            if partition.log.local_start == local_start:  # otherwise its files were evicted or have expired
                self._record_failure(partition, error)
        finally:
            compaction.running = False
            partition.notify_tierer(self._tier)

    async def _handle_missing_txn_index(self, partition: Partition, error: CorruptFile) -> bool:
        """Return whether a missing `.txnindex` caused *error*. If so, record that so that the next attempt succeeds."""
        check = partition.log.compaction.unindexed(error)
        if check is None:
            return False
        try:
            found = await asyncio.get_running_loop().run_in_executor(None, check)
        except (CorruptFile, OSError) as cause:
            log.error("cannot check the transaction indexes", extra={"partition": str(partition), "why": str(cause)})
            return False
        if found:
            partition.log.compaction.expect_index(error)
        return found

    async def _suspend_uploads(self, partition: Partition) -> RemotePartition | None:
        """Wait until no upload of the partition is in progress, then return its remote state."""
        if self._tier is None or (partition.remote is None and not partition.tiered):
            return None
        return await self._await_or_stop(self._tier.hold_copies(partition.id), _UPLOAD_WAIT_S)

    async def _run_job(self, partition: Partition, plan: CleanPlan, remote: RemotePartition | None) -> None:
        compaction, started_ms = partition.log.compaction, self._clock.monotonic_ms()
        verdict = self._clock_guard.check()
        expiry_ms = self._clock_guard.expiry_time_ms(partition.log.settings.delete_retention_ms)
        may_expire_deletes = verdict.is_trusted and expiry_ms >= verdict.now_ms
        job = compaction.job(
            plan,
            now_ms=verdict.now_ms,
            keep_deletes_from=self._find_settled_end(partition, remote) if may_expire_deletes else 0,
            uploaded_to=0 if remote is None else remote.copied_to or 0,
            memory_bytes=self._settings.memory_bytes,
            reserve_bytes=self._reserve_bytes,
        )
        is_durable = await self._flusher.flush_to_end(partition)
        if partition.is_gone:
            return
        if not is_durable:
            raise StorageFailed(f"cannot flush {partition.log.directory} before compacting it")
        directory = self._partitions.data_dirs.of(partition.log).directory
        assert directory is not None
        await asyncio.to_thread(directory.recovery_points_job())  # A replay must not bring the removed batches back.
        rejected: list[CleanedGroup] = []

        def on_group(group: CleanedGroup) -> bool:
            swapped = self._swap_in(partition, group)
            if not swapped:
                rejected.append(group)
            return swapped

        try:
            report = await self._await_or_stop(self._worker.clean(job, on_group))
        except TierdError:
            if rejected:
                return  # The reason was already logged; the remaining segments are planned again.
            raise
        if rejected:
            return
        await asyncio.get_running_loop().run_in_executor(None, compaction.flush)
        compaction.finished(report)
        self._changed(partition)
        self._counters.cleanings += 1
        self._counters.cleaned_bytes += report.bytes_before
        self._counters.kept_bytes += report.bytes_after
        fields = {"partition": str(partition), "cleaned_to": report.cleaned_to, "bytes": report.bytes_before}
        took_ms = self._clock.monotonic_ms() - started_ms
        log.info("partition compacted", extra={**fields, "left": report.bytes_after, "took_ms": took_ms})

    def _find_settled_end(self, partition: Partition, remote: RemotePartition | None) -> int:
        """Return the offset below which the bucket has nothing that a local tombstone or marker hides.

        If the oldest records are only in the bucket, a marker may belong to them, so eviction removes these instead.
        """
        if remote is None or remote.start is None:
            return MAX_OFFSET
        if partition.log.local_start > partition.log.log_start:
            return 0
        return find_settled_end(
            remote.rewrites.marks, find_settled_before_ms(partition.log.settings, self._clock_guard)
        )

    def _swap_in(self, partition: Partition, group: CleanedGroup) -> bool:
        if partition.is_gone:
            return False
        try:
            return partition.log.compaction.swap_in(group)
        except (StorageFailed, DiskFull, OSError) as error:
            self._partitions.check_disk_error(partition, error)
            self._record_failure(partition, error)
            return False

    def _record_failure(self, partition: Partition, error: BaseException) -> None:
        """Skip the partition for a while. An unreachable bucket or a running repair does not count as a failure."""
        transient = isinstance(error, (RemoteUnavailable, TimeoutError, RepairInProgress))
        backoff_ms = _TRANSIENT_BACKOFF_MS if transient else _FAILURE_BACKOFF_MS
        self._skip_until_ms[partition.id] = self._clock.monotonic_ms() + backoff_ms
        fields = {"partition": str(partition), "why": str(error) or type(error).__name__}
        if transient:
            log.warning("compaction postponed", extra={**fields, "why": error if str(error) else fields["why"]})
            return
        partition.log.compaction.problem = fields["why"]
        self._counters.cleanings_failed += 1
        log.error("compaction failed", extra=fields)

    async def _await_or_stop[Result](self, work: Coroutine[Any, Any, Result], timeout_s: float | None = None) -> Result:
        """Await *work*. Raise _Stopping if `stop` is called first, or TimeoutError."""
        assert self._stop_task is not None
        task = asyncio.ensure_future(work)
        either: set[asyncio.Future[Any]] = {task, self._stop_task}
        await asyncio.wait(either, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            return task.result()
        task.cancel()
        await asyncio.wait({task})
        if self._stopped.is_set():
            raise _Stopping
        raise TimeoutError(f"the tierer did not respond within {timeout_s} s")


class _Stopping(Exception):
    """`stop` was called."""
