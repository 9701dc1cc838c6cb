"""Retention: what tierd deletes because of a limit, and what it checks first. This module explains the whole rule.

Two things must never happen:

1. A record that the limits retain loses its last copy.
2. A record is deleted although neither a limit nor a request asks for that.

The only exception is `tierd.disk.drop.bytes`, with which an operator prefers a recorded loss to a full disk.

Terms
-----

This code runs in the *tierer*, the child process that accesses the bucket. The broker process owns the local files, and
sends a *view* of each partition: its closed segments, offsets and settings. The *catalog* is the tierer's SQLite
database of remote segments. A remote segment has three objects: log, indexes and manifest. It is *committed* once its
manifest is written. The *head* is the object that gives readers a partition's offsets. The *claim* is the object that
names the instance that owns the bucket; a later claim *fences* that instance.

    log start offset         local start offset                          log end offset
    ... deleted | only in the bucket | on disk and in the bucket | only on disk |

Retention moves the two start offsets forward, by whole segments.

Eviction moves the local start offset
-------------------------------------

To *evict* a segment is to delete its local files, after which consumers read it from the bucket. `local.retention.*`,
low disk space or `tierd evict` ask for it. It must lose nothing, so a segment without a confirmed copy stays, however
old it is, and so do all later ones. `evictor.py` confirms the copies.

Expiry moves the log start offset
---------------------------------

*Total retention* (`retention.ms`, `retention.bytes`) deletes records from both tiers. A segment expires only after its
upload, unless the topic's uploads are turned off, so that the delete delay covers every record. The steps are:

1. `move_log_start` computes the new offset, and confirms the cleanup policy and ownership. It has the segments that
   exceed a limit uploaded at once, and leaves them to a later run.
2. The catalog records that a limit is the cause. Only then can the delete of the objects be cancelled later.
3. The broker persists the offset, and deletes the local segments below it. Consumers can no longer read the records.
4. `record_log_start` *releases* the remote segments below the offset, which starts `tierd.delete.delay.ms`.
5. After that delay (by default one day), `remote_deleter.py` writes the head, and then deletes the objects.

A long expiry repeats steps 1 to 4 for `_STEP_SEGMENTS` at a time. A partition whose older segments are not loaded into
the catalog yet is only evicted from, and is visited again when they are.

A crash before step 3 has deleted nothing, and the next run decides again. After step 3, the broker's next view has the
new offset, which repeats step 4. A DeleteRecords request joins at step 3, and cannot be cancelled.

In *watch mode*, the local files belong to a Kafka broker, and tierd only archives them. Nothing is evicted, and step 3
is omitted: the archive has its own log start offset, which only the catalog and the head record.

What threatens the rule
-----------------------

A remote copy is deleted or overwritten
    Eviction does not trust the catalog, and lists the objects first. A fault is recorded as a *loss*, which keeps the
    local segment and uploads it again. All live segments are also listed daily: the *full check*
    (`repair/checker.py`). It reports the objects that were deleted after an eviction's listing.
The bucket is unreachable
    Neither the claim nor a copy can be verified, so no local segment is evicted or expires, and the disk fills. The
    partition stays due, and the next tick tries again.
Another instance has taken the bucket over
    Each eviction, expiry and batch of deletes first verifies the claim, or reuses a check of the last second. A fenced
    instance keeps its files. Watch mode has no such claim object. There, the partition's leader applies retention, and
    the conditional write of the head in step 5 fences a former leader.
The clock is wrong
    The *clock guard* (`tierd/base/clock_guard.py`) suspends time limits and the delete delay while the bucket's clock
    contradicts the host's, and postpones them after a jump. Size limits do not depend on it.
A limit is lowered by mistake
    If it is raised within the delete delay, the remote segments are *kept*: their deletes are cancelled
    (`cancelled_deletes.py`; `reader/catalog/lost_segments.py` uses the word for another rule). The log start offset
    does not move back, so only `--include-deleted` reads them.
A default limit covers a compacted topic of a Kafka cluster
    The limit applies only if Kafka confirms that it deletes from that topic too (`context/source_policies.py`).
The bucket is full, and rejects the writes of the head and the claim
    `emergency_drop.py` expires and deletes segments without them, so that retention can end the condition.
The disk is nearly full
    Confirmed segments are evicted regardless of the local limits (`broker/maintenance/space_keeper.py`). Only
    `emergency_drop.py` goes further.
The disk is full, and rejects step 2
    That step is repeated after step 3, which may free space, and at shutdown. If the tierer ends before it succeeds,
    the deletion is final, as a warning says.

`storage/retention.py` and `context/expiry_plan.py` decide which segments exceed a limit, `context/expiry_plan.py` reads
them from the catalog, and `RetentionSchedule` tracks which partitions need a visit. ARCHITECTURE.md, "What deletes or
hides records", lists the deletions outside this rule.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from tierd.base.clock import END_OF_TIME_MS, Clock
from tierd.base.deadlines import Deadlines
from tierd.base.errors import DiskFull, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, covers, intersect
from tierd.reader.catalog.segment_scans import read_window
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.remote.format.failures import Operation, is_permanent
from tierd.remote.format.views import Waiting, WaitReason
from tierd.remote.transfer.priority import Priority
from tierd.status.retention import describe_clock, describe_clock_alarm
from tierd.storage.retention import plan_local_retention
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.bucket_probe import require_ranged_reads
from tierd.tiering.context.expiry_plan import ExpiredRange, find_expired, iter_expiring
from tierd.tiering.context.fan_out import FanOut, require_ownership
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.options import COMMIT_WITHIN_MS
from tierd.tiering.repair.checker import IntegrityChecker
from tierd.tiering.repair.listings import WINDOW_SEGMENTS, Listing, ListingPass, list_segments, read_recent_segments
from tierd.tiering.retention.cancelled_deletes import DeleteCanceller
from tierd.tiering.retention.evictor import Evictor
from tierd.tiering.retention.limit_comparison import LimitChangeLog
from tierd.tiering.retention.preview import (
    ChangedLog,
    ChangePreview,
    RemovedRange,
    RetentionPreview,
    limit_rows,
    preview_partition,
    preview_released,
    preview_stored_change,
)
from tierd.tiering.retention.remote_deleter import RemoteDeleter
from tierd.tiering.upload.publisher import MetadataPublisher

log = logging.getLogger(__name__)

_PARTITIONS_PER_YIELD = 100
_STEP_SEGMENTS = 1_000
"""One move of the log start offset passes at most this many segments, which bounds its time on the event loop."""


class RetentionManager:
    """Visits the partitions that are due, advances their log start offsets and starts their evictions.

    Runs on the event loop; requests run in threads. The tierer calls `deleter.tick` separately.
    """

    def __init__(
        self,
        context: TiererContext,
        publisher: MetadataPublisher,
        integrity: IntegrityChecker,
        expedite_uploads: Callable[[dict[PartitionId, int]], None],
        is_low_on_space: Callable[[Path], bool],
    ) -> None:
        self._context = context
        self._expedite_uploads = expedite_uploads
        self._is_low_on_space = is_low_on_space
        self._integrity = integrity
        self._schedule = RetentionSchedule(context.clock)
        self.evictor = Evictor(context, publisher, integrity)
        self.limit_changes = LimitChangeLog(context)
        self.canceller = DeleteCanceller(context)
        self.deleter = RemoteDeleter(context, publisher, self._verify_claim, self.canceller, integrity.check_range)
        self._sizes_compared: set[PartitionId] = set()
        """The partitions whose local segment sizes have been compared with their remote copies in this run."""
        self._uploaded_again: dict[PartitionId, bool] = {}
        """For each partition that `after_upload` is evicting, whether another upload has finished meanwhile."""
        self._unrecorded_expiries: dict[PartitionId, set[Span]] = {}
        """The moves of each log start offset whose cause the catalog lacks, because the disk was full."""
        self._long_expiry = asyncio.Lock()
        """Expiries of several steps run one at a time, so that together they do not stall the event loop."""
        self._unreleased: set[PartitionId] = set()
        """The partitions in which step 4 is left to `finish_release`."""
        self._long_release = asyncio.Lock()
        context.views.subscribe(self._view_changed)
        integrity.on_attention = self._schedule.mark

    def _view_changed(self, before: PartitionView | None, after: PartitionView | None) -> None:
        self._schedule.view_changed(before, after)
        if before is not None and after is None:
            self._context.failures.succeeded(Operation.RETENTION, before.id)
            self.canceller.forget(before.id)
            self._unrecorded_expiries.pop(before.id, None)
            self._unreleased.discard(before.id)

    # --- status ------------------------------------------------------------------------------------------------------
    def blocking_reason(self) -> str | None:
        """Return why deletions by time are suspended or delayed, or None. Size limits need only the claim."""
        return self._describe_missing_claim() or describe_clock(self._context.clock_guard.check())

    def waiting(self) -> Waiting | None:
        """Return the condition that holds back retention in all partitions and needs attention, or None."""
        if (reason := self._describe_missing_claim()) is not None:
            detail = f"evictions and deletes are suspended: {reason}"
            return Waiting(WaitReason.CLAIM, detail, self._context.claim.awaits_bucket)
        alarm = describe_clock_alarm(self._context.clock_guard.check())
        return None if alarm is None else Waiting(WaitReason.CLOCK, alarm)

    def _describe_missing_claim(self) -> str | None:
        if self._context.held:
            return None
        claim = self._context.claim
        return claim.describe_state() + (f": {claim.detail}" if claim.detail else "")

    # --- when a partition is visited ---------------------------------------------------------------------------------
    async def tick(self) -> None:
        """Apply retention to the partitions that are due. Without any, no request is sent."""
        scheduled = self._schedule.due() if self._context.held else []
        due = []
        for number, part in enumerate(scheduled, 1):
            if not self._defer_if_idle(part):
                due.append(part)
            if number % _PARTITIONS_PER_YIELD == 0:
                await asyncio.sleep(0)
                if self._context.stopping:
                    return
        await self._apply_all([*due, *self.list_low_on_space()])

    async def tick_if_low_on_space(self) -> None:
        """Apply retention to the partitions that could free space in a data directory that is low on it."""
        await self._apply_all([part for part in self.list_low_on_space() if self._is_eviction_due(part)])

    def list_low_on_space(self) -> list[PartitionId]:
        """Return the partitions that have closed segments in a data directory that is low on space."""
        return self._schedule.with_closed_segments(self._is_low_on_space)

    async def _apply_all(self, parts: Sequence[PartitionId]) -> None:
        if not parts or not await self._verify_claim():
            return
        fan_out = FanOut(self._context)
        shares_listing = {part: self._integrity.can_share_listing(part) for part in parts}
        listings = ListingPass(self._context, fan_out, self._apply, self._record_failure, Priority.BACKGROUND)
        await fan_out.for_each((part for part in parts if not shares_listing[part]), self._apply, self._record_failure)
        await listings.run(filter(shares_listing.get, parts))  # passes each listing to `_apply`
        if fan_out.aborted is not None and not self._context.stopping:
            log.warning("retention was interrupted and will be retried: %s", fan_out.aborted)

    async def _verify_claim(self) -> bool:
        """Return whether this instance holds the claim, and a new check shows that it still owns the bucket.

        Evictions, expiries, remote deletes and `verify_remote_range` require it.
        """
        if (reason := self._describe_missing_claim()) is not None:
            log.info("evictions and deletes are suspended: %s", reason)
            return False
        return await self._context.ownership.verify()

    async def apply_now(self, part: PartitionId) -> None:
        """Verify ownership, and apply retention to one partition without waiting for the next tick."""
        if await self._verify_claim():
            await self.apply(part)

    async def apply(self, part: PartitionId) -> None:
        """Apply retention to one partition, and record a failure. The caller must have just verified ownership."""
        try:
            await self._apply(part)
        except TierdError as error:
            self._record_failure(part, error)

    def _record_failure(self, part: PartitionId, error: TierdError) -> None:
        """Record that the bucket is unreachable, or that the broker could not persist an offset.

        For Kafka's log without a retention limit, an outage only postpones the daily integrity check.
        """
        if (view := self._context.views.get(part)) is None:
            return
        if isinstance(error, NotLoaded):  # it was reloaded during the visit
            self._schedule.mark(part)
            return
        has_total_limit = view.settings.lets_go
        has_only_integrity_check = view.is_external and not has_total_limit
        if has_only_integrity_check and not is_permanent(error):
            log.info("the integrity check of %s is postponed: %s", view.name, error)
        else:
            log.warning("retention of %s failed and will be retried: %s", self._context.views.name_of(part), error)
            self._context.partition_failed(Operation.RETENTION, error, part)
        self._schedule.mark(part)

    def _defer_if_idle(self, part: PartitionId) -> bool:
        """Skip the partition until its next deadline and return True, if it has no work now."""
        context = self._context
        view = self._find_tiered_view(part)
        now_ms = context.clock.now_ms()
        if view is None:
            self._schedule.defer(part, retention_ms=None, check_ms=None)
            return True
        check_ms = self._integrity.next_check_ms(part)
        if check_ms is None:  # it is due
            return False
        if part in self._unreleased or context.losses.ids(part) or self.canceller.is_review_due(view):
            return False
        deadlines_ms = self._list_limit_deadlines_ms(view, now_ms)
        exceeds_limit = any(deadline_ms <= now_ms for deadline_ms in deadlines_ms)
        if exceeds_limit or self.evictor.has_truncated_segments(view):
            return False
        kept_deadline_ms = self.canceller.find_deadline_ms(view)
        if kept_deadline_ms is not None:
            deadlines_ms.append(kept_deadline_ms)
        self._schedule.defer(part, retention_ms=min(deadlines_ms, default=None), check_ms=check_ms)
        context.failures.succeeded(Operation.RETENTION, part)
        return True

    def _list_limit_deadlines_ms(self, view: PartitionView, now_ms: int) -> list[int]:
        """Return when local and total retention next remove a segment, if they do while the log is unchanged."""
        catalog, total_ms = self._context.catalog, None
        if catalog.is_loaded(view.id):
            expiring = iter_expiring(catalog, view, now_ms=now_ms, until_ms=END_OF_TIME_MS)
            total_ms = next((removal.at_ms for removal in expiring), None)
        local_ms = local_deadline_ms(view, now_ms=now_ms)
        return [deadline_ms for deadline_ms in (local_ms, total_ms) if deadline_ms is not None]

    def _find_tiered_view(self, part: PartitionId) -> PartitionView | None:
        """Return the partition's view, or None if it is gone or its topic does not use the bucket."""
        view = self._context.views.get(part)
        return view if view is not None and view.settings.remote_storage_enable else None

    async def after_upload(self, part: PartitionId) -> None:
        """Evict a segment that only waited for its upload, or release one that was deleted during the upload.

        No request is sent unless a segment is due. Uploads that finish during an eviction share the next one.
        """
        self.release_late_segments(part)
        is_already_evicting = part in self._uploaded_again
        self._uploaded_again[part] = True
        if is_already_evicting:
            return  # the loop of the earlier call runs once more
        try:
            while self._uploaded_again[part] and self._is_eviction_due(part):
                self._uploaded_again[part] = False
                if await self._context.ownership.verify(COMMIT_WITHIN_MS):  # reuses the upload's check
                    await self.apply(part)
        finally:
            del self._uploaded_again[part]

    def release_late_segments(self, part: PartitionId) -> None:
        """Release the segments that have entered the catalog after the log start offset had passed them."""
        if log_start := self._read_log_start(part):
            self.record_log_start(part, log_start)

    def _is_eviction_due(self, part: PartitionId) -> bool:
        view = self._context.views.get(part)
        if view is None or self._context.stopping or not self._context.held:
            return False
        is_disk_low = self._is_disk_low(view)
        now_ms = self._context.clock.now_ms()
        deadline_ms = now_ms if is_disk_low else local_deadline_ms(view, now_ms=now_ms)
        if deadline_ms is None or deadline_ms > now_ms:
            return False  # the common case, which needs no catalog rows
        return self.evictor.plan_local_start(view, everything=is_disk_low) > view.local_start

    def _is_disk_low(self, view: PartitionView) -> bool:
        return self._is_low_on_space(view.directory.parent)

    def detect_local_truncation(self, view: PartitionView) -> bool:
        """Return True, at most once per run, if local segments have lost records. The caller then calls `apply_now`."""
        is_reconciled = self._context.ownership.is_log_reconciled(view)
        if not is_reconciled or view.id in self._sizes_compared or not view.settings.remote_storage_enable:
            return False
        self._sizes_compared.add(view.id)
        if not self.evictor.has_truncated_segments(view):
            return False
        log.warning("local segments are smaller than their remote copies", extra={"partition": str(view.name)})
        return True

    # --- what a visit does -------------------------------------------------------------------------------------------
    async def _apply(self, part: PartitionId, listing: Listing | None = None) -> None:
        """Check, expire and evict the segments of one partition.

        A *listing* must cover the segments of the local log, and saves another one. The view can change during each
        `await`, so the later steps read it again.
        """
        context = self._context
        view = self._find_tiered_view(part)
        if view is None or not context.held:
            return
        if listing is None and self._integrity.can_share_listing(part):
            listing = await list_segments(context, read_recent_segments(context, part))
        if listing is not None or self._integrity.next_check_ms(part) is None:
            await self._integrity.check_partition(view, listing)
            self.canceller.forget(part)  # the review below then searches for objects that were put back
            self.release_late_segments(part)
        await self.finish_release(part)

        await self.move_log_start(context.views.get(part, view), verify_ownership=True)
        await self.evictor.evict(part, everything=self._is_disk_low(view), checked=listing)
        self._integrity.schedule_repairs(part)

        has_kept = context.catalog.is_loaded(part) and context.catalog.expiries.find_kept_from(part) is not None
        await self.limit_changes.report(part if has_kept else None)  # kept segments may expire again
        await self.canceller.review(context.views.get(part, view))

        context.failures.succeeded(Operation.RETENTION, part)
        if not self._defer_if_idle(part):
            self._schedule.mark(part)

    async def evict_now(self, part: PartitionId, listing: Listing | None = None) -> Sequence[SegmentView]:
        """Evict and return every segment with an intact remote copy, for `tierd evict`. Raises RemoteUnavailable.

        A *listing* must cover the segments of the local log, and saves another one.
        """
        view = self._find_tiered_view(part)
        if view is None:
            return ()
        if listing is None:
            listing = await list_segments(self._context, read_recent_segments(self._context, part))
        await self._integrity.check(view, listing)
        evicted = await self.evictor.evict(part, everything=True, checked=listing)
        self._integrity.schedule_repairs(part)
        return evicted

    async def verify_remote_range(self, part: PartitionId, start: int, stop: int) -> bool:
        """Return whether a listing shows intact copies of all of [start, stop). Raises RemoteUnavailable."""
        view = self._context.views.get(part)
        if view is None or not await self._verify_claim():
            reason = self._describe_missing_claim() or self._context.claim_status.why_not_owned
            raise RemoteUnavailable(f"{self._context.views.name_of(part)}: {reason}")
        await require_ranged_reads(self._context)
        await self._context.pages.load(part, start, stop)
        while True:
            _, end = await asyncio.to_thread(read_window, self._context.catalog, part, (start, stop), WINDOW_SEGMENTS)
            rows = await self.evictor.check_copies(view, start, end)
            is_intact = covers([(row.remote.base, row.remote.next_base) for row in rows], start, end)
            if not is_intact or end == stop:
                return is_intact
            start = end

    async def move_log_start(self, view: PartitionView, *, verify_ownership: bool) -> None:
        """Advance the log start offset past the segments that total retention deletes: steps 1 to 4 of an expiry.

        Only `emergency_drop.py` passes `verify_ownership=False`, because a full bucket cannot be claimed.
        """
        if (step := self._plan_step(view)).segments < _STEP_SEGMENTS:
            await self._expire(view, step.stop, verify_ownership=verify_ownership)
            return
        async with self._long_expiry:
            while (current := self._find_tiered_view(view.id)) is not None and not self._context.stopping:
                view = replace(current, log_start=max(current.log_start, view.log_start))
                step = self._plan_step(view)
                log_start = await self._expire(view, step.stop, verify_ownership=verify_ownership)
                if log_start != step.stop or step.segments < _STEP_SEGMENTS:
                    return
                view = replace(view, log_start=log_start)
                await asyncio.sleep(0)

    def _plan_step(self, view: PartitionView) -> ExpiredRange:
        """Return the next expired segments that are uploaded, and have the upload of the others expedited."""
        catalog = self._context.catalog
        if not catalog.is_loaded(view.id):
            return ExpiredRange(view.log_start, 0)
        verdict = self._context.clock_guard.check()
        plan = partial(find_expired, catalog, now_ms=verdict.now_ms, verdict=verdict, max_segments=_STEP_SEGMENTS)
        step = plan(view)
        uploaded_to = max(view.log_start, catalog.copied_to(view.id))
        if step.stop <= uploaded_to or view.settings.remote_log_copy_disable:
            return step
        self._expedite_uploads({view.id: step.stop})
        return plan(replace(view, last_stable=uploaded_to))  # no plan passes the last stable offset

    async def _expire(self, view: PartitionView, target: int, *, verify_ownership: bool) -> int:
        """Try to move the log start offset to *target*, and return where it is."""
        context = self._context
        if target <= view.log_start:
            return view.log_start
        await self.limit_changes.report(view.id)  # logs a changed limit before it deletes anything
        if not await context.policies.confirm(view):
            return view.log_start
        if verify_ownership:
            await require_ownership(context)
        self._begin_expiry(view, target)
        log_start = await context.local.move_log_start(view.id, target)  # the broker declines an outdated plan
        if log_start != view.log_start:
            log.info("log start moved by retention", extra={"partition": str(view.name), "log_start": log_start})
            self.record_log_start(view.id, log_start)
        return log_start

    def _begin_expiry(self, view: PartitionView, target: int) -> None:
        """Step 2. On a full disk, it is postponed until step 4, because step 3 may be the only way to free space."""
        has_warned = view.id in self._unrecorded_expiries
        self._unrecorded_expiries.setdefault(view.id, set()).add((view.log_start, target))
        try:
            self._record_expiries(view.id)
        except DiskFull as error:
            if has_warned:
                return
            log.warning(
                "cannot record an expiry yet: %s; if tierd stops before space is freed, a higher retention limit "
                "will not cancel these deletes",
                error,
                extra={"partition": str(view.name), "log_start": target},
            )

    def flush_on_shutdown(self) -> None:
        """Record the postponed expiries, because space may have been freed just now."""
        try:
            for part in list(self._unrecorded_expiries):
                self._record_expiries(part)
        except (TierdError, OSError) as error:
            log.error("cannot record an expiry, so a higher retention limit may not cancel its deletes: %s", error)

    def _record_expiries(self, part: PartitionId) -> None:
        """Idempotent. Raises DiskFull."""
        for log_start, target in sorted(self._unrecorded_expiries.get(part, ())):
            self._context.catalog.expiries.begin(part, log_start, target)
        self._unrecorded_expiries.pop(part, None)

    def record_log_start(self, part: PartitionId, log_start: int) -> None:
        """Record an offset that the broker has persisted, and release the segments below it for deletion.

        More segments than an expiry has in one step are left to `finish_release`.
        """
        catalog = self._context.catalog
        self._record_expiries(part)
        self._extend_expiry_unless_requested(part, log_start)
        has_moved = catalog.set_log_start(part, log_start)
        released_count = 0
        if sum(block.live for block in catalog.list_blocks(part) if block.stop <= log_start) > _STEP_SEGMENTS:
            self._unreleased.add(part)
            self._schedule.mark(part)
        elif log_start:
            released_count = catalog.release(part, log_start, self._context.now_ms())
        if has_moved or released_count:
            self._context.notify_broker(part)

    async def finish_release(self, part: PartitionId) -> None:
        """Release the segments that `record_log_start` has left, in a thread and one partition at a time."""
        context = self._context
        while part in self._unreleased:
            async with self._long_release:
                if context.stopping:
                    return
                if part in self._unreleased and (log_start := self._read_log_start(part)):
                    await asyncio.to_thread(context.catalog.release, part, log_start, context.now_ms())
                    if context.stopping or log_start != self._read_log_start(part):
                        continue
                    context.notify_broker(part)
                self._unreleased.discard(part)

    def _read_log_start(self, part: PartitionId) -> int:
        row = self._context.catalog.partition(part)
        return 0 if row is None else row.log_start or 0

    def _extend_expiry_unless_requested(self, part: PartitionId, log_start: int) -> None:
        """Record *log_start* as an expiry (step 2) if it is not recorded yet, and needs no DeleteRecords as its cause.

        A log start offset above the recorded expiry is taken for DeleteRecords, and then no delete below it can be
        cancelled. That would be wrong in mirror and watch mode, which have no DeleteRecords, if the offset has only
        passed a range without segments, as when a recreated log starts after a gap, and if a lost catalog had the
        record. A DeleteRecords request makes its deletion final in any case, before it is acknowledged.
        """
        catalog = self._context.catalog
        if (partition := catalog.partition(part)) is None:
            return
        previous_start = partition.log_start or 0
        expiry = catalog.expiries.get(part)
        if log_start <= (previous_start if expiry is None else expiry.stop):
            return
        stored = catalog.list_spans(part)
        if expiry is None:  # a new mirror's log can begin above 0, but then the archive has nothing there
            is_expiry = self._context.options.has_source and bool(intersect(stored, previous_start, log_start))
        else:
            is_within_archive = log_start <= (partition.copied_to or 0)
            skips_only_a_gap = is_within_archive and not intersect(stored, expiry.stop, log_start)
            is_expiry = skips_only_a_gap or self._context.options.has_source
        if is_expiry or self._is_expired_by_limits(part, previous_start, log_start):
            catalog.expiries.begin(part, previous_start, log_start)

    def _is_expired_by_limits(self, part: PartitionId, start: int, stop: int) -> bool:
        """Return whether the current limits would move the log start offset from *start* to *stop*, or further.

        If that depends on segments that are not loaded, they are assumed to, because that keeps the deletes reversible.
        """
        if (view := self._context.views.get(part)) is None or stop <= start:
            return False
        earlier = replace(view, log_start=start)
        verdict = self._context.clock_guard.check()
        try:
            expired = find_expired(self._context.catalog, earlier, now_ms=verdict.now_ms, verdict=verdict, enough=stop)
        except NotLoaded:
            return True
        return stop <= expired.stop

    # --- previews, which change nothing ------------------------------------------------------------------------------
    async def preview(self, within_ms: int, topic: str | None = None) -> tuple[RetentionPreview, ...]:
        """Preview the deletions of the next *within_ms*, from the catalog. Raises RemoteUnavailable if a load fails."""
        catalog = self._context.catalog
        previews: list[RetentionPreview] = []
        for row in catalog.partitions():
            if topic is not None and row.topic != topic:
                continue
            view = self._context.views.get(row.part)
            if view is None or not view.settings.remote_storage_enable:
                preview = await self._context.pages.query(partial(preview_released, catalog, row, deleted=view is None))
            else:
                copies, now_ms = self.evictor.intact_copies(view), self._context.clock.now_ms()
                plan = partial(preview_partition, catalog, view, copies, now_ms=now_ms, within_ms=within_ms)
                truncated_end = self.evictor.truncated_end(view, copies)
                preview = await self._context.pages.query(partial(plan, truncated_end=truncated_end))
            if not preview.is_empty:
                previews.append(preview)
        return limit_rows(previews)

    async def preview_change(self, logs: Sequence[ChangedLog], *, delete_all: bool) -> tuple[ChangePreview, ...]:
        """Preview a change to a topic, from the catalog. Raises RemoteUnavailable if that may be out of date."""
        context = self._context
        if not all(context.ownership.is_log_reconciled(changed.view) for changed in logs):
            reason = "the logs have not been compared with it yet" if context.held else self._describe_missing_claim()
            raise RemoteUnavailable(f"the contents of the bucket are unknown: {reason}")
        preview = partial(self._preview_change, delete_all=delete_all)
        return tuple([await context.pages.query(partial(preview, changed)) for changed in logs])

    def _preview_change(self, changed: ChangedLog, *, delete_all: bool) -> ChangePreview:
        part = changed.view.id
        now_ms = self._context.clock.now_ms()
        preview = preview_stored_change(self._context.catalog, changed, now_ms=now_ms, delete_all=delete_all)
        deleted = self._add_first_timestamp(part, preview.deleted)
        evicted = self._add_first_timestamp(part, preview.evicted)
        return ChangePreview(deleted, evicted)

    def _add_first_timestamp(self, part: PartitionId, removed: RemovedRange | None) -> RemovedRange | None:
        """Return *removed* with the smallest timestamp of its first segment, if the catalog has that."""
        if removed is None:
            return None
        first = self._context.catalog.in_range(part, removed.start, removed.start + 1)
        timestamp_ms = first[0].smallest_timestamp_ms if first else None
        if timestamp_ms is None or timestamp_ms < 0:
            return removed
        return replace(removed, min_timestamp_ms=timestamp_ms)


