"""Collects what the status page shows, without holding up the broker's clients. Event loop thread only."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tierd.base.errors import TierdError
from tierd.broker.broker import Broker
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.monitoring.problems import PARTITIONS_PER_TURN
from tierd.config.modes import mode_of
from tierd.daemon.status.cost import query_cost
from tierd.daemon.status.document import collect_status
from tierd.daemon.status.fleet import build_fleet_status
from tierd.daemon.status.recovery_point import POLLED_MAX_AGE_MS
from tierd.status.document import TIERER_WAIT_S
from tierd.status.summary import Summary
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.watch.model.excluded_topics import ExcludedTopic, summarize_exclusions
from tierd.web.page.view import Snapshot
from tierd.web.shared_result import SharedResult

_SNAPSHOT_MAX_AGE_MS = 5_000
_SLOW_QUERY_MAX_AGE_MS = 60_000
"""For the cost, which scans the catalog, and for the node reports, which are read from the bucket."""


class SnapshotSource:
    """Takes snapshots for the status page. All requests share one, and nothing runs while there are none."""

    def __init__(self, broker: Broker, tierer: TiererClient | None, list_warnings: Callable[[], Sequence[str]]) -> None:
        self._broker = broker
        self._tierer = tierer
        self._list_warnings = list_warnings
        self._clock = clock = broker.partitions.clock
        self._cost = SharedResult(self._query_cost, clock, _SLOW_QUERY_MAX_AGE_MS)
        self._stored_fleet = SharedResult(self._query_stored_fleet, clock, _SLOW_QUERY_MAX_AGE_MS)
        self.get = SharedResult(self._take_snapshot, clock, _SNAPSHOT_MAX_AGE_MS).get

    async def _take_snapshot(self) -> Snapshot:
        fleet = build_fleet_status(
            self._tierer,
            self._clock,
            has_own_report=mode_of(self._broker.settings).follows_cluster,
            read_stored=self._stored_fleet.get,
        )
        status = collect_status(
            self._broker, self._tierer, self._list_warnings(), fleet, recovery_max_age_ms=POLLED_MAX_AGE_MS
        )
        document, cost = await asyncio.gather(status, self._cost.get())
        summary = Summary(document)
        for _ in summary.fill():
            await asyncio.sleep(0)
        rows = iter_yielding(document["excluded_topics"] or (), PARTITIONS_PER_TURN)
        excluded = [ExcludedTopic(**row) async for row in rows if row["reason"] != "internal"]
        exclusions = list(summarize_exclusions(excluded))
        return Snapshot(summary=summary, taken_ms=self._clock.now_ms(), cost=cost, exclusions=exclusions)

    async def _query_cost(self) -> Mapping[str, Any] | None:
        if self._tierer is None or not self._tierer.ready:
            return None
        try:
            async with asyncio.timeout(TIERER_WAIT_S):
                return await query_cost(self._broker, self._tierer, month=None, by_topic=False)
        except TierdError, TimeoutError:
            return None

    async def _query_stored_fleet(self) -> m.Fleet:
        assert self._tierer is not None
        async with asyncio.timeout(TIERER_WAIT_S):
            return await self._tierer.call(m.GetFleet())
