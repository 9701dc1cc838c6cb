"""Control socket handlers for `status`, `copy`, `evict` and `keys`, and the table of all handlers."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.broker.broker import Broker
from tierd.broker.monitoring.unarchived_partitions import unarchived_partitions
from tierd.config._modes import mode_of
from tierd.daemon.archiving_failures import add_outage, all_failures, export_failures
from tierd.daemon.commands.fleet_status import build_fleet_status
from tierd.daemon.commands.refetch import create_refetch_handler
from tierd.daemon.commands.sweep_gaps_pause import EXIT_CODES, BucketCommands, WaitAborted, abort_on_error
from tierd.daemon.commands.users import UserCommands
from tierd.daemon.commands.why_cost_retention import QueryCommands
from tierd.daemon.coverage_reporter import CoverageReporter
from tierd.daemon.erase.command import EraseCommand
from tierd.daemon.mirroring import Mirroring
from tierd.daemon.status_document import collect_status
from tierd.daemon.topics.commands import TopicCommands
from tierd.remote.status.failures import printable
from tierd.status.summary import TIERER_UNRESPONSIVE
from tierd.storage.fs import ballast
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.tiering.model.command_results import CommandResult, Outcome, ProgressCallback, outcome_of, with_failures
from tierd.web.control_socket import Handler, Progress, Request, Response

_GRACE_S = 2.0


class ControlCommands:
    """The daemon's command handlers: implements `status`, `copy`, `evict` and `keys`, and builds the table of all
    control socket handlers. Event loop thread only."""

    def __init__(
        self,
        broker: Broker,
        tierer: TiererClient | None,
        state_dir: Path,
        erase: EraseCommand,
        mirroring: Mirroring | None = None,
    ) -> None:
        self._broker = broker
        self._mode = mode_of(broker.settings)
        self._tierer = tierer
        self._state_dir = state_dir
        self._erase = erase
        self._mirroring = mirroring

    def handlers(self) -> dict[str, Handler]:
        table: dict[str, Handler] = {"status": self._status, "copy": self._copy, "evict": self._evict}
        table |= {"keys": self._keys, "rotate keys": self._rotate, "erase": self._erase.handle_request}
        table["refetch"] = create_refetch_handler(None if self._mirroring is None else self._mirroring.fetcher)
        table |= TopicCommands(self._broker, self._tierer).handlers()
        users = UserCommands(self._broker.components.users, self._broker.components.audit)
        queries = QueryCommands(self._broker, self._tierer, self._require_tierer)
        return {**table, **queries.handlers(), **users.handlers(), **BucketCommands(self._require_tierer).handlers()}

    async def _status(self, request: Request, progress: Progress) -> Response:
        fleet = build_fleet_status(
            self._tierer, self._broker.partitions.clock, has_own_report=self._mode.follows_cluster
        )
        return Response(await collect_status(self._broker, self._tierer, self._erase.list_warnings(), fleet))

    async def _copy(self, request: Request, progress: Progress) -> Response:
        tierer = self._require_tierer()
        roll = bool(request.get("roll"))
        if request.get("dry_run"):
            await self._broker.housekeeping.catch_up()
            if roll and self._mode.owns_logs:
                self._broker.housekeeping.report_active_segments()
            return await _respond(tierer, tierer.call(m.PlanCopy(roll)), lambda: tierer.heartbeat.unresponsive_reason)
        timeout_ms, wait = request.get("timeout_ms"), bool(request.get("wait"))
        if wait and self._mirroring is not None:
            upload = partial(self._upload_mirrored, roll, progress)
            work = self._mirroring.copy(upload, roll, timeout_ms, progress)
        else:
            await self._close_segments(roll)
            work = self._upload(wait, roll, progress, timeout_ms)
        try:
            # The tierer enforces the timeout. This one ends the command if the tierer hangs.
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000 + _GRACE_S):
                return await _respond(tierer, work, lambda: tierer.heartbeat.unresponsive_reason)
        except TimeoutError:
            detail = TIERER_UNRESPONSIVE if self._mirroring is None else "repeat the command with a longer --timeout"
            return await _to_response(None, CommandResult(outcome=Outcome.TIMEOUT, detail=detail))

    async def _close_segments(self, roll: bool) -> None:
        if roll and self._mode.owns_logs:
            await self._broker.housekeeping.roll()
        await self._broker.housekeeping.catch_up()  # include segments that were closed a moment ago

    async def _upload(self, wait: bool, roll: bool, progress: Progress, timeout_ms: int | None) -> CommandResult:
        work = self._require_tierer().run_command(m.Copy(wait, timeout_ms, roll), _reporter(progress))
        return await (self._complete_copy(work) if wait else work)

    async def _upload_mirrored(self, roll: bool, progress: Progress, timeout_ms: int | None) -> CommandResult:
        await self._close_segments(roll)
        return await self._upload(True, roll, progress, timeout_ms)

    async def _complete_copy(self, copying: Coroutine[Any, Any, CommandResult]) -> CommandResult:
        """Wait for the tierer's result of `tierd copy`, then complete it with the broker's share of the work.

        If the outcome is DONE or PINNED, back up consumer group offsets and ACLs. Always add the partitions that the
        broker cannot pass to the tierer (offline, or without a topic id) as failures.
        """
        result = await copying
        if result.outcome in (Outcome.DONE, Outcome.PINNED):
            errors = [await export.step() for export in self._broker.components.exports]
            error = next(filter(None, (*errors, *export_failures(self._broker))), None)
            if error is not None:
                detail = f"consumer group offsets or ACLs are not in the bucket: {printable(str(error))}"
                outcome = outcome_of(error) if isinstance(error, Exception) else Outcome.FAILED
                result = replace(result, outcome=outcome, detail=detail)
            if self._mode.accepts_writes:
                await CoverageReporter(self._broker, self._require_tierer()).write()
            failures, _ = await all_failures(self._broker, self._tierer)
            return with_failures(replace(result, failures=()), failures)
        return with_failures(result, list(unarchived_partitions(self._broker.partitions)))

    async def _evict(self, request: Request, progress: Progress) -> Response:
        tierer = self._require_tierer()
        if not self._mode.owns_logs:
            raise UsageError("evict does not apply to watch mode: Kafka's own retention deletes its segments")
        if not request.get("dry_run"):
            # Free the ballast if the disk is full, so that the eviction can be recorded.
            await asyncio.get_running_loop().run_in_executor(None, ballast.maintain_ballast, self._state_dir)
        work = tierer.run_command(m.Evict(dry=bool(request.get("dry_run"))), _reporter(progress))
        return await _respond(tierer, work, lambda: tierer.problem)

    async def _keys(self, request: Request, progress: Progress) -> Response:
        rows = [
            {"id": key.key_id, "active": key.active, "file": key.file, "segments": key.segments, "bytes": key.bytes}
            | {"complete": key.complete}
            for key in await self._require_tierer().call(m.ListKeys())
        ]
        return Response(rows)

    async def _rotate(self, request: Request, progress: Progress) -> Response:
        tierer = self._require_tierer()
        work = tierer.run_command(m.RotateKeys(dry=bool(request.get("dry_run"))), _reporter(progress))
        return await _respond(tierer, work, lambda: tierer.heartbeat.unresponsive_reason)

    def _require_tierer(self) -> TiererClient:
        if self._tierer is None:
            raise UsageError("tierd runs without a bucket; start it with --remote URL")
        if not self._mode.writes_bucket:
            raise UsageError("this command does not apply to archive mode, which only reads the bucket")
        if not self._tierer.ready:
            raise RemoteUnavailable("the tierer is restarting; try again")
        return self._tierer


async def _respond(
    tierer: TiererClient, work: Coroutine[Any, Any, CommandResult], get_error: Callable[[], str | None]
) -> Response:
    """Respond with the result of *work*, or with UNAVAILABLE as soon as *get_error* returns a message."""
    try:
        result = await abort_on_error(work, get_error)
    except WaitAborted as error:
        result = CommandResult(outcome=Outcome.UNAVAILABLE, detail=str(error))
    return await _to_response(tierer, result)


def _reporter(progress: Progress) -> ProgressCallback:
    return lambda update: progress(asdict(update) | {"detail": ""})


async def _to_response(tierer: TiererClient | None, result: CommandResult) -> Response:
    left = [
        {
            "topic": row.topic,
            "partition": row.part.partition,
            "copied_to": row.copied_to,
            "reason": row.waiting.reason,
            "detail": row.waiting.detail,
        }
        for row in result.left
    ]
    planned = [
        {
            "topic": row.topic,
            "partition": row.part.partition,
            "start": row.start,
            "stop": row.stop,
            "segments": row.segments,
            "bytes": row.bytes,
        }
        for row in result.planned
    ]
    totals = {
        "outcome": str(result.outcome),
        "detail": result.detail,
        "segments": result.segments,
        "bytes": result.bytes,
    }
    failures = [failure.row() for failure in result.failures]
    document = await add_outage(
        tierer, {"left": left, "planned": planned, "failures": failures}, (totals, *left, *failures)
    )
    return Response({**totals, **document}, EXIT_CODES[result.outcome])
