"""Converts the progress and the result of a long tierer command to control socket messages."""

from collections.abc import Callable, Coroutine
from dataclasses import asdict
from typing import Any

from tierd.base.exit_codes import Exit
from tierd.daemon.status.archiving_failures import query_outage
from tierd.status.outage import build_failure_row, describe_detail
from tierd.tierer.client import TiererClient
from tierd.tierer.waiting import WaitAborted, abort_on_error
from tierd.tiering.model.command_results import CommandOutcome, CommandResult, ProgressCallback
from tierd.web.control_socket import Progress, Response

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
