"""Deletes (evicts) local segments once a listing has confirmed that the bucket has them."""

import asyncio
import logging
from collections.abc import Collection, Sequence
from weakref import WeakValueDictionary

from tierd.archive.catalog.schema import CatalogSegment
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.core.bucket_probe import require_ranged_reads
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.fan_out import require_ownership
from tierd.tiering.core.retention_policy import local_start_target, truncated_segments_end
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.repair.checker import IntegrityChecker
from tierd.tiering.repair.listings import Listing, list_segments
from tierd.tiering.retention.preview import intact_copies

log = logging.getLogger(__name__)

_MAX_LISTING_AGE_MS = 30_000
"""An older listing from an earlier step is not reused to confirm an eviction."""


class Evictor:
    """Decides which of a partition's local segments may be evicted, and has the broker delete them.

    With *everything*, local retention is ignored. Event loop thread only.
    """

    def __init__(self, context: TiererContext, publisher: MetadataPublisher, integrity: IntegrityChecker) -> None:
        self._context = context
        self._publisher = publisher
        self._integrity = integrity
        self._locks: WeakValueDictionary[PartitionId, asyncio.Lock] = WeakValueDictionary()
        """A partition has one eviction at a time, so that concurrent callers do not confirm the same segments."""

    async def evict(self, part: PartitionId, *, everything: bool, checked: Listing | None) -> list[SegmentView]:
        """Evict the segments that are due and confirmed, and return them. Raises TierdError.

        *checked* is a listing of all live segments that the caller has just checked. Without one, a LIST is sent.
        """
        async with self._locks.setdefault(part, asyncio.Lock()):
            view = self._context.views.get(part)
            if view is None or not view.closed:
                return []
            return await self._evict(view, everything=everything, checked=checked)

    async def _evict(self, view: PartitionView, *, everything: bool, checked: Listing | None) -> list[SegmentView]:
        context = self._context
        if checked is None or context.clock.monotonic_ms() - checked.started_ms > _MAX_LISTING_AGE_MS:
            if (target := self.target(view, everything=everything)) <= view.local_start:
                return []
            checked = await list_segments(context, context.catalog.committed(view.id, view.closed[0].base, target))
            await self._integrity.check(view, checked)
        target, rows = self._confirmed_target(view, checked, everything=everything)
        if target <= view.local_start:
            return []
        await require_ranged_reads(context)
        await self._integrity.confirm(view.id, rows, checked)
        if any(row.lacks_records for row in rows) and not await self._publisher.ensure_head_current(view.id):
            return []  # the head must first record empty segments, and any loss that the local indexes prove
        await require_ownership(context)
        if context.losses.ids(view.id):  # found by the confirmation, or by another check meanwhile
            target = min(target, self.target(view, everything=everything))
        confirmed = _below(view, target)
        return await self._delete(view, confirmed) if confirmed else []

    async def check_copies(self, view: PartitionView, start: int, stop: int) -> list[CatalogSegment]:
        """Return the segments in [start, stop) whose objects are all confirmed now. Raises RemoteUnavailable."""
        listing = await list_segments(self._context, self._context.catalog.committed(view.id, start, stop))
        await self._integrity.check(view, listing)
        await self._integrity.confirm(view.id, listing.rows, listing)
        self._integrity.schedule_repairs(view.id)
        lost = self._context.losses.ids(view.id)
        return [row for row in listing.rows if row.remote.segment_id not in lost]

    async def require_copies(self, view: PartitionView) -> None:
        """Raise RemoteUnavailable unless the remote copies of all local segments are confirmed now."""
        await self.check_copies(view, view.local_start, view.log_end)
        for loss in self._context.losses.of(view.id):
            if loss.next_base > view.local_start:
                raise RemoteUnavailable(f"{view.name}: a segment must be uploaded again: {loss.fault}")

    def _confirmed_target(
        self, view: PartitionView, checked: Listing, *, everything: bool
    ) -> tuple[int, list[CatalogSegment]]:
        """Return the target that the *checked* segments allow, and the copies of the local segments below it."""
        intact = self._context.catalog.ids_in(view.id, view.closed[0].base, view.closed[-1].next_base)
        intact -= self._context.losses.ids(view.id)
        rows = [row for row in checked.rows if row.remote.segment_id in intact]
        target = self._target(view, [row.remote.view for row in rows], everything=everything)
        return target, [row for row in rows if row.remote.base < target]

    async def _delete(self, view: PartitionView, confirmed: Sequence[SegmentView]) -> list[SegmentView]:
        local_start = await self._context.local.evict(view.id, confirmed[-1].next_base)
        evicted = [segment for segment in confirmed if segment.next_base <= local_start]
        size = sum(segment.size_bytes for segment in evicted)
        fields = {"partition": str(view.name), "local_start": local_start, "segments": len(evicted), "bytes": size}
        log.info("local segments evicted", extra=fields)
        return evicted

    def plan(self, view: PartitionView, listing: Listing) -> tuple[list[SegmentView], str | None]:
        """Return the segments that `tierd evict` would delete, and the first fault in *listing*. Changes nothing."""
        found = self._integrity.find_faults(view.id, listing)
        evictable = _below(view, self._target(view, self.intact_copies(view, found.keys()), everything=True))
        broken = next((row.remote for row in listing.rows if row.remote.segment_id in found), None)
        if broken is None:
            return evictable, None
        return evictable, f"offsets {broken.base} to {broken.next_base - 1}: {found[broken.segment_id]}"

    # --- according to the catalog, without a request -----------------------------------------------------------------
    def target(self, view: PartitionView, *, everything: bool) -> int:
        """Return the offset below which local segments may be evicted."""
        return self._target(view, self.intact_copies(view), everything=everything)

    def _target(self, view: PartitionView, copies: Sequence[SegmentView], *, everything: bool) -> int:
        ranges = [(copy.base, copy.next_base) for copy in copies]
        verdict = self._context.clock_guard.check()
        truncated_end = self.truncated_end(view, copies)
        return local_start_target(
            view, ranges, now_ms=verdict.now_ms, everything=everything, truncated_end=truncated_end, verdict=verdict
        )

    def evictable_unchecked(self, view: PartitionView) -> list[SegmentView]:
        """Return the segments that have an intact remote copy."""
        return _below(view, self.target(view, everything=True))

    def intact_copies(self, view: PartitionView, lost: Collection[Uuid] | None = None) -> list[SegmentView]:
        """Return the intact copies of the local closed segments. *lost* overrides the recorded losses."""
        return intact_copies(self._context.catalog, view, self._context.losses.ids(view.id) if lost is None else lost)

    def truncated_end(self, view: PartitionView, copies: Sequence[SegmentView]) -> int:
        """Return the end of the local segments that lost records after upload. They are evicted regardless of age.

        Sizes are compared only once the log is reconciled, because a diverged log must be quarantined instead.
        """
        is_reconciled = self._context.ownership.is_log_reconciled(view)
        return truncated_segments_end(view, copies) if is_reconciled else view.local_start

    def has_truncated_segments(self, view: PartitionView) -> bool:
        return self.truncated_end(view, self.intact_copies(view)) > view.local_start


def _below(view: PartitionView, offset: int) -> list[SegmentView]:
    return [segment for segment in view.closed if segment.next_base <= offset]
