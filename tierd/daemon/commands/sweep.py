"""The control socket handler of `tierd sweep`."""

from dataclasses import asdict

from tierd.daemon.commands.context import CommandContext
from tierd.daemon.commands.results import EXIT_CODES, report_progress
from tierd.tierer import messages as m
from tierd.tierer.waiting import abort_on_error
from tierd.tiering.sweep.sweep_result import SweptRow
from tierd.web.control_socket import Progress, Request, Response


async def sweep(context: CommandContext, request: Request, progress: Progress) -> Response:
    dry_run, purge = bool(request.get("dry_run")), bool(request.get("purge"))
    tierer = context.require_tierer()
    work = tierer.run_command(m.SweepBucket(dry_run, purge), report_progress(progress))
    result = await abort_on_error(work, lambda: tierer.heartbeat.unresponsive_reason)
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
