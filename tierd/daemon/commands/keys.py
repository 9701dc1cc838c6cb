"""The control socket handlers of `tierd keys`."""

from tierd.daemon.commands.context import CommandContext
from tierd.daemon.commands.results import report_progress, respond
from tierd.tierer import messages as m
from tierd.web.control_socket import Progress, Request, Response


async def list_keys(context: CommandContext, request: Request, progress: Progress) -> Response:
    rows = [
        {"id": key.key_id, "active": key.active, "file": key.file, "segments": key.segments, "bytes": key.bytes}
        | {"complete": key.complete, "wal_objects": key.wal_objects}
        for key in await context.require_tierer().call(m.ListKeys())
    ]
    return Response(rows)


async def rotate_keys(context: CommandContext, request: Request, progress: Progress) -> Response:
    tierer = context.require_tierer()
    work = tierer.run_command(m.RotateKeys(dry=bool(request.get("dry_run"))), report_progress(progress))
    return await respond(tierer, work, lambda: tierer.heartbeat.unresponsive_reason)
