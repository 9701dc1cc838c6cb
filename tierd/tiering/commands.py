"""Runs `tierd copy` and `tierd evict`, and their dry runs. Event loop thread only."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import subtract
from tierd.base.text import printable
from tierd.config.units import show_ms
from tierd.remote.format.failures import BUCKET_ERRORS, is_permanent
from tierd.remote.format.views import Waiting, WaitReason
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.status.text import age
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.fan_out import FanOut
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.interface.command_results import (
    CommandOutcome,
    CommandProgress,
    CommandResult,
    PlannedRow,
    ProgressCallback,
    UnfinishedPartition,
    final_outcome,
    outcome_of,
    result_if_unclaimed,
    with_failures,
)
from tierd.tiering.repair.listings import Listing, ListingPass
from tierd.tiering.repair.presence_check import PresenceCheck
from tierd.tiering.retention.manager import RetentionManager
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler, UploadTotals

# --- Runs `tierd copy`, which uploads all eligible segments now, and its dry run. Event loop thread only.
_MAX_ATTEMPTS = 3
"""`copy` gives up on a partition after this many consecutive failures, at least one of them during the command."""
_BLOCKING_REASONS = frozenset(
    {WaitReason.OPEN_TRANSACTION, WaitReason.PAUSED, WaitReason.LOST, WaitReason.LAG, WaitReason.PURGE_CHECK}
)


def _is_stuck(row: UnfinishedPartition, backlog: CopyBacklog) -> bool:
    """A segment that a producer has filled during the command may wait for a cut as usual.

    A loss that holds no upload back is judged at the end of the command, because it may expire until then.
    """
    if row.waiting.reason in (WaitReason.WAL, WaitReason.LOST):
        return backlog.is_awaited(row.part)
    return row.waiting.reason in _BLOCKING_REASONS


class CopyCommand:
    def __init__(
        self, context: TiererContext, scheduler: UploadScheduler, publisher: MetadataPublisher, presence: PresenceCheck
    ) -> None:
        self._presence = presence
        self._context = context
        self._scheduler = scheduler
        self._publisher = publisher
        self._reports = BacklogReports(context, scheduler)

    async def plan_copy(self, *, roll: bool = False) -> CommandResult:
        """Return what `copy` would upload now. With *roll*, treat the active segments as closed."""
        if (refused := result_if_unclaimed(self._context.claim)) is not None:
            return refused
        planner, rows = self._scheduler.planner, []
        for view in self._context.views.values():
            if segments := (*planner.repairs(view.id), *planner.plan(view.id, roll=roll).segments):
                rows.append(planned_row(view, segments))
        return await self._reports.dry_run_result(rows, self._reports.unfinished(roll=roll))

    async def copy(self, *, wait: bool, timeout_ms: int | None, report: ProgressCallback) -> CommandResult:
        """Upload all eligible segments. Without *wait*, or after a timeout, they remain queued.

        With *wait*, also write the heads and topic files, so that readers of the bucket see the uploaded segments.
        """
        if (refused := result_if_unclaimed(self._context.claim)) is not None:
            return refused
        initial_failures = {part: self._scheduler.retries.failures(part) for part in self._context.views}
        initial_totals = replace(self._scheduler.totals)
        self._scheduler.retry_now()
        if not wait:
            return CommandResult(outcome=CommandOutcome.DONE)
        backlog = CopyBacklog(self._context.views, self._scheduler)
        try:
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
                await self._presence.check_all()
                await self._context.purges.wait_for_decisions()
                outcome, detail = await self._wait_for_uploads(backlog, initial_failures, initial_totals, report)
                if outcome in (CommandOutcome.DONE, CommandOutcome.PINNED):
                    outcome, detail = await self.publish() or (outcome, detail)
        except TimeoutError:
            outcome, detail = self._timeout_outcome(backlog, f"timed out after {show_ms(timeout_ms or 0)}")
        finally:
            backlog.close()
        totals, left = self._scheduler.totals, self._reports.unfinished()
        if outcome is CommandOutcome.DONE:  # a loss may have been found while the heads were written
            outcome, detail = final_outcome(left)
        result = CommandResult(
            outcome=outcome,
            detail=detail,
            segments=totals.segments - initial_totals.segments,
            bytes=totals.bytes - initial_totals.bytes,
            left=tuple(left),
        )
        return with_failures(result, self._context.failures.current())

    async def publish(self) -> tuple[CommandOutcome, str] | None:
        """Write pending heads and topic files. Returns the outcome if that fails."""
        for _ in range(_MAX_ATTEMPTS):
            error = await self._publisher.flush_shielded()
            if error is None:
                return None
            if (refused := result_if_unclaimed(self._context.claim)) is not None:
                return refused.outcome, refused.detail
            if is_permanent(error):
                break
        assert error is not None
        return outcome_of(error), f"a partition head or topic file is not in the bucket: {printable(str(error))}"

    async def _wait_for_uploads(
        self,
        backlog: CopyBacklog,
        initial_failures: dict[PartitionId, int],
        initial_totals: UploadTotals,
        report: ProgressCallback,
    ) -> tuple[CommandOutcome, str]:
        while True:
            if (refused := result_if_unclaimed(self._context.claim)) is not None:
                return refused.outcome, refused.detail
            busy = backlog.refresh()
            self._report_progress(backlog, initial_totals, report)
            if busy and all(self._keeps_failing(part, initial_failures.get(part, 0)) for part in busy):
                error = self._scheduler.retries.error(next(iter(busy)))
                return outcome_of(error), printable(str(error))
            if not busy:
                stuck = [row for row in self._reports.unfinished() if _is_stuck(row, backlog)]
                return (CommandOutcome.PINNED, stuck[0].waiting.detail) if stuck else (CommandOutcome.DONE, "")
            await backlog.wait()

    def _keeps_failing(self, part: PartitionId, initial_failures: int) -> bool:
        """Whether `copy` should give up on the partition. The backoff is long by then, so it does not await another
        attempt."""
        retries = self._scheduler.retries
        failures = retries.failures(part)
        return failures > initial_failures and (failures >= _MAX_ATTEMPTS or retries.needs_operator(part))

    def _timeout_outcome(self, backlog: CopyBacklog, detail: str) -> tuple[CommandOutcome, str]:
        """Return UNAVAILABLE if an unreachable bucket explains the timeout for all remaining work, otherwise
        TIMEOUT."""
        busy = backlog.refresh()
        errors = [self._scheduler.retries.error(part) for part in busy]
        unavailable = next((error for error in errors if isinstance(error, RemoteUnavailable)), None)
        if unavailable is not None and all(isinstance(error, RemoteUnavailable) for error in errors):
            return CommandOutcome.UNAVAILABLE, f"{detail}: {unavailable}"
        store = self._context.bucket.store
        if busy and isinstance(store, MonitoredStore) and store.calls.silent_ms >= 1000 * BUCKET_TIMEOUT_S:
            no_response = f"the bucket has not responded for {age(store.calls.silent_ms)}"
            return CommandOutcome.UNAVAILABLE, f"{detail}: {store.calls.refusal or no_response}"
        return CommandOutcome.TIMEOUT, detail

    def _report_progress(self, backlog: CopyBacklog, initial_totals: UploadTotals, report: ProgressCallback) -> None:
        totals = self._scheduler.totals
        segments = totals.segments - initial_totals.segments
        size = max(totals.sent_bytes - initial_totals.sent_bytes, totals.bytes - initial_totals.bytes)
        report(CommandProgress(segments, segments + backlog.segments, size, size + backlog.size_bytes))


# --- Tracks the segments that `tierd copy --wait` waits for. Event loop thread only.
_POLL_S = 0.2
_MAX_IDLE_POLLS = 10
"""After this many polls without a change, the busy partitions are replanned, because a wait can end with time alone."""
_TRANSIENT_REASONS = frozenset({WaitReason.UNFLUSHED, WaitReason.CLEANING})
"""Conditions that clear by themselves shortly, so `copy` waits for them."""


class CopyBacklog:
    """The partitions that have a segment to upload now or shortly. Later rolls are ignored. Call `close` when done.

    Only the partitions that the scheduler reports as changed are replanned. That nothing is left is always confirmed by
    planning all of them.
    """

    def __init__(self, views: Mapping[PartitionId, PartitionView], scheduler: UploadScheduler) -> None:
        self._views = views
        self._scheduler = scheduler
        self._ends = {part: view.active_base for part, view in views.items()}
        self._busy: dict[PartitionId, tuple[int, int]] = {}
        """The number and the total size of each busy partition's planned segments."""
        self._changed: set[PartitionId] = set()
        self._idle_polls = 0
        self._scheduler_idle = asyncio.Event()
        self.segments = 0
        self.size_bytes = 0
        scheduler.listeners.append(self._on_change)

    def close(self) -> None:
        self._scheduler.listeners.remove(self._on_change)

    def refresh(self) -> Collection[PartitionId]:
        """Update the totals and return the busy partitions."""
        changed, self._changed = self._changed, set()
        self._idle_polls = 0 if changed or self._scheduler.in_progress else self._idle_polls + 1
        if self._idle_polls >= _MAX_IDLE_POLLS:
            changed, self._idle_polls = set(self._busy), 0
        for part in changed:
            self._replan(part)
        if not self._busy:
            for part in self._views:
                self._replan(part)
        return self._busy.keys()

    def is_awaited(self, part: PartitionId) -> bool:
        """Return whether the partition's next segment to upload was closed before the command."""
        uncopied = self._scheduler.planner.uncopied(part)
        return bool(uncopied) and uncopied[0].base < self._ends.get(part, 0)

    async def wait(self) -> None:
        """Wait until the next progress report is due, or the uploads have ended."""
        self._scheduler_idle.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(_POLL_S):
                await self._scheduler_idle.wait()

    def _on_change(self, part: PartitionId) -> None:
        self._changed.add(part)
        if not self._scheduler.in_progress:
            self._scheduler_idle.set()

    def _replan(self, part: PartitionId) -> None:
        old = self._busy.get(part, (0, 0))
        if (new := self._planned(part)) is None:
            self._busy.pop(part, None)
            new = (0, 0)
        else:
            self._busy[part] = new
        self.segments += new[0] - old[0]
        self.size_bytes += new[1] - old[1]

    def _planned(self, part: PartitionId) -> tuple[int, int] | None:
        """Return the number and the size of the partition's planned segments, or None if it is not busy."""
        if part not in self._views:
            return None
        plan = self._scheduler.planner.plan(part)
        is_transient = plan.waiting is not None and plan.waiting.reason in _TRANSIENT_REASONS
        expected = self._scheduler.planner.uncopied(part) if is_transient else plan.segments
        if (expected and expected[0].base < self._ends.get(part, 0)) or self._scheduler.planner.repairs(part):
            return len(plan.segments), sum(segment.size_bytes for segment in plan.segments)
        return None


