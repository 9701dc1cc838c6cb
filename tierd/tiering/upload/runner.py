"""Runs upload attempts with the tierer's bucket, catalog and ownership. Blocking."""

from collections.abc import Callable, Set
from dataclasses import dataclass
from functools import partial

from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.upload.archive_history import ArchiveHistory, LastUpload
from tierd.tiering.upload.log_object import UploadWindow
from tierd.tiering.upload.segment_slicer import SegmentSlicer
from tierd.tiering.upload.segment_uploader import SegmentUploader, UploadResources, WriterIdentity


@dataclass(frozen=True, slots=True)
class StagedUpload:
    """A segment that lacks only its manifest. Call `discard`, or `write_manifest`, `confirm` and `finish` in turn."""

    _context: TiererContext
    _uploader: SegmentUploader | None
    """None if the range turned out to be committed already."""
    _replaced: list[CatalogSegment]

    @property
    def depends_on_previous(self) -> bool:
        return self._uploader is not None and self._uploader.depends_on_previous

    @property
    def stored_bytes(self) -> int:
        return 0 if self._uploader is None else self._uploader.stored_bytes

    def commit(self) -> list[CatalogSegment]:
        """Skip `confirm`. This is for an import, which verifies its ownership once, before it reports its result."""
        self.write_manifest()
        return self.finish()

    def write_manifest(self) -> None:
        if self._uploader is not None:
            self._uploader.write_manifest()

    def confirm(self) -> None:
        if self._uploader is not None:
            self._context.ownership.confirm_commit()

    def finish(self) -> list[CatalogSegment]:
        """Return the lost copies that the segment replaces, whose remaining objects are scheduled for deletion."""
        if self._uploader is not None:
            self._uploader.finish()
        self._context.catalog.mark_delete_started(*self._replaced)
        return self._replaced

    def discard(self) -> None:
        if self._uploader is not None:
            self._uploader.discard()


def must_stop(context: TiererContext, view: PartitionView, segment: SegmentView) -> bool:
    """Return whether the upload must be cancelled. Of Kafka's segments, the part after erased offsets is sliced."""
    erased_to = context.catalog.erased.of(view.id)
    is_erased = segment.base < erased_to and (view.is_external or segment.next_base <= erased_to)
    return context.stopping or not context.held or context.paused is not None or is_erased


class UploadRunner:
    """Runs upload attempts, and owns the window that they share. Thread-safe."""

    def __init__(self, context: TiererContext, on_bytes: Callable[[int], None]) -> None:
        self._context = context
        self._on_bytes = on_bytes
        self._last_uploads: dict[PartitionId, LastUpload] = {}
        self.window = UploadWindow(context.bucket.transfers, lambda: context.options.remote)

    def run(self, view: PartitionView, segment: SegmentView, lost: Set[Uuid]) -> list[CatalogSegment]:
        """Upload and commit the segment, and return the *lost* copies that it replaces."""
        return self.stage(view, segment, lost).commit()

    def stage(
        self,
        view: PartitionView,
        segment: SegmentView,
        lost: Set[Uuid],
        *,
        resolve: bool = True,
        only_rest: bool = False,
    ) -> StagedUpload:
        """Upload the segment's data, after resolving interrupted attempts so that no range is committed twice.

        Other uploads of the partition that are in progress would look interrupted, so they require `resolve=False`. The
        caller must then commit in offset order, and discard all later segments once one has failed. With *only_rest*,
        a segment in which the bucket's last one ends is uploaded from there on, so that the two do not overlap.
        """
        catalog = self._context.catalog
        resolved = self.resolve_interrupted(view.id) if resolve else set()
        last = catalog.last(view.id)
        is_after_last = last is None or last.remote.base < segment.base
        same = [] if is_after_last else catalog.committed_exactly(view.id, segment.base, segment.next_base)
        replaced = [row for row in same if row.remote.segment_id in lost]
        if any(segment.base <= base < segment.next_base for base in resolved) or len(replaced) < len(same):
            return StagedUpload(self._context, None, replaced)
        if only_rest and last is not None and segment.base < last.remote.next_base < segment.next_base:
            segment = SegmentSlicer(view.directory, segment).slice(last.remote.next_base, segment.next_base)
        uploader = self._create_uploader(view, segment)
        uploader.stage()
        return StagedUpload(self._context, uploader, replaced)

    def _create_uploader(self, view: PartitionView, segment: SegmentView) -> SegmentUploader:
        context = self._context
        epoch = context.ownership.leader_epoch(view.id)

        def covering(offset: int) -> RemoteSegment | None:
            return context.pages.read(partial(context.catalog.covering, view.id, offset))

        return SegmentUploader(
            self.resources(),
            WriterIdentity(epoch=epoch, incarnation=context.ownership.incarnation),
            view,
            segment,
            stopping=partial(must_stop, context, view, segment),
            require_owned=lambda: context.ownership.require_can_commit(view.id, epoch),
            on_bytes=self._on_bytes,
            history=ArchiveHistory(context.bucket, context.clock, view, segment, covering, self._last_uploads),
        )

    def resolve_interrupted(self, part: PartitionId) -> set[int]:
        """Resolve the attempts whose outcome is unknown. Return the base offsets of those that were committed."""
        rows = self._context.catalog.segments(part, CopyState.COPY_STARTED)
        return {row.remote.base for row in rows if self._context.resolve_upload(row) is CopyState.COPY_FINISHED}

    def resources(self) -> UploadResources:
        context = self._context
        correct_ms = context.clock_guard.correct_ms
        return UploadResources(
            context.bucket,
            context.catalog,
            context.clock,
            context.options,
            self.window,
            correct_ms,
            context.find_erased_keys,
            context.list_key_erasures,
        )
