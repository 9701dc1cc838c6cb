"""Derives the `wal` entry of the status document, and the problem of a write-ahead log that makes no progress."""

from collections.abc import Iterable, Sequence

from tierd.base.ids import TopicPartition
from tierd.status.document import PartitionRow, WalRow
from tierd.status.problems import Problem, ProblemKind
from tierd.status.summary import Totals
from tierd.status.text import age
from tierd.status.wal import WAL_NAME, WalStatus

_FAILING_AFTER_MS = 10_000
"""An error that a retry clears within this time is no problem."""
_STALLED_AFTER_MS = 30_000
"""Counted from the end of the interval."""


def create_wal_problem(detail: str, *, awaits_bucket: bool = False) -> Problem:
    return Problem(ProblemKind.WAL, detail, path=WAL_NAME, awaits_bucket=awaits_bucket)


def find_wal_problem(status: WalStatus) -> Problem | None:
    effect = f"the changes of the last {age(status.pending_ms)} are not in it"
    if status.error is not None and status.pending_ms > _FAILING_AFTER_MS:
        return create_wal_problem(f"{effect}: {status.error}", awaits_bucket=status.awaits_bucket)
    if status.pending_ms > status.interval_ms + _STALLED_AFTER_MS:
        detail = f"stalled: {effect}; check the disks, the connection to the bucket and the upload rate limits"
        return create_wal_problem(detail, awaits_bucket=True)
    return None


def build_running_row(status: WalStatus, partitions: Sequence[PartitionRow], now_ms: int) -> WalRow:
    behind_ids = {(str(part.topic_id), part.partition) for part in status.behind}
    behind = [row for row in partitions if row["offline"] or (row["topic_id"], row["partition"]) in behind_ids]
    lag_ms = find_largest_lag_ms(behind if status.is_confirmed else partitions)
    return create_wal_row(
        now_ms,
        interval_ms=status.interval_ms,
        last_cut_ms=status.last_cut_ms,
        at_risk_ms=None if lag_ms is None else max(lag_ms, status.pending_ms),
        behind=name_lagging(behind),
        error=status.error,
    )


def set_logged_end(row: PartitionRow, logged_end: int) -> None:
    """Set `logged_to`, and `logged_bytes` as if all local records had one size."""
    local_start, end = row["local_start"], row["log_end"]
    if local_start is None or end is None:
        return
    uploaded_end = max(row["copied_to"] or 0, local_start)
    logged_to = row["logged_to"] = min(max(logged_end, row["copied_to"] or 0, row["log_start"] or 0), end)
    row["logged_bytes"] = (row["local_bytes"] or 0) * max(0, logged_to - uploaded_end) // max(1, end - local_start)


def find_largest_lag_ms(partitions: Iterable[PartitionRow]) -> int | None:
    """Return the age of their oldest record that is in no uploaded segment: 0 if there is none, or None if unknown."""
    totals = Totals()
    for row in partitions:
        totals.add(Totals.of_partition(row, mode=None))
    return None if totals.has_unknown_lag else totals.lag_ms or 0


def name_lagging(partitions: Iterable[PartitionRow]) -> list[TopicPartition]:
    """Omit the partitions that are not archived, and those whose segments are all uploaded."""
    return [TopicPartition(row["topic"], row["partition"]) for row in partitions if find_largest_lag_ms([row]) != 0]


def create_wal_row(
    now_ms: int,
    *,
    interval_ms: int | None = None,
    last_cut_ms: int | None = None,
    at_risk_ms: int | None = None,
    behind: Iterable[TopicPartition] = (),
    error: str | None = None,
) -> WalRow:
    return {
        "interval_ms": interval_ms,
        "last_cut_ms": last_cut_ms,
        "last_cut_age_ms": None if last_cut_ms is None else max(0, now_ms - last_cut_ms),
        "at_risk_ms": at_risk_ms,
        "behind": [{"topic": name.topic, "partition": name.partition} for name in behind],
        "error": error,
    }
