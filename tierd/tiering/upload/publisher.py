"""Keeps the bucket's metadata object of each partition (its head) and of each topic up to date.

The changes come from the catalog, the local database of remote segments. Head writes are batched and use
compare-and-swap.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext, suppress
from functools import partial
from weakref import WeakValueDictionary

from tierd.base.errors import CorruptFile, DiskFull, RemoteUnavailable, TierdError
from tierd.base.futures import shield
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.reader.catalog.catalog import HEADS_MS
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.catalog.schema import CatalogPartition
from tierd.remote.errors import BucketFull, ClaimLost, RequestRefused
from tierd.remote.format.documents import NewerFormat
from tierd.remote.format.failures import Operation, is_permanent
from tierd.remote.format.heads import Gap, StoredHead
from tierd.remote.format.topic_files import TopicFile, put_topic, read_topic
from tierd.storage.state.quarantine import Quarantine
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.options import COMMIT_WITHIN_MS
from tierd.tiering.upload.head_writer import HeadWriter, is_obsolete, with_deadline

log = logging.getLogger(__name__)

_SHUTDOWN_TIMEOUT_S = 2
_PAGED_WRITES = 12
"""The most heads with pages that are written at once. Rebuilding a page takes about 2 MB."""
_COMPLETE_WRITES = 2
"""The most heads that are rebuilt with all their pages at once. Each holds all its segments in memory."""
_NOTICES = "notices"
"""The subject of a failure to store the unverified ranges."""


class MetadataPublisher:
    """Writes the partition heads and topic files that are dirty, that is, out of date in the bucket.

    Different objects are written in parallel. One stays dirty until its write has succeeded, and a failed write is
    retried at the next tick. Event loop thread only.
    """

    def __init__(self, context: TiererContext, quarantine: Quarantine) -> None:
        self._context = context
        self._quarantine = quarantine
        self._writer = HeadWriter(context, self.quarantine_head)
        self.replaced_pages = self._writer.replaced_pages
        self._locks: WeakValueDictionary[PartitionId | Uuid, asyncio.Lock] = WeakValueDictionary()
        """Serializes the writes and the delete of each object, so that a write in flight cannot re-create it."""
        self._paged_writes = asyncio.Semaphore(_PAGED_WRITES)
        self._complete_writes = asyncio.Semaphore(_COMPLETE_WRITES)
        self._stamping = asyncio.Lock()
        self._stamps = 0
        """How many times `_next_updated_ms` has begun to record a value."""
        self._recorded = (0, 0)
        """The number and the value of the last one that it has recorded."""
        self._shielded: set[asyncio.Task[TierdError | OSError | None]] = set()
        self._quarantined: dict[tuple[TopicPartition, str], bytes] = {}
        self.last_error: TierdError | OSError | None = None
        """The error of the most recent failed write. Any successful write clears BucketFull."""
        self.on_gaps: Callable[[PartitionId, Sequence[Gap]], None] = lambda part, gaps: None
        """Receives the gaps of each written head, including those that an earlier run accepted before it crashed."""
        self.prepare_topic_file: Callable[[TopicFile], TopicFile] = lambda file: file
        """Runs in a thread. Call `rewrite_topic` when its result changes."""

    async def tick(self) -> None:
        await self.catch_up()

    async def catch_up(self) -> bool:
        """Verify ownership and write everything that is dirty. Return whether the bucket now matches the catalog."""
        context = self._context
        topics = context.catalog.topics(dirty=True)
        heads = [part for part in context.catalog.dirty_heads() if context.ownership.owns(part)]
        ours = {topic.topic_id for topic in topics if context.ownership.owns(PartitionId(topic.topic_id, 0))}
        context.failures.retain(Operation.HEAD, set(heads))
        context.failures.retain(Operation.TOPIC_FILE, ours)
        if not context.unverified.pending:
            context.failures.succeeded(Operation.MAINTENANCE, _NOTICES)
        if not topics and not heads and not context.unverified.pending:
            return True
        if not await context.ownership.verify():
            return False
        are_notices_written = await self._publish_unverified()
        are_topics_written = not await self._publish_topics([topic for topic in topics if topic.topic_id in ours])
        are_heads_written = len(await self.write_each(heads, only_dirty=True)) == len(heads)
        return are_notices_written and are_topics_written and are_heads_written

    async def _publish_unverified(self) -> bool:
        context = self._context
        try:
            await context.unverified.flush()
        except (TierdError, OSError) as error:
            log.warning("cannot store an unverified range: %s", error)
            self.last_error = error
            context.failures.failed(Operation.MAINTENANCE, error, _NOTICES)
            return False
        context.failures.succeeded(Operation.MAINTENANCE, _NOTICES)
        return True

    async def flush(self) -> TierdError | OSError | None:
        """Write all pending heads and topic files, including any in progress. Returns the error that prevents it."""
        self.last_error = None
        if await self.catch_up():
            return None
        return self.last_error or RemoteUnavailable(self._context.claim_status.why_not_owned)

    async def flush_shielded(self) -> TierdError | OSError | None:
        """Like `flush`, but cancelling the caller does not abandon a head that is being written."""
        task = asyncio.create_task(self.flush())
        self._shielded.add(task)
        task.add_done_callback(self._shielded.discard)
        return await shield(task)

    async def close(self) -> None:
        """Wait for the flushes whose callers are gone, because they use the catalog. Close the store first."""
        await asyncio.gather(*self._shielded, return_exceptions=True)

    async def flush_on_shutdown(self) -> None:
        """Write what is dirty, within a short timeout. The next startup writes whatever remains."""
        try:
            async with asyncio.timeout(_SHUTDOWN_TIMEOUT_S):
                await self.tick()
        except TimeoutError, DiskFull:
            log.info("some heads or topic files were not written before shutdown; the next startup writes them")

    # --- heads -------------------------------------------------------------------------------------------------------
    async def write_each(self, parts: Sequence[PartitionId], *, only_dirty: bool = False) -> set[PartitionId]:
        """Write the heads in parallel, and return the partitions whose head is now current.

        The caller must have just verified ownership. Without *only_dirty*, clean heads are written too, which shows
        that no other writer has replaced them.
        """
        current: set[PartitionId] = set()
        if not parts:
            return current
        updated_ms = await self._next_updated_ms()

        async def publish(part: PartitionId) -> None:
            if await self._publish_head(part, updated_ms, only_dirty=only_dirty):
                current.add(part)

        await self._context.bucket.transfers.for_each(parts, publish)
        return current

    async def write_heads(self, parts: Sequence[PartitionId]) -> bool:
        """Like `write_each`, but return whether all heads were written."""
        return (await self.write_each(parts)).issuperset(parts)

    async def ensure_head_current(self, part: PartitionId) -> bool:
        """Write the head if it is dirty, and return whether it is current.

        Only the head records empty segments, so call this before any step that would hide that they existed.
        """
        if not self._is_dirty(part):
            return True
        is_owner = await self._context.ownership.verify(COMMIT_WITHIN_MS)
        return is_owner and part in await self.write_each([part], only_dirty=True)

    async def write_gaps(self, part: PartitionId, gaps: Sequence[Gap]) -> bool:
        """Like `write_heads` for one partition, and add *gaps* to its head."""
        return await self._publish_head(part, await self._next_updated_ms(), accepted=gaps)

    def remember(self, part: PartitionId, stored: StoredHead | None, local_start: int | None = None) -> None:
        """Record the head that the bucket has for the partition, or that it has none, so that a write needs no GET.

        *local_start* is the base offset of the first local segment, if there is one.
        """
        self._writer.remember(part, stored, local_start)

    async def forget(self, part: PartitionId) -> None:
        """Wait for a head write in flight and drop the cached head. Call it before reloading the partition's rows."""
        async with self._lock(part):
            self._writer.forget(part)

    async def delete_partitions(self, partitions: Sequence[CatalogPartition]) -> None:
        """Delete the heads and then the rows of deleted topics' empty partitions. Raises TierdError."""
        bucket = self._context.bucket
        parts = sorted({row.part for row in partitions})
        keys = [bucket.keys.head(row.topic, row.part.topic_id, row.part.partition) for row in partitions]
        async with AsyncExitStack() as locks:
            for part in parts:
                await locks.enter_async_context(self._lock(part))
                self._writer.forget(part)
            await self._context.blocking(partial(bucket.store.delete, keys))  # the sweep deletes their pages
            self._context.catalog.drop_partition(*parts)  # not in the thread: `catalog.dropped` has no lock

    def _is_dirty(self, part: PartitionId) -> bool:
        row = self._context.catalog.partition(part)
        return row is not None and row.head_dirty

    async def _next_updated_ms(self) -> int:
        """Durably record a new `updated_ms` for a batch of heads, and return it. Concurrent batches share one fsync."""
        earlier = self._stamps
        async with self._stamping:
            if self._recorded[0] <= earlier:
                self._stamps += 1
                self._recorded = self._stamps, await asyncio.to_thread(self._record_updated_ms)
            return self._recorded[1]

    def _record_updated_ms(self) -> int:
        catalog = self._context.catalog
        updated_ms = max(self._context.clock.now_ms(), int(catalog.get(HEADS_MS) or 0) + 1)
        with suppress(DiskFull):  # the next startup then loads the whole bucket
            catalog.put(HEADS_MS, str(updated_ms))
        return updated_ms

    async def _publish_head(
        self, part: PartitionId, updated_ms: int, *, only_dirty: bool = False, accepted: Sequence[Gap] = ()
    ) -> bool:
        try:
            await self.store_topic_first(part)
        except TierdError, OSError:
            return False
        return await self._write_head(part, updated_ms, only_dirty=only_dirty, accepted=accepted)

    async def _write_head(
        self, part: PartitionId, updated_ms: int, *, only_dirty: bool, accepted: Sequence[Gap] = ()
    ) -> bool:
        context = self._context
        gaps: list[Gap] = []

        def write() -> None:
            # A later batch may have overtaken this one, and a head's `updated_ms` must not decrease.
            head = self._writer.write(part, max(updated_ms, self._recorded[1]), accepted)
            gaps.extend(head.gaps if head else ())

        async with self._lock(part), self._limit_memory(part):
            was_corrupt = part in context.corrupt_heads
            if only_dirty and not context.stopping and context.ownership.owns(part) and not self._is_dirty(part):
                return True
            if not await self._run_write(write, part, partial(context.partition_failed, Operation.HEAD, part=part)):
                return False
        context.failures.succeeded(Operation.HEAD, part)
        # A page that was found corrupt during the write has left the head dirty.
        if part in context.corrupt_heads and (was_corrupt or not self._is_dirty(part)):
            del context.corrupt_heads[part]
            log.warning("rewrote a corrupt head", extra={"partition": context.views.name_of(part)})
            context.notify_broker(part)
        if gaps:
            self.on_gaps(part, gaps)
        return True

    def _limit_memory(self, part: PartitionId) -> AbstractAsyncContextManager[None]:
        if self._writer.rebuilds_many_pages(part):
            return self._complete_writes
        return self._paged_writes if self._writer.has_pages(part) else nullcontext()

    # --- topic files -------------------------------------------------------------------------------------------------
    async def rewrite_topic(self, topic_id: Uuid) -> None:
        """Mark a topic file dirty, after any write in flight. Raises DiskFull."""
        async with self._lock(topic_id):
            await asyncio.to_thread(self._context.catalog.mark_topic_dirty, topic_id)

    async def repair_topic_file(self, topic_id: Uuid) -> None:
        """Rewrite the file if it is corrupt and this daemon writes it. An unavailable bucket raises no error."""
        context, bucket = self._context, self._context.bucket
        topic, _ = context.catalog.topic(topic_id) or (None, False)
        if topic is None or not context.held or not context.ownership.owns(PartitionId(topic_id, 0)):
            return
        try:
            await context.blocking(partial(read_topic, bucket.store, bucket.keys, topic.topic, topic_id))
        except CorruptFile as error:
            if not isinstance(error, NewerFormat):
                await self.rewrite_topic(topic_id)
                await self.catch_up()
        except TierdError as error:
            log.debug("cannot check a topic file: %s", error, extra={"topic": topic.topic})

    async def store_topic_first(self, part: PartitionId) -> None:
        """Write the topic's file if it is dirty. Raise TierdError or OSError if its segments and heads must wait.

        A successor that found only those would serve the topic with other settings. If the bucket refuses the file,
        keeping the records matters more, unless the successor would then ignore `tierd.acks.durability=bucket`.
        """
        context = self._context
        _, is_dirty = context.catalog.topic(part.topic_id) or (None, False)
        if not is_dirty or not context.owns_logs:
            return
        if not await context.ownership.verify(COMMIT_WITHIN_MS):
            raise RemoteUnavailable(context.claim_status.why_not_owned)
        if await self._publish_topic(part.topic_id):
            return
        error = self.last_error or RemoteUnavailable(context.claim_status.why_not_owned)
        view = context.views.get(part)
        waits_for_bucket = view is not None and view.settings.waits_for_bucket
        if waits_for_bucket or not is_permanent(error):
            raise error

    async def write_topics(self) -> set[Uuid]:
        """Write the dirty topic files. Return those that the bucket refuses, and raise any transient error."""
        if not (topics := self._context.catalog.topics(dirty=True)):
            return set()
        if not await self._context.ownership.verify(COMMIT_WITHIN_MS):
            raise RemoteUnavailable(self._context.claim_status.why_not_owned)
        failed = await self._publish_topics(topics)
        if failed and self.last_error is not None and not is_permanent(self.last_error):
            raise self.last_error
        return failed

    async def _publish_topics(self, topics: Sequence[TopicState]) -> set[Uuid]:
        """Write the topic files in parallel. Return the topics for which that has failed."""
        failed: set[Uuid] = set()

        async def publish(topic: TopicState) -> None:
            if not await self._publish_topic(topic.topic_id):
                failed.add(topic.topic_id)

        await self._context.bucket.transfers.for_each(topics, publish)
        return failed

    async def _publish_topic(self, topic_id: Uuid) -> bool:
        context, first = self._context, PartitionId(topic_id, 0)
        async with self._lock(topic_id):
            if context.stopping:
                return False
            topic, is_dirty = context.catalog.topic(topic_id) or (None, False)
            if topic is None or not is_dirty or not context.ownership.owns(first):
                return True
            if topic.deleted_ms is not None:
                await self._write_last_heads(topic_id)
            on_error = partial(context.failures.failed, Operation.TOPIC_FILE, key=topic_id, topic=topic.topic)
            if not await self._run_write(partial(self._write_topic, topic), first, on_error):
                return False
        context.failures.succeeded(Operation.TOPIC_FILE, topic_id)
        if topic.deleted_ms is not None:
            context.local.tombstone_written(topic_id)
        return True

    async def _write_last_heads(self, topic_id: Uuid) -> None:
        """Readers find a deleted topic's segments only through its heads, so these precede the tombstone."""
        catalog = self._context.catalog
        if parts := [part for part in catalog.dirty_heads() if part.topic_id == topic_id and catalog.last(part)]:
            write = partial(self._write_head, updated_ms=await self._next_updated_ms(), only_dirty=True)
            await self._context.bucket.transfers.for_each(parts, write)

    def _write_topic(self, topic: TopicState) -> None:
        """Write the topic file to the bucket. Blocking."""
        bucket, ownership, first = self._context.bucket, self._context.ownership, PartitionId(topic.topic_id, 0)
        file = TopicFile(
            topic=topic.topic,
            topic_id=topic.topic_id,
            partitions=topic.partitions,
            config=topic.config,
            created_ms=topic.created_ms,
            deleted_ms=topic.deleted_ms,
            epoch=ownership.leader_epoch(first),
            adopted=topic.adopted,
            revisions=topic.revisions,
        )
        on_corrupt = partial(self._quarantine_once, TopicPartition(topic.topic, 0), "topic.json")
        try:
            put_topic(
                bucket.store,
                bucket.keys,
                with_deadline(self.prepare_topic_file(file), self._context.catalog),
                on_corrupt,
                is_current_leader=partial(ownership.is_current_leader, topic.topic, first, file.epoch),
            )
        except RequestRefused as error:
            if not is_obsolete(self._context.catalog, topic.topic_id, error):
                raise
        self._context.catalog.mark_topic_clean(topic)

    # --- both --------------------------------------------------------------------------------------------------------
    def _lock(self, subject: PartitionId | Uuid) -> asyncio.Lock:
        return self._locks.setdefault(subject, asyncio.Lock())

    async def _run_write(
        self, work: Callable[[], None], part: PartitionId, on_error: Callable[[Exception], None]
    ) -> bool:
        """Run one write for *part*, unless the claim is lost. Return False if it must be repeated."""
        if self._context.stopping or not self._context.held:
            return False
        try:
            await self._context.blocking(work)
        except ClaimLost as lost:
            self._context.ownership.mark_fenced(part, str(lost))
            return False
        except (TierdError, OSError) as error:  # e.g. unreachable, or a newer format; other writes continue
            log.warning("cannot write a head or topic file: %s", error)
            self.last_error = error
            on_error(error)
            return False
        if isinstance(self.last_error, BucketFull):
            self.last_error = None
        return True

    def quarantine_head(self, name: TopicPartition, raw: bytes, why: str) -> None:
        self._quarantine_once(name, "head.json", raw, why)

    def _quarantine_once(self, name: TopicPartition, file: str, raw: bytes, why: str) -> None:
        """Quarantine a corrupt object before it is overwritten, only once even if the write is retried. Blocking."""
        if self._quarantined.get((name, file)) != raw:
            kept = self._quarantine.keep(name, file, raw)
            self._quarantined[name, file] = raw
            fields = {"of": str(name), "kept": kept}
            log.error("quarantined a corrupt metadata object and will rewrite it: %s", why, extra=fields)
