"""Audits the control socket commands that change something. `topics`, `users` and `erase` audit their own changes."""

from collections.abc import Mapping
from functools import partial

from tierd.base.errors import TierdError
from tierd.base.exit_codes import Exit, exit_code_for
from tierd.broker.common.audit_log import OK, Auditor
from tierd.web.control_socket import Handler, Progress, Request, Response

_EVENTS = {
    "pause": ("pause", ("why",)),
    "resume": ("resume", ()),
    "copy": ("copy", ("roll",)),
    "evict": ("evict", ()),
    "sweep": ("sweep", ("purge",)),
    "accept_gap": ("accept gap", ("topic", "partition", "name", "start", "stop", "who", "why")),
    "acknowledge": ("acknowledge", ("topic", "who", "why")),
    "vouch": ("vouch", ("topic",)),
    "refetch": ("refetch", ("topic",)),
    "look_into": ("heal", ("topic_id", "partition")),
    "rotate keys": ("rotate keys", ()),
    "reload": ("reload settings", ()),
}
"""For each command, its event and the fields of the request that are recorded."""


def with_auditing(handlers: Mapping[str, Handler], audit: Auditor | None) -> dict[str, Handler]:
    return {
        name: handler if audit is None or name not in _EVENTS else partial(_run_audited, audit, name, handler)
        for name, handler in handlers.items()
    }


async def _run_audited(audit: Auditor, name: str, handler: Handler, request: Request, progress: Progress) -> Response:
    """A command that fails or is interrupted is recorded too, because it may have had a part of its effect."""
    event, fields = _EVENTS[name]
    outcome = "INTERRUPTED"
    try:
        response = await handler(request, progress)
        outcome = OK if response.exit == Exit.DONE else Exit(response.exit).name
        return response
    except TierdError as error:
        outcome = exit_code_for(error).name
        raise
    finally:
        if not request.get("dry_run"):
            audit.control_command(event, {field: request.get(field) for field in fields}, outcome)
