"""The write-ahead log as the bucket shows it, for `status --remote` and the status of a stopped daemon. Blocking.

Only the end of the log is read. `tierd verify` checks the other objects.
"""

from collections.abc import Iterable

from tierd.base.ids import TopicPartition
from tierd.reader.wal.plan import plan_conversion
from tierd.reader.wal.tail import WalTail
from tierd.remote.stores.factory import Bucket
from tierd.status.document import PartitionRow, WalRow
from tierd.status.problems import Problem
from tierd.status.wal_report import (
    create_wal_problem,
    create_wal_row,
    find_largest_lag_ms,
    name_lagging,
    set_logged_end,
)


def read_current_tail(bucket: Bucket) -> WalTail:
    """Return an empty tail if the bucket has no WAL. Raise TierdError."""
    plan = plan_conversion(bucket, wants=lambda topic, part: False)
    return WalTail() if plan is None else plan.tail


def list_tail_problems(tail: WalTail) -> list[Problem]:
    causes = list(map(str, tail.errors))
    is_last_needed = tail.record is not None and tail.cut_ms is not None and tail.record.first <= tail.last
    if tail.last not in tail.objects and (tail.has_unknown_end or is_last_needed):
        causes.append(f"its last object, {tail.last}, is missing")
    return [create_wal_problem(f"{cause}; `tierd verify` shows whether records are lost") for cause in causes]


def build_remote_row(tail: WalTail, now_ms: int) -> WalRow | None:
    """Return None if the bucket has no write-ahead log. It cannot show what was appended after the last cut."""
    if tail == WalTail():
        return None
    behind = (state for state in tail.state.values() if state.logged_end < state.log_end)
    names = sorted(TopicPartition(state.topic, state.part.partition) for state in behind)
    return create_wal_row(now_ms, last_cut_ms=tail.cut_ms, behind=names)


def _find_logged_ends(tail: WalTail) -> dict[tuple[str | None, int], int]:
    """By topic id and partition. If the WAL is damaged, only the uploaded segments count."""
    states = () if list_tail_problems(tail) else tail.state.values()
    return {(str(state.part.topic_id), state.part.partition): state.logged_end for state in states}


def add_logged_ends(tail: WalTail, partitions: Iterable[PartitionRow], *, is_mirror: bool) -> None:
    """Add what the WAL has of a stopped daemon's logs. A mirror's source may have had more since."""
    logged_ends = _find_logged_ends(tail)
    for row in partitions:
        if (logged_end := logged_ends.get((row["topic_id"], row["partition"]))) is not None:
            set_logged_end(row, logged_end)
            if logged_end == row["log_end"] and not is_mirror:
                row["at_risk_ms"] = 0


def build_stopped_row(tail: WalTail, partitions: Iterable[PartitionRow], interval_ms: int, now_ms: int) -> WalRow:
    """Compare the local logs with the last cut."""
    logged_ends = _find_logged_ends(tail)
    behind = [row for row in partitions if row["log_end"] != logged_ends.get((row["topic_id"], row["partition"]), 0)]
    return create_wal_row(
        now_ms,
        interval_ms=interval_ms,
        last_cut_ms=tail.cut_ms,
        at_risk_ms=find_largest_lag_ms(behind),
        behind=name_lagging(behind),
    )
