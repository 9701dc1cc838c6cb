"""The status document of a running daemon, for `tierd status` and the status page. Event loop thread only."""

import asyncio
import shlex
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict
from typing import TypedDict

from tierd.base.text import counted
from tierd.broker.broker import Broker
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.monitoring.problems import PARTITIONS_PER_TURN, scan_problems
from tierd.broker.monitoring.refused_writes import describe_throttling
from tierd.broker.monitoring.status import build_status
from tierd.config.modes import mode_of
from tierd.daemon.status.archiving_failures import all_failures, list_archive_problems, query_outage
from tierd.daemon.status.excluded_topics import list_excluded_topics
from tierd.daemon.status.health_monitor import HealthMonitor
from tierd.daemon.status.recovery_point import query_recovery
from tierd.daemon.status.wal import add_logged_offsets, build_wal_row, list_wal_problems
from tierd.status.clock import describe_clock_note
from tierd.status.document import BucketRow, FleetStatus, Row, StatusDocument
from tierd.status.outage import build_failure_row
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient


class _ConditionKeys(TypedDict):
    """The keys of `StatusDocument` that only the uploading tierer knows. None means that they are unknown."""

    bucket: BucketRow | None
    deleted_topics: Sequence[Row] | None
    deleted_records: Sequence[Row] | None
    unverified: Sequence[Row] | None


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
    condition_keys = await _build_condition_keys(conditions, has_uploader=uploader is not None)
    health = monitor.health(await scan_problems(broker.partitions))
    failing, degraded = monitor.list_conditions()
    clock_note = describe_clock_note(broker.components.clock_guard.check())
    pause = None if tierer is None else tierer.heartbeat.health.pause
    return {
        "recovery_point": recovery.row(broker.partitions.clock.now_ms()),
        "wal": build_wal_row(broker, of_broker["partitions"]),
        **of_broker,
        **fleet_keys,
        "failures": failure_rows,
        "excluded_topics": excluded_rows,
        **condition_keys,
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


async def _build_condition_keys(conditions: m.Conditions | None, *, has_uploader: bool) -> _ConditionKeys:
    if conditions is None:
        deleted_topics: list[Row] | None = None if has_uploader else []
        return {"bucket": None, "deleted_topics": deleted_topics, "deleted_records": None, "unverified": None}
    return {
        "bucket": {"notes": list(conditions.notes), "delete_refused": list(map(asdict, conditions.refused))},
        "deleted_topics": list(map(asdict, conditions.deleted_topics)),
        "deleted_records": await _build_rows(conditions.deleted_records, asdict),
        "unverified": [item.row() for item in conditions.unverified],
    }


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
    return None if tierer is None else await tierer.query(m.GetConditions())
