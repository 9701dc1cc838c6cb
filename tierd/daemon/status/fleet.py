"""Collects the status of all watch mode instances of a cluster, from the reports that they write to the bucket."""

import asyncio
from collections.abc import Awaitable, Callable

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.remote.status.failures import is_unavailability
from tierd.status.document import TIERER_WAIT_S, FleetStatus
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.tiering.admin.fleet import build_fleet_rows, build_unreadable_rows

_NO_RESPONSE = f"no response within {TIERER_WAIT_S:.0f} s"


async def build_fleet_status(
    tierer: TiererClient | None,
    clock: Clock,
    *,
    has_own_report: bool,
    read_stored: Callable[[], Awaitable[m.Fleet]] | None = None,
) -> FleetStatus:
    """Return the keys `fleet`, `unreadable_nodes` and `fleet_error`. Own mode has no fleet.

    *read_stored* replaces the query for the reports in the bucket.
    """
    stored, own, error = m.Fleet((), {}), m.Fleet((), {}), None
    if tierer is not None and tierer.polls_bucket and tierer.ready:
        try:
            async with asyncio.timeout(TIERER_WAIT_S):
                if has_own_report:
                    own = await tierer.call(m.GetOwnReport())
                stored = await (read_stored() if read_stored else tierer.call(m.GetFleet()))
        except (TierdError, TimeoutError) as failure:
            outage = tierer.heartbeat.health.outage
            awaits_bucket = isinstance(failure, TimeoutError) or is_unavailability(failure)
            error = str(outage) if outage is not None and awaits_bucket else str(failure) or _NO_RESPONSE
    reports = {report.node: report for report in (*stored.nodes, *own.nodes)}
    owned: dict[object, list[str]] = {}
    for name, node in sorted((stored.owners | own.owners).items()):
        owned.setdefault(node, []).append(name)
    rows = build_fleet_rows(list(reports.values()), clock.now_ms())
    return {
        "fleet": [row | {"owns": owned.get(row["node"], [])} for row in rows],
        "unreadable_nodes": build_unreadable_rows({n: e for n, e in stored.unreadable.items() if n not in reports}),
        "fleet_error": error,
    }
