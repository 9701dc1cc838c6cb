"""Periodically checks that the data directories and segment files are still there, and whether refused writes would
succeed again. Appends and reads check only the files that they use."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from tierd.base.errors import TierdError
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.partitions.gap_resolver import list_deferred_gaps
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.segment.segment import Segment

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
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_INTERVAL_S):
                    await self._stopped.wait()
                    return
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
            (partition, partition.log.plan_file_check())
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
            if partition.log.check_files(suspects):
                partition.notify_tierer(self._tier)
                partition.wake()
        except (TierdError, OSError) as error:
            self._partitions.handle_error(partition, error, "cannot check the segment files")


def _run(check: Callable[[], Sequence[Segment]]) -> Sequence[Segment] | OSError:
    try:
        return check()
    except OSError as error:
        return error
