"""Manages the remote reads of fetches, and tracks whether the bucket is responding.

A read continues after its fetch has timed out, and the next fetch of the same range takes the result. An unclaimed
result is released after a delay, or immediately if file descriptors are scarce.
"""

import asyncio
import logging
from collections.abc import Iterable
from dataclasses import dataclass

from tierd.base import fd_limits
from tierd.base.clock import Clock
from tierd.base.errors import Archived, CorruptFile, DiskFull, RemoteUnavailable, TierdError
from tierd.base.log_output import FailureLogThrottle
from tierd.broker.common.counters import Counters
from tierd.broker.common.ports import RemoteTier
from tierd.broker.fetch.limits import DESCRIPTORS_PER_READ, DescriptorBudget
from tierd.broker.fetch.response_buffer import ResponseBuffer
from tierd.broker.partitions.partition import REMOTE_UNAVAILABLE_MS, Partition
from tierd.storage.view import LogSlice

log = logging.getLogger(__name__)

KEEP_S = 5.0
"""How long an unclaimed result is kept."""

Key = tuple[Partition, int, int, bool]


@dataclass(frozen=True, slots=True)
class RemoteReadRequest:
    """The remote read for one partition of a fetch."""

    partition: Partition
    offset: int
    max_bytes: int
    stop: int
    committed: bool
    reserved_bytes: int = 0
    """Its share of the fetch's byte budget: `max_bytes`, or less if the bucket holds less of the partition."""


