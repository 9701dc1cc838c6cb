"""The changes to topics and log start offsets whose disk work runs in a thread."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any

from tierd.base.errors import DiskFull
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.broker.common.tasks import BackgroundTasks
from tierd.broker.partitions.data_dirs import DataDir, DataDirs
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_settings import TopicSettings
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory, PendingDeletion

log = logging.getLogger(__name__)

# --- Serializes topic changes. A thread writes each to the topic database (the registry); then it is applied in memory.
# Changes come from admin clients, and from the bucket when it has settings or deletions that the registry lacks.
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


# --- The disk work of creating and deleting partition directories, which runs in threads.
# `PartitionManager.plan_creation` and `withdraw` prepare the jobs on the event loop.
@dataclass(frozen=True, slots=True)
class LogCreation:
    """A job that creates the log of one partition, starting at offset 0 in leader epoch *epoch*."""

    name: TopicPartition
    topic_id: Uuid
    settings: TopicSettings
    epoch: int | None
    """None to create the log without beginning an epoch."""
    data_dirs: Sequence[DataDir]
    """In order of preference."""

    def run(self) -> Log:
        """Any thread. Raise DiskFull or OSError."""
        _, created = create_log(self.data_dirs, self.name, self.topic_id, self.settings, self.epoch)
        return created


def create_log(
    data_dirs: Iterable[DataDir],
    name: TopicPartition,
    topic_id: Uuid,
    settings: TopicSettings,
    epoch: int | None = None,
) -> tuple[LogDirectory, Log]:
    """Create a log in the first directory that is online and has space. With an *epoch*, begin it at offset 0.

    Any thread; the event loop must then have the directory adopt the log. Raise DiskFull or OSError.
    """
    refusals: list[tuple[LogDirectory, DiskFull | OSError]] = []
    for data_dir in data_dirs:
        directory = data_dir.directory
        if directory is None or not data_dir.online:
            continue
        try:
            created = directory.make(name, topic_id, settings)
            if epoch is not None:
                created.begin(epoch, 0)
        except (DiskFull, OSError) as error:
            log.error("cannot create partition", extra={"directory": str(data_dir.path), "why": str(error)})
            refusals.append((directory, error))
        else:
            return directory, created
    for directory, refusal in refusals:
        if not isinstance(refusal, FileExistsError):
            directory.context.reserve.note_failure(refusal)
    raise refusals[-1][1] if refusals else DiskFull(f"cannot create partition {name}: no data directory is online")


@dataclass(slots=True)
class LogRemoval:
    """A job that removes the directories of deleted partitions, grouped by data directory."""

    parts: dict[LogDirectory, list[tuple[Partition, PendingDeletion]]]
    checkpoints: Sequence[Callable[[], None]]
    """Jobs that rewrite the checkpoints without these partitions."""

    def run(self) -> list[PartitionId]:
        """Durably rename the directories for deletion, and return the partitions that succeeded. Any thread."""
        for write in self.checkpoints:
            try:
                write()
            except (DiskFull, OSError) as full:
                # Harmless: a stale entry is removed before a partition with the same name is created.
                log.error(
                    "cannot update an offset checkpoint; the partition deletion continues", extra={"why": str(full)}
                )
        removed = []
        for directory, rows in self.parts.items():
            failed = directory.doomed.doom_all([pending for _, pending in rows])
            for partition, pending in rows:
                if (error := failed.get(pending.partition)) is None:
                    removed.append(partition.id)
                else:
                    # The deletion is in the registry, so a later startup completes it.
                    log.error("deletion postponed", extra={"partition": str(partition), "why": str(error)})
        return removed


def plan_removal(rows: Iterable[tuple[LogDirectory, Partition]]) -> LogRemoval:
    """Detach the partitions' logs from their data directories. Event loop thread only."""
    parts: dict[LogDirectory, list[tuple[Partition, PendingDeletion]]] = defaultdict(list)
    for directory, partition in rows:
        parts[directory].append((partition, directory.withdraw(partition.name)))
    return LogRemoval(parts, [directory.checkpoint_job() for directory in parts])


# --- Advances log start offsets: writes the checkpoint in a thread, then deletes the segments below them.
# Each data directory runs one update at a time. The moves that arrive meanwhile form the next update, and share its
# checkpoint write and its fsyncs.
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
            job for partition, to in updates.items() if (job := partition.log.durability.memory_below(to)) is not None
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
