"""Repairs damaged segments that reads have found, one at a time in a thread. Reads of such a segment wait."""

import logging
from asyncio import get_running_loop
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tierd.base.errors import TierdError
from tierd.broker.common.ports import RemoteTier
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.partitions.manager import PartitionManager
from tierd.storage.format.file_names import parse_partition_directory
from tierd.storage.segment.repair_queue import RepairQueue, RepairTask

log = logging.getLogger(__name__)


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
