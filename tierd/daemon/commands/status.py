"""The control socket handler of `tierd status`."""

from tierd.daemon.commands.context import CommandContext
from tierd.daemon.erase.command import EraseCommand
from tierd.daemon.status.document import collect_status
from tierd.daemon.status.fleet import build_fleet_status
from tierd.web.control_socket import Progress, Request, Response


async def report_status(context: CommandContext, erase: EraseCommand, request: Request, progress: Progress) -> Response:
    fleet = build_fleet_status(
        context.tierer, context.broker.partitions.clock, has_own_report=context.mode.follows_cluster
    )
    return Response(await collect_status(context.broker, context.tierer, erase.list_warnings(), fleet))
