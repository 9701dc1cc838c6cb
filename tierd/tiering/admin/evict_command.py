"""Runs `tierd evict` and its dry run in the tierer. Event loop thread only."""

from tierd.remote.status.failures import BUCKET_ERRORS, printable
from tierd.remote.status.views import Waiting, WaitReason
from tierd.tiering.admin.backlog_reports import BacklogReports, final_outcome, planned_row
from tierd.tiering.core.context import TiererContext
from tierd.tiering.model.command_results import (
    CommandProgress,
    CommandResult,
    Outcome,
    ProgressCallback,
    outcome_of,
    result_if_unclaimed,
)
from tierd.tiering.retention.manager import RetentionManager
from tierd.tiering.upload.scheduler import UploadScheduler


class EvictCommand:
    def __init__(self, context: TiererContext, scheduler: UploadScheduler, retention: RetentionManager) -> None:
        self._context = context
        self._retention = retention
        self._reports = BacklogReports(context, scheduler)

    async def plan_evict(self) -> CommandResult:
        """Return what `evict` would delete now."""
        if (refused := await self._check_evict_preconditions()) is not None:
            return refused
        rows, damaged = [], []
        try:
            for view in list(self._context.views.values()):
                segments, fault = await self._retention.evictable(view.id)
                if fault is not None:
                    damaged.append(self._reports.unfinished_row(view, Waiting(WaitReason.LOST, fault)))
                if segments:
                    rows.append(planned_row(view, segments))
        except BUCKET_ERRORS as error:
            return CommandResult(outcome=outcome_of(error), detail=printable(str(error)))
        return await self._reports.dry_run_result(rows, damaged)

    async def evict(self, report: ProgressCallback) -> CommandResult:
        """Delete every local segment whose remote copy is committed and verified, regardless of local retention."""
        refused = await self._check_evict_preconditions()
        if refused is not None:
            return refused
        segments = size = 0
        try:
            for part in list(self._context.views):
                evicted = await self._retention.evict_now(part)
                segments, size = segments + evicted.segments, size + evicted.bytes
                report(CommandProgress(segments, segments, size, size))
        except BUCKET_ERRORS as error:
            return CommandResult(outcome=outcome_of(error), detail=printable(str(error)), segments=segments, bytes=size)
        left = tuple(self._reports.unfinished())
        outcome, detail = final_outcome(left)
        return CommandResult(outcome=outcome, detail=detail, segments=segments, bytes=size, left=left)

    async def _check_evict_preconditions(self) -> CommandResult | None:
        refused = result_if_unclaimed(self._context.claim)
        if refused is not None:
            return refused
        blocking_reason = self._retention.blocking_reason()
        if blocking_reason is not None:
            return CommandResult(outcome=Outcome.FAILED, detail=blocking_reason)
        if not await self._context.ownership.verify():
            unavailable = CommandResult(outcome=Outcome.UNAVAILABLE, detail=self._context.claim_status.why_not_owned)
            return result_if_unclaimed(self._context.claim) or unavailable
        return None
