"""The status document of a running daemon, for `tierd status` and the status page. Event loop thread only."""

import asyncio
import shlex
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.futures import shield
from tierd.base.text import counted
from tierd.broker.broker import Broker
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.monitoring.problems import PARTITIONS_PER_TURN, describe_throttling, scan_problems
from tierd.broker.monitoring.status import build_status
from tierd.config.modes import mode_of
from tierd.daemon.http.page import Snapshot
from tierd.daemon.status.health_monitor import HealthMonitor
from tierd.daemon.status.queries import (
    POLLED_MAX_AGE_MS,
    add_logged_offsets,
    all_failures,
    build_fleet_status,
    build_wal_row,
    list_archive_problems,
    list_excluded_topics,
    list_wal_problems,
    query_cost,
    query_outage,
    query_recovery,
)
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.status.document import TIERER_WAIT_S, FleetStatus, StatusDocument
from tierd.status.problems import build_failure_row
from tierd.status.retention import describe_clock_note
from tierd.status.summary import Summary
from tierd.watch.model.excluded_topics import ExcludedTopic, summarize_exclusions


async def collect_status(
    broker: Broker,
    tierer: TiererClient | None,
    warnings: Sequence[str],
    fleet: Awaitable[FleetStatus],
    *,
    recovery_max_age_ms: int = 0,
) -> StatusDocument:
    """Return the document of `tierd status --json`.

    *warnings* are those of incomplete erasures, and *fleet* gives the keys that describe the watch mode nodes.
    """
    monitor = HealthMonitor(broker, tierer)
    uploader = tierer if mode_of(broker.settings).writes_bucket else None
    outage = await query_outage(tierer)
    of_broker, (failures, failure_problems), excluded, conditions, fleet_keys, recovery = await asyncio.gather(
        build_status(broker.partitions, tierer, broker.source, outage),
        all_failures(broker, tierer),
        list_excluded_topics(broker, tierer),
        _query_conditions(uploader),
        fleet,
        query_recovery(tierer, mode_of(broker.settings), recovery_max_age_ms),
    )
    if tierer is not None and mode_of(broker.settings).has_source:
        await tierer.heartbeat.refresh()  # the query of the recovery point may have ended its problem
    if uploader is not None and conditions is None:
        of_broker["tierer_responding"] = False
    of_broker["problems"] += await _build_rows(
        [*failure_problems, *list_archive_problems(broker, tierer), *list_wal_problems(broker, tierer)],
        lambda problem: problem.row(outage),
    )
    await add_logged_offsets(broker, of_broker["partitions"])
    failure_rows = await _build_rows(failures, lambda failure: build_failure_row(failure, outage))
    excluded_rows = None if excluded is None else await _build_rows(excluded, lambda topic: topic.row())
    deleted_records = None if conditions is None else await _build_rows(conditions.deleted_records, asdict)
    health = monitor.health(await scan_problems(broker.partitions))
    failing, degraded = monitor.list_conditions()
    clock_note = describe_clock_note(broker.components.clock_guard.check())
    pause = None if tierer is None else tierer.heartbeat.health.pause
    document: StatusDocument = {
        "recovery_point": recovery.row(broker.partitions.clock.now_ms()),
        "wal": build_wal_row(broker, of_broker["partitions"]),
        **of_broker,
        **fleet_keys,
        "failures": failure_rows,
        "excluded_topics": excluded_rows,
        "bucket": None,
        "deleted_topics": [] if uploader is None else None,
        "deleted_records": deleted_records,
        "unverified": None,
        "outage": None if outage is None else str(outage),
        "starting": False,
        "pause": None if pause is None else pause.row(),
        "mode": broker.settings.mode,
        "health": {"status": health.state.value, "reasons": list(health.reasons)},
        "conditions": [*failing, *degraded],
        "tierer_error": None if tierer is None else tierer.unavailable_reason,
        "warnings": [
            *warnings,
            *filter(None, [clock_note, describe_loading(broker)]),
            *broker.partitions.repair_log.list_notes(broker.partitions.clock.now_ms()),
        ],
        "lost_command": _format_lost_command(broker),
        "trouble": _describe_trouble(broker, tierer, warnings),
        "pin_space": [] if tierer is None else [space.row() for space in tierer.heartbeat.health.pin_space],
    }
    if conditions is not None:
        document["bucket"] = {"notes": list(conditions.notes), "delete_refused": list(map(asdict, conditions.refused))}
        document["deleted_topics"] = list(map(asdict, conditions.deleted_topics))
        document["unverified"] = [item.row() for item in conditions.unverified]
    return document


async def _build_rows[Item, Built](items: Sequence[Item], build: Callable[[Item], Built]) -> list[Built]:
    return [build(item) async for item in iter_yielding(items, PARTITIONS_PER_TURN)]


def _format_lost_command(broker: Broker) -> str | None:
    words = [word for data_dir in broker.partitions.data_dirs.offline for word in ("--lost", str(data_dir.path))]
    return shlex.join(["tierd", "serve", *broker.serve_options, *words]) if words else None


def describe_loading(broker: Broker) -> str | None:
    count = sum(partition.remote is not None and partition.remote.is_loading for partition in broker.partitions)
    if not count:
        return None
    return (
        f"loading the metadata of older segments in {counted(count, 'partition')}; until that is done, lost segments "
        "there are not reported, their records do not expire, and commands that need the metadata wait"
    )


def _describe_trouble(broker: Broker, tierer: TiererClient | None, warnings: Sequence[str]) -> str | None:
    throttled = (
        f"{directory.path} is low on space: {describe_throttling(broker.settings)} (tierd.disk.slow.bytes)"
        for directory in broker.components.disk_throttle.throttled_dirs()
    )
    return "; ".join(filter(None, (None if tierer is None else tierer.problem, *throttled, *warnings))) or None


async def _query_conditions(tierer: TiererClient | None) -> m.Conditions | None:
    return None if tierer is None else await tierer.query(m.get_conditions())


# --- Collects what the status page shows, without holding up the broker's clients. Event loop thread only.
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
            return await self._tierer.call(m.get_fleet())


# --- A cache for the result of one expensive query. Event loop thread only.
class SharedResult[T]:
    """Runs *query* on demand, and gives its result or error to all callers until *max_age_ms* after it has ended.

    At most one query runs at a time. Cancelling a caller does not cancel it.
    """

    def __init__(self, query: Callable[[], Coroutine[Any, Any, T]], clock: Clock, max_age_ms: int) -> None:
        self._query = query
        self._clock = clock
        self._max_age_ms = max_age_ms
        self._task: asyncio.Task[T] | None = None
        self._ended_ms = 0

    async def get(self) -> T:
        task = self._task
        if task is None or (task.done() and self._clock.monotonic_ms() - self._ended_ms >= self._max_age_ms):
            task = self._task = asyncio.create_task(self._run())
        return await shield(task)

    async def _run(self) -> T:
        try:
            return await self._query()
        finally:
            self._ended_ms = self._clock.monotonic_ms()