# --- Builds the parts of a result that `tierd copy` and `tierd evict` share. Event loop thread only.
BUCKET_TIMEOUT_S = 10
"""The bucket is reported as unavailable after this long without a response."""


@dataclass(frozen=True, slots=True)
class BacklogReports:
    """Reports what a command has left undone, and what a dry run would do."""

    _context: TiererContext
    _scheduler: UploadScheduler

    async def dry_run_result(self, rows: list[PlannedRow], left: list[UnfinishedPartition]) -> CommandResult:
        """Build the result of a dry run from the planned *rows*.

        An unresponsive bucket changes only the outcome, not the plan.
        """
        outcome, detail = final_outcome(left)
        if not await self._verify_ownership():
            outcome, detail = CommandOutcome.UNAVAILABLE, self._context.claim_status.why_not_owned
        return CommandResult(
            outcome=outcome,
            detail=detail,
            segments=sum(row.segments for row in rows),
            bytes=sum(row.bytes for row in rows),
            left=tuple(left),
            planned=tuple(rows),
        )

    async def _verify_ownership(self) -> bool:
        try:
            async with asyncio.timeout(BUCKET_TIMEOUT_S):
                return await self._context.ownership.verify()
        except TimeoutError:
            return False

    def unfinished(self, *, roll: bool = False) -> list[UnfinishedPartition]:
        """Return the partitions that have a closed segment that is not uploaded, or lost offsets that are not accepted.

        With *roll*, leave out a running compaction, for which `copy --roll` would wait.
        """
        rows = []
        for part, view in self._context.views.items():
            waiting = self._scheduler.planner.waiting(part)
            if roll and waiting is not None and waiting.reason is WaitReason.CLEANING:
                waiting = self._scheduler.planner.plan(part, roll=True).waiting
            if waiting is None or not self._leaves_work(view, waiting):
                waiting = self.find_local_loss(view)
            if waiting is not None:
                rows.append(self.unfinished_row(view, waiting))
        return rows

    def _leaves_work(self, view: PartitionView, waiting: Waiting) -> bool:
        if waiting.reason in (WaitReason.ACTIVE, WaitReason.UNTIERED):
            return False
        planner = self._scheduler.planner
        return waiting.reason in (WaitReason.LOST, WaitReason.PURGE_CHECK) or bool(planner.uncopied(view.id))

    def find_local_loss(self, view: PartitionView) -> Waiting | None:
        """Describe the first offsets that tierd's own log lost before their upload, unless that loss is accepted."""
        if view.is_external or not view.settings.remote_storage_enable:
            return None
        if view.unresolved:
            start, stop = view.unresolved[0]
            return Waiting(WaitReason.LOST, f"the disk has lost offsets {start} to {stop - 1}; see `tierd status`")
        catalog = self._context.catalog
        accepted = ((gap.start, gap.stop) for gap in view.accepted)
        excused = (*accepted, *catalog.purged.spans(view.id), *self._context.purges.list_in(view))
        for start, stop in subtract((*view.lost, *catalog.never_uploaded.spans(view.id)), excused):
            if stop > view.log_start and not catalog.is_known_gap(view.id, max(start, view.log_start), stop):
                detail = f"offsets {start} to {stop - 1} were lost before they were uploaded; see `tierd gaps list`"
                return Waiting(WaitReason.LOST, detail)
        return None

    def unfinished_row(self, view: PartitionView, waiting: Waiting) -> UnfinishedPartition:
        row = self._context.catalog.partition(view.id)
        return UnfinishedPartition(view.id, view.name.topic, row.copied_to if row else None, waiting)


