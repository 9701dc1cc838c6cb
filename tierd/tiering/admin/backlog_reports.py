"""Builds the parts of a result that `tierd copy` and `tierd evict` share. Event loop thread only."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from tierd.base.offset_ranges import subtract
from tierd.remote.status.views import Waiting, WaitReason
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.model.command_results import (
    CommandOutcome,
    CommandResult,
    PlannedRow,
    UnfinishedPartition,
    final_outcome,
)
from tierd.tiering.upload.scheduler import UploadScheduler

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

        With *roll*, leave out the waits for compaction, which `copy --roll` would end.
        """
        rows = []
        for part, view in self._context.views.items():
            waiting = self._scheduler.waiting(part)
            if roll and waiting is not None and waiting.reason in (WaitReason.UNCLEANED, WaitReason.CLEANING):
                waiting = self._scheduler.plan(part, roll=True).waiting
            if waiting is None or not self._leaves_work(view, waiting):
                waiting = self.find_local_loss(view)
            if waiting is not None:
                rows.append(self.unfinished_row(view, waiting))
        return rows

    def _leaves_work(self, view: PartitionView, waiting: Waiting) -> bool:
        if waiting.reason in (WaitReason.ACTIVE, WaitReason.UNTIERED):
            return False
        return waiting.reason in (WaitReason.LOST, WaitReason.PURGE_CHECK) or bool(self._scheduler.uncopied(view.id))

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
