"""The control socket handler of `tierd cost`."""

from tierd.base.errors import UsageError
from tierd.daemon.commands.context import CommandContext
from tierd.daemon.status.cost import query_cost
from tierd.web.control_socket import Progress, Request, Response


async def report_cost(context: CommandContext, request: Request, progress: Progress) -> Response:
    """Handle `tierd cost`: report bucket usage and its price for the request's `month`, by default the current
    one."""
    if context.tierer is None:
        raise UsageError("tierd runs without a bucket, so there are no costs to report")
    tierer = context.require_tierer() if context.mode.writes_bucket else context.tierer
    return Response(await query_cost(context.broker, tierer, month=request.get("month")))
