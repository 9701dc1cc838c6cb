"""The control socket's table of handlers, and the handlers that need no module of their own."""

import asyncio
import base64
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

from tierd.base.errors import Exit, TierdError, UsageError, exit_code_for
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import printable
from tierd.broker.broker import Broker
from tierd.broker.common.audit_log import OK, Auditor
from tierd.broker.monitoring.problems import list_unacknowledged_topics, unarchived_partitions
from tierd.broker.network.sasl.scram import Credential, CredentialStore, Mechanism
from tierd.broker.wal.cutter import WalCutter, WalPaused
from tierd.daemon.control import explanations, gaps
from tierd.daemon.control.compaction import compact
from tierd.daemon.control.context import EXIT_CODES, CommandContext, report_progress, respond, to_response
from tierd.daemon.control.explanations import WhyHandler
from tierd.daemon.control_socket import Handler, Progress, Request, Response
from tierd.daemon.erase.command import EraseCommand
from tierd.daemon.mirroring import Mirroring
from tierd.daemon.reporting import CoverageReporter
from tierd.daemon.status.document import collect_status
from tierd.daemon.status.queries import build_fleet_status, export_failures, query_cost
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.daemon.topics.commands import TopicCommands
from tierd.remote.format.failures import Operation
from tierd.status.summary import TIERER_UNRESPONSIVE
from tierd.storage.fs import ballast
from tierd.tiering.context.bucket_usage import Pause
from tierd.tiering.interface.command_results import CommandOutcome, CommandResult, outcome_of, with_failures
from tierd.tiering.sweep.orphans import SweptRow


# --- The table of all control socket handlers.
def create_handlers(
    broker: Broker,
    tierer: TiererClient | None,
    state_dir: Path,
    erase: EraseCommand,
    mirroring: Mirroring | None = None,
) -> dict[str, Handler]:
    """Return the handlers by the command names of the control protocol. They run on the event loop."""
    context = CommandContext(broker, tierer)
    return {
        "status": partial(report_status, context, erase),
        "why": WhyHandler(context).handle,
        "cost": partial(report_cost, context),
        "retention": partial(explanations.preview_retention, context),
        "copy": CopyHandler(context, mirroring).handle,
        "evict": partial(evict, context, state_dir),
        "compact": partial(compact, context),
        "pause": partial(pause_uploads, context),
        "resume": partial(resume_uploads, context),
        "sweep": partial(sweep, context),
        "look_into": partial(recheck_ranges, context),
        "gaps": partial(gaps.list_gaps, context),
        "accept_gap": partial(gaps.accept_gap, context),
        "vouch": partial(gaps.vouch, context),
        "acknowledge": partial(gaps.acknowledge, context),
        "keys": partial(list_keys, context),
        "rotate keys": partial(rotate_keys, context),
        "erase": erase.handle_request,
        "erase-keys": erase.handle_request,
        "refetch": partial(refetch, mirroring),
        "users": partial(list_users, broker.components.users),
        "change users": partial(change_users, broker.components.users, broker.components.audit),
        **TopicCommands(broker, tierer).handlers(),
    }


# --- Audits the control socket commands that change something. `topics`, `users` and `erase` audit their own changes.
_EVENTS = {
    "pause": ("pause", ("why",)),
    "resume": ("resume", ()),
    "copy": ("copy", ("roll",)),
    "evict": ("evict", ()),
    "compact": ("compact", ("topic",)),
    "sweep": ("sweep", ("purge",)),
    "accept_gap": ("accept gap", ("topic", "partition", "name", "start", "stop", "who", "why")),
    "acknowledge": ("acknowledge", ("topic", "who", "why")),
    "vouch": ("vouch", ("topic",)),
    "refetch": ("refetch", ("topic",)),
    "look_into": ("heal", ("topic_id", "partition")),
    "rotate keys": ("rotate keys", ()),
    "reload": ("reload settings", ()),
}
"""For each command, its event and the fields of the request that are recorded."""


def with_auditing(handlers: Mapping[str, Handler], audit: Auditor | None) -> dict[str, Handler]:
    return {
        name: handler if audit is None or name not in _EVENTS else partial(_run_audited, audit, name, handler)
        for name, handler in handlers.items()
    }


