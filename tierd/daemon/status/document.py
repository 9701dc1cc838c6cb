"""The status document of a running daemon, for `tierd status` and the status page. Event loop thread only."""

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from tierd.broker.broker import Broker
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.monitoring.problems import PARTITIONS_PER_TURN, scan_problems
from tierd.broker.monitoring.status import build_status
from tierd.config.modes import mode_of
from tierd.daemon.status.archiving_failures import all_failures
from tierd.daemon.status.excluded_topics import list_excluded_topics
from tierd.daemon.status.fleet import NO_RESPONSE
from tierd.daemon.status.health_monitor import HealthMonitor
from tierd.status.outage import Outage
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient


async def collect_status(
    broker: Broker, tierer: TiererClient | None, warnings: Sequence[str], fleet: Awaitable[Mapping[str, object]]
) -> dict[str, Any]:
    """Return the document of `tierd status --json`.

    *warnings* are those of incomplete erasures, and *fleet* gives the keys that describe the watch mode nodes.
    """
    monitor = HealthMonitor(broker, tierer)
    uploader = tierer if mode_of(broker.settings).writes_bucket else None
    document, (failures, failure_problems), excluded, conditions, fleet_keys, _ = await asyncio.gather(
        build_status(broker.partitions, tierer, broker.source),
        all_failures(broker, tierer),
        list_excluded_topics(broker, tierer),
        _query_conditions(uploader),
        fleet,
        monitor.refresh(),
    )
    if uploader is not None and conditions is None:
        document["tierer_responding"] = False
    document["problems"] += [problem.row() async for problem in iter_yielding(failure_problems, PARTITIONS_PER_TURN)]
    document["failures"] = [failure.row() async for failure in iter_yielding(failures, PARTITIONS_PER_TURN)]
    document["excluded_topics"] = None
    if excluded is not None:
        document["excluded_topics"] = [topic.row() async for topic in iter_yielding(excluded, PARTITIONS_PER_TURN)]
    document["bucket"], document["deleted_topics"] = None, [] if uploader is None else None
    if conditions is not None:
        document["bucket"] = {"notes": list(conditions.notes), "delete_refused": list(map(asdict, conditions.refused))}
        document["deleted_topics"] = list(map(asdict, conditions.deleted_topics))
    health = monitor.health(await scan_problems(broker.partitions))
    failing, degraded = monitor.list_conditions()
    outage, pause = monitor.outage, None if tierer is None else tierer.heartbeat.health.pause
    document |= {**fleet_keys, "outage": None if outage is None else str(outage)}
    if outage is not None:
        _replace_effects(outage, document)
    return {
        **document,
        "starting": False,
        "pause": None if pause is None else pause.row(),
        "mode": broker.settings.mode,
        "health": {"status": health.state.value, "reasons": list(health.reasons)},
        "conditions": [*failing, *degraded],
        "warnings": list(warnings),
        "trouble": _describe_trouble(broker, tierer, warnings),
        "pin_space": [] if tierer is None else [space.row() for space in tierer.heartbeat.health.pin_space],
    }


def _replace_effects(outage: Outage, document: dict[str, Any]) -> None:
    waits = (row["waiting"] for row in document["partitions"])
    outage.replace_details((*document["problems"], *document["failures"], *waits))
    if bucket := document["bucket"]:
        bucket["notes"] = [note for note in bucket["notes"] if not outage.explains(note)]
    if (error := document["fleet_error"]) and (outage.explains(error) or error == NO_RESPONSE):
        document["fleet_error"] = str(outage)


def _describe_trouble(broker: Broker, tierer: TiererClient | None, warnings: Sequence[str]) -> str | None:
    throttled = (
        f"{directory.path} is low on space: producers are throttled (tierd.disk.slow.bytes)"
        for directory in broker.components.disk_throttle.throttled_dirs()
    )
    return "; ".join(filter(None, (None if tierer is None else tierer.problem, *throttled, *warnings))) or None


async def _query_conditions(tierer: TiererClient | None) -> m.Conditions | None:
    return None if tierer is None else await tierer.query(m.GetConditions())