# --- Tracks which partitions retention must visit, so that a tick costs nothing for the others.
class RetentionSchedule:
    """The archived partitions that have changed, have unfinished work or have reached a deadline. Event loop only.

    A partition stays due until `defer` is called, so a visit that fails or is cancelled is repeated. Retention
    deadlines are wall clock times that derive from the segments, so a clock jump does not invalidate them.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._due: dict[PartitionId, None] = {}
        self._retention = Deadlines[PartitionId]()
        self._checks = Deadlines[PartitionId]()
        self._with_closed: dict[Path, set[PartitionId]] = {}
        """The partitions that have closed local segments, by data directory."""

    def view_changed(self, before: PartitionView | None, after: PartitionView | None) -> None:
        if before is not None:
            self._with_closed.get(before.directory.parent, set()).discard(before.id)
            self.defer(before.id, retention_ms=None, check_ms=None)
        if after is not None and after.settings.remote_storage_enable:
            if after.closed:
                self._with_closed.setdefault(after.directory.parent, set()).add(after.id)
            self.mark(after.id)

    def mark(self, part: PartitionId) -> None:
        """Make the partition due."""
        self._due[part] = None

    def due(self) -> list[PartitionId]:
        for part in self._retention.pop_due(self._clock.now_ms()) + self._checks.pop_due(self._clock.monotonic_ms()):
            self.mark(part)
        return list(self._due)

    def with_closed_segments(self, is_wanted: Callable[[Path], bool]) -> list[PartitionId]:
        """Return the partitions that have closed local segments in a data directory for which *is_wanted* is true."""
        return [part for directory, parts in self._with_closed.items() if is_wanted(directory) for part in parts]

    def defer(self, part: PartitionId, *, retention_ms: int | None, check_ms: int | None) -> None:
        """Skip the partition until it changes or the earlier deadline passes. *check_ms* is monotonic."""
        self._due.pop(part, None)
        self._retention.set(part, retention_ms)
        self._checks.set(part, check_ms)


def local_deadline_ms(view: PartitionView, *, now_ms: int) -> int | None:
    """Return when local retention expires the oldest local segment, whether or not it is uploaded, or None."""
    removals, retained = plan_local_retention(view, (), now_ms=now_ms)
    if removals:
        return now_ms
    return None if retained is None else retained.due_ms
