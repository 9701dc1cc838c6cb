"""The write-ahead log of a running daemon, for the status document, /health and the metrics. Event loop only."""

from collections.abc import Iterator, Sequence

from tierd.broker.broker import Broker
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.monitoring.problems import PARTITIONS_PER_TURN
from tierd.broker.monitoring.refused_writes import list_unacknowledged_topics
from tierd.status.document import PartitionRow, WalRow
from tierd.status.problems import Problem
from tierd.status.wal_report import build_running_row, find_wal_problem, set_logged_end
from tierd.tierer.client import TiererClient
from tierd.web.metrics import Sample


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
        yield Sample("tierd_wal_interval_seconds", _to_seconds(row["interval_ms"]))
        yield Sample("tierd_wal_last_cut_timestamp_seconds", _to_seconds(row["last_cut_ms"]))
        yield Sample("tierd_wal_at_risk_seconds", _to_seconds(row["at_risk_ms"]))
        yield Sample("tierd_wal_behind_partitions", len(row["behind"]))


def _to_seconds(value_ms: int | None) -> float | None:
    return None if value_ms is None else value_ms / 1000
