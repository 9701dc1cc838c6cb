"""Deletes released segments from the bucket once `tierd.delete.delay.ms` has elapsed (remote/LAYOUT.md, "Deleting").

A segment is released when the log start offset passes it or its topic is deleted. The steps can be resumed after a
crash at any point: record DELETE_STARTED, delete the manifest in a separate request, delete the other objects, and
remove the row.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import groupby

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.remote.failures import Operation, is_permanent
from tierd.tiering import ahead, deletion
from tierd.tiering.publish import MetadataPublisher
from tierd.tiering.rows import CatalogPartition, CatalogSegment
from tierd.tiering.state import TiererContext

log = logging.getLogger(__name__)

_MAX_OFFSET = 2**62


class RemoteDeleter:
    """Runs on the event loop; the requests run in threads."""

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
        started = deletion.due_deletes(context.catalog, now_ms)
        pending = {part for part, rows in parts.items() if rows}
        pending |= {row.remote.part for row in started} | {row.part for row in self._emptied_partitions()}
        context.failures.retain(Operation.DELETE, pending)
        if not pending or not await self._may_delete():
            return
        steps = [(part, partial(self._delete_released, part, rows, now_ms)) for part, rows in parts.items() if rows]
        for part, group in groupby(started, key=lambda row: row.remote.part):  # in the order of partitions
            steps.append((part, partial(self._delete, part, list(group), now_ms)))
        if await self._run(steps):
            await self._run(
                [(row.part, partial(self._publisher.delete_partition, row)) for row in self._emptied_partitions()]
            )

    async def _run(self, steps: Sequence[tuple[PartitionId, Callable[[], Awaitable[None]]]]) -> bool:
        """Run each partition's step and record the result. Returns False early if the bucket is unreachable."""
        failed: set[PartitionId] = set()
        for part, step in steps:
            if part in failed:
                continue
            try:
                await step()
            except TierdError as error:
                log.warning(
                    "remote delete failed and will be retried: %s",
                    error,
                    extra={"partition": self._context.views.name_of(part)},
                )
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
        """Released segments whose delete delay has elapsed, ascending."""
        delay_ms = ahead.delete_delay_ms(self._context.catalog.partition(part))
        return self._context.catalog.released_before(part, now_ms - delay_ms)

    async def _delete(self, part: PartitionId, rows: Sequence[CatalogSegment], now_ms: int) -> None:
        context = self._context
        if context.stopping or not context.held:
            return
        for row in rows:
            context.drop_cached(row.remote.segment_id)
        deleted = await context.blocking(
            lambda: deletion.delete_segments(context.bucket, context.catalog, context.refusals, rows, now_ms=now_ms)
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
