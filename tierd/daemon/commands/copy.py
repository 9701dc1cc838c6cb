"""The control socket handler of `tierd copy`."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from tierd.base.text import printable
from tierd.broker.monitoring.unarchived_partitions import unarchived_partitions
from tierd.broker.wal.cutter import WalCutter, WalPaused
from tierd.daemon.commands.context import CommandContext
from tierd.daemon.commands.results import report_progress, respond, to_response
from tierd.daemon.coverage_reporter import CoverageReporter
from tierd.daemon.mirroring import Mirroring
from tierd.daemon.status.archiving_failures import export_failures
from tierd.remote.status.failures import Operation
from tierd.status.summary import TIERER_UNRESPONSIVE
from tierd.tierer import messages as m
from tierd.tiering.model.command_results import CommandOutcome, CommandResult, outcome_of, with_failures
from tierd.web.control_socket import Progress, Request, Response

_GRACE_S = 2.0
_TRANSACTION_WAIT_MS = 2_000
_POLL_MS = 50
_NOT_LOGGED = "the write-ahead log may lack the newest records"


class CopyHandler:
    """Closes segments, waits for a mirror and the uploads, and backs up the metadata. Event loop thread only."""

    def __init__(self, context: CommandContext, mirroring: Mirroring | None) -> None:
        self._context = context
        self._broker = context.broker
        self._mirroring = mirroring

    async def handle(self, request: Request, progress: Progress) -> Response:
        tierer = self._context.require_tierer()
        roll = bool(request.get("roll"))
        await self._broker.file_monitor.check_all()
        if request.get("dry_run"):
            await self._broker.housekeeping.catch_up()
            if roll and self._context.mode.owns_logs:
                self._broker.housekeeping.report_active_segments()
            return await respond(tierer, tierer.call(m.PlanCopy(roll)), lambda: tierer.heartbeat.unresponsive_reason)
        timeout_ms, wait = request.get("timeout_ms"), bool(request.get("wait"))
        upload = partial(self._close_and_upload, roll, progress)
        if wait and self._mirroring is not None:
            work = self._count_uploads(partial(self._mirroring.copy, upload, roll, timeout_ms, progress))
        elif wait and self._context.mode.owns_logs:
            work = self._count_uploads(partial(upload, timeout_ms))
        else:
            await self._close_segments(roll)
            work = self._upload(wait, roll, progress, timeout_ms)
        try:
            # The tierer enforces the timeout. This one ends the command if the tierer hangs.
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000 + _GRACE_S):
                return await respond(tierer, work, lambda: tierer.heartbeat.unresponsive_reason)
        except TimeoutError:
            detail = TIERER_UNRESPONSIVE if self._mirroring is None else "repeat the command with a longer --timeout"
            return await to_response(None, CommandResult(outcome=CommandOutcome.TIMEOUT, detail=detail))

    async def _count_uploads(self, copy: Callable[[], Awaitable[CommandResult]]) -> CommandResult:
        """Run *copy*, and also count the segments that are uploaded while it waits for a fetch, a roll or a cut."""
        tierer = self._context.require_tierer()
        before = await tierer.query(m.GetUploadTotals())
        result = await copy()
        after = await tierer.query(m.GetUploadTotals())
        if before is None or after is None:
            return result
        segments, size_bytes = (new - old for old, new in zip(before, after, strict=True))
        # A restarted tierer counts from zero.
        return replace(result, segments=max(result.segments, segments), bytes=max(result.bytes, size_bytes))

    async def _close_segments(self, roll: bool) -> None:
        if roll and self._context.mode.owns_logs:
            await self._broker.housekeeping.roll()
        await self._broker.housekeeping.catch_up()  # include segments that were closed a moment ago

    async def _upload(self, wait: bool, roll: bool, progress: Progress, timeout_ms: int | None) -> CommandResult:
        if wait and self._broker.wal is not None:
            return await self._complete_copy(self._upload_with_wal(self._broker.wal, roll, progress, timeout_ms))
        work = self._context.require_tierer().run_command(m.Copy(wait, timeout_ms, roll), report_progress(progress))
        return await (self._complete_copy(work) if wait else work)

    async def _close_and_upload(self, roll: bool, progress: Progress, timeout_ms: int | None) -> CommandResult:
        await self._close_segments(roll)
        if roll:
            await self._wait_for_transactions(timeout_ms)
        return await self._upload(True, roll, progress, timeout_ms)

    async def _wait_for_transactions(self, timeout_ms: int | None) -> None:
        """Give the transactions that are open at the roll a moment to end. Busy applications always have some."""
        logs = (partition.log for partition in self._broker.partitions if partition.tiered and not partition.offline)
        ends = [(log, log.log_end) for log in logs if log.last_stable < log.log_end]
        if not ends:
            return
        wait_ms = _TRANSACTION_WAIT_MS if timeout_ms is None else min(timeout_ms // 4, _TRANSACTION_WAIT_MS)
        for _ in range(wait_ms // _POLL_MS):
            if all(log.last_stable >= end for log, end in ends):
                break
            await asyncio.sleep(_POLL_MS / 1000)
        await self._broker.housekeeping.catch_up()

    async def _upload_with_wal(
        self, wal: WalCutter, roll: bool, progress: Progress, timeout_ms: int | None
    ) -> CommandResult:
        """Upload the segments, and then the newer records to the write-ahead log."""
        loop, tierer = asyncio.get_running_loop(), self._context.require_tierer()
        deadline_s = None if timeout_ms is None else loop.time() + timeout_ms / 1000
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline_s):
                await wal.sync()  # Segments with COMMIT markers wait for it. A failure shows again below.
        left_ms = None if deadline_s is None else max(1, round(1000 * (deadline_s - loop.time())))
        result = await tierer.run_command(m.Copy(True, left_ms, roll), report_progress(progress))
        if result.outcome not in (CommandOutcome.DONE, CommandOutcome.PINNED):
            return result
        try:
            async with asyncio.timeout_at(deadline_s):
                error = await wal.catch_up()
        except TimeoutError:
            return replace(result, outcome=CommandOutcome.TIMEOUT, detail=_NOT_LOGGED)
        if error is None:
            return result
        outcome = CommandOutcome.PINNED if isinstance(error, WalPaused) else outcome_of(error)
        return replace(result, outcome=outcome, detail=f"{_NOT_LOGGED}: {printable(str(error))}")

    async def _complete_copy(self, copying: Coroutine[Any, Any, CommandResult]) -> CommandResult:
        """Wait for the tierer's result of `tierd copy`, then complete it with the broker's share of the work.

        If the outcome is DONE or PINNED, back up consumer group offsets and ACLs. Always add the partitions that the
        broker cannot pass to the tierer (offline, or without a topic id) as failures.
        """
        result = await copying
        if result.outcome in (CommandOutcome.DONE, CommandOutcome.PINNED):
            tierer = self._context.require_tierer()
            errors = [await export.step() for export in self._broker.components.exports]
            error = next(filter(None, (*errors, *export_failures(self._broker))), None)
            if error is not None:
                detail = f"consumer group offsets or ACLs are not in the bucket: {printable(str(error))}"
                outcome = outcome_of(error) if isinstance(error, Exception) else CommandOutcome.FAILED
                result = replace(result, outcome=outcome, detail=detail)
            if self._context.mode.accepts_writes:
                await CoverageReporter(self._broker, tierer).write()
            # The backups may have added or resolved failures. Those of partitions explain the outcome, so they stay.
            kept = tuple(failure for failure in result.failures if failure.operation is Operation.ARCHIVE)
            current = (*export_failures(self._broker), *await tierer.call_while_responsive(m.GetFailures()))
            result = with_failures(replace(result, failures=kept), [row for row in current if row not in kept])
        return with_failures(result, list(unarchived_partitions(self._broker.partitions)))
