"""Lets data go: local segments that are safely copied, log start past what total retention releases.

Every decision is `plan`'s; here is its order of steps: persist first, then remove. Clock trouble or a lost claim
stops all of it.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.spans import covers
from tierd.remote.failures import Operation
from tierd.storage.retention import may_let_go
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering import ahead
from tierd.tiering.bucket_look import require_ranged_reads
from tierd.tiering.deleting import Deleting
from tierd.tiering.integrity_checker import IntegrityChecker
from tierd.tiering.lifecycle import CopyState
from tierd.tiering.outlook import MOST_ROWS_IN_ALL, Outlook
from tierd.tiering.ownership import COMMIT_WITHIN_MS
from tierd.tiering.plan import local_start_target, log_start_target, thin_to
from tierd.tiering.publish import Publisher
from tierd.tiering.state import TierState

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Evicted:
    segments: int = 0
    bytes: int = 0


class Retention:
    """Loop thread only; LISTs and deletes run in threads."""

    def __init__(
        self,
        state: TierState,
        publisher: Publisher,
        integrity: IntegrityChecker,
        scarce: Callable[[Path], bool] = lambda _: False,
    ) -> None:
        self._state = state
        self._scarce = scarce
        self._integrity = integrity
        self._publisher = publisher
        self.deleting = Deleting(state, publisher, self._may_go)
        self._compared: set[PartitionId] = set()
        """Whose local segments have been held against their copies in this run."""

    def trouble(self) -> str | None:
        """Why nothing is evicted or deleted now, in words; None when nothing stands against it."""
        if not self._state.held:
            claim = self._state.claim
            return f"the claim is {claim.state.value}" + (f": {claim.detail}" if claim.detail else "")
        return self._state.guard.trouble(self._state.bucket.store.now_ms())

    async def tick(self) -> None:
        """Every tiered partition once."""
        self._state.failures.retain(Operation.RETENTION, self._state.views)
        if not await self._may_go():
            return
        for part in list(self._state.views):
            if self._state.stopping or not self._state.held:
                return
            await self.partition(part)
            await asyncio.sleep(0)  # most of it waits for nothing, and there may be very many

    async def _may_go(self) -> bool:
        trouble = self.trouble()
        if trouble is not None:
            log.info("evictions and deletes wait: %s", trouble)
            return False
        return await self._state.ownership.verify()

    async def partition(self, part: PartitionId) -> None:
        """One partition; the caller has just asked `owned`."""
        view = self._state.views.get(part)
        if view is None or not view.settings.remote_storage_enable:
            return
        try:
            await self._integrity.check_if_due(view)
            await self.move_log_start(view)
            view = self._state.views.get(part, view)
            await self._evict(view, everything=self._hurries(view))
            self._integrity.schedule_repairs(part)
        except TierdError as error:  # the bucket is away, or the broker could not persist; the next tick tries again
            log.warning("retention of %s waits: %s", view.name, error)
            self._state.partition_failed(Operation.RETENTION, error, part)
        else:
            self._state.failures.succeeded(Operation.RETENTION, part)

    async def after_copy(self, part: PartitionId) -> None:
        """A copy was committed: local retention may have waited for it alone, or log start has passed it meanwhile."""
        row = self._state.catalog.partition(part)
        if row is not None and row.log_start:
            self.log_start_is(part, row.log_start)
        view = self._state.views.get(part)
        if view is None or self.trouble() is not None or self._early_target(view) <= view.local_start:
            return
        if await self._state.ownership.verify(COMMIT_WITHIN_MS):  # the copy has just asked
            await self.partition(part)

    def _hurries(self, view: PartitionView) -> bool:
        """Its disk has little room: local retention does not wait."""
        return self._scarce(view.directory.parent)

    def _early_target(self, view: PartitionView) -> int:
        return self._local_target(view, everything=self._hurries(view))

    async def room_tick(self) -> None:
        """What leaves a disk with little room does not wait for the next look."""
        if any(map(self._scarce, {view.directory.parent for view in self._state.views.values()})):
            await self.tick()

    async def evict_now(self, part: PartitionId) -> Evicted:
        """`tierd evict`: every local segment whose copy is committed and checked. Raises RemoteUnavailable."""
        view = self._state.views.get(part)
        if view is None or not view.settings.remote_storage_enable:
            return Evicted()
        await self._integrity.check_partition(view)
        evicted = await self._evict(view, everything=True)
        self._integrity.schedule_repairs(part)
        return evicted

    async def whole(self, part: PartitionId, start: int, stop: int) -> bool:
        """Whether a LIST shows whole copies of [start, stop), so that local ones may go. Raises RemoteUnavailable."""
        view = self._state.views.get(part)
        if view is None or not await self._may_go():
            raise RemoteUnavailable(
                f"{self._state.views.name_of(part)}: {self.trouble() or self._state.claim_status.why_not_owned}"
            )
        await require_ranged_reads(self._state)
        rows = self._state.catalog.committed(part, start, stop)
        await self._integrity.check_segments(view, rows)
        lost = {loss.segment_id for loss in self._state.losses.of(part)}
        ranges = [(row.remote.base, row.remote.next_base) for row in rows if row.remote.segment_id not in lost]
        return covers(ranges, start, stop)

    async def evictable(self, part: PartitionId) -> tuple[list[SegmentView], str | None]:
        """The segments that `evict_now` would drop, and the first fault in the partition's remote segments.

        Changes nothing in the bucket or the catalog. Raises RemoteUnavailable.
        """
        state, view = self._state, self._state.views.get(part)
        if view is None or not view.settings.remote_storage_enable:
            return [], None
        rows = state.catalog.segments(part, CopyState.COPY_FINISHED)
        found = await self._integrity.find_faults(part, rows)
        target = self._local_target(view, everything=True, lost=found.keys())
        broken = next((row.remote for row in rows if row.remote.segment_id in found and row.released_ms is None), None)
        fault = (
            None if broken is None else f"offsets {broken.base} to {broken.next_base - 1}: {found[broken.segment_id]}"
        )
        return [one for one in view.closed if one.next_base <= target], fault

    async def move_log_start(self, view: PartitionView) -> None:
        """Advance the log start past the segments that total retention releases."""
        settings, catalog, now_ms = view.settings, self._state.catalog, self._state.clock.now_ms()
        if settings.retention_ms is None and settings.retention_bytes is None:
            return
        remote_bytes = 0 if settings.retention_bytes is None else catalog.bytes_above(view.id, view.log_start)
        if not may_let_go(view, catalog.oldest_above(view.id, view.log_start), remote_bytes, now_ms=now_ms):
            return  # as nearly always: all segments of all partitions need not be read for that
        target = log_start_target(view, catalog.views(view.id), now_ms=now_ms)
        if target > view.log_start:
            log_start = await self._state.local.move_log_start(view.id, target)
            if log_start == view.log_start:
                return
            log.info("log start moved by retention", extra={"partition": str(view.name), "log_start": log_start})
            self.log_start_is(view.id, log_start)

    def log_start_is(self, part: PartitionId, log_start: int) -> None:
        """Durable in the broker: the head follows, segments below are released and later deleted."""
        moved = self._state.catalog.set_log_start(part, log_start)
        released = self._state.catalog.release(part, log_start, self._state.now_ms()) if log_start else 0
        if moved or released:
            self._state.tell(part)

    def _local_target(self, view: PartitionView, *, everything: bool, lost: Collection[Uuid] | None = None) -> int:
        """*lost* replaces the recorded losses."""
        copies = self._copies(view) if lost is None else ahead.copies(self._state.catalog, view, lost)
        return local_start_target(
            view,
            [(one.base, one.next_base) for one in copies],
            now_ms=self._state.clock.now_ms(),
            everything=everything,
            given_up=self._given_up(view, copies),
        )

    def evictable_now(self, view: PartitionView) -> list[SegmentView]:
        """What the bucket has, by all that is known without asking it."""
        target = self._local_target(view, everything=True)
        return [one for one in view.closed if one.next_base <= target]

    def _copies(self, view: PartitionView) -> list[SegmentView]:
        """What the bucket has of the closed segments, and has not lost."""
        return ahead.copies(self._state.catalog, view, {loss.segment_id for loss in self._state.losses.of(view.id)})

    def _given_up(self, view: PartitionView, copies: Sequence[SegmentView]) -> int:
        """Where the local log ends that has lost what the bucket has. Not before it has begun in this run: until then
        it may be of another history, which is set aside."""
        return thin_to(view, copies) if self._state.ownership.is_log_reconciled(view) else view.local_start

    def has_lost(self, view: PartitionView) -> bool:
        """Whether the disk has lost records since they were copied; true once in a run: then `partition` is due."""
        if (
            not self._state.ownership.is_log_reconciled(view)
            or view.id in self._compared
            or not view.settings.remote_storage_enable
        ):
            return False
        self._compared.add(view.id)
        if self._given_up(view, self._copies(view)) <= view.local_start:
            return False
        log.warning("the disk has lost records that the bucket has", extra={"partition": str(view.name)})
        return True

    async def look_now(self, part: PartitionId) -> None:
        """Look at *part* now, not at the next tick."""
        if await self._may_go():
            await self.partition(part)

    async def outlooks(self, within_ms: int, topic: str | None = None) -> tuple[Outlook, ...]:
        """What would go up to *within_ms* from now, as far as the catalog knows; the bucket is not asked."""
        catalog, views = self._state.catalog, self._state.views
        found: list[Outlook] = []
        rows = 0
        for row in catalog.partitions():
            if topic is not None and row.topic != topic:
                continue
            view = views.get(row.part)
            if view is None or not view.settings.remote_storage_enable:
                one = ahead.look_at_released(catalog, row, deleted=view is None)
            else:
                one = self._outlook(view, within_ms)
            rows += len(one.rows)
            if not one.is_empty:
                found.append(one if rows <= MOST_ROWS_IN_ALL else one.without_rows)
            await asyncio.sleep(0)
        return tuple(found)

    def _outlook(self, view: PartitionView, within_ms: int) -> Outlook:
        copies, now_ms = self._copies(view), self._state.clock.now_ms()
        given_up = self._given_up(view, copies)
        return ahead.look(self._state.catalog, view, copies, now_ms=now_ms, within_ms=within_ms, given_up=given_up)

    async def _confirmed(self, view: PartitionView, *, everything: bool) -> list[SegmentView]:
        """What the plan releases, but only as far as a LIST has just shown the copies whole."""
        target = self._local_target(view, everything=everything)
        if target <= view.local_start:
            return []
        await require_ranged_reads(self._state)
        rows = self._state.catalog.committed(view.id, view.closed[0].base, target)
        if any(row.lacks_records for row in rows) and not await self._publisher.is_told(view.id):
            return []  # the head must first record empty segments, and any loss that the local indexes prove
        await self._integrity.check_segments(view, rows)
        target = min(target, self._local_target(view, everything=everything))
        return [one for one in view.closed if one.next_base <= target]

    async def _evict(self, view: PartitionView, *, everything: bool) -> Evicted:
        """Move local start behind what may go."""
        dropped = await self._confirmed(view, everything=everything)
        if not dropped:
            return Evicted()
        local_start = await self._state.local.evict(view.id, dropped[-1].next_base)
        gone = [one for one in dropped if one.next_base <= local_start]
        size = sum(one.size_bytes for one in gone)
        log.info(
            "local segments evicted",
            extra={"partition": str(view.name), "local_start": local_start, "segments": len(gone), "bytes": size},
        )
        return Evicted(len(gone), size)
