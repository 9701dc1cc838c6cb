"""Evicts local segments once their remote copies are confirmed. See `manager.py` for the whole rule and its terms.

The catalog says what was uploaded, but another client or a lifecycle rule may have deleted or replaced the objects
since. A copy is *confirmed* if a recent listing shows all three objects with their sizes, and their ETags are unchanged
or their checksums match (`verify/segment_check.py`). A copy that fails is recorded as a loss; the others are *intact*.

An eviction takes these steps, and deletes nothing if one of them raises:

1. List and check the copies of the segments that are due, unless the caller has just done that.
2. Plan the new local start offset from the listed, intact copies alone. It stops before the first segment without one.
3. Make sure that the server supports ranged reads, without which consumers could not read the copies.
4. Check the contents of the copies that an earlier release uploaded, or whose rows were loaded from the bucket. Their
   recorded ETags prove nothing about the upload.
5. If a copy lacks some offsets or replaces a damaged one, make sure that the head is written. Only it records empty
   segments and known losses, and readers prefer the copy that it lists.
6. Verify ownership, and lower the offset if a loss has been recorded since step 2.
7. Have the broker persist the offset and delete the files.

An object that is deleted after the listing is not noticed in time. The next full check reports it.
"""

import asyncio
import logging
from collections.abc import Collection, Sequence
from weakref import WeakValueDictionary

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.config.bucket import FROZEN
from tierd.reader.catalog.schema import CatalogSegment
from tierd.remote.features.versioning import AZURE_ARCHIVE
from tierd.remote.object_keys import ObjectKind
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.bucket_probe import require_ranged_reads
from tierd.tiering.context.expiry_plan import local_start_target, truncated_segments_end
from tierd.tiering.context.fan_out import require_ownership
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.repair.checker import IntegrityChecker
from tierd.tiering.repair.listings import Listing, list_segments
from tierd.tiering.retention.preview import intact_copies
from tierd.tiering.upload.publisher import MetadataPublisher

log = logging.getLogger(__name__)

_MAX_LISTING_AGE_MS = 30_000
"""An older listing from an earlier step is not reused to confirm an eviction."""
_FROZEN_CLASSES = frozenset({*FROZEN, AZURE_ARCHIVE})


