"""Deletes released segments from the bucket once `tierd.delete.delay.ms` has elapsed (remote/LAYOUT.md, "Deleting").

A segment is released when the log start offset passes it or its topic is deleted. The steps survive a crash at any
point: record DELETE_STARTED, delete the manifest in a separate request, delete the other objects, remove the row.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import groupby

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.remote.object_keys import ObjectKind
from tierd.remote.status.failures import Operation, is_permanent
from tierd.remote.store import DeleteOutcome
from tierd.remote.store_factory import Bucket
from tierd.tiering.catalog.catalog import Catalog
from tierd.tiering.catalog.refused_deletes import REFUSED_RETRY_MS, BatchRefusal, RefusedDeletes
from tierd.tiering.catalog.schema import CatalogPartition, CatalogSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.retention import preview

log = logging.getLogger(__name__)

_MAX_OFFSET = 2**62
BATCH = 300
"""Segments per batch. With three objects each, a request stays below the S3 limit of 1,000 keys."""


class RemoteDeleter:
    """Deletes the segments of expired offsets and of deleted topics from the bucket, after the delete delay.

    Runs on the event loop; the requests run in threads.
    """

    def __init__(
        self, context: TiererContext, publisher: MetadataPublisher, may_delete: Callable[[], Awaitable[bool]]
    ) -> None:
        self._context = context
        self._publisher = publisher
        self._may_delete = may_delete

    async def tick(self) -> None:
        """Delete the released segments that are due, resume interrupted deletes, and remove emptied deleted topics."""
        context = self._context
        self._release_deleted_topics()
        now_ms = context.now_ms()
        parts = {part: self.deletable(part, now_ms) for part in context.catalog.released_partitions()}
        started = due_deletes(context.catalog, now_ms)
        pending = {part for part, rows in parts.items() if rows}
        pending |= {row.remote.part for row in started} | {row.part for row in self._emptied_partitions()}
        context.failures.retain(Operation.DELETE, pending)
        if not pending or not await self._may_delete():
            return
        steps = [(part, partial(self._delete_released, part, rows, now_ms)) for part, rows in parts.items() if rows]
        for part, group in groupby(started, key=lambda row: row.remote.part):  # in the order of partitions
            steps.append((part, partial(self._delete, part, list(group), now_ms)))
        if await self._run(steps):
            emptied = self._emptied_partitions()
            await self._run([(row.part, partial(self._publisher.delete_partition, row)) for row in emptied])

    async def _run(self, steps: Sequence[tuple[PartitionId, Callable[[], Awaitable[None]]]]) -> bool:
        """Run each partition's step and record the result. Returns False early if the bucket is unreachable."""
        failed: set[PartitionId] = set()
        for part, step in steps:
            if part in failed:
                continue
            try:
                await step()
            except TierdError as error:
                name = self._context.views.name_of(part)
                log.warning("remote delete failed and will be retried: %s", error, extra={"partition": name})
                self._context.partition_failed(Operation.DELETE, error, part)
                failed.add(part)
                if not is_permanent(error):
                    return False
            else:
                self._context.failures.succeeded(Operation.DELETE, part)
        return True

    async def _delete_released(self, part: PartitionId, rows: Sequence[CatalogSegment], now_ms: int) -> None:
        if await self._publisher.write_heads([part]):  # the head must record the new log start offset first
            await self._delete(part, rows, now_ms)

    def deletable(self, part: PartitionId, now_ms: int) -> list[CatalogSegment]:
        """Return the segments that are released for deletion and whose delete delay has elapsed, ascending."""
        delay_ms = preview.delete_delay_ms(self._context.catalog.partition(part))
        return self._context.catalog.released_before(part, now_ms - delay_ms)

    async def _delete(self, part: PartitionId, rows: Sequence[CatalogSegment], now_ms: int) -> None:
        context = self._context
        if context.stopping or not context.held:
            return
        for row in rows:
            context.drop_cached(row.remote.segment_id)
        deleted = await context.blocking(
            lambda: delete_segments(context.bucket, context.catalog, context.refusals, rows, now_ms=now_ms)
        )
        log.info("remote segments deleted", extra={"partition": context.views.name_of(part), "segments": deleted})
        context.notify_broker(part)

    def _release_deleted_topics(self) -> None:
        """Release all segments of each deleted topic whose tombstone has been written to the bucket."""
        catalog = self._context.catalog
        deleted = {known.topic_id: known for known in catalog.topics() if known.deleted_ms is not None}
        if not deleted:
            return
        for row in catalog.partitions():
            topic = deleted.get(row.part.topic_id)
            if topic is not None and topic.deleted_ms is not None and not catalog.is_topic_dirty(topic.topic_id):
                catalog.release(row.part, _MAX_OFFSET, topic.deleted_ms)

    def _emptied_partitions(self) -> list[CatalogPartition]:
        """Return the partitions of deleted topics that have no segments left and whose tombstone has been written."""
        context, catalog = self._context, self._context.catalog
        deleted_ids = {topic.topic_id for topic in catalog.topics() if topic.deleted_ms is not None}
        return [
            row
            for row in (catalog.partitions() if deleted_ids else ())
            if row.part.topic_id in deleted_ids
            and row.part not in context.views
            and not catalog.is_topic_dirty(row.part.topic_id)
            and not catalog.segments(row.part)
        ]


