"""Checks that the data directories and segment files are still there and readable, and repairs damaged segments."""

import asyncio
import logging
from asyncio import get_running_loop
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from tierd.base.errors import CorruptFile, TierdError
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import BackgroundTasks, iter_yielding, wait_for_event
from tierd.broker.partitions.log_startup import list_deferred_gaps
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import CorruptRead, Partition
from tierd.remote.format.views import RemotePartition
from tierd.storage.format.file_names import parse_partition_directory
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.segment.index_rebuild import RepairQueue, RepairTask
from tierd.storage.segment.segment import Segment

log = logging.getLogger(__name__)

# --- Periodically checks that the data directories and segment files are still there, and whether refused writes would
# succeed again. Appends and reads check only the files that they use.
CHECK_INTERVAL_S = 5.0
_FILES_PER_CHECK = 500
"""With more segments, each is checked less often, so that the idle cost does not grow with their number."""
_PARTITIONS_PER_YIELD = 100


class FileMonitor:
    """The background task that finds lost directories and files. Event loop thread only."""

    def __init__(self, partitions: PartitionManager, tier: RemoteTier | None) -> None:
        self._partitions = partitions
        self._tier = tier
        self._stopped = asyncio.Event()
        self._queue: deque[Partition] = deque()
        self._budget_files = 0
        self._vanished: set[LogDirectory] = set()

    def stop(self) -> None:
        """Make `run` return."""
        self._stopped.set()

    async def run(self) -> None:
        while not await wait_for_event(self._stopped, CHECK_INTERVAL_S):
            await self.step()

    async def step(self) -> None:
        """Check the data directories, and the partitions whose turn it is."""
        for data_dir in self._partitions.data_dirs:
            if data_dir.directory is not None:
                await self._check_directory(data_dir.directory)
        await self._check_partitions(self._take_turn())

    async def check_all(self) -> None:
        """Check all files now, for a command whose result vouches for them. It also waits briefly for the decision
        whether the bucket has the offsets that are lost."""
        partitions = list(self._partitions)
        await self._check_partitions(partitions)
        with suppress(TimeoutError):
            async with asyncio.timeout(CHECK_INTERVAL_S):
                for partition in partitions:
                    while partition.log.found_gaps != list_deferred_gaps(partition):
                        await partition.changed()

    async def _check_directory(self, directory: LogDirectory) -> None:
        health, reserve = directory.health, directory.context.reserve
        if health.reason is None and await asyncio.to_thread(health.check_identity) and reserve.needs_probe:
            await asyncio.to_thread(reserve.probe)
        if health.has_vanished and directory not in self._vanished:
            self._vanished.add(directory)
            await asyncio.to_thread(directory.reserve_assigned_offsets)

    def _take_turn(self) -> list[Partition]:
        if not self._queue:
            self._queue.extend(self._partitions)
        self._budget_files = min(self._budget_files, 0) + _FILES_PER_CHECK
        due = []
        while self._queue and self._budget_files > 0:
            due.append(self._queue.popleft())
            self._budget_files -= due[-1].log.segment_count
        return due

    async def _check_partitions(self, partitions: Iterable[Partition]) -> None:
        checks = [
            (partition, partition.log.integrity.plan_file_check())
            async for partition in iter_yielding(partitions, _PARTITIONS_PER_YIELD)
        ]
        results = await asyncio.to_thread(lambda: [(partition, _run(check)) for partition, check in checks])
        async for partition, result in iter_yielding(results, _PARTITIONS_PER_YIELD):
            if not partition.is_gone:
                self._apply(partition, result)

    def _apply(self, partition: Partition, suspects: Sequence[Segment] | OSError) -> None:
        try:
            if isinstance(suspects, OSError):
                raise suspects
            if partition.log.integrity.check_files(suspects):
                partition.notify_tierer(self._tier)
                partition.wake()
        except (TierdError, OSError) as error:
            self._partitions.handle_error(partition, error, "cannot check the segment files")


def _run(check: Callable[[], Sequence[Segment]]) -> Sequence[Segment] | OSError:
    try:
        return check()
    except OSError as error:
        return error


# --- Ends the problem `unreadable` once its cause has ended, by repeating the read that has failed.
# Damage can end in many ways: a new upload, an accepted gap, an eviction, a compaction, or an operator who puts a file
# or an object back. tierd is not notified of all of them, and a consumer that has given up does not return. A repeated
# read that cannot tell, as during an outage of the bucket, leaves the problem. It counts in no metric of consumers'
# reads.
_POLL_S = 5.0
_RETRY_MS = 60_000
"""A read is repeated this often, and also when the partition's segments have changed. It may need a download."""


class _Attempt(NamedTuple):
    segments: tuple[RemotePartition | None, int]
    """The partition's remote state and local start offset."""
    time_ms: int


