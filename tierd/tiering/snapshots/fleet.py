"""Derives the archive lag of each instance from its node report in the bucket, for `tierd status`. No I/O."""

from collections.abc import Mapping, Sequence

from tierd.base.ids import PartitionId
from tierd.remote.format.node_reports import STALE_AFTER_MS, NodeReport, find_latest_times, is_stale

_COPIED_KEYS = (
    *("node", "host", "tierd", "written_ms", "partitions", "waiting_segments", "waiting_bytes", "oldest_waiting_ms"),
    *("only_here_bytes", "trouble", "unarchived_since_ms", "mirror", "has_problem"),
)


def build_fleet_rows(reports: Sequence[NodeReport], now_ms: int) -> list[dict[str, object]]:
    """Return the entries of `fleet` in `tierd status --json`, ordered by node id."""
    fresh = (report for report in reports if not is_stale(report, now_ms))
    current = find_latest_times(point for report in fresh for point in report.recovery_points or ())
    rows = []
    for report in sorted(reports, key=lambda report: report.node):
        stale = is_stale(report, now_ms)
        superseded = stale and _is_superseded(report, current)
        lag_ms = None if superseded else _archive_lag_ms(report, now_ms)
        derived = {"report_age_ms": now_ms - report.written_ms, "stale": stale, "superseded": superseded}
        stopped = (item for item in report.stopped_topics if item.seen_ms == report.written_ms)
        listed = {"stopped_topics": [{"topic": item.topic, "reason": item.reason} for item in stopped]}
        rows.append({key: getattr(report, key) for key in _COPIED_KEYS} | derived | {"archive_lag_ms": lag_ms} | listed)
    return rows


def build_unreadable_rows(errors: Mapping[int, str]) -> list[dict[str, object]]:
    """Return the entries of `unreadable_nodes`, given the error for each node id."""
    return [{"node": node, "error": error} for node, error in sorted(errors.items())]


def _archive_lag_ms(report: NodeReport, now_ms: int) -> int | None:
    """Return the age of the node's oldest record that is not known to be archived. None means unknown."""
    if report.written_ms - now_ms > STALE_AFTER_MS:
        return None
    if report.unarchived_since_ms is not None:
        return max(0, now_ms - min(report.unarchived_since_ms, report.written_ms))
    if report.recovery_points is None:
        return None  # the node's release does not track active segments
    return now_ms - report.written_ms if is_stale(report, now_ms) else 0


def _is_superseded(report: NodeReport, current: Mapping[PartitionId, int]) -> bool:
    """Whether other nodes have archived all the partitions in a stale report beyond the time of that report."""
    parts = find_latest_times(report.recovery_points or ())
    return bool(parts) and not report.only_here_bytes and all(current.get(p, 0) > report.written_ms for p in parts)