async def _run_audited(audit: Auditor, name: str, handler: Handler, request: Request, progress: Progress) -> Response:
    """A command that fails or is interrupted is recorded too, because it may have had a part of its effect."""
    event, fields = _EVENTS[name]
    outcome = "INTERRUPTED"
    try:
        response = await handler(request, progress)
        outcome = OK if response.exit == Exit.DONE else Exit(response.exit).name
        return response
    except TierdError as error:
        outcome = exit_code_for(error).name
        raise
    finally:
        if not request.get("dry_run"):
            audit.control_command(event, {field: request.get(field) for field in fields}, outcome)


# --- The control socket handler of `tierd cost`.
async def report_cost(context: CommandContext, request: Request, progress: Progress) -> Response:
    """Handle `tierd cost`: report bucket usage and its price for the request's `month`, by default the current
    one."""
    if context.tierer is None:
        raise UsageError("tierd runs without a bucket, so there are no costs to report")
    tierer = context.require_tierer() if context.mode.writes_bucket else context.tierer
    return Response(await query_cost(context.broker, tierer, month=request.get("month")))


# --- The control socket handler of `tierd evict`.
async def evict(context: CommandContext, state_dir: Path, request: Request, progress: Progress) -> Response:
    tierer = context.require_tierer()
    if not context.mode.owns_logs:
        raise UsageError("evict does not apply to watch mode: Kafka's own retention deletes its segments")
    await context.broker.file_monitor.check_all()
    if not request.get("dry_run"):
        # Free the ballast if the disk is full, so that the eviction can be recorded.
        await asyncio.get_running_loop().run_in_executor(None, ballast.maintain_ballast, state_dir)
    work = tierer.run_command(m.evict(dry=bool(request.get("dry_run"))), report_progress(progress))
    return await respond(tierer, work, lambda: tierer.problem)


# --- The control socket handler of `tierd verify --heal`.
async def recheck_ranges(context: CommandContext, request: Request, progress: Progress) -> Response:
    """Make the tierer recheck the offset ranges that `verify --heal` reports, and respond with the segment count.

    The request is {topic_id, partition, ranges: [[start, stop]]}. Without ranges, it concerns the topic's file.
    """
    partition_id = PartitionId(Uuid.parse(str(request["topic_id"])), int(request["partition"]))
    ranges = [(int(start), int(stop)) for start, stop in request["ranges"]]
    if not ranges:
        await context.call_tierer(m.repair_topic_file(partition_id.topic_id))
    segments = 0
    for start, stop in ranges:
        segments += await context.call_tierer(m.recheck_range(partition_id, start, stop))
    return Response({"segments": segments})


# --- The control socket handlers of `tierd keys`.
async def list_keys(context: CommandContext, request: Request, progress: Progress) -> Response:
    rows = [
        {"id": key.key_id, "active": key.active, "file": key.file, "segments": key.segments, "bytes": key.bytes}
        | {"complete": key.complete, "wal_objects": key.wal_objects}
        for key in await context.require_tierer().call(m.list_keys())
    ]
    return Response(rows)


async def rotate_keys(context: CommandContext, request: Request, progress: Progress) -> Response:
    tierer = context.require_tierer()
    work = tierer.run_command(m.rotate_keys(dry=bool(request.get("dry_run"))), report_progress(progress))
    return await respond(tierer, work, lambda: tierer.heartbeat.unresponsive_reason)


# --- The control socket handlers of `tierd pause` and `tierd resume`.
async def pause_uploads(context: CommandContext, request: Request, progress: Progress) -> Response:
    """Handle `tierd pause`, which suspends uploads. The request is {why, since_ms}."""
    pause = Pause(since_ms=int(request["since_ms"]), why=str(request["why"]))
    return await _set_pause(context, pause, request)


async def resume_uploads(context: CommandContext, request: Request, progress: Progress) -> Response:
    return await _set_pause(context, None, request)


async def _set_pause(context: CommandContext, pause: Pause | None, request: Request) -> Response:
    dry_run = bool(request.get("dry_run"))
    reply = await context.call_tierer(m.set_pause(pause, dry=dry_run))
    current = reply.before if dry_run else reply.after
    affected = list_unacknowledged_topics(context.broker.components.bucket_commits, is_paused=True)
    return Response(
        {
            "paused": current is not None,
            "since_ms": None if current is None else current.since_ms,
            "why": None if current is None else current.why,
            "changed": reply.before != reply.after,
            "segments": reply.segments,
            "bytes": reply.bytes,
            "under_way": reply.in_progress,
            "bucket_topics": [problem.topic for problem in affected],
        }
    )


