"""The topics and logs of mirror mode, which a fetcher fills in place of producers."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable

from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import Span, covers
from tierd.broker.common.ports import RemoteTier
from tierd.broker.partitions.log_startup import awaits_remote_snapshot, list_logged_gaps, list_refetchable_gaps
from tierd.broker.partitions.manager import PartitionManager, Topic
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.repair_log import DELETED_TOPIC, ReportedLoss
from tierd.broker.topics.manager import TopicError, TopicManager
from tierd.protocol.codes import ErrorCode
from tierd.storage.compaction.erased_keys import ErasedKeys
from tierd.storage.errors import StorageFailed
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.log.mirror_appender import MirrorAppender, SkipCheck, rewind_log

log = logging.getLogger(__name__)

RETIRE_POLL_S = 0.25

_SourceReader = Callable[[int], Awaitable[BatchHeader | None]]


async def _has_batch(read_source: _SourceReader, producer_id: int, start: int, stop: int) -> bool:
    """Return whether the source has a transactional batch of the producer in offsets [start, stop)."""
    offset = start
    while offset < stop and (header := await read_source(offset)) is not None and header.base_offset < stop:
        if header.producer_id == producer_id and header.transactional and not header.control:
            return True
        offset = max(header.next_offset, offset + 1)
    return False


class MirroredLogs:
    """The fetcher's interface to the broker. Event loop thread only.

    *appended* is called after every change of a log. *flush* flushes closed segments and reports them to the tierer.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        topics: TopicManager,
        tier: RemoteTier | None,
        *,
        appended: Callable[[Partition], None],
        flush: Callable[[Iterable[Partition]], Awaitable[None]],
    ) -> None:
        self._partitions = partitions
        self._topics = topics
        self._tier = tier
        self._appended = appended
        self._flush = flush
        self._appenders: dict[Partition, MirrorAppender] = {}
        self._find_erased_keys: Callable[[Partition], ErasedKeys | None] = lambda partition: None
        self._replaced_bases: dict[Partition, int] = {}
        """The last corrupt segment that was fetched again. If its new copy is corrupt too, that is not repeated."""

    def _appender(self, partition: Partition) -> MirrorAppender:
        if (appender := self._appenders.get(partition)) is None:
            appender = self._appenders[partition] = MirrorAppender(partition.log)
            appender.erased_keys = keys = self._find_erased_keys(partition)
            if keys is not None:  # in a later history of an erased topic, nothing has set it yet
                partition.log.compaction.erased_keys_to = keys.stop
        return appender

    def set_erased_keys(self, find: Callable[[Partition], ErasedKeys | None]) -> None:
        """Leave the records that *find* selects out of all later appends."""
        self._find_erased_keys = find
        for partition, appender in self._appenders.items():
            appender.erased_keys = find(partition)

    def _is_writable(self, partition: Partition) -> bool:
        name = partition.name
        return partition.log.failed is None and self._partitions.serving(name.topic, name.partition) is partition

    def has_space(self, partition: Partition) -> bool:
        try:
            return self._appender(partition).has_space
        except OSError as error:
            self._partitions.check_disk_error(partition, error)
            return False

    def can_append(self, partition: Partition) -> bool:
        """Return False while the partition waits for the bucket, is fenced, has failed, or its disk is full."""
        return self._is_writable(partition) and self.has_space(partition)

    def needs_refetch(self, partition: Partition, source_start: int) -> bool:
        """Return whether `refetch` has anything to do."""
        return bool(list_refetchable_gaps(partition)) or self._find_corrupt_base(partition, source_start) is not None

    async def refetch(self, partition: Partition, source_start: int) -> bool:
        """End the log before the first offsets that the disk has lost or corrupted and the source still has, and return
        whether it did. Earlier gaps are lost, unless the write-ahead log has them. The caller has checked that the
        source continues the log.

        Raise TierdError or OSError.
        """
        partition.source_start = source_start
        if list_logged_gaps(partition) and partition.log.integrity.on_loss is not None:
            partition.log.integrity.on_loss()
        if (offset := self._find_refetch_start(partition, source_start)) is None:
            self._give_up_gaps(partition)
            return False
        seed = None
        splits_gap = any(start < offset < stop for start, stop in partition.log.found_gaps)
        has_no_predecessor = splits_gap or offset == partition.log.local_start
        if self._tier is not None and offset == partition.copied_to and has_no_predecessor:
            seed = await self._tier.seed(partition.id)  # its snapshot may have been lost with the segment
        is_busy = partition.log.integrity.repairing or partition.log.compaction.running
        has_changed = self._find_refetch_start(partition, source_start) != offset
        if has_changed or not self._is_writable(partition) or is_busy:
            raise StorageFailed(f"{partition} cannot fetch its lost offsets again yet")
        if (corrupt_base := self._find_corrupt_base(partition, source_start)) is not None:
            self._replaced_bases[partition] = corrupt_base
        partition.fetched_end = max(partition.fetched_end, partition.log.log_end)
        rewind_log(partition.log, offset, seed)
        partition.rewinds += 1
        partition.wake()
        self._appenders.pop(partition, None)
        directory = self._partitions.data_dirs.of(partition.log).directory
        assert directory is not None
        directory.write_checkpoints()  # the old flushed offset must not apply to the new batches
        partition.notify_tierer(self._tier)
        if splits_gap and partition.log.integrity.on_loss is not None:
            partition.log.integrity.on_loss()  # the bucket has the rest of that gap
        if not awaits_remote_snapshot(partition):  # otherwise the next call does
            self._give_up_gaps(partition)
        return True

    def _find_refetch_start(self, partition: Partition, source_start: int) -> int | None:
        gaps = list_refetchable_gaps(partition)
        starts = [max(start, partition.copied_to or 0) for start, stop in gaps if source_start < stop]
        if (corrupt_base := self._find_corrupt_base(partition, source_start)) is not None:
            starts.append(corrupt_base)
        return min(starts, default=None)

    def _find_corrupt_base(self, partition: Partition, source_start: int) -> int | None:
        """Return the base offset of the corrupt segment that blocks the uploads, if the source has all of it."""
        corrupt = None if partition.remote is None else partition.remote.corrupt_segment
        if corrupt is None or corrupt.base == self._replaced_bases.get(partition):
            return None
        floor = max(source_start, partition.copied_to or 0, partition.log.local_start)
        return corrupt.base if floor <= corrupt.base < partition.log.log_end else None

    def give_up(self, partition: Partition) -> None:
        """Record all offsets that wait to be fetched again as lost. Raise TierdError or OSError."""
        self._give_up_gaps(partition)
        if (end := partition.fetched_end) > partition.log.log_end and self._is_writable(partition):
            self.append(partition, memoryview(b""), (), fetch_offset=end, high_watermark=end)

    def _give_up_gaps(self, partition: Partition) -> None:
        if awaits_remote_snapshot(partition):
            raise RemoteUnavailable(f"{partition}: waiting for the bucket to show the open transactions at a gap")
        if gaps := list_refetchable_gaps(partition):
            partition.log.integrity.judge_gaps(0, 0, gaps)
            log.error("offsets are lost", extra={"partition": str(partition), "gaps": gaps})
            partition.notify_tierer(self._tier)
            partition.wake()

    def list_unknown_transactions(self, partition: Partition) -> list[Span]:
        """Return the offsets of the open transactions whose outcome was lost with the disk, and that the source is not
        known to have. Raise DiskFull or OSError."""
        appender = self._appender(partition)
        unknown = appender.list_unknown().items()
        return [(first, last + 1) for (producer, first), last in unknown if (producer, first) not in appender.in_source]

    async def find_unknown_transactions(
        self, partition: Partition, source_start: int, read_source: _SourceReader
    ) -> None:
        """Look in the source for batches of the open transactions whose outcome was lost with the disk.

        Call it before fetching resumes. *read_source* returns the source's first batch at or after an offset.
        """
        appender, found = self._appender(partition), set()
        for (producer_id, first), last in appender.list_unknown().items():
            if await _has_batch(read_source, producer_id, max(first, source_start), last + 1):
                found.add((producer_id, first))
        appender.in_source = found

    async def find_committed_transactions(
        self, partition: Partition, source_start: int, read_source: _SourceReader
    ) -> bool:
        """Look in the source for the first or last fetched batch of each committed transaction.

        Call it after `find_unknown_transactions`.

        Return whether the source has one of each.
        """
        appender = self._appender(partition)
        committed = appender.list_committed()
        for (producer_id, first), last in committed.items():
            for offset in (last, first):
                if await _has_batch(read_source, producer_id, max(offset, source_start), offset + 1):
                    appender.in_source = {*appender.in_source, (producer_id, first)}
                    break
        return committed.keys() <= set(appender.in_source)

    async def prepare_append(self, partition: Partition) -> None:
        """Spare the event loop the fsync of the first append at the log end. Raise DiskFull or OSError."""
        if not self._is_writable(partition):
            return
        try:
            await self._partitions.changes.in_thread(self._appender(partition).plan_first_sync())
        except OSError as error:
            self._partitions.handle_error(partition, error, "append failed")
            raise

    def append(
        self,
        partition: Partition,
        records: memoryview,
        aborted: Iterable[tuple[int, int]],
        *,
        fetch_offset: int,
        high_watermark: int,
        first_offset: int | None = None,
        allows_skips: SkipCheck | None = None,
        keeps_markers: bool = False,
        allows_early_commits: bool = True,
    ) -> int:
        """Append a partition's part of a Fetch response, even an empty one; see `MirrorAppender.append`."""
        if not self._is_writable(partition):
            raise StorageFailed(partition.log.failed or f"{partition} is offline, fenced or waiting for the bucket")
        local_log = partition.log
        start, end = local_log.log_start, local_log.log_end
        try:
            return self._appender(partition).append(
                records,
                list(aborted),
                fetch_offset=fetch_offset,
                high_watermark=high_watermark,
                first_offset=first_offset,
                allows_skips=allows_skips,
                keeps_markers=keeps_markers,
                allows_early_commits=allows_early_commits,
            )
        except (StorageFailed, OSError) as error:
            self._partitions.handle_error(partition, error, "append failed")
            raise
        finally:
            if local_log.log_end != end:
                self._appended(partition)
            if local_log.log_start != start:
                partition.notify_tierer(self._tier)

    async def ensure_topic(self, name: str, topic_id: Uuid, partitions: int) -> Topic:
        """Create the topic, or add the partitions that it lacks. Raise TopicError, DiskFull or OSError."""
        topic = self._partitions.topic(name)
        if topic is None:
            return await self._topics.create(name, partitions, {}, topic_id)
        if topic.id != topic_id:
            raise TopicError(ErrorCode.TOPIC_ALREADY_EXISTS, f"topic {name} exists with the id {topic.id}")
        if partitions > topic.row.partitions or not topic.is_complete:
            await self._topics.add_partitions(name, max(partitions, topic.row.partitions))
        return topic

    async def retire(self, topic: Topic) -> None:
        """End the topic's open transactions, wait until all of it is uploaded, and remove it from the disk only.

        It waits out a full disk and an unreachable bucket, and can be cancelled and repeated. Nothing may be appended
        after the first call. Raise StorageFailed, DiskFull or OSError.
        """
        while self._partitions.topic(topic.name) is topic:
            try:
                if await self._close_for_upload(topic) and self._tier is not None:
                    await self._tier.retire_topic(topic.id)
                    break
            except (DiskFull, RemoteUnavailable) as error:
                log.debug("cannot remove a topic from the disk yet", extra={"topic": topic.name, "why": str(error)})
            await asyncio.sleep(RETIRE_POLL_S)
        await self._report_losses(topic)
        await self._topics.retire(topic)
        for partition in topic.partitions.values():
            self._appenders.pop(partition, None)
            self._replaced_bases.pop(partition, None)

    async def _report_losses(self, topic: Topic) -> None:
        """Keep the gaps that are not accepted in the status, which has no partitions of a retired topic."""
        losses = []
        for number, partition in topic.partitions.items():
            accepted = () if partition.remote is None else partition.remote.accepted
            for start, stop in (gap for gap in partition.log.gaps if not covers(accepted, *gap)):
                why = f"offsets {start} to {stop - 1} are lost from `{topic.name}.{topic.id}`, whose history has ended"
                losses.append(ReportedLoss(topic.name, DELETED_TOPIC, number, start, stop, why))
        async with self._partitions.changes.lock:
            await self._partitions.changes.in_thread(self._partitions.repair_log.add, (), losses)

    async def _close_for_upload(self, topic: Topic) -> bool:
        """End the transactions, roll and flush. Return whether the bucket has everything."""
        partitions = list(topic.partitions.values())
        if topic.offline or not all(map(self._is_writable, partitions)):
            return False
        for partition in partitions:
            self.give_up(partition)
            self._appender(partition).end_transactions()
            if partition.log.roll():
                self._appended(partition)
        await self._flush(partitions)
        return all(max(part.copied_to or 0, part.log.log_start) >= part.log.log_end for part in partitions)
