"""The control socket handlers of `tierd pause` and `tierd resume`."""

from tierd.broker.monitoring.refused_writes import list_unacknowledged_topics
from tierd.daemon.commands.context import CommandContext
from tierd.tierer import messages as m
from tierd.tiering.core.upload_pause import Pause
from tierd.web.control_socket import Progress, Request, Response


async def pause_uploads(context: CommandContext, request: Request, progress: Progress) -> Response:
    """Handle `tierd pause`, which suspends uploads. The request is {why, since_ms}."""
    pause = Pause(since_ms=int(request["since_ms"]), why=str(request["why"]))
    return await _set_pause(context, pause, request)


async def resume_uploads(context: CommandContext, request: Request, progress: Progress) -> Response:
    return await _set_pause(context, None, request)


async def _set_pause(context: CommandContext, pause: Pause | None, request: Request) -> Response:
    dry_run = bool(request.get("dry_run"))
    reply = await context.call_tierer(m.SetPause(pause, dry_run))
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
