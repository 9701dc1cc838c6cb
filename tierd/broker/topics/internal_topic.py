"""Appends to and reads an internal topic, where a coordinator stores its groups or transactions."""

import asyncio
import os
from collections.abc import AsyncIterator, Buffer, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.futures import shield
from tierd.base.retry import Backoff
from tierd.config.topic_settings import TopicSettings
from tierd.storage.errors import RepairInProgress
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.batch_header import BatchHeader, check_crc, parse_header
from tierd.storage.format.records import Record, iter_records
from tierd.storage.view import LogSlice

if TYPE_CHECKING:
    from tierd.broker.maintenance.group_commit import GroupCommitter
    from tierd.broker.partitions.manager import PartitionManager
    from tierd.broker.partitions.partition import Partition
    from tierd.broker.topics.manager import TopicManager

_CHUNK_BYTES = 1024 * 1024


class PartitionNotHosted(TierdError):
    """The partition does not exist on this broker."""


class InternalTopic:
    """Appends to and reads `__consumer_offsets` or `__transaction_state`.

    The topic is created on first use, and is never uploaded.
    """

    def __init__(
        self,
        name: str,
        topics: TopicManager,
        partitions: PartitionManager,
        clock: Clock,
        readers: Executor,
        *,
        appended: Callable[[Partition], None],
        commits: GroupCommitter,
        default_partitions: int,
    ) -> None:
        self.name = name
        self._topics = topics
        self._partitions = partitions
        self._clock = clock
        self._readers = readers
        self._appended = appended
        self._commits = commits
        self._pending_flushes: set[asyncio.Future[None]] = set()
        self._default_partitions = default_partitions

    @property
    def max_batch_bytes(self) -> int:
        topic = self._partitions.topic(self.name)
        return (TopicSettings() if topic is None else topic.settings).max_message_bytes

    def count(self) -> int | None:
        """Return the partition count, or None if the topic does not exist yet."""
        topic = self._partitions.topic(self.name)
        return None if topic is None else topic.row.partitions

    async def ensure(self) -> int:
        """Create the topic if necessary and return its partition count. May raise TierdError."""
        return (await self._topics.ensure(self.name, self._default_partitions)).row.partitions

    def append(self, partition: int, batch: bytes, *, durable: bool = False) -> asyncio.Future[None] | None:
        """Append one batch. Return a future to await if the topic's flush settings or *durable* require an fsync.

        Raise ProducerFenced for a stale epoch, or another TierdError if the append fails.
        """
        target = self._get(partition)
        target.log.append(memoryview(bytearray(batch)), now_ms=self._clock.now_ms(), internal=True)
        self._appended(target)
        if not durable and not target.log.commit_due:
            return None
        committed = self._commits.wait(target)
        self._pending_flushes.add(committed)
        committed.add_done_callback(self._pending_flushes.discard)
        return committed

    def end(self, partition: int) -> int:
        """Return the log end offset. Raise PartitionNotHosted."""
        return self._get(partition).log.log_end

    async def wait_durable(self) -> None:
        """Wait until all appends are as durable as the topic's settings require. Raise StorageFailed."""
        if self._pending_flushes:
            # The futures are shared: `gather` would cancel them for all waiters if one client disconnected.
            done, _ = await asyncio.wait(self._pending_flushes)
            for committed in done:
                committed.result()

    async def replay(self, partition: int) -> AsyncIterator[bytes]:
        """Yield all batches from the log start to the log end, in chunks of about 1 MiB.

        Raise PartitionNotHosted, CorruptRecords, StorageFailed or OSError.
        """
        target = self._get(partition)
        offset = target.log.log_start
        while offset < target.log.log_end:
            watermark = target.log.high_watermark
            chunk = await self._read_chunk(target, offset)
            if chunk:
                yield chunk
                offset = _next_offset(chunk, str(target))
            elif watermark < target.log.log_end:  # The rest becomes readable only after it is flushed.
                if target.log.high_watermark == watermark:
                    await self._commits.wait(target)
            else:
                return

    async def _read_chunk(self, target: Partition, offset: int) -> bytes:
        try:
            records = await _read(target, offset)
            try:
                return await asyncio.get_running_loop().run_in_executor(self._readers, _bytes_of, records)
            finally:
                records.release()
        except CorruptFile as error:
            raise CorruptRecords(str(target), offset, str(error)) from error
        except OSError as error:
            self._partitions.check_disk_error(target, error)
            raise

    def report_load_errors(self, partition: int, errors: Iterable[str]) -> None:
        """Set the partition's load errors, which the problem list shows. An empty list clears them."""
        target = self._partitions.get(self.name, partition)
        if target is not None:
            target.load_errors = tuple(errors)

    def _get(self, partition: int) -> Partition:
        target = self._partitions.get(self.name, partition)
        if target is None:
            raise PartitionNotHosted(f"{self.name}-{partition} is not on this node")
        return target


