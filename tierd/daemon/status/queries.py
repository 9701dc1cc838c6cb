"""Collects the parts of the status that the broker and the tierer have together."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.broker.broker import Broker
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.monitoring.problems import PARTITIONS_PER_TURN, list_unacknowledged_topics, unarchived_partitions
from tierd.config.modes import Mode, mode_of
from tierd.daemon.http.metrics import Sample, to_seconds
from tierd.daemon.tierer import messages as m
from tierd.daemon.tierer.client import TiererClient
from tierd.remote.format.failures import Failure, Operation, is_unavailability
from tierd.status.document import TIERER_WAIT_S, FleetStatus, PartitionRow, WalRow
from tierd.status.problems import Outage, Problem
from tierd.status.recovery_point import RecoveryState, RecoveryStatus
from tierd.status.summary import TIERER_UNRESPONSIVE
from tierd.status.wal_report import build_running_row, find_wal_problem, set_logged_end
from tierd.tiering.context.bucket_usage import month_of
from tierd.tiering.costs.report import cost_document
from tierd.tiering.snapshots.fleet import build_fleet_rows, build_unreadable_rows
from tierd.watch.model.excluded_topics import ExcludedTopic, check_internal, check_patterns, check_settings


# --- Combines the archiving failures that the broker finds with those of the process that uploads. Event loop only.
async def all_failures(broker: Broker, tierer: TiererClient | None) -> tuple[list[Failure], list[Problem]]:
    """Return the archiving failures of the broker and the tierer, and the health problems to report for them.

    The problems cover only the metadata backups and the tierer; the broker reports its unarchived partitions itself.
    Refused deletes have their own list in the status document.
    """
    if tierer is None:
        return [], []
    remote = [*export_failures(broker), *(await tierer.query(m.get_failures()) or ())]
    problems = [Problem.of_failure(row) for row in remote if row.operation is not Operation.REFUSED_DELETE]
    return [*unarchived_partitions(broker.partitions), *remote], problems


async def query_outage(tierer: TiererClient | None) -> Outage | None:
    if tierer is None:
        return None
    await tierer.heartbeat.refresh()
    return tierer.heartbeat.health.outage


def list_archive_problems(broker: Broker, tierer: TiererClient | None) -> list[Problem]:
    """Return the problems of the settings, the Kafka login and, as of the last heartbeat, of the recovery point and
    open notices."""
    refused = list(map(Problem.of_refusal, broker.list_refusals()))
    if tierer is None:
        return refused
    login = None if broker.kafka_login is None else broker.kafka_login.problem
    health = tierer.heartbeat.health
    recovery = None if health.outage is not None else health.recovery_problem  # an outage is reported in its place
    notices = [Problem.of_notice(notice, tierer.options.remote) for notice in health.notices]
    return [*refused, *filter(None, [login, recovery]), *notices]


def export_failures(broker: Broker) -> list[Failure]:
    """Return the broker's failures to build the backups of consumer group offsets and ACLs.

    Failures to write those backups to the bucket are recorded by the tierer.
    """
    return [export.failure for export in broker.components.exports if export.failure is not None]


# --- Collects the bucket usage and its price, for `tierd cost` and the status page.
async def query_cost(
    broker: Broker, tierer: TiererClient, *, month: str | None, by_topic: bool = True
) -> dict[str, Any]:
    """Return the document of `tierd cost`. It makes no bucket requests."""
    settings = broker.settings
    month = month or month_of(broker.partitions.clock.now_ms())
    used = await tierer.call_while_responsive(m.get_usage(month, since_start=False, by_topic=by_topic))
    stored = (
        await tierer.call_while_responsive(m.get_stored(by_topic=by_topic)) if mode_of(settings).writes_bucket else ()
    )
    storage_class = settings.remote.s3.storage_class.log  # `.log` objects hold nearly all bytes
    return cost_document(settings.prices, used, stored, month=month, storage_class=storage_class)


# --- Lists the topics that the daemon does not archive, for `status`, `why` and the log. Event loop thread only.
async def list_excluded_topics(broker: Broker, tierer: TiererClient | None) -> Sequence[ExcludedTopic] | None:
    """Return the excluded topics by name. None if they are unknown, or if the daemon archives nothing at all."""
    if tierer is None or not mode_of(broker.settings).writes_bucket:
        return None
    if mode_of(broker.settings).owns_logs:
        return find_excluded_topics(broker)
    return await tierer.query(m.get_excluded_topics())


def find_excluded_topics(broker: Broker) -> list[ExcludedTopic]:
    """Return the excluded topics of own or mirror mode by name."""
    found = {
        topic.name: check_internal(topic.name) or check_settings(topic.name, topic.settings)
        for topic in broker.partitions.topics()
    }
    if broker.source is not None:
        mirror = broker.settings.mirror
        for name in {*found, *broker.source.progress.source_topics}:
            found[name] = check_patterns(name, mirror.include, mirror.exclude, "mirror") or found.get(name)
    return sorted(filter(None, found.values()), key=lambda excluded: excluded.topic)


# --- Collects the status of all watch mode instances of a cluster, from the reports that they write to the bucket.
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
                    own = await tierer.call(m.get_own_report())
                stored = await (read_stored() if read_stored else tierer.call(m.get_fleet()))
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


# --- The recovery point of a running daemon's archive, for the status document and the metrics.
POLLED_MAX_AGE_MS = 60_000
"""Limits the bucket requests that scrapes and the status page cause."""
_WAIT_MS = 3_000


async def query_recovery(tierer: TiererClient | None, mode: Mode, max_age_ms: int) -> RecoveryStatus:
    if tierer is None:
        return RecoveryStatus(state=RecoveryState.EMPTY)
    if mode.accepts_writes:
        return RecoveryStatus(state=RecoveryState.PER_PARTITION)
    wait_ms = _WAIT_MS if tierer.heartbeat.health.outage is None else 0
    status = await tierer.query(m.get_recovery_status(max_age_ms, wait_ms))
    return status or RecoveryStatus(state=RecoveryState.UNKNOWN, error=TIERER_UNRESPONSIVE)


def build_recovery_samples(status: RecoveryStatus) -> Iterator[Sample]:
    time_ms = 0 if status.state is RecoveryState.REFUSED else status.time_ms
    if time_ms is not None:
        yield Sample("tierd_recovery_point_timestamp_seconds", time_ms / 1000)
    if status.group_snapshot_ms is not None:
        yield Sample("tierd_group_snapshot_timestamp_seconds", status.group_snapshot_ms / 1000)


# --- The write-ahead log of a running daemon, for the status document, /health and the metrics. Event loop only.
def build_wal_row(broker: Broker, partitions: Sequence[PartitionRow]) -> WalRow | None:
    status = broker.wal_status()
    return None if status is None else build_running_row(status, partitions, broker.partitions.clock.now_ms())


async def add_logged_offsets(broker: Broker, rows: Sequence[PartitionRow]) -> None:
    """Add what the WAL has of each archived partition. Before the first confirmed cut, that is unknown."""
    status = broker.wal_status()
    if status is None or not status.is_confirmed:
        return
    async for row in iter_yielding(rows, PARTITIONS_PER_TURN):
        partition = broker.partitions.get(row["topic"], row["partition"])
        if partition is None or not partition.tiered or row["offline"]:
            continue
        set_logged_end(row, partition.logged_end)
        is_logged = row["logged_to"] == row["log_end"]
        if partition.id not in status.behind and (is_logged or status.pending_ms):
            unfetched_ms = 0 if broker.source is None else broker.source.find_unfetched_ms(partition.id)
            row["at_risk_ms"] = max(unfetched_ms, 0 if is_logged else status.pending_ms)


def list_wal_problems(broker: Broker, tierer: TiererClient | None) -> list[Problem]:
    """As for segments, `tierd pause` is no problem, unless writes are refused because of it."""
    status = broker.wal_status()
    if status is None or tierer is None:
        return []
    is_paused = tierer.heartbeat.health.pause is not None
    refusals = list_unacknowledged_topics(broker.components.bucket_commits, is_paused=is_paused)
    problem = None if is_paused else find_wal_problem(status)
    return refusals if problem is None else [problem, *refusals]


def build_wal_samples(row: WalRow | None) -> Iterator[Sample]:
    if row is not None:
        yield Sample("tierd_wal_interval_seconds", to_seconds(row["interval_ms"]))
        yield Sample("tierd_wal_last_cut_timestamp_seconds", to_seconds(row["last_cut_ms"]))
        yield Sample("tierd_wal_at_risk_seconds", to_seconds(row["at_risk_ms"]))
        yield Sample("tierd_wal_behind_partitions", len(row["behind"]))
