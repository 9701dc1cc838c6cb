"""The write-ahead log of a running daemon, for the status document, /health and the metrics. Event loop only."""

from collections.abc import Iterator, Sequence

from tierd.broker.broker import Broker
from tierd.broker.monitoring.refused_writes import list_unacknowledged_topics
from tierd.status.document import PartitionRow, WalRow
from tierd.status.problems import Problem
from tierd.status.wal_report import build_running_row, find_wal_problem
from tierd.tierer.client import TiererClient
from tierd.web.metrics import Sample


def build_wal_row(broker: Broker, partitions: Sequence[PartitionRow]) -> WalRow | None:
    status = broker.wal_status()
    return None if status is None else build_running_row(status, partitions, broker.partitions.clock.now_ms())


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