def delete_segments(
    bucket: Bucket, catalog: Catalog, refusals: RefusedDeletes, segments: Sequence[CatalogSegment], *, now_ms: int
) -> int:
    """Delete the segments and return how many were deleted. Blocking.

    A refused delete stays DELETE_STARTED and is due again in a day. After RemoteUnavailable, `due_deletes` returns the
    unfinished ones.
    """
    deleted = 0
    for start in range(0, len(segments), BATCH):
        batch = segments[start : start + BATCH]
        catalog.mark_delete_started(*[row for row in batch if row.state is not CopyState.DELETE_STARTED])
        deleted += _delete_batch(bucket, catalog, refusals, batch, now_ms)
    return deleted


def due_deletes(catalog: Catalog, now_ms: int) -> list[CatalogSegment]:
    started = catalog.in_state(CopyState.DELETE_STARTED)
    return [row for row in started if row.due_ms is None or row.due_ms <= now_ms]


def _delete_batch(
    bucket: Bucket, catalog: Catalog, refusals: RefusedDeletes, batch: Sequence[CatalogSegment], now_ms: int
) -> int:
    with_objects = [row for row in batch if row.remote.size_bytes]
    for row in with_objects:
        if row.remote.log_etag is None and row.records is None:
            _abort_uploads(bucket, row)
    outcomes = bucket.store.delete([row.remote.manifest_key for row in with_objects])
    refused = _refused(outcomes)
    ready = [row for row in with_objects if row.remote.manifest_key not in refused]
    outcomes += bucket.store.delete([key for row in ready for key in (row.remote.log_key, row.remote.indexes_key)])
    refused = _refused(outcomes)
    refused_rows = [row for row in with_objects if refused & _keys(row)]
    if refused_rows:
        catalog.mark_delete_started(*refused_rows, due_ms=now_ms + REFUSED_RETRY_MS)
    done = [row for row in batch if row not in refused_rows]
    catalog.mark_delete_finished(*done)
    refusal = BatchRefusal.of(outcomes)
    if refusal is not None:  # log once per batch
        fields = {"key": refusal.key, "reason": refusal.why, "locked_until_ms": refusal.until_ms}
        log.error("the bucket refused a delete; retrying in one day", extra={"segments": len(refused_rows), **fields})
    is_refused = refusal is not None and any(refusal.key in _keys(row) for row in batch)
    for part in {row.remote.part for row in batch}:
        refusals.record_batch(part, refusal if is_refused else None, now_ms + REFUSED_RETRY_MS)
    return len(done)


def _keys(row: CatalogSegment) -> set[str]:
    return {row.remote.stem + kind for kind in ObjectKind}


def _refused(outcomes: Sequence[DeleteOutcome]) -> set[str]:
    return {outcome.key for outcome in outcomes if outcome.refused is not None}


def _abort_uploads(bucket: Bucket, row: CatalogSegment) -> None:
    """Abort the multipart uploads that a failed or interrupted attempt left behind."""
    for upload in list(bucket.store.list_uploads(row.remote.log_key)):
        bucket.store.abort_upload(upload.key, upload.upload_id)
