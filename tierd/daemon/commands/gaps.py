"""The control socket handlers of `tierd gaps`."""

from dataclasses import asdict

from tierd.daemon.commands.context import CommandContext
from tierd.tierer import messages as m
from tierd.tiering.repair.gap_manager import GapRow
from tierd.web.control_socket import Progress, Request, Response


async def list_gaps(context: CommandContext, request: Request, progress: Progress) -> Response:
    return _gap_rows(await context.call_tierer(m.GetGaps()))


async def accept_gap(context: CommandContext, request: Request, progress: Progress) -> Response:
    names = ("topic", "partition", "start", "stop", "who", "why")
    fields = {name: request[name] for name in names}
    return _gap_rows(await context.call_tierer(m.AcceptGap(**fields, dry=bool(request.get("dry_run")))))


def _gap_rows(gaps: tuple[GapRow, ...]) -> Response:
    return Response([asdict(row) for row in gaps])
