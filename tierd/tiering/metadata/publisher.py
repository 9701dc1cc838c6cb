"""Writes catalog changes to the bucket's partition heads (batched, with compare-and-swap) and topic files."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from tierd.base.errors import DiskFull, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import Span, merge_spans
from tierd.remote.errors import BucketFull, ClaimLost, RequestRefused
from tierd.remote.key_length_limit import is_limit_error
from tierd.remote.metadata.heads import ALL_OFFSETS, Gap, Head, StoredHead, update_head
from tierd.remote.metadata.topic_files import TopicFile, put_topic
from tierd.remote.status.failures import Operation
from tierd.storage.recovery.directory_inspection import SegmentFiles, measure_segment
from tierd.storage.state.quarantine import Quarantine
from tierd.storage.view import PartitionView
from tierd.tiering.catalog.catalog import HEADS_MS
from tierd.tiering.catalog.gap_records import subtract_committed
from tierd.tiering.catalog.interrupted_uploads import resolve_interrupted_upload
from tierd.tiering.catalog.schema import CatalogPartition, CatalogSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.catalog.segment_loader import to_head_entry
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.ownership import COMMIT_WITHIN_MS
from tierd.tiering.model.options import TopicState
from tierd.tiering.startup.log_divergence import local_epochs

log = logging.getLogger(__name__)


_SHUTDOWN_TIMEOUT_S = 2
_UNKNOWN_REASON = "accepted; the reason was lost because the head was corrupt"


class MetadataPublisher:
    """Writes the partition heads and topic files that are dirty, that is, out of date in the bucket.

    One whose write fails stays dirty and is retried at the next tick.
    """

    def __init__(self, context: TiererContext, quarantine: Quarantine, on_tombstone: Callable[[Uuid], None]) -> None:
        self._context = context
        self._quarantine = quarantine
        self._on_tombstone = on_tombstone
        self._writing = asyncio.Lock()
        """Serializes writes and deletes, so that a write in flight cannot re-create a deleted head."""
        self._stored: dict[PartitionId, StoredHead] = {}
        """The last head written for each partition, without entries. It saves a GET on the next update."""
        self._updated_ms = 0
        self._quarantined: dict[tuple[TopicPartition, str], bytes] = {}
        self._accepting: dict[PartitionId, Sequence[Gap]] = {}
        """Accepted gaps that are being written to a head."""
        self.last_error: TierdError | OSError | None = None
        """The error of the most recent failed write. Any successful write clears BucketFull."""
        self.on_gaps: Callable[[PartitionId, Sequence[Gap]], None] = lambda part, gaps: None
        """Receives the gaps of each written head, including those that an earlier run accepted before it crashed."""

    async def tick(self) -> None:
        await self.catch_up()

    async def catch_up(self) -> bool:
        """Verify ownership and write everything that is dirty. Return whether the bucket now matches the catalog."""
        topics = self._context.catalog.topics(dirty=True)
        heads = [part for part in self._context.catalog.dirty_heads() if self._context.ownership.owns(part)]
        if not self._writing.locked():  # a head is not marked dirty while it is being written
            self._context.failures.retain(Operation.HEAD, set(heads))
        ours = {topic.topic_id for topic in topics if self._context.ownership.owns(PartitionId(topic.topic_id, 0))}
        self._context.failures.retain(Operation.TOPIC_FILE, ours)
        if not topics and not heads:
            return True
        if not await self._context.ownership.verify():
            return False
        return all([await self._publish_topics(topics), await self.write_heads(heads)])

    async def flush(self) -> TierdError | OSError | None:
        """Write all pending heads and topic files, including any in progress. Returns the error that prevents it."""
        self.last_error = None
        async with self._writing:
            pass  # if the write in progress fails, its head is dirty again
        if await self.catch_up():
            return None
        return self.last_error or RemoteUnavailable(self._context.claim_status.why_not_owned)

    async def flush_on_shutdown(self) -> None:
        """Write what is dirty, within a short timeout. The next startup writes whatever remains."""
        try:
            async with asyncio.timeout(_SHUTDOWN_TIMEOUT_S):
                await self.tick()
        except (TimeoutError, DiskFull):
            log.info("some heads or topic files were not written before shutdown; the next startup writes them")

    async def write_heads(self, parts: Sequence[PartitionId]) -> bool:
        """Return whether all heads were written. The caller must have just verified ownership."""
        if parts:
            catalog = self._context.catalog
            self._updated_ms = max(self._context.clock.now_ms(), int(catalog.get(HEADS_MS) or 0) + 1)
            with suppress(DiskFull):  # the next startup then loads the whole bucket
                catalog.put(HEADS_MS, str(self._updated_ms))
        return all([await self._publish_head(part) for part in parts])

    async def ensure_head_current(self, part: PartitionId) -> bool:
        """Write the head if it is dirty, and return whether it is current.

        Only the head records empty segments, so call this before any step that would hide that they existed.
        """
        row = self._context.catalog.partition(part)
        if row is None or not (row.head_dirty or self._writing.locked()):
            return True
        return await self._context.ownership.verify(COMMIT_WITHIN_MS) and await self.write_heads([part])

    async def write_gaps(self, part: PartitionId, gaps: Sequence[Gap]) -> bool:
        """Like `write_heads` for one partition, and add *gaps* to its head."""
        self._accepting[part] = gaps
        try:
            return await self.write_heads([part])
        finally:
            del self._accepting[part]

    async def _publish_head(self, part: PartitionId) -> bool:
        on_error = partial(self._context.partition_failed, Operation.HEAD, part=part)
        if not await self._run_write(partial(self._write_head, part), part, on_error):
            return False
        self._context.failures.succeeded(Operation.HEAD, part)
        if self._context.corrupt_heads.pop(part, None) is not None:
            log.warning("rewrote a corrupt head", extra={"partition": self._context.views.name_of(part)})
            self._context.notify_broker(part)
        stored = self._stored.get(part)
        if stored is not None and stored.head.gaps:
            self.on_gaps(part, stored.head.gaps)
        return True

    async def forget(self, part: PartitionId) -> None:
        """Wait for a head write in flight and drop the cached head. Call it before reloading the partition's rows."""
        async with self._writing:
            self._stored.pop(part, None)

    async def delete_partition(self, partition: CatalogPartition) -> None:
        """Delete the head and then the row of a deleted topic's empty partition. Raises TierdError."""
        async with self._writing:
            bucket, part = self._context.bucket, partition.part
            key = bucket.keys.head(partition.topic, part.topic_id, part.partition)
            await self._context.blocking(lambda: bucket.store.delete([key]))  # the sweep deletes its pages
            self._context.catalog.drop_partition(part)
            self._stored.pop(part, None)

    async def _publish_topics(self, topics: Sequence[TopicState]) -> bool:
        """Write the files of the topics whose partition 0 this tierer owns. Return whether all were written."""
        has_failed, failures = False, self._context.failures
        for topic in topics:
            first = PartitionId(topic.topic_id, 0)
            if not self._context.ownership.owns(first):
                continue
            on_error = partial(failures.failed, Operation.TOPIC_FILE, key=topic.topic_id, topic=topic.topic)
            if not await self._run_write(partial(self._write_topic, topic), first, on_error):
                has_failed = True
                continue
            failures.succeeded(Operation.TOPIC_FILE, topic.topic_id)
            if topic.deleted_ms is not None:
                self._on_tombstone(topic.topic_id)
        return not has_failed

    async def _run_write(
        self, work: Callable[[], None], part: PartitionId, on_error: Callable[[Exception], None]
    ) -> bool:
        """Run one write for *part*, unless the claim is lost. Return False if it must be repeated."""
        try:
            async with self._writing:
                if self._context.stopping or not self._context.held:
                    return False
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

    # --- in a thread -------------------------------------------------------------------------------------------------
    def _write_topic(self, topic: TopicState) -> None:
        bucket = self._context.bucket
        file = TopicFile(
            topic=topic.topic,
            topic_id=topic.topic_id,
            partitions=topic.partitions,
            config=topic.config,
            created_ms=topic.created_ms,
            deleted_ms=topic.deleted_ms,
            epoch=self._context.ownership.leader_epoch(PartitionId(topic.topic_id, 0)),
            adopted=topic.adopted,
        )
        on_corrupt = partial(self._quarantine_once, TopicPartition(topic.topic, 0), "topic.json")
        try:
            put_topic(bucket.store, bucket.keys, file, on_corrupt)
        except RequestRefused as error:
            if not self._is_obsolete(topic.topic_id, error):
                raise
        self._context.catalog.mark_topic_clean(topic)

    def _is_obsolete(self, topic_id: Uuid, error: Exception) -> bool:
        """Whether the write concerns a deleted topic whose name is too long for the server: no such object exists."""
        row = self._context.catalog.topic(topic_id)
        is_deleted = row is not None and row[0].deleted_ms is not None
        return is_deleted and isinstance(error, RequestRefused) and is_limit_error(error.key, error.code)

    def _write_head(self, part: PartitionId) -> None:
        catalog, bucket = self._context.catalog, self._context.bucket
        if not self._context.ownership.owns(part):
            raise ClaimLost("the partition was released before its head was written")
        catalog.mark_head_clean(part)
        row = catalog.partition(part)
        if row is None:
            return
        try:
            dropped = self._dropped_gaps(part)
            stored = update_head(
                bucket.store,
                bucket.keys,
                lambda old: self._build_head(part, row.topic, old, dropped),
                topic=row.topic,
                topic_id=part.topic_id,
                partition=part.partition,
                known=self._stored.pop(part, None),
                on_rotten=partial(self._on_corrupt_head, TopicPartition(row.topic, part.partition), part),
            )
        except (TierdError, OSError) as error:
            if self._is_obsolete(part.topic_id, error):
                return
            catalog.mark_head_dirty(part)
            raise
        self._stored[part] = StoredHead(replace(stored.head, entries=()), stored.etag)

    def _dropped_gaps(self, part: PartitionId) -> tuple[Gap, ...]:
        """Return the dropped ranges, except for uploads that were committed after all. Raises RemoteUnavailable."""
        context, catalog = self._context, self._context.catalog
        if not (gaps := catalog.dropped.of(part)):
            return ()
        for row in catalog.segments(part, CopyState.COPY_STARTED):
            if row.remote.next_base <= gaps[-1].stop:  # not in progress: uploads continue after the gap
                resolve_interrupted_upload(context.bucket, catalog, context.clock, row, context.options.settle_ms)
        return subtract_committed(gaps, [(segment.base, segment.next_base) for segment in catalog.views(part)])

    def _on_corrupt_head(self, name: TopicPartition, part: PartitionId, raw: bytes, why: str) -> None:
        """Record that the partition's head is corrupt, and quarantine a copy of it.

        The replacement head takes its log start offset and gaps from the catalog.
        """
        self._context.corrupt_heads[part] = why
        self._quarantine_once(name, "head.json", raw, why)

    def _quarantine_once(self, name: TopicPartition, file: str, raw: bytes, why: str) -> None:
        """Quarantine a corrupt object before it is overwritten, only once even if the write is retried."""
        if self._quarantined.get((name, file)) != raw:
            kept = self._quarantine.keep(name, file, raw)
            self._quarantined[name, file] = raw
            fields = {"of": str(name), "kept": kept}
            log.error("quarantined a corrupt metadata object and will rewrite it: %s", why, extra=fields)

    def known_gaps(self, part: PartitionId) -> tuple[Gap, ...]:
        """Return the accepted gaps from the catalog, which does not record who accepted them or why."""
        spans = self._context.catalog.gaps.spans(part)
        return tuple(Gap(start=start, stop=stop, reason=_UNKNOWN_REASON) for start, stop in spans)

    def _build_head(self, part: PartitionId, topic: str, old: Head | None, dropped: Sequence[Gap]) -> Head:
        """Build the head from the catalog. Existing gaps and a higher log start offset in the bucket are preserved."""
        context, incarnation = self._context, self._context.ownership.incarnation
        assert incarnation is not None
        row = context.catalog.partition(part)
        rows = context.catalog.segments(part, CopyState.COPY_FINISHED)
        log_start = row.log_start or 0 if row else 0
        view = context.views.get(part)
        epochs = () if view is None else local_epochs(view)
        topic_row = context.catalog.topic(part.topic_id)
        new = Head(
            topic=topic,
            topic_id=part.topic_id,
            partition=part.partition,
            epoch=context.ownership.leader_epoch(part),
            node=context.node,
            incarnation=incarnation,
            updated_ms=self._updated_ms,
            lineage=epochs or (old.lineage if old else ()),
            log_start=max(log_start, old.log_start if old else 0),
            copied_to=row.copied_to if row else None,
            gaps=merge_gaps(old.gaps if old else self.known_gaps(part), (*self._accepting.get(part, ()), *dropped)),
            lost=compute_lost(old, view, log_start, rows),
            compacted_below=compute_compacted_below(old, view, None if topic_row is None else topic_row[0]),
            entries=tuple(to_head_entry(segment) for segment in rows),
        )
        return context.ownership.prepare_head(part, old, new)


