"""Runs `tierd evict`, which deletes the local copies of uploaded segments, and its dry run. Event loop thread only."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.base.text import printable
from tierd.remote.status.failures import BUCKET_ERRORS
from tierd.remote.status.views import Waiting, WaitReason
from tierd.tiering.admin.backlog_reports import BacklogReports, planned_row
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.fan_out import FanOut
from tierd.tiering.model.command_results import (
    CommandOutcome,
    CommandProgress,
    CommandResult,
    PlannedRow,
    ProgressCallback,
    UnfinishedPartition,
    final_outcome,
    outcome_of,
    result_if_unclaimed,
)
from tierd.tiering.repair.listings import Listing, ListingPass
from tierd.tiering.retention.manager import RetentionManager
from tierd.tiering.upload.scheduler import UploadScheduler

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
        refused = await self._check_evict_preconditions()
        if refused is not None:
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
        refused = result_if_unclaimed(self._context.claim)
        if refused is not None:
            return refused
        if not await self._context.ownership.verify():
            unavailable = CommandResult(
                outcome=CommandOutcome.UNAVAILABLE, detail=self._context.claim_status.why_not_owned
            )
            return result_if_unclaimed(self._context.claim) or unavailable
        return None
