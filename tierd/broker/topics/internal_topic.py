"""Appends to and reads an internal topic, where a coordinator stores its groups or transactions."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import Executor

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.broker.maintenance.group_commit import GroupCommitter
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.topics.internal_topic_loader import CorruptRecords
from tierd.broker.topics.manager import TopicManager
from tierd.config.topic_settings import TopicSettings
from tierd.storage.errors import RepairInProgress
from tierd.storage.format.batch_header import parse_header
from tierd.storage.view import LogSlice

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
        topic = self._partitions.topic(self.name)
        return None if topic is None else topic.row.partitions

    async def ensure(self) -> int:
        return (await self._topics.ensure(self.name, self._default_partitions)).row.partitions

    def append(self, partition: int, batch: bytes, *, durable: bool = False) -> asyncio.Future[None] | None:
        """Append one batch. Return a future to await if the topic's flush settings or *durable* require an fsync.

        Raise TierdError if the append fails.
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
