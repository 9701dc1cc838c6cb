"""What the control socket handlers share."""

from collections.abc import Callable, Coroutine
from dataclasses import asdict, dataclass
from typing import Any

from tierd.base.errors import Exit, RemoteUnavailable, UsageError
from tierd.broker.broker import Broker
from tierd.config.modes import Mode, mode_of
from tierd.daemon.control_socket import Progress, Response
from tierd.daemon.status.queries import query_outage
from tierd.daemon.tierer.client import TiererClient, WaitAborted, abort_on_error
from tierd.ipc.rpc import Request as TiererRequest
from tierd.status.problems import build_failure_row, describe_detail
from tierd.tiering.interface.command_results import CommandOutcome, CommandResult, ProgressCallback


@dataclass(frozen=True, slots=True)
class CommandContext:
    """The broker and the tierer of a running daemon. Event loop thread only."""

    broker: Broker
    tierer: TiererClient | None

    @property
    def mode(self) -> Mode:
        return mode_of(self.broker.settings)

    def require_tierer(self) -> TiererClient:
        """Return the tierer that writes to the bucket, or raise the error with which the command fails."""
        if self.tierer is None:
            raise UsageError("tierd runs without a bucket; start it with --remote URL")
        if not self.mode.writes_bucket:
            raise UsageError("this command does not apply to archive mode, which only reads the bucket")
        if not self.tierer.ready:
            raise RemoteUnavailable("the tierer is restarting; try again")
        return self.tierer

    async def call_tierer[Reply](self, request: TiererRequest[Reply]) -> Reply:
        return await self.require_tierer().call_while_responsive(request)


# --- Converts the progress and the result of a long tierer command to control socket messages.
EXIT_CODES = {
    CommandOutcome.DONE: Exit.DONE,
    CommandOutcome.PINNED: Exit.PINNED,
    CommandOutcome.UNAVAILABLE: Exit.BUCKET_SILENT,
    CommandOutcome.LOST: Exit.BUCKET_SILENT,
    CommandOutcome.TIMEOUT: Exit.FAILED,
    CommandOutcome.FAILED: Exit.FAILED,
}


async def respond(
    tierer: TiererClient, work: Coroutine[Any, Any, CommandResult], get_error: Callable[[], str | None]
) -> Response:
    """Respond with the result of *work*, or with UNAVAILABLE as soon as *get_error* returns a message."""
    try:
        result = await abort_on_error(work, get_error)
    except WaitAborted as error:
        result = CommandResult(outcome=CommandOutcome.UNAVAILABLE, detail=str(error))
        if tierer.heartbeat.unresponsive_reason is not None:
            return await to_response(None, result)  # its last report of an outage is out of date
    return await to_response(tierer, result)


def report_progress(progress: Progress) -> ProgressCallback:
    return lambda update: progress(asdict(update) | {"detail": ""})


async def to_response(tierer: TiererClient | None, result: CommandResult) -> Response:
    outage = await query_outage(tierer)
    left = [
        {
            "topic": row.topic,
            "partition": row.part.partition,
            "copied_to": row.copied_to,
            "reason": row.waiting.reason,
            "detail": describe_detail(row.waiting, outage),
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
        "detail": describe_detail(result, outage),
        "segments": result.segments,
        "bytes": result.bytes,
    }
    failures = [build_failure_row(failure, outage) for failure in result.failures]
    document = {"left": left, "planned": planned, "failures": failures, "outage": outage and str(outage)}
    return Response({**totals, **document}, EXIT_CODES[result.outcome])
