"""Runs upload attempts."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from tierd.base.ids import PartitionId, Uuid
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.buffers import PartBuffers
from tierd.tiering.copier import SegmentUploader, UploadResources, WriterIdentity
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.rows import CatalogSegment
from tierd.tiering.settling import resolve_interrupted_upload
from tierd.tiering.state import TiererContext


class UploadRunner:
    """Runs upload attempts and owns the threads and buffers that they share. Thread-safe."""

    def __init__(self, context: TiererContext, on_bytes: Callable[[int], None]) -> None:
        self._context = context
        self._on_bytes = on_bytes
        self._uploads = ThreadPoolExecutor(2 * context.options.remote.copy_threads, "upload")
        self.buffers = PartBuffers(context.options.remote.part_bytes)

    def run(self, view: PartitionView, segment: SegmentView, lost: set[Uuid]) -> list[CatalogSegment]:
        """Upload the segment, after resolving interrupted attempts so that no range is uploaded twice.

        Return the *lost* copies that it replaces, whose remaining objects are scheduled for deletion.
        """
        resolved = self.resolve_interrupted(view.id)
        overlapping = self._context.catalog.committed(view.id, segment.base, segment.next_base)
        same = [row for row in overlapping if _has_same_range(row, segment)]
        intact = [row for row in same if row.remote.segment_id not in lost]
        if segment.base not in resolved and not intact:
            self._upload(view, segment)
        replaced = [row for row in same if row.remote.segment_id in lost]
        self._context.catalog.mark_delete_started(*replaced)
        return replaced

    def _upload(self, view: PartitionView, segment: SegmentView) -> None:
        context = self._context
        run = context.claim_status.run
        epoch = context.ownership.leader_epoch(view.id)
        owner = WriterIdentity(epoch=epoch, incarnation=run.incarnation if run else None)
        SegmentUploader(
            self.resources(),
            owner,
            view,
            segment,
            stopping=lambda: context.stopping or not context.held or context.paused is not None,
            require_owned=lambda: context.ownership.require_can_commit(view.id, epoch),
            on_bytes=self._on_bytes,
        ).run()

    def resolve_interrupted(self, part: PartitionId) -> set[int]:
        """Resolve the attempts whose outcome is unknown. Return the base offsets of those that were committed."""
        context, settle_ms = self._context, self._context.options.settle_ms
        return {
            row.remote.base
            for row in context.catalog.segments(part, CopyState.COPY_STARTED)
            if resolve_interrupted_upload(context.bucket, context.catalog, context.clock, row, settle_ms)
            is CopyState.COPY_FINISHED
        }

    def resources(self) -> UploadResources:
        context = self._context
        return UploadResources(
            store=context.bucket.store,
            keys=context.bucket.keys,
            catalog=context.catalog,
            clock=context.clock,
            uploads=self._uploads,
            buffers=self.buffers,
            node_id=context.options.node_id,
            settle_ms=context.options.settle_ms,
            abandon_ms=context.options.age_guard_ms // 2,
            compress=context.options.remote.compression == "zstd",
            chunk_bytes=context.options.remote.chunk_bytes,
            ring=context.bucket.ring,
        )

    def close(self) -> None:
        self._uploads.shutdown(wait=False, cancel_futures=True)


def _has_same_range(row: CatalogSegment, segment: SegmentView) -> bool:
    return (row.remote.base, row.remote.next_base) == (segment.base, segment.next_base)
