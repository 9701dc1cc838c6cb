"""Logs are flushed concurrently, each by one job at a time."""

import asyncio
import threading
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

from tierd.broker.maintenance.group_commit import FLUSH_THREADS, LogFlusher
from tierd.storage.log.flush import FlushJob

WAIT_S = 30


def unflushed_partition(fsync: Callable[[], object]) -> Mock:
    partition = Mock(is_gone=False, needs_notification=False)
    log = partition.log
    disk = Mock(fsync_files=lambda paths: (fsync(), {})[1])
    job = FlushJob(1, 0, Path("t-0"), disk, (Path("t-0/0.log"),), names=False, parent=None)
    log.durability.unflushed.side_effect = lambda active: None if log.durability.flushed.called else job
    return partition


def test_logs_are_flushed_concurrently_and_once_despite_two_callers() -> None:
    barrier = threading.Barrier(FLUSH_THREADS, timeout=WAIT_S)
    partitions = [unflushed_partition(barrier.wait) for _ in range(2 * FLUSH_THREADS)]
    flusher = LogFlusher(None, lambda _: None)

    async def flush_twice() -> None:
        await asyncio.gather(flusher.flush(partitions), flusher.flush(partitions))

    asyncio.run(flush_twice())
    flusher.close()
    assert {
        (partition.log.durability.flushed.call_count, partition.notify_tierer.call_count) for partition in partitions
    } == {(1, 1)}


def test_outcome_of_an_fsync_is_recorded_although_the_caller_is_cancelled() -> None:
    started, release = threading.Event(), threading.Event()
    fsync = Mock(side_effect=lambda: (started.set(), release.wait(WAIT_S)))
    partition, flusher = unflushed_partition(fsync), LogFlusher(None, lambda _: None)

    async def cancel_and_repeat() -> None:
        caller = asyncio.create_task(flusher.flush([partition]))
        await asyncio.to_thread(started.wait, WAIT_S)
        caller.cancel()
        await asyncio.wait([caller])
        release.set()
        await flusher.flush([partition])

    asyncio.run(cancel_and_repeat())
    flusher.close()
    assert (fsync.call_count, partition.log.durability.flushed.call_count) == (1, 1)
