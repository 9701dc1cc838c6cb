"""The control socket handler of `tierd evict`."""

import asyncio
from pathlib import Path

from tierd.base.errors import UsageError
from tierd.daemon.commands.context import CommandContext
from tierd.daemon.commands.results import report_progress, respond
from tierd.storage.fs import ballast
from tierd.tierer import messages as m
from tierd.web.control_socket import Progress, Request, Response


async def evict(context: CommandContext, state_dir: Path, request: Request, progress: Progress) -> Response:
    tierer = context.require_tierer()
    if not context.mode.owns_logs:
        raise UsageError("evict does not apply to watch mode: Kafka's own retention deletes its segments")
    await context.broker.file_monitor.check_all()
    if not request.get("dry_run"):
        # Free the ballast if the disk is full, so that the eviction can be recorded.
        await asyncio.get_running_loop().run_in_executor(None, ballast.maintain_ballast, state_dir)
    work = tierer.run_command(m.Evict(dry=bool(request.get("dry_run"))), report_progress(progress))
    return await respond(tierer, work, lambda: tierer.problem)