class UnreadableMonitor:
    """The background task that repeats the reads, one at a time. Event loop thread only."""

    def __init__(self, partitions: PartitionManager, tier: RemoteTier | None) -> None:
        self._partitions = partitions
        self._tier = tier
        self._attempts: dict[Partition, _Attempt] = {}

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(_POLL_S)
            await self.step()

    async def step(self) -> None:
        """Repeat the reads that are due."""
        served = (*self._partitions, *self._partitions.read_only)
        damaged = [partition for partition in served if partition.corrupt_reads or partition.view_error is not None]
        self._attempts = {partition: self._attempts[partition] for partition in damaged if partition in self._attempts}
        for partition in damaged:
            now = _Attempt((partition.remote, partition.log.local_start), self._partitions.clock.monotonic_ms())
            last = self._attempts.get(partition)
            if last is None or last.segments != now.segments or now.time_ms - last.time_ms >= _RETRY_MS:
                self._attempts[partition] = now
                with suppress(TierdError, OSError):  # The first read has logged its error.
                    await self._check(partition)
                await asyncio.sleep(0)

    async def _check(self, partition: Partition) -> None:
        """Stop at the first read that still fails, because the problem then stays anyway."""
        if partition.view_error is not None and not partition.is_gone:
            partition.view()
            partition.notify_tierer(self._tier)
        for read in partition.corrupt_reads:
            if partition.is_gone:
                return
            try:
                if not read.is_remote:
                    _read_local(partition, read)
                elif not await self._read_remote(partition, read):
                    return
            except CorruptFile as error:
                partition.corrupt_reads.update(read, error)
                return
            partition.corrupt_reads.remove(read)

    async def _read_remote(self, partition: Partition, read: CorruptRead) -> bool:
        """Return whether a consumer now gets past the offset, or no longer needs the bucket for it."""
        log = partition.log
        if self._tier is None or not log.log_start <= read.offset < log.local_start:
            return True
        stop = log.remote_end(read.offset, committed=read.committed)
        if read.offset >= stop:
            return False
        records = await self._tier.read(
            partition.id, read.offset, max_bytes=read.max_bytes, stop=stop, committed=read.committed
        )
        has_records = records.length > 0
        records.release()
        return has_records or not partition.has_remote_hole(read.offset, stop)


def _read_local(partition: Partition, read: CorruptRead) -> None:
    """Read what is still local of the same range, since the damage may be in a later segment than the first offset."""
    log = partition.log
    if read.committed and log.log_start <= read.offset < log.local_start:
        log.aborted(read.offset, log.local_start)
    offset = min(max(read.offset, log.local_start), log.log_end)
    log.read(offset, read.max_bytes, committed=read.committed).release()


# --- Repairs damaged segments that reads have found, one at a time in a thread. Reads of such a segment wait.
class SegmentRepairer:
    """Runs the repairs of all data directories from construction until `close`. Event loop thread only."""

    def __init__(
        self, partitions: PartitionManager, tier: RemoteTier | None, on_error: Callable[[BaseException], None]
    ) -> None:
        self._partitions = partitions
        self._tier = tier
        self._thread = ThreadPoolExecutor(1, "repairs")
        self._tasks = BackgroundTasks(on_error)
        for directory in partitions.directories:
            directory.repairs.hand_over = partial(self._begin, directory.repairs)

    async def close(self) -> None:
        """Wait for the repairs in progress, so that no file changes afterwards. Later repairs run synchronously."""
        for directory in self._partitions.directories:
            directory.repairs.hand_over = None
        await self._tasks.drain()
        self._thread.shutdown(wait=False)

    def _begin(self, repairs: RepairQueue, repair: RepairTask) -> None:
        self._tasks.spawn(self._run(repairs, repair))

    async def _run(self, repairs: RepairQueue, repair: RepairTask) -> None:
        where = repair.segment.where
        try:
            apply_result = await get_running_loop().run_in_executor(self._thread, repair.work)
            apply_result()
        except (TierdError, OSError) as error:
            repairs.end(repair, error)
            if not repair.segment.gone:  # Otherwise it was deleted meanwhile, with its files.
                log.error("cannot repair damaged segment", extra={"log": where, "why": str(error)})
        else:
            repairs.end(repair)
            log.info("repaired damaged segment", extra={"log": where})
        self._notify(repair)

    def _notify(self, repair: RepairTask) -> None:
        """Update the tierer and wake the partition's waiters."""
        name = parse_partition_directory(repair.segment.directory.name)
        partition = None if name is None else self._partitions.get(name.topic, name.partition)
        if partition is None:
            return
        if partition.id not in self._partitions.waiting:  # Waiting partitions are reported when they begin.
            partition.notify_tierer(self._tier)
        partition.wake()