def merge_gaps(old: Sequence[Gap], new: Sequence[Gap]) -> tuple[Gap, ...]:
    """Return all gaps in ascending order. A new gap replaces the old ones that it contains."""
    remaining = [gap for gap in old if not any(added.start <= gap.start and gap.stop <= added.stop for added in new)]
    gaps = {(gap.start, gap.stop): gap for gap in (*remaining, *new)}
    return tuple(gaps[span] for span in sorted(gaps))


def compute_lost(
    old: Head | None, view: PartitionView | None, log_start: int, rows: Iterable[CatalogSegment] = ()
) -> tuple[Span, ...]:
    """Return the next `Head.lost`, which lets `verify` tell lost records from compacted ones. Blocking.

    A loss stays on record until the log start offset passes it.
    """
    listed = {entry.segment_id for entry in old.entries} if old else set()
    added = (row for row in rows if row.remote.segment_id not in listed)
    local = () if view is None else (*view.lost, *_find_truncated(view, added))
    return tuple(span for span in merge_spans([*(old.lost if old else ()), *local]) if span[1] > log_start)


def _find_truncated(view: PartitionView, rows: Iterable[CatalogSegment]) -> Iterator[Span]:
    """The ends of committed segments whose local indexes refer to records after the last batch.

    The bucket lacks this evidence: an invalid index is rebuilt for upload, and an empty segment has no objects.
    """
    for segment in (row.remote for row in rows if row.lacks_records and row.remote.base >= view.local_start):
        try:
            extent = measure_segment(SegmentFiles(view.directory, segment.base))
        except OSError:
            continue  # evicted or compacted in the meantime
        if extent.valid_bytes == segment.size_bytes and extent.next_offset < extent.indexed_to <= segment.next_base:
            yield extent.next_offset, segment.next_base


def compute_compacted_below(old: Head | None, view: PartitionView | None, topic: TopicState | None) -> int | None:
    """The next value of `Head.compacted_below`. It is lowered only when compaction is switched off."""
    before = None if old is None else old.compacted_below
    if view is None:
        return before
    if view.settings.compacted:
        return ALL_OFFSETS
    if topic is None or topic.adopted is not False:
        return before  # Kafka wrote the log, under policies that are unknown here
    if old is not None and before in (None, ALL_OFFSETS):
        return view.log_end  # the policy was unknown or `compact` until now
    return max(before or 0, view.cleaned_to or 0)
