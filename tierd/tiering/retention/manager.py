"""Applies retention: evicts local segments that are safely uploaded, and advances the log start offset.

`retention_policy` makes the decisions. New offsets are persisted before any data is removed, and the remote objects are
listed before every eviction. Everything is suspended while the claim is not held or the clock is untrusted.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import covers
from tierd.remote.status.failures import Operation
from tierd.storage.retention import may_have_expired_segments
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.core.bucket_probe import require_ranged_reads
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.ownership import COMMIT_WITHIN_MS
from tierd.tiering.core.retention_policy import local_start_target, log_start_target, truncated_segments_end
from tierd.tiering.integrity.checker import IntegrityChecker
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.retention.preview import (
    MAX_TOTAL_ROWS,
    RetentionPreview,
    intact_copies,
    preview_partition,
    preview_released,
)
from tierd.tiering.retention.remote_deleter import RemoteDeleter

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Evicted:
    segments: int = 0
    bytes: int = 0


class RetentionManager:
    """Applies retention: evicts uploaded segments from the local disk, and advances the log start offset.

    Runs on the event loop; requests run in threads.
    """

    def __init__(
        self,
        context: TiererContext,
        publisher: MetadataPublisher,
        integrity: IntegrityChecker,
        is_low_on_space: Callable[[Path], bool] = lambda _: False,
    ) -> None:
        self._context = context
        self._is_low_on_space = is_low_on_space
        self._integrity = integrity
        self._publisher = publisher
        self.deleter = RemoteDeleter(context, publisher, self._may_delete)
        self._compared: set[PartitionId] = set()
        """The partitions whose local segment sizes have been compared with their remote copies in this run."""

    def blocking_reason(self) -> str | None:
        """Return why evictions and deletes are suspended, or None."""
        if not self._context.held:
            claim = self._context.claim
            return f"the claim is {claim.state.value}" + (f": {claim.detail}" if claim.detail else "")
        return self._context.clock_guard.blocking_reason(self._context.bucket.store.now_ms())

    async def tick(self) -> None:
        self._context.failures.retain(Operation.RETENTION, self._context.views)
        if not await self._may_delete():
            return
        for part in list(self._context.views):
            if self._context.stopping or not self._context.held:
                return
            await self.apply(part)
            await asyncio.sleep(0)  # most partitions never await, and there may be thousands

    async def _may_delete(self) -> bool:
        if (reason := self.blocking_reason()) is not None:
            log.info("evictions and deletes are suspended: %s", reason)
            return False
        return await self._context.ownership.verify()

    async def apply(self, part: PartitionId) -> None:
        """Apply retention to one partition. The caller must have just verified ownership."""
        view = self._context.views.get(part)
        if view is None or not view.settings.remote_storage_enable:
            return
        try:
            await self._integrity.check_if_due(view)
            await self.move_log_start(view)
            view = self._context.views.get(part, view)
            await self._evict(view, everything=self._is_disk_low(view))
            self._integrity.schedule_repairs(part)
        except TierdError as error:  # the bucket is unreachable, or the broker could not persist an offset
            log.warning("retention of %s failed and will be retried: %s", view.name, error)
            self._context.partition_failed(Operation.RETENTION, error, part)
        else:
            self._context.failures.succeeded(Operation.RETENTION, part)

    async def after_upload(self, part: PartitionId) -> None:
        """Evict a segment that only waited for its upload, or release one that expired during the upload."""
        row = self._context.catalog.partition(part)
        if row is not None and row.log_start:
            self.record_log_start(part, row.log_start)
        view = self._context.views.get(part)
        if view is None or self.blocking_reason() is not None:
            return
        if self._local_target(view, everything=self._is_disk_low(view)) <= view.local_start:
            return
        if await self._context.ownership.verify(COMMIT_WITHIN_MS):  # reuses the upload's check
            await self.apply(part)

    def _is_disk_low(self, view: PartitionView) -> bool:
        return self._is_low_on_space(view.directory.parent)

    async def tick_if_low_on_space(self) -> None:
        if any(map(self._is_low_on_space, {view.directory.parent for view in self._context.views.values()})):
            await self.tick()

    async def evict_now(self, part: PartitionId) -> Evicted:
        """Evict every segment with an intact remote copy, for `tierd evict`. Raises RemoteUnavailable."""
        view = self._context.views.get(part)
        if view is None or not view.settings.remote_storage_enable:
            return Evicted()
        await self._integrity.check_partition(view)
        evicted = await self._evict(view, everything=True)
        self._integrity.schedule_repairs(part)
        return evicted

    async def verify_remote_range(self, part: PartitionId, start: int, stop: int) -> bool:
        """Return whether a listing shows intact copies of all of [start, stop). Raises RemoteUnavailable."""
        view = self._context.views.get(part)
        if view is None or not await self._may_delete():
            reason = self.blocking_reason() or self._context.claim_status.why_not_owned
            raise RemoteUnavailable(f"{self._context.views.name_of(part)}: {reason}")
        await require_ranged_reads(self._context)
        rows = self._context.catalog.committed(part, start, stop)
        await self._integrity.check_segments(view, rows)
        lost = self._context.losses.ids(part)
        ranges = [(row.remote.base, row.remote.next_base) for row in rows if row.remote.segment_id not in lost]
        return covers(ranges, start, stop)

    async def evictable(self, part: PartitionId) -> tuple[list[SegmentView], str | None]:
        """The segments that `evict_now` would drop, and the first fault in the partition's remote segments.

        Changes nothing in the bucket or the catalog. Raises RemoteUnavailable.
        """
        context, view = self._context, self._context.views.get(part)
        if view is None or not view.settings.remote_storage_enable:
            return [], None
        rows = context.catalog.segments(part, CopyState.COPY_FINISHED)
        found = await self._integrity.find_faults(part, rows)
        target = self._local_target(view, everything=True, lost=found.keys())
        evictable = [segment for segment in view.closed if segment.next_base <= target]
        broken = next((row.remote for row in rows if row.remote.segment_id in found and row.released_ms is None), None)
        if broken is None:
            return evictable, None
        return evictable, f"offsets {broken.base} to {broken.next_base - 1}: {found[broken.segment_id]}"

    async def move_log_start(self, view: PartitionView) -> None:
        """Advance the log start past the segments that total retention releases."""
        settings, catalog, now_ms = view.settings, self._context.catalog, self._context.clock.now_ms()
        if settings.retention_ms is None and settings.retention_bytes is None:
            return
        remote_bytes = 0 if settings.retention_bytes is None else catalog.bytes_above(view.id, view.log_start)
        oldest = catalog.oldest_above(view.id, view.log_start)
        if not may_have_expired_segments(view, oldest, remote_bytes, now_ms=now_ms):
            return  # the common case, which avoids reading all rows
        target = log_start_target(view, catalog.views(view.id), now_ms=now_ms)
        if target > view.log_start:
            log_start = await self._context.local.move_log_start(view.id, target)
            if log_start == view.log_start:
                return
            log.info("log start moved by retention", extra={"partition": str(view.name), "log_start": log_start})
            self.record_log_start(view.id, log_start)

    def record_log_start(self, part: PartitionId, log_start: int) -> None:
        """Record an offset that the broker has persisted, and release the segments below it for deletion."""
        moved = self._context.catalog.set_log_start(part, log_start)
        released = self._context.catalog.release(part, log_start, self._context.now_ms()) if log_start else 0
        if moved or released:
            self._context.notify_broker(part)

    def _local_target(self, view: PartitionView, *, everything: bool, lost: Collection[Uuid] | None = None) -> int:
        """Return the offset below which local segments may be evicted. *lost* overrides the recorded losses."""
        copies = self._intact_copies(view) if lost is None else intact_copies(self._context.catalog, view, lost)
        ranges = [(copy.base, copy.next_base) for copy in copies]
        now_ms = self._context.clock.now_ms()
        truncated_end = self._truncated_end(view, copies)
        return local_start_target(view, ranges, now_ms=now_ms, everything=everything, truncated_end=truncated_end)

    def evictable_unchecked(self, view: PartitionView) -> list[SegmentView]:
        """Return the segments that have an intact remote copy according to the catalog, without asking the bucket."""
        target = self._local_target(view, everything=True)
        return [segment for segment in view.closed if segment.next_base <= target]

    def _intact_copies(self, view: PartitionView) -> list[SegmentView]:
        return intact_copies(self._context.catalog, view, self._context.losses.ids(view.id))

    def _truncated_end(self, view: PartitionView, copies: Sequence[SegmentView]) -> int:
        """Return the end of the local segments that lost records after upload. They are evicted regardless of age.

        Sizes are compared only once the log is reconciled, because a diverged log must be quarantined instead.
        """
        is_reconciled = self._context.ownership.is_log_reconciled(view)
        return truncated_segments_end(view, copies) if is_reconciled else view.local_start

    def detect_local_truncation(self, view: PartitionView) -> bool:
        """Return True, at most once per run, if local segments have lost records. The caller then calls `apply_now`."""
        is_reconciled = self._context.ownership.is_log_reconciled(view)
        if not is_reconciled or view.id in self._compared or not view.settings.remote_storage_enable:
            return False
        self._compared.add(view.id)
        if self._truncated_end(view, self._intact_copies(view)) <= view.local_start:
            return False
        log.warning("local segments are smaller than their remote copies", extra={"partition": str(view.name)})
        return True

    async def apply_now(self, part: PartitionId) -> None:
        if await self._may_delete():
            await self.apply(part)

    async def preview(self, within_ms: int, topic: str | None = None) -> tuple[RetentionPreview, ...]:
        """Preview the deletions of the next *within_ms*, from the catalog alone."""
        catalog, views = self._context.catalog, self._context.views
        found: list[RetentionPreview] = []
        rows = 0
        for row in catalog.partitions():
            if topic is not None and row.topic != topic:
                continue
            view = views.get(row.part)
            if view is None or not view.settings.remote_storage_enable:
                preview = preview_released(catalog, row, deleted=view is None)
            else:
                preview = self._preview_partition(view, within_ms)
            rows += len(preview.rows)
            if not preview.is_empty:
                found.append(preview if rows <= MAX_TOTAL_ROWS else preview.without_rows)
            await asyncio.sleep(0)
        return tuple(found)

    def _preview_partition(self, view: PartitionView, within_ms: int) -> RetentionPreview:
        catalog, copies, now_ms = self._context.catalog, self._intact_copies(view), self._context.clock.now_ms()
        truncated_end = self._truncated_end(view, copies)
        return preview_partition(catalog, view, copies, now_ms=now_ms, within_ms=within_ms, truncated_end=truncated_end)

    async def _verified_evictable(self, view: PartitionView, *, everything: bool) -> list[SegmentView]:
        """Return the segments that the policy evicts and whose remote copies a new listing shows to be intact."""
        target = self._local_target(view, everything=everything)
        if target <= view.local_start:
            return []
        await require_ranged_reads(self._context)
        rows = self._context.catalog.committed(view.id, view.closed[0].base, target)
        if any(row.lacks_records for row in rows) and not await self._publisher.ensure_head_current(view.id):
            return []  # the head must first record empty segments, and any loss that the local indexes prove
        await self._integrity.check_segments(view, rows)
        target = min(target, self._local_target(view, everything=everything))
        return [segment for segment in view.closed if segment.next_base <= target]

    async def _evict(self, view: PartitionView, *, everything: bool) -> Evicted:
        confirmed = await self._verified_evictable(view, everything=everything)
        if not confirmed:
            return Evicted()
        local_start = await self._context.local.evict(view.id, confirmed[-1].next_base)
        evicted = [segment for segment in confirmed if segment.next_base <= local_start]
        size = sum(segment.size_bytes for segment in evicted)
        fields = {"partition": str(view.name), "local_start": local_start, "segments": len(evicted), "bytes": size}
        log.info("local segments evicted", extra=fields)
        return Evicted(len(evicted), size)
