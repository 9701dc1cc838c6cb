"""The fleet in the status of a watch mode daemon."""

import asyncio
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, Mock

from kit.fakes.clock import FakeClock
from tierd.base.errors import RemoteUnavailable
from tierd.daemon.status.queries import build_fleet_status
from tierd.daemon.tierer.messages import Fleet
from tierd.remote.format.node_reports import NodeReport

CLOCK = FakeClock()
OWN = NodeReport(
    node=1, host="h", tierd="0.1.0", written_ms=CLOCK.now_ms(), partitions=1, waiting_segments=0, waiting_bytes=0,
    oldest_waiting_ms=None, only_here_bytes=0, recovery_points=(),
)  # fmt: skip


def fleet_status(stored: Fleet | Exception) -> dict[str, Any]:
    tierer = Mock(call=AsyncMock(side_effect=[Fleet((OWN,), {"t-0": 1}), stored]))
    tierer.heartbeat.health.outage = None
    return asyncio.run(build_fleet_status(tierer, CLOCK, has_own_report=True))


def test_own_line_is_current_whatever_the_bucket_has() -> None:
    status = fleet_status(Fleet((replace(OWN, written_ms=0), replace(OWN, node=2)), {"t-0": 2, "t-1": 2}, {3: "bad"}))
    assert [(row["node"], row["stale"], row["owns"]) for row in status["fleet"]] == [
        (1, False, ["t-0"]),
        (2, False, ["t-1"]),
    ]
    assert status["unreadable_nodes"] == [{"node": 3, "error": "bad"}]


def test_own_line_remains_while_the_bucket_is_unreachable() -> None:
    status = fleet_status(RemoteUnavailable("down"))
    assert ([row["node"] for row in status["fleet"]], status["fleet_error"]) == ([1], "down")