async def _read(target: Partition, offset: int) -> LogSlice:
    while True:
        try:
            return target.log.read(offset, _CHUNK_BYTES, committed=False)
        except RepairInProgress:
            await target.changed()


def _bytes_of(records: LogSlice) -> bytes:
    return b"".join(os.pread(span.fd, span.length, span.position) for span in records.spans)


def _next_offset(chunk: bytes, where: str) -> int:
    """Return the offset after the last batch of *chunk*."""
    position = offset = 0
    view = memoryview(chunk)
    while position < len(chunk):
        header = parse_header(view, position, where)
        offset = header.next_offset
        position += header.size_bytes
    if position != len(chunk):
        raise CorruptFile(where, position, "the last batch is truncated")
    return offset


# --- Loads the partitions of an internal topic on first use, and reports corruption with its offset.
class CorruptRecords(CorruptFile):
    """A batch in an internal topic has a wrong CRC or cannot be parsed.

    This stops the whole partition: the batch may contain any key, and skipping it would revive an older record of that
    key. In contrast, an undecodable record in an intact batch (a newer version, for example) stops only the group or
    transaction that its key names, until a later record with the same key replaces it.
    """

    def __init__(self, where: str, offset: int, reason: str) -> None:
        TierdError.__init__(self, f"{where}: offset {offset}: {reason}")
        self.where, self.position, self.reason = where, 0, reason
        self.offset = offset


def iter_checked_records(chunk: Buffer, where: str) -> Iterator[tuple[BatchHeader, Record]]:
    """Yield each record with its batch header. Raise CorruptRecords on reaching a corrupt batch."""
    view = memoryview(chunk)
    offset = 0
    try:
        for position, header in iter_batches(view, where):
            offset = header.base_offset
            batch = view[position : position + header.size_bytes]
            if not check_crc(batch, 0, header.size_bytes):
                raise CorruptRecords(where, offset, "the CRC of the batch does not match")
            for record in iter_records(batch, header, where):
                yield header, record
            offset = header.next_offset
    except CorruptRecords:
        raise
    except CorruptFile as error:
        raise CorruptRecords(where, offset, error.reason) from error


_BACKOFF: Final = Backoff(100, 60_000)
"""Between attempts to load a partition, which may be large."""


class Replay(Protocol):
    """Rebuilds coordinator state from the batches of one partition."""

    @property
    def errors(self) -> Iterable[str]:
        """One message for each record that could not be decoded."""

    def feed(self, chunk: bytes) -> None:
        """Apply a chunk of batches. Runs in a thread. Raise CorruptRecords."""


async def replay_partition(log: InternalTopic, partition: int, replay: Replay, what: str) -> None:
    """Feed a partition to *replay* and report its load errors. *what* names its contents. Read errors propagate."""
    try:
        async for chunk in log.replay(partition):
            await asyncio.to_thread(replay.feed, chunk)
    except (TierdError, OSError) as error:
        log.report_load_errors(partition, [f"its {what} are not served: {error}"])
        raise
    log.report_load_errors(partition, replay.errors)


@dataclass(frozen=True, slots=True)
class _Failure:
    """The last error, the number of consecutive failures, and the monotonic time of the next attempt."""

    error: TierdError | OSError
    count: int
    retry_at_ms: int


class LazyLoader[T]:
    """Loads each partition on first use and caches the result. Concurrent callers share one load.

    After a failure, callers get the same error until the backoff has elapsed; then the next caller retries. Event loop
    thread only.
    """

    def __init__(self, load: Callable[[int], Coroutine[Any, Any, T]], clock: Clock) -> None:
        self.ready: dict[int, T] = {}
        self._load = load
        self._clock = clock
        self._failed: dict[int, _Failure] = {}
        self._tasks: dict[int, asyncio.Task[T]] = {}

    async def get(self, index: int) -> T:
        """Return the loaded state, or raise the error of the load."""
        if index in self.ready:
            return self.ready[index]
        task = self._tasks.get(index)
        if task is None:
            failed = self._failed.get(index)
            if failed is not None and self._clock.monotonic_ms() < failed.retry_at_ms:
                raise failed.error.with_traceback(None)
            task = self._tasks[index] = asyncio.create_task(self._read(index))
            task.add_done_callback(lambda done: self._done(index, done))
        # Cancelling one caller must not cancel the load for the others.
        return await shield(task)

    def close(self) -> None:
        """Cancel the loads in progress."""
        for task in self._tasks.values():
            task.cancel()

    async def _read(self, index: int) -> T:
        try:
            self.ready[index] = found = await self._load(index)
        except (TierdError, OSError) as error:
            count = self._failed[index].count + 1 if index in self._failed else 1
            self._failed[index] = _Failure(error, count, self._clock.monotonic_ms() + _BACKOFF.delay_ms(count))
            raise
        self._failed.pop(index, None)
        return found

    def _done(self, index: int, task: asyncio.Task[T]) -> None:
        self._tasks.pop(index, None)
        if not task.cancelled():
            # Already logged where it occurred. Retrieve it in case all callers were cancelled.
            task.exception()
