"""Converts the progress and the result of a long tierer command to control socket messages."""

from collections.abc import Callable, Coroutine
from dataclasses import asdict
from typing import Any

from tierd.base.exit_codes import Exit
from tierd.daemon.status.archiving_failures import add_outage
from tierd.tierer.client import TiererClient
from tierd.tierer.waiting import WaitAborted, abort_on_error
from tierd.tiering.model.command_results import CommandResult, Outcome, ProgressCallback
from tierd.web.control_socket import Progress, Response

EXIT_CODES = {
    Outcome.DONE: Exit.DONE,
    Outcome.PINNED: Exit.PINNED,
    Outcome.UNAVAILABLE: Exit.BUCKET_SILENT,
    Outcome.LOST: Exit.BUCKET_SILENT,
    Outcome.TIMEOUT: Exit.FAILED,
    Outcome.FAILED: Exit.FAILED,
}


async def respond(
    tierer: TiererClient, work: Coroutine[Any, Any, CommandResult], get_error: Callable[[], str | None]
) -> Response:
    """Respond with the result of *work*, or with UNAVAILABLE as soon as *get_error* returns a message."""
    try:
        result = await abort_on_error(work, get_error)
    except WaitAborted as error:
        result = CommandResult(outcome=Outcome.UNAVAILABLE, detail=str(error))
    return await to_response(tierer, result)


def report_progress(progress: Progress) -> ProgressCallback:
    return lambda update: progress(asdict(update) | {"detail": ""})


async def to_response(tierer: TiererClient | None, result: CommandResult) -> Response:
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
