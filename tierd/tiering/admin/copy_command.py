"""Runs `tierd copy`, which uploads all eligible segments now, and its dry run. Event loop thread only."""

import asyncio
from dataclasses import replace

from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.base.text import printable
from tierd.config.units import show_ms
from tierd.remote.status.failures import is_permanent
from tierd.remote.status.views import WaitReason
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.status.text import age
from tierd.tiering.admin.backlog_reports import BUCKET_TIMEOUT_S, BacklogReports, planned_row
from tierd.tiering.admin.copy_backlog import CopyBacklog
from tierd.tiering.core.context import TiererContext
from tierd.tiering.metadata.publisher import MetadataPublisher
from tierd.tiering.model.command_results import (
    CommandOutcome,
    CommandProgress,
    CommandResult,
    ProgressCallback,
    UnfinishedPartition,
    final_outcome,
    outcome_of,
    result_if_unclaimed,
    with_failures,
)
from tierd.tiering.repair.presence_check import PresenceCheck
from tierd.tiering.upload.scheduler import UploadScheduler, UploadTotals

_MAX_ATTEMPTS = 3
"""`copy` gives up on a partition after this many consecutive failures, at least one of them during the command."""
_BLOCKING_REASONS = frozenset(
    {WaitReason.OPEN_TRANSACTION, WaitReason.PAUSED, WaitReason.LOST, WaitReason.LAG, WaitReason.PURGE_CHECK}
)


def _is_stuck(row: UnfinishedPartition, backlog: CopyBacklog) -> bool:
    """A segment that a producer has filled during the command may wait for compaction or a cut as usual."""
    if row.waiting.reason in (WaitReason.UNCLEANED, WaitReason.WAL):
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
        rows = []
        for view in self._context.views.values():
            if segments := (*self._scheduler.repairs(view.id), *self._scheduler.plan(view.id, roll=roll).segments):
                rows.append(planned_row(view, segments))
        return await self._reports.dry_run_result(rows, self._reports.unfinished(roll=roll))

    async def copy(
        self, *, wait: bool, timeout_ms: int | None, report: ProgressCallback, roll: bool = False
    ) -> CommandResult:
        """Upload all eligible segments. Without *wait*, or after a timeout, they remain queued.

        With *wait*, also write the heads and topic files, so that readers of the bucket see the uploaded segments.
        With *roll*, the closed segments no longer wait for compaction.
        """
        refused = result_if_unclaimed(self._context.claim)
        if refused is not None:
            return refused
        if roll:
            self._scheduler.end_compaction_waits()
        initial_failures = {part: self._scheduler.failures(part) for part in self._context.views}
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
            # Shielded: a timeout must not abandon a head that is being written.
            error = await asyncio.shield(asyncio.ensure_future(self._publisher.flush()))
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
            refused = result_if_unclaimed(self._context.claim)
            if refused is not None:
                return refused.outcome, refused.detail
            busy = backlog.refresh()
            self._report_progress(backlog, initial_totals, report)
            if busy and all(self._keeps_failing(part, initial_failures.get(part, 0)) for part in busy):
                return self._failure_outcome(next(iter(busy)))
            if not busy:
                stuck = [row for row in self._reports.unfinished() if _is_stuck(row, backlog)]
                return (CommandOutcome.PINNED, stuck[0].waiting.detail) if stuck else (CommandOutcome.DONE, "")
            await backlog.wait()

    def _keeps_failing(self, part: PartitionId, initial_failures: int) -> bool:
        """Whether `copy` should give up on the partition. The backoff is long by then, so it does not await another
        attempt."""
        failures = self._scheduler.failures(part)
        return failures > initial_failures and (failures >= _MAX_ATTEMPTS or self._scheduler.needs_operator(part))

    def _timeout_outcome(self, backlog: CopyBacklog, detail: str) -> tuple[CommandOutcome, str]:
        """Return UNAVAILABLE if an unreachable bucket explains the timeout for all remaining work, otherwise
        TIMEOUT."""
        busy = backlog.refresh()
        errors = [self._scheduler.error(part) for part in busy]
        unavailable = next((error for error in errors if isinstance(error, RemoteUnavailable)), None)
        if unavailable is not None and all(isinstance(error, RemoteUnavailable) for error in errors):
            return CommandOutcome.UNAVAILABLE, f"{detail}: {unavailable}"
        store = self._context.bucket.store
        if busy and isinstance(store, MonitoredStore) and store.calls.silent_ms >= 1000 * BUCKET_TIMEOUT_S:
            no_response = f"the bucket has not responded for {age(store.calls.silent_ms)}"
            return CommandOutcome.UNAVAILABLE, f"{detail}: {store.calls.refusal or no_response}"
        return CommandOutcome.TIMEOUT, detail

    def _failure_outcome(self, part: PartitionId) -> tuple[CommandOutcome, str]:
        error = self._scheduler.error(part)
        return outcome_of(error), printable(str(error))

    def _report_progress(self, backlog: CopyBacklog, initial_totals: UploadTotals, report: ProgressCallback) -> None:
        totals = self._scheduler.totals
        segments = totals.segments - initial_totals.segments
        size = max(totals.sent_bytes - initial_totals.sent_bytes, totals.bytes - initial_totals.bytes)
        report(CommandProgress(segments, segments + backlog.segments, size, size + backlog.size_bytes))
