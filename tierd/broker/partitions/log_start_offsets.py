"""Advances log start offsets: writes the checkpoint in a thread, then deletes the segments below them.

Each data directory runs one update at a time. The moves that arrive meanwhile form the next update, and share its
checkpoint write and its fsyncs.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from tierd.base.errors import DiskFull
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.partitions.data_dirs import DataDirs
from tierd.broker.partitions.partition import Partition
from tierd.storage.logdir.log_directory import LogDirectory

Targets = Mapping[Partition, int]
Failed = dict[Partition, DiskFull | OSError]


@dataclass(slots=True)
class _Update:
    """The moves that one checkpoint write covers, and their failures once it has run."""

    targets: dict[Partition, int] = field(default_factory=dict)
    failed: Failed = field(default_factory=dict)


class LogStartUpdater:
    """Runs log start updates, which continue even if their caller is cancelled. Event loop thread only."""

    def __init__(self, data_dirs: DataDirs) -> None:
        self._data_dirs = data_dirs
        self._locks: dict[LogDirectory, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._next: dict[LogDirectory, _Update] = {}
        """The update that waits for each directory's lock."""
        self._tasks = BackgroundTasks()

    async def move(self, targets: Targets) -> Failed:
        """Durably advance the log start offsets to *targets*, or persist those already there. Return the failures.

        Partitions that are deleted or go offline meanwhile are skipped, so the caller must check for that.
        """
        targets = {partition: min(to, partition.log.log_end) for partition, to in targets.items()}
        if not any(self._needs_update(partition, to) for partition, to in targets.items()):
            return {}
        return await self._tasks.run_shielded(self._move(targets))

    async def drain(self) -> None:
        """Wait for the updates in progress."""
        await self._tasks.drain()

    async def _move(self, targets: Targets) -> Failed:
        failed: Failed = {}
        remaining = dict(targets)
        while remaining:
            parts: dict[LogDirectory, dict[Partition, int]] = defaultdict(dict)
            for partition, to in remaining.items():
                directory = self._directory(partition)
                if directory is not None:
                    parts[directory][partition] = to
            await asyncio.gather(*(self._move_in(directory, rows, failed) for directory, rows in parts.items()))
            # Retry the partitions that have moved to another data directory meanwhile.
            remaining = {
                partition: to
                for rows in parts.values()
                for partition, to in rows.items()
                if partition not in failed and self._needs_update(partition, to)
            }
        return failed

    def _directory(self, partition: Partition) -> LogDirectory | None:
        """Return the partition's data directory, or None if it is deleted or offline."""
        if partition.is_gone:
            return None
        return self._data_dirs.of(partition.log).directory

    def _needs_update(self, partition: Partition, to: int) -> bool:
        directory = self._directory(partition)
        start = partition.log.log_start
        return directory is not None and (to > start or not directory.starts.lists(partition.name, start))

    async def _move_in(self, directory: LogDirectory, targets: Targets, failed: Failed) -> None:
        """Add *targets* to the directory's next update and wait for it. The first caller to get the lock runs it."""
        update = self._next.setdefault(directory, _Update())
        for partition, to in targets.items():
            update.targets[partition] = max(to, update.targets.get(partition, to))
        async with self._locks[directory]:
            if self._next.get(directory) is update:
                del self._next[directory]
                await self._apply(directory, update.targets, update.failed)
        failed |= {partition: update.failed[partition] for partition in targets if partition in update.failed}

    async def _apply(self, directory: LogDirectory, targets: Targets, failed: Failed) -> None:
        updates = {
            partition: max(to, partition.log.log_start)
            for partition, to in targets.items()
            if self._directory(partition) is directory and self._needs_update(partition, to)
        }
        if not updates:
            return
        snapshot_jobs = [
            job for partition, to in updates.items() if (job := partition.log.memory_below(to)) is not None
        ]
        move = directory.starts.move({partition.name: to for partition, to in updates.items()})
        durable = False
        try:
            for job in (*snapshot_jobs, move.run):
                await asyncio.to_thread(job)
            durable = True
            # The update ends only afterwards, so that a checkpoint in the meantime cannot have the old offsets.
            jobs = await self._drop(directory, updates, failed)
        except (DiskFull, OSError) as error:
            failed |= dict.fromkeys(updates, error)
            return
        finally:
            move.ended(durable=durable)
        for partition, job_error in zip(jobs, await _run_concurrently(jobs.values()), strict=True):
            if job_error is not None and not partition.deleted:
                failed[partition] = job_error

    async def _drop(
        self, directory: LogDirectory, updates: Targets, failed: Failed
    ) -> dict[Partition, Callable[[], None]]:
        """Drop the segments below the new offsets, yielding after each partition. Return the remaining disk work."""
        jobs = {}
        for partition, to in updates.items():
            if self._directory(partition) is directory and to > partition.log.log_start:
                try:
                    jobs[partition] = partition.log.start_moved(to)
                except (DiskFull, OSError) as error:
                    failed[partition] = error
                partition.wake()
                await asyncio.sleep(0)
        return jobs


async def _run_concurrently(jobs: Iterable[Callable[[], None]]) -> list[DiskFull | OSError | None]:
    async def run(job: Callable[[], None]) -> DiskFull | OSError | None:
        try:
            await asyncio.to_thread(job)
        except (DiskFull, OSError) as error:
            return error
        return None

    return await asyncio.gather(*map(run, jobs))
