"""The recovery point of a running daemon's archive, for the status document and the metrics."""

from collections.abc import Iterator

from tierd.config.modes import Mode
from tierd.status.recovery_point import RecoveryState, RecoveryStatus
from tierd.status.summary import TIERER_UNRESPONSIVE
from tierd.tierer import messages as m
from tierd.tierer.client import TiererClient
from tierd.web.metrics import Sample

POLLED_MAX_AGE_MS = 60_000
"""Limits the bucket requests that scrapes and the status page cause."""
_WAIT_MS = 3_000


async def query_recovery(tierer: TiererClient | None, mode: Mode, max_age_ms: int) -> RecoveryStatus:
    if tierer is None:
        return RecoveryStatus(state=RecoveryState.EMPTY)
    if mode.accepts_writes:
        return RecoveryStatus(state=RecoveryState.PER_PARTITION)
    wait_ms = _WAIT_MS if tierer.heartbeat.health.outage is None else 0
    status = await tierer.query(m.GetRecoveryStatus(max_age_ms, wait_ms))
    return status or RecoveryStatus(state=RecoveryState.UNKNOWN, error=TIERER_UNRESPONSIVE)


def build_recovery_samples(status: RecoveryStatus) -> Iterator[Sample]:
    time_ms = 0 if status.state is RecoveryState.REFUSED else status.time_ms
    if time_ms is not None:
        yield Sample("tierd_recovery_point_timestamp_seconds", time_ms / 1000)
    if status.group_snapshot_ms is not None:
        yield Sample("tierd_group_snapshot_timestamp_seconds", status.group_snapshot_ms / 1000)
