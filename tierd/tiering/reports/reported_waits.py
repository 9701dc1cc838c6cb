"""Explains in a node report what holds back the node's oldest recovery points. No I/O."""

from collections.abc import Callable, Iterable, Mapping
from heapq import nsmallest

from tierd.base.ids import PartitionId
from tierd.config.units import show_ms
from tierd.remote.metadata.node_reports import RecoveryPoint, ReportedWait, find_latest_times
from tierd.remote.status.views import Waiting, WaitReason
from tierd.status.recovery_point import HoldCause
from tierd.status.text import format_wait, shorten
from tierd.storage.view import PartitionView

_MAX_PARTITIONS = 10
"""The oldest may not count for a recovery, for example if its topic was just deleted."""
_MAX_DETAIL_CHARS = 400
_CURRENT_MS = 30_000
_UNCONFIRMED = Waiting(WaitReason.SOURCE, "Kafka has not confirmed its end; check that all brokers are reachable")
"""The cause of a point that is not current although nothing waits for upload, unless the node has just started."""


def list_waits(
    topics: Mapping[PartitionId, str],
    points: Iterable[RecoveryPoint],
    views: Mapping[PartitionId, PartitionView],
    explain: Callable[[PartitionId], Waiting | None],
    started_ms: int,
    now_ms: int,
) -> tuple[ReportedWait, ...]:
    """Explain the oldest points and the first missing ones, given the topic name of each partition of this node."""
    times = find_latest_times(points)

    def rank(part: PartitionId) -> tuple[int, str, int]:
        return times.get(part, 0), topics[part], part.partition

    without_point = nsmallest(_MAX_PARTITIONS, (part for part in topics if part not in times), key=rank)
    oldest = nsmallest(_MAX_PARTITIONS, (part for part in topics if part in times), key=rank)
    waits = []
    for part in (*without_point, *oldest):
        is_overdue = now_ms - max(times.get(part, 0), started_ms) >= _CURRENT_MS
        waiting = explain(part) or (_UNCONFIRMED if is_overdue else None)
        reason, detail = _describe(waiting, views.get(part))
        waits.append(ReportedWait(topic_id=part.topic_id, partition=part.partition, reason=str(reason), detail=detail))
    return tuple(waits)


def _describe(waiting: Waiting | None, view: PartitionView | None) -> tuple[str, str]:
    if waiting is None:
        return HoldCause.NEXT_REPORT, "nothing was waiting for upload at the last report"
    if waiting.reason is WaitReason.ACTIVE and view is not None:
        limit_ms = view.settings.tierd_archive_max_age_ms
        limit = "-1" if limit_ms is None else show_ms(limit_ms)
        return waiting.reason, f"active segment, tierd.archive.max.age.ms={limit}"
    return waiting.reason, shorten(format_wait(waiting.reason, waiting.detail), _MAX_DETAIL_CHARS)