class Evictor:
    """Decides which of a partition's local segments may be evicted, and has the broker delete them.

    With *everything*, the local limits are ignored, but a segment still needs its copy. Event loop thread only.
    """

    def __init__(self, context: TiererContext, publisher: MetadataPublisher, integrity: IntegrityChecker) -> None:
        self._context = context
        self._publisher = publisher
        self._integrity = integrity
        self._locks: WeakValueDictionary[PartitionId, asyncio.Lock] = WeakValueDictionary()
        """A partition has one eviction at a time, so that concurrent callers do not confirm the same segments."""

    async def evict(self, part: PartitionId, *, everything: bool, checked: Listing | None) -> list[SegmentView]:
        """Evict the segments that are due and confirmed, and return them. Raises TierdError.

        *checked* is a listing that the caller has just checked, with the copies of all local segments. Without one, a
        LIST is sent.
        """
        async with self._locks.setdefault(part, asyncio.Lock()):
            view = self._context.views.get(part)
            if view is None or not view.closed:
                return []
            return await self._evict(view, everything=everything, checked=checked)

    async def _evict(self, view: PartitionView, *, everything: bool, checked: Listing | None) -> list[SegmentView]:
        context = self._context
        listing = checked
        if listing is None or self._is_outdated(listing):
            planned_start = self.plan_local_start(view, everything=everything)
            if planned_start <= view.local_start:
                return []
            listing = await self._list_and_check(view, view.closed[0].base, planned_start)

        intact = self._select_intact(view, listing)
        new_start = self._plan_from_copies(view, [row.remote.view for row in intact], everything=everything)
        if new_start <= view.local_start:
            return []
        copies = [row for row in intact if row.remote.base < new_start]

        await require_ranged_reads(context)
        await self._integrity.confirm(view.id, copies, listing)
        if any(row.lacks_records for row in copies) or self._includes_repair(view.id, copies):
            # The head must first record empty segments, any loss that the local indexes prove, and repairs.
            is_head_current = await self._publisher.ensure_head_current(view.id)
            if not is_head_current:
                return []
        await require_ownership(context)
        if context.losses.ids(view.id):  # found by the confirmation, or by another check meanwhile
            new_start = min(new_start, self.plan_local_start(view, everything=everything))

        confirmed = _list_closed_below(view, new_start)
        evicted = await self._delete(view, confirmed) if confirmed else []
        if evicted:
            _warn_of_frozen(view, [row for row in copies if row.remote.base < evicted[-1].next_base], listing)
        return evicted

    def _includes_repair(self, part: PartitionId, copies: Sequence[CatalogSegment]) -> bool:
        """Return whether one of *copies* has replaced a committed segment that is still in the bucket."""
        if not copies:
            return False
        rows = self._context.catalog.segments_between(part, copies[0].remote.base, copies[-1].remote.next_base)
        replaced = {(row.remote.base, row.remote.next_base) for row in rows if row.is_superseded}
        return any((row.remote.base, row.remote.next_base) in replaced for row in copies)

    def _is_outdated(self, listing: Listing) -> bool:
        return self._context.clock.monotonic_ms() - listing.started_ms > _MAX_LISTING_AGE_MS

    async def _list_and_check(self, view: PartitionView, start: int, stop: int) -> Listing:
        """List the committed segments in [start, stop), and record the faulty ones as losses."""
        listing = await list_segments(self._context, self._context.catalog.committed(view.id, start, stop))
        await self._integrity.check(view, listing)
        return listing

    def _select_intact(self, view: PartitionView, listing: Listing) -> list[CatalogSegment]:
        """Return the listed copies of local segments, without those that are lost or were replaced meanwhile."""
        committed_ids = self._context.catalog.ids_in(view.id, view.closed[0].base, view.closed[-1].next_base)
        intact_ids = committed_ids - self._context.losses.ids(view.id)
        return [row for row in listing.rows if row.remote.segment_id in intact_ids]

    async def _delete(self, view: PartitionView, confirmed: Sequence[SegmentView]) -> list[SegmentView]:
        """Have the broker delete the *confirmed* segments, and return those that it did delete."""
        local_start = await self._context.local.evict(view.id, confirmed[-1].next_base)
        evicted = [segment for segment in confirmed if segment.next_base <= local_start]
        size = sum(segment.size_bytes for segment in evicted)
        fields = {"partition": str(view.name), "local_start": local_start, "segments": len(evicted), "bytes": size}
        log.info("local segments evicted", extra=fields)
        return evicted

    async def check_copies(self, view: PartitionView, start: int, stop: int) -> list[CatalogSegment]:
        """Return the segments in [start, stop) whose objects are all confirmed now. Raises RemoteUnavailable."""
        listing = await self._list_and_check(view, start, stop)
        await self._integrity.confirm(view.id, listing.rows, listing)
        self._integrity.schedule_repairs(view.id)
        if self._includes_repair(view.id, listing.rows) and not await self._publisher.ensure_head_current(view.id):
            raise RemoteUnavailable(f"{view.name}: a segment was uploaded again, but its head cannot be written yet")
        lost = self._context.losses.ids(view.id)
        return [row for row in listing.rows if row.remote.segment_id not in lost]

    async def require_copies(self, view: PartitionView) -> None:
        """Raise RemoteUnavailable unless the remote copies of all local segments are confirmed now."""
        await self.check_copies(view, view.local_start, view.log_end)
        for loss in self._context.losses.of(view.id):
            if loss.next_base > view.local_start:
                raise RemoteUnavailable(f"{view.name}: a segment must be uploaded again: {loss.fault}")

    async def plan(self, view: PartitionView, listing: Listing) -> tuple[list[SegmentView], str | None]:
        """Return the segments that `tierd evict` would delete, and the first fault in *listing*. Changes nothing."""
        faults = await self._integrity.find_faults(view, listing)
        copies = self.intact_copies(view, lost=faults.keys())
        evictable = _list_closed_below(view, self._plan_from_copies(view, copies, everything=True))
        faulty = next((row.remote for row in listing.rows if row.remote.segment_id in faults), None)
        if faulty is None:
            return evictable, None
        return evictable, f"offsets {faulty.base} to {faulty.next_base - 1}: {faults[faulty.segment_id]}"

    # --- according to the catalog, without a request -----------------------------------------------------------------
    def plan_local_start(self, view: PartitionView, *, everything: bool) -> int:
        """Return the offset below which local segments may be evicted, if their copies are then confirmed."""
        return self._plan_from_copies(view, self.intact_copies(view), everything=everything)

    def _plan_from_copies(self, view: PartitionView, copies: Sequence[SegmentView], *, everything: bool) -> int:
        ranges = [(copy.base, copy.next_base) for copy in copies]
        verdict = self._context.clock_guard.check()
        truncated_end = self.truncated_end(view, copies)
        return local_start_target(
            view, ranges, now_ms=verdict.now_ms, everything=everything, truncated_end=truncated_end, verdict=verdict
        )

    def evictable_unchecked(self, view: PartitionView) -> list[SegmentView]:
        """Return the oldest segments whose copies were intact at their last check."""
        return _list_closed_below(view, self.plan_local_start(view, everything=True))

    def intact_copies(self, view: PartitionView, lost: Collection[Uuid] | None = None) -> list[SegmentView]:
        """Return the intact copies of the local closed segments. *lost* overrides the recorded losses."""
        return intact_copies(self._context.catalog, view, self._context.losses.ids(view.id) if lost is None else lost)

    def truncated_end(self, view: PartitionView, copies: Sequence[SegmentView]) -> int:
        """Return the end of the local segments that lost records after upload. They are evicted regardless of age.

        Consumers then read the complete copies. Sizes are compared only once the log is *reconciled*, which means that
        it has been compared with the bucket. A log that has diverged from the bucket must be quarantined instead.
        The same applies to the segments that an earlier release uploaded, once their copies are compacted.
        """
        is_reconciled = self._context.ownership.is_log_reconciled(view)
        if not is_reconciled:
            return view.local_start
        state = self._context.catalog.read_rewrites(view.id)
        is_outdated = state.compacts_earlier and state.complete_to > view.log_start
        return max(truncated_segments_end(view, copies), state.earlier_end if is_outdated else 0)

    def has_truncated_segments(self, view: PartitionView) -> bool:
        return self.truncated_end(view, self.intact_copies(view)) > view.local_start


def _list_closed_below(view: PartitionView, offset: int) -> list[SegmentView]:
    return [segment for segment in view.closed if segment.next_base <= offset]


def _warn_of_frozen(view: PartitionView, copies: Sequence[CatalogSegment], listing: Listing) -> None:
    """A frozen copy does not prevent an eviction, because a lifecycle rule must not fill the disk."""
    frozen_keys = {info.key for info in listing.objects if info.storage_class in _FROZEN_CLASSES}
    frozen = [row.remote for row in copies if any(row.remote.stem + kind in frozen_keys for kind in ObjectKind)]
    if frozen:
        fields = {"partition": str(view.name), "start": frozen[0].base, "stop": frozen[-1].next_base}
        log.warning("evicted segments whose copies are frozen; consumers can read them only after a thaw", extra=fields)