# --- The control socket handler of `tierd refetch`.
async def refetch(mirror: Mirroring | None, request: Request, progress: Progress) -> Response:
    if mirror is None:
        raise UsageError("only mirror mode fetches topics, and this daemon runs in another mode")
    return Response(await mirror.refetch(str(request["topic"]), dry_run=bool(request.get("dry_run"))))


# --- The control socket handler of `tierd status`.
async def report_status(context: CommandContext, erase: EraseCommand, request: Request, progress: Progress) -> Response:
    fleet = build_fleet_status(
        context.tierer, context.broker.partitions.clock, has_own_report=context.mode.follows_cluster
    )
    return Response(await collect_status(context.broker, context.tierer, erase.list_warnings(), fleet))


# --- The control socket handler of `tierd sweep`.
async def sweep(context: CommandContext, request: Request, progress: Progress) -> Response:
    dry_run, purge = bool(request.get("dry_run")), bool(request.get("purge"))
    tierer = context.require_tierer()
    result = await tierer.run_while_responsive(m.sweep_bucket(dry=dry_run, purge=purge), report_progress(progress))
    return Response(
        {
            "outcome": str(result.outcome),
            "detail": result.detail,
            "found": result.found,
            "deleted": result.gone,
            "bytes": result.bytes,
            "unexplained": result.unexplained,
            "leftovers": [_leftover_row(row) for row in result.rows],
            "versions": result.versions,
            "version_bytes": result.version_bytes,
            "kept_version_bytes": result.kept_version_bytes,
            "damage": [asdict(item) for item in result.damage],
            "delete_refused": [asdict(refusal) for refusal in result.refused],
            "not_checked": list(result.not_checked),
        },
        EXIT_CODES[result.outcome],
    )


def _leftover_row(row: SweptRow) -> dict[str, object]:
    fields = {"kind": row.kind, "keys": list(row.keys), "bytes": row.bytes, "why": row.why}
    return {**fields, "deleted": row.gone, "refused": row.refused, "until_ms": row.until_ms}


# --- Control socket handlers for `tierd users`.
async def list_users(users: CredentialStore, request: Request, progress: Progress) -> Response:
    credentials = sorted((await users.all()).items())
    return Response([[user, int(mechanism), stored.iterations] for (user, mechanism), stored in credentials])


async def change_users(users: CredentialStore, audit: Auditor | None, request: Request, progress: Progress) -> Response:
    updated = {
        (user, Mechanism(mechanism)): Credential(
            base64.b64decode(salt), iterations, base64.b64decode(stored), base64.b64decode(server)
        )
        for user, mechanism, iterations, salt, stored, server in request["kept"]
    }
    removed = [(user, Mechanism(mechanism)) for user, mechanism in request["dropped"]]

    async def change_and_audit(audit: Auditor) -> None:
        await users.change(updated, removed)
        for user in sorted({user for user, _ in [*updated, *removed]}):
            audit.control_command("alter user", {"user": user})

    await (users.change(updated, removed) if audit is None else audit.run_shielded(change_and_audit(audit)))
    return Response(None)


# --- The control socket handler of `tierd copy`.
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
            return await respond(
                tierer, tierer.call(m.plan_copy(roll=roll)), lambda: tierer.heartbeat.unresponsive_reason
            )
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
        before = await tierer.query(m.get_upload_totals())
        result = await copy()
        after = await tierer.query(m.get_upload_totals())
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
        work = self._context.require_tierer().run_command(
            m.copy(wait=wait, timeout_ms=timeout_ms, roll=roll), report_progress(progress)
        )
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
        result = await tierer.run_command(m.copy(wait=True, timeout_ms=left_ms, roll=roll), report_progress(progress))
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
            current = (*export_failures(self._broker), *await tierer.call_while_responsive(m.get_failures()))
            result = with_failures(replace(result, failures=kept), [row for row in current if row not in kept])
        return with_failures(result, list(unarchived_partitions(self._broker.partitions)))
