"""The table of all control socket handlers."""

from functools import partial
from pathlib import Path

from tierd.broker.broker import Broker
from tierd.daemon.commands import cost, evict, gaps, heal, keys, pause, retention, status, sweep
from tierd.daemon.commands.context import CommandContext
from tierd.daemon.commands.copy import CopyHandler
from tierd.daemon.commands.refetch import create_refetch_handler
from tierd.daemon.commands.users import UserCommands
from tierd.daemon.commands.why import WhyHandler
from tierd.daemon.erase.command import EraseCommand
from tierd.daemon.mirroring import Mirroring
from tierd.daemon.topics.commands import TopicCommands
from tierd.tierer.client import TiererClient
from tierd.web.control_socket import Handler


def create_handlers(
    broker: Broker,
    tierer: TiererClient | None,
    state_dir: Path,
    erase: EraseCommand,
    mirroring: Mirroring | None = None,
) -> dict[str, Handler]:
    """Return the handlers by the command names of the control protocol. They run on the event loop."""
    context = CommandContext(broker, tierer)
    return {
        "status": partial(status.report_status, context, erase),
        "why": WhyHandler(context).handle,
        "cost": partial(cost.report_cost, context),
        "retention": partial(retention.preview_retention, context),
        "copy": CopyHandler(context, mirroring).handle,
        "evict": partial(evict.evict, context, state_dir),
        "pause": partial(pause.pause_uploads, context),
        "resume": partial(pause.resume_uploads, context),
        "sweep": partial(sweep.sweep, context),
        "look_into": partial(heal.recheck_ranges, context),
        "gaps": partial(gaps.list_gaps, context),
        "accept_gap": partial(gaps.accept_gap, context),
        "vouch": partial(gaps.vouch, context),
        "acknowledge": partial(gaps.acknowledge, context),
        "keys": partial(keys.list_keys, context),
        "rotate keys": partial(keys.rotate_keys, context),
        "erase": erase.handle_request,
        "refetch": create_refetch_handler(mirroring),
        **TopicCommands(broker, tierer).handlers(),
        **UserCommands(broker.components.users, broker.components.audit).handlers(),
    }