def planned_row(view: PartitionView, segments: Sequence[SegmentView]) -> PlannedRow:
    size_bytes = sum(segment.size_bytes for segment in segments)
    return PlannedRow(view.id, view.name.topic, segments[0].base, segments[-1].next_base, len(segments), size_bytes)


# --- Runs `tierd evict`, which deletes the local copies of uploaded segments, and its dry run. Event loop thread only.
_PROGRESS_INTERVAL_MS = 100


class EvictCommand:
    """Evicts all archived partitions in parallel. If some fail, the others are still evicted."""

    def __init__(self, context: TiererContext, scheduler: UploadScheduler, retention: RetentionManager) -> None:
        self._context = context
        self._retention = retention
        self._reports = BacklogReports(context, scheduler)

    async def plan_evict(self) -> CommandResult:
        """Return what `evict` would delete now."""
        if (refused := await self._check_evict_preconditions()) is not None:
            return refused
        views = dict(self._context.views)
        rows: dict[PartitionId, PlannedRow] = {}
        damaged: dict[PartitionId, UnfinishedPartition] = {}

        async def plan(part: PartitionId, listing: Listing) -> None:
            view = self._context.views.get(part, views[part])
            segments, fault = await self._retention.evictor.plan(view, listing)
            if fault is not None:
                damaged[part] = self._reports.unfinished_row(view, Waiting(WaitReason.LOST, fault))
            elif (loss := self._reports.find_local_loss(view)) is not None:
                damaged[part] = self._reports.unfinished_row(view, loss)
            if segments:
                rows[part] = planned_row(view, segments)

        if (error := await self._visit_tiered(plan)) is not None:
            return self._failure(error)
        return await self._reports.dry_run_result(
            [rows[part] for part in views if part in rows], [damaged[part] for part in views if part in damaged]
        )

    async def evict(self, report: ProgressCallback) -> CommandResult:
        """Delete every local segment whose remote copy is committed and verified, regardless of local retention."""
        if (refused := await self._check_evict_preconditions()) is not None:
            return refused
        clock = self._context.clock
        segments = size = 0
        reported_ms = clock.monotonic_ms() - _PROGRESS_INTERVAL_MS

        async def evict(part: PartitionId, listing: Listing) -> None:
            nonlocal segments, size, reported_ms
            evicted = await self._retention.evict_now(part, listing)
            segments, size = segments + len(evicted), size + sum(segment.size_bytes for segment in evicted)
            if clock.monotonic_ms() >= reported_ms + _PROGRESS_INTERVAL_MS:
                reported_ms = clock.monotonic_ms()
                report(CommandProgress(segments, segments, size, size))

        error = await self._visit_tiered(evict)
        report(CommandProgress(segments, segments, size, size))
        if error is not None:
            return replace(self._failure(error), segments=segments, bytes=size)
        left = tuple(self._reports.unfinished())
        outcome, detail = final_outcome(left)
        return CommandResult(outcome=outcome, detail=detail, segments=segments, bytes=size, left=left)

    async def _visit_tiered(self, visit: Callable[[PartitionId, Listing], Awaitable[None]]) -> TierdError | None:
        """Pass a listing of each tiered partition to *visit*. Return an error unless all visits succeeded."""
        fan_out = FanOut(self._context)
        errors: list[TierdError] = []
        tiered = [part for part, view in self._context.views.items() if view.settings.remote_storage_enable]
        await ListingPass(self._context, fan_out, visit, lambda _, error: errors.append(error)).run(tiered)
        return fan_out.aborted or next(iter(errors), None)

    def _failure(self, error: TierdError) -> CommandResult:
        """Return the result of a command that *error* left incomplete. Raises it if it is not the bucket's."""
        if not isinstance(error, BUCKET_ERRORS):
            raise error
        failed = CommandResult(outcome=outcome_of(error), detail=printable(str(error)))
        return result_if_unclaimed(self._context.claim) or failed

    async def _check_evict_preconditions(self) -> CommandResult | None:
        if (refused := result_if_unclaimed(self._context.claim)) is not None:
            return refused
        if await self._context.ownership.verify():
            return None
        unavailable = CommandResult(outcome=CommandOutcome.UNAVAILABLE, detail=self._context.claim_status.why_not_owned)
        return result_if_unclaimed(self._context.claim) or unavailable
