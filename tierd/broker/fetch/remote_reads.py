"""Manages the remote reads of fetches, and tracks whether the bucket is responding.

A read does not belong to a fetch. Its result is kept until a response includes it, so a fetch that cannot wait for it,
or has no space for it, leaves it to the next one. An unclaimed result is released after a delay, or immediately if file
descriptors are scarce.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from tierd.base import fd_limits
from tierd.base.clock import Clock
from tierd.base.errors import Archived, CorruptFile, DiskFull, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.base.log_output import FailureLogThrottle
from tierd.base.text import ShellCommand
from tierd.broker.common.counters import Counters
from tierd.broker.common.ports import RemoteTier
from tierd.broker.partitions.partition import FrozenRead, Partition, UnansweredReads
from tierd.storage.view import LogSlice

log = logging.getLogger(__name__)

# --- Keeps responses that were read ahead from the bucket for a sequential consumer's next fetches.
# A call to the tierer, the child process that accesses the bucket, costs several times as much as sending its result.
# One call therefore returns a run of responses (`LogSlice.following`), and the fetches that take them are served like
# local ones.
_Key = tuple[Partition, int, bool]
"""The partition, the fetch offset, and whether the fetch is read_committed."""


@dataclass(slots=True, eq=False)
class SharedSlice:
    """The result of one remote read. It is released when its owner and all responses from it have been."""

    records: LogSlice
    references: int = field(default=1, kw_only=True)

    def share(self, response: LogSlice) -> LogSlice:
        self.references += 1
        return LogSlice(response.spans, response.length, response.aborted, response.stop, self.release)

    def release(self) -> None:
        self.references -= 1
        if not self.references:
            self.records.release()


@dataclass(slots=True, eq=False)
class _Run(SharedSlice):
    max_bytes: int
    local_start: int
    """The local start offset at the time of the read."""
    keys: list[_Key] = field(default_factory=list)


class ResponseBuffer:
    """Prepared responses by fetch offset. Event loop thread only.

    A response can be taken repeatedly, because a fetch may read its partitions more than once. A run is dropped when a
    consumer fetches the offset after it, or when it expires.
    """

    def __init__(self) -> None:
        self._responses: dict[_Key, tuple[_Run, LogSlice | None]] = {}
        """The key after the last response of a run has None."""
        self._expiries: dict[_Run, asyncio.TimerHandle] = {}

    def add(
        self,
        partition: Partition,
        records: LogSlice,
        *,
        max_bytes: int,
        committed: bool,
        local_start: int,
        keep_s: float,
    ) -> LogSlice:
        """Take ownership of *records* and keep the responses that follow it. Return the first response."""
        run, offset = _Run(records, max_bytes, local_start), records.stop
        for response in (*records.following, None):
            assert offset is not None
            run.keys.append(key := (partition, offset, committed))
            if response is not None:
                self._responses[key], offset = (run, response), response.stop
            else:
                self._responses.setdefault(key, (run, None))
        self._expiries[run] = asyncio.get_running_loop().call_later(keep_s, self._drop, run)
        return run.share(records)

    def get(self, partition: Partition, offset: int, max_bytes: int, committed: bool) -> LogSlice | None:
        """Return the response for a fetch, if there is one within *max_bytes*. The caller must release it."""
        if (entry := self._responses.get((partition, offset, committed))) is None:
            return None
        run, response = entry
        # An eviction may have removed an abort marker that was not in the bucket at the time of the read.
        if response is None or (committed and partition.log.local_start != run.local_start):
            self._drop(run)
            return None
        return run.share(response) if min(response.length, run.max_bytes) <= max_bytes else None

    def drop_oldest(self) -> bool:
        """Drop one run. Return False if there is none."""
        if not self._expiries:
            return False
        self._drop(next(iter(self._expiries)))
        return True

    def _drop(self, run: _Run) -> None:
        self._expiries.pop(run).cancel()
        for key in run.keys:
            if (entry := self._responses.get(key)) is not None and entry[0] is run:
                del self._responses[key]
        run.release()


# --- The reads in progress, and their outcomes.
KEEP_S = 5.0
"""How long an unclaimed result is kept."""
_KEEP_GROWTH = 4
_MAX_KEEP_S = 320.0
"""A result that is read again after it has expired is kept longer, up to Kafka's default `max.poll.interval.ms`. A
client that fetches rarely would otherwise never get it while it also reads a busy local partition."""
_MAX_EXPIRED_KEYS = 4096
QUICK_READ_MS = 50
"""A read from the cache or from a nearby bucket takes less than this."""

Key = tuple[Partition, int, bool]
"""The partition, the fetch offset, and whether the fetch is read_committed."""


@dataclass(frozen=True, slots=True)
class RemoteReadRequest:
    """The remote read for one partition of a fetch."""

    partition: Partition
    offset: int
    max_bytes: int
    stop: int
    committed: bool

    @property
    def key(self) -> Key:
        return self.partition, self.offset, self.committed


@dataclass(slots=True, eq=False)
class RemoteRead:
    """A read that is in progress, or whose outcome no response has included yet."""

    request: RemoteReadRequest
    task: asyncio.Task[None] = field(init=False)
    local_start: int = 0
    """The local start offset when the tierer was called."""
    records: SharedSlice | None = None
    has_failed: bool = False
    """Whether it failed with an error that is reported to the client. An unavailable bucket leaves no outcome."""
    claims: int = 0
    """The number of fetches that wait for it. Until there is none, other reads cannot take its file descriptors."""
    expiry: asyncio.TimerHandle | None = None

    @property
    def is_finished(self) -> bool:
        return self.records is not None or self.has_failed

    @property
    def size_bytes(self) -> int:
        return 0 if self.records is None else self.records.records.length


class RemoteReadManager:
    """Starts remote reads and keeps their outcomes. Event loop thread only."""

    def __init__(self, tier: RemoteTier, clock: Clock, counters: Counters) -> None:
        self._tier = tier
        self._clock = clock
        self._counters = counters
        self._reads: dict[Key, RemoteRead] = {}
        self._expired_after_s: dict[tuple[PartitionId, int], float] = {}
        """How long the results were kept that no response included, by partition and offset, oldest first."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._buffer = ResponseBuffer()
        self._failure_log = FailureLogThrottle()
        self.descriptor_budget = DescriptorBudget(fd_limits.max_remote_read_files(), self._release_oldest)

    def read_prepared(self, partition: Partition, offset: int, max_bytes: int, committed: bool) -> LogSlice | None:
        """Return the response that an earlier read has prepared for this fetch, or None if a read is needed."""
        records = self._buffer.get(partition, offset, max_bytes, committed)
        if records is not None and committed:
            try:
                add_local_aborts(records, partition, offset)
            except TierdError, OSError:  # The read meets the error again, and reports it.
                records.release()
                return None
        return records

    def find(self, key: Key) -> RemoteRead | None:
        """Return the read for a fetch, if one is in progress or has an outcome. This counts as an attempt."""
        read = self._reads.get(key)
        if read is None:
            return None
        partition, _, committed = key
        if not read.is_finished:
            self._record_attempt(partition)
        elif committed and partition.log.local_start != read.local_start:
            self.discard(read)  # The eviction may have removed an abort marker that was not in the bucket at the time.
            return None
        return read

    def begin(self, want: RemoteReadRequest) -> RemoteRead:
        """Start reading *want*, unless a read of its offset is in progress. It replaces a finished one."""
        if (read := self._reads.get(want.key)) is not None:
            if not read.is_finished:
                self._record_attempt(want.partition)
                return read
            self.discard(read)
        read = self._reads[want.key] = RemoteRead(want)
        read.task = asyncio.get_running_loop().create_task(self._run(read))
        self._tasks.add(read.task)
        read.task.add_done_callback(self._tasks.discard)
        return read

    def claim(self, read: RemoteRead) -> None:
        """Record that a fetch waits for *read*, until `unclaim`."""
        read.claims += 1

    def unclaim(self, read: RemoteRead) -> None:
        read.claims -= 1
        self._discard_if_scarce(read)

    def discard(self, read: RemoteRead) -> None:
        """Forget a finished read. Responses that include its records stay valid."""
        if self._reads.get(read.request.key) is not read:
            return
        del self._reads[read.request.key]
        if read.expiry is not None:
            read.expiry.cancel()
        if read.records is not None:
            read.records.release()

    def is_unavailable(self, partition: Partition) -> bool:
        """Return whether remote reads of this partition have gone unanswered for 30 s."""
        return partition.is_remote_unavailable(self._clock.monotonic_ms())

    async def close(self) -> None:
        """Cancel the reads in progress, and release the results and the prepared responses."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for read in list(self._reads.values()):
            self.discard(read)
        while self._buffer.drop_oldest():
            pass

    async def _run(self, read: RemoteRead) -> None:
        started_ms = self._clock.monotonic_ms()
        try:
            read.records = SharedSlice(await self._read(read))
        except RemoteUnavailable:
            pass  # The next fetch tries again.
        except TierdError, OSError:  # Logged by `_record_failure`.
            read.has_failed = True
        finally:
            read.request.partition.was_remote_read_slow = self._clock.monotonic_ms() - started_ms > QUICK_READ_MS
            if not read.is_finished:
                self.discard(read)
        if read.is_finished:
            earlier_s = self._expired_after_s.pop((read.request.partition.id, read.request.offset), 0)
            keep_s = min(max(KEEP_S, _KEEP_GROWTH * earlier_s), _MAX_KEEP_S)
            read.expiry = asyncio.get_running_loop().call_later(keep_s, self._expire, read, keep_s)
            self._discard_if_scarce(read)

    def _expire(self, read: RemoteRead, kept_s: float) -> None:
        self.discard(read)
        self._expired_after_s[read.request.partition.id, read.request.offset] = kept_s
        if len(self._expired_after_s) > _MAX_EXPIRED_KEYS:
            del self._expired_after_s[next(iter(self._expired_after_s))]

    def _discard_if_scarce(self, read: RemoteRead) -> None:
        if read.is_finished and not read.claims and self.descriptor_budget.has_waiters:
            self.discard(read)

    async def _read(self, read: RemoteRead) -> LogSlice:
        want = read.request
        self._record_attempt(want.partition)
        await self.descriptor_budget.acquire()
        read.local_start = want.partition.log.local_start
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
            local_start=read.local_start,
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
            partition.unanswered_reads = None
            partition.corrupt_reads.add(
                error, offset=want.offset, max_bytes=want.max_bytes, committed=want.committed, is_remote=True
            )
            self._record_failure(want, logging.ERROR, "remote data is corrupt", error)
            raise
        except Archived as error:  # Affects only this segment, which may be restored later.
            partition.unanswered_reads = None
            advised = Archived(f"run `{_format_thaw_command(want)}` with this daemon's -c or --state: {error}")
            partition.frozen_read = FrozenRead(want.offset, str(advised), self._clock.monotonic_ms())
            self._record_failure(want, logging.WARNING, "remote segment is in an archive storage class", advised)
            raise
        except TierdError as error:  # For example, a disk error in the read cache.
            self._record_failure(want, logging.ERROR, "remote read failed", error)
            raise
        partition.unanswered_reads = None
        if partition.corrupt_reads and slice_.length:
            partition.corrupt_reads.note_remote_success(want.offset, committed=want.committed)
        if partition.frozen_read is not None and partition.frozen_read.offset == want.offset:
            partition.frozen_read = None
        self._failure_log.well((partition.id, want.offset))
        return slice_

    def _record_failure(self, want: RemoteReadRequest, level: int, event: str, error: TierdError) -> None:
        """Count the failure and log it, with throttling, because clients retry the same offset."""
        self._counters.remote_reads_failed += 1
        if want.partition.unanswered_reads is not None:
            want.partition.unanswered_reads.record_failure()
        times = self._failure_log.failed((want.partition.id, want.offset))
        if times is not None:
            fields = {"partition": str(want.partition), "offset": want.offset, "times": times, "why": str(error)}
            log.log(level, event, extra=fields)

    def _record_attempt(self, partition: Partition) -> None:
        now_ms = self._clock.monotonic_ms()
        if partition.unanswered_reads is None:
            partition.unanswered_reads = UnansweredReads(now_ms, lambda: self._tier.last_download_ms)
        partition.unanswered_reads.record_attempt(now_ms)

    def _release_oldest(self) -> bool:
        for read in self._reads.values():
            if read.is_finished and not read.claims:
                self.discard(read)
                return True
        return self._buffer.drop_oldest()


def add_local_aborts(records: LogSlice, partition: Partition, offset: int) -> None:
    """Add to the remote *records* at *offset* the transactions whose abort marker is only in the local log.

    Raise RepairInProgress, CorruptFile or OSError.
    """
    if records.stop is not None and (local := partition.log.aborted(offset, records.stop)):
        records.aborted = tuple(dict.fromkeys((*records.aborted, *local)))


def _format_thaw_command(want: RemoteReadRequest) -> str:
    """Return the command that requests what the consumer has yet to read."""
    name = want.partition.name
    position = {"--partition": str(name.partition), "--from-offset": str(want.offset)}
    options = {**position, "--isolation": None if want.committed else "read_uncommitted", "--thaw": True}
    return str(ShellCommand("tierd cat", (name.topic,)).with_options(options))


# --- Resource limits for Fetch: the memory of very large requests, and the file descriptors of remote reads.
MAX_PARTITIONS_IN_FLIGHT: Final = 400_000
"""Over all large fetches. Each partition costs about 300 bytes while its request lasts, and max wait may be days."""


class LargeFetchLimiter:
    """Limits the total partition count of the large fetches in progress. Event loop thread only.

    At the limit, fetches that are only long polling are made to respond early, oldest first.
    """

    def __init__(self, max_rows: int = MAX_PARTITIONS_IN_FLIGHT) -> None:
        self._max_rows = max_rows
        self.rows = 0
        """Partitions of the admitted requests."""
        self._idle: dict[Callable[[], None], None] = {}
        self._waiters: list[asyncio.Future[None]] = []

    async def wait_for_capacity(self, rows: int) -> None:
        """Wait until *rows* more partitions fit. A request above the limit waits until it is the only one."""
        while self.rows and self.rows + rows > self._max_rows:
            if self._idle:
                next(iter(self._idle))()
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            await waiter

    async def acquire(self, rows: int) -> None:
        await self.wait_for_capacity(rows)
        self.rows += rows

    def release(self, rows: int) -> None:
        self.rows -= rows
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def mark_idle(self, expire: Callable[[], None]) -> None:
        """Register a long-polling fetch. *expire* ends its wait, and is called at least once if capacity is needed."""
        self._idle[expire] = None
        if self._waiters:
            expire()

    def mark_busy(self, expire: Callable[[], None]) -> None:
        self._idle.pop(expire, None)


DESCRIPTORS_PER_READ = 16
"""The most that one remote read returns (`ReaderOptions.spans`). Reserved while the read is in flight."""


class DescriptorBudget:
    """Limits the file descriptors that remote reads hold for clients. Event loop thread only."""

    def __init__(self, limit: int, reclaim: Callable[[], bool]) -> None:
        """*reclaim* frees one unclaimed read result per call, and returns False if there is none."""
        self._limit = limit
        self._reclaim = reclaim
        self._waiting: deque[asyncio.Future[None]] = deque()
        self.used = 0

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiting)

    async def acquire(self) -> None:
        """Wait until the file descriptors for one remote read (DESCRIPTORS_PER_READ) are available, and reserve them.

        One read is always admitted, however low the limit.
        """
        while not self._has_capacity():
            if self._reclaim():
                continue
            waiter = asyncio.get_running_loop().create_future()
            self._waiting.append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                self._wake()  # Pass on a wakeup that this waiter may have consumed.
                raise
        self.used += DESCRIPTORS_PER_READ

    def release(self, number: int) -> None:
        self.used -= number
        self._wake()

    def _has_capacity(self) -> bool:
        return self.used == 0 or self.used + DESCRIPTORS_PER_READ <= self._limit

    def _wake(self) -> None:
        free = max((self._limit - self.used) // DESCRIPTORS_PER_READ, int(self.used == 0))
        while free and self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                free -= 1