class RemoteReadManager:
    """Starts remote reads and keeps those that outlive their fetch. Event loop thread only."""

    def __init__(self, tier: RemoteTier, clock: Clock, counters: Counters) -> None:
        self._tier = tier
        self._clock = clock
        self._counters = counters
        self._detached: dict[Key, asyncio.Task[LogSlice]] = {}
        self._buffer = ResponseBuffer()
        self._failure_log = FailureLogThrottle()
        self.descriptor_budget = DescriptorBudget(fd_limits.max_remote_read_files(), self._release_oldest)

    def read_prepared(self, partition: Partition, offset: int, max_bytes: int, committed: bool) -> LogSlice | None:
        """Return the response that an earlier read has prepared for this fetch, or None if a read is needed."""
        records = self._buffer.get(partition, offset, max_bytes, committed)
        if records is not None and committed:
            try:
                add_local_aborts(records, partition, offset)
            except (TierdError, OSError):  # The read meets the error again, and reports it.
                records.release()
                return None
        return records

    def begin(self, want: RemoteReadRequest) -> "asyncio.Task[LogSlice]":
        """Return a task that reads *want* from the bucket, reusing one that an earlier fetch left behind if possible.

        The caller must take the task's result or `detach` it.
        """
        detached = self._detached.pop(_key(want), None)
        if detached is not None and not (detached.done() and (detached.cancelled() or detached.exception())):
            want.partition.remote_attempt_ms = self._clock.monotonic_ms()  # Counts as a new attempt.
            return detached
        return asyncio.get_running_loop().create_task(self._read(want))

    def is_late(self, want: RemoteReadRequest) -> bool:
        """Return whether an earlier fetch has stopped waiting for this read, and it is still in progress."""
        detached = self._detached.get(_key(want))
        return detached is not None and not detached.done()

    def detach(self, want: RemoteReadRequest, task: "asyncio.Task[LogSlice]") -> None:
        """Keep a read that its fetch no longer waits for, so that the next fetch can take it."""
        key = _key(want)
        if key in self._detached:
            task.add_done_callback(_release)
            return
        self._detached[key] = task
        task.add_done_callback(lambda done: self._expire_later(key, done))

    def is_unavailable(self, partition: Partition) -> bool:
        """Return whether remote reads of this partition have gone unanswered for 30 s."""
        return partition.is_remote_unavailable(self._clock.monotonic_ms())

    async def close(self) -> None:
        """Cancel and release the detached reads and the prepared responses."""
        while self._buffer.drop_oldest():
            pass
        detached, self._detached = self._detached, {}
        for task in detached.values():
            task.cancel()
            task.add_done_callback(_release)
        await asyncio.gather(*detached.values(), return_exceptions=True)

    async def _read(self, want: RemoteReadRequest) -> LogSlice:
        self._record_attempt(want.partition)
        await self.descriptor_budget.acquire()
        local_start = want.partition.log.local_start
        try:
            slice_ = await self._read_from_tier(want)
        except BaseException:
            self.descriptor_budget.release(DESCRIPTORS_PER_READ)
            raise
        self._account_descriptors(slice_)
        if not slice_.following or self.descriptor_budget.has_waiters:
            return slice_
        return self._buffer.add(
            want.partition,
            slice_,
            max_bytes=want.max_bytes,
            committed=want.committed,
            local_start=local_start,
            keep_s=KEEP_S,
        )

    def _account_descriptors(self, slice_: LogSlice) -> None:
        """Release the reserved file descriptors that *slice_* does not use now, and the rest when it is released."""
        held = len({span.fd for records in (slice_, *slice_.following) for span in records.spans})
        on_release = slice_.on_release
        self.descriptor_budget.release(DESCRIPTORS_PER_READ - held)
        if on_release is None:
            return

        def release() -> None:
            on_release()
            self.descriptor_budget.release(held)

        slice_.on_release = release

    async def _read_from_tier(self, want: RemoteReadRequest) -> LogSlice:
        partition = want.partition
        try:
            slice_ = await self._tier.read(
                partition.id, want.offset, max_bytes=want.max_bytes, stop=want.stop, committed=want.committed
            )
        except RemoteUnavailable as error:
            self._record_failure(want, logging.WARNING, "remote read failed", error)
            raise
        except DiskFull as error:
            self._record_failure(want, logging.WARNING, "no disk space for the remote read cache", error)
            raise
        except CorruptFile as error:
            partition.remote_pending_since_ms = None
            partition.unreadable = (want.offset, str(error))
            self._record_failure(want, logging.ERROR, "remote data is corrupt", error)
            raise
        except Archived as error:  # Affects only this segment, which may be restored later.
            partition.remote_pending_since_ms = None
            partition.unreadable = (want.offset, str(error))
            self._record_failure(want, logging.ERROR, "remote segment is in an archive storage class", error)
            raise
        except TierdError as error:  # For example, a disk error in the read cache.
            self._record_failure(want, logging.ERROR, "remote read failed", error)
            raise
        partition.remote_pending_since_ms = None
        if partition.unreadable is not None and partition.unreadable[0] == want.offset:
            partition.unreadable = None
        self._failure_log.well((partition.id, want.offset))
        return slice_

    def _record_failure(self, want: RemoteReadRequest, level: int, event: str, error: TierdError) -> None:
        """Count the failure and log it, with throttling, because clients retry the same offset."""
        self._counters.remote_reads_failed += 1
        times = self._failure_log.failed((want.partition.id, want.offset))
        if times is not None:
            fields = {"partition": str(want.partition), "offset": want.offset, "times": times, "why": str(error)}
            log.log(level, event, extra=fields)

    def _record_attempt(self, partition: Partition) -> None:
        now = self._clock.monotonic_ms()
        if partition.remote_pending_since_ms is None or now - partition.remote_attempt_ms > REMOTE_UNAVAILABLE_MS:
            partition.remote_pending_since_ms = now  # An old failure says nothing about the present.
        partition.remote_attempt_ms = now

    def _release_oldest(self) -> bool:
        for key, task in self._detached.items():
            if task.done():
                self._expire(key, task)
                return True
        return self._buffer.drop_oldest()

    def _expire_later(self, key: Key, task: "asyncio.Task[LogSlice]") -> None:
        if self.descriptor_budget.has_waiters:
            self._expire(key, task)
            return
        task.get_loop().call_later(KEEP_S, self._expire, key, task)

    def _expire(self, key: Key, task: "asyncio.Task[LogSlice]") -> None:
        if self._detached.get(key) is task:
            del self._detached[key]
            _release(task)


def add_local_aborts(records: LogSlice, partition: Partition, offset: int) -> None:
    """Add to the remote *records* at *offset* the transactions whose abort marker is only in the local log.

    Raise RepairInProgress, CorruptFile or OSError.
    """
    if records.stop is not None and (local := partition.log.aborted(offset, records.stop)):
        records.aborted = tuple(dict.fromkeys((*records.aborted, *local)))


async def wait_for_bytes(tasks: "Iterable[asyncio.Task[LogSlice]]", size_bytes: int, deadline: float) -> None:
    """Wait until the reads have returned *size_bytes*, all have ended, or the loop's clock reaches *deadline*."""
    pending, loop = set(tasks), asyncio.get_running_loop()
    while pending and size_bytes > 0:
        timeout_s = max(deadline - loop.time(), 0)
        done, pending = await asyncio.wait(pending, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if not done:
            return
        size_bytes -= sum(task.result().length for task in done if not task.cancelled() and task.exception() is None)


def _key(want: RemoteReadRequest) -> Key:
    return (want.partition, want.offset, want.max_bytes, want.committed)


def _release(task: "asyncio.Task[LogSlice]") -> None:
    if not task.cancelled() and task.exception() is None:
        task.result().release()
