"""The recovery point of a whole archive, as `tierd status`, the status page and the metrics report it."""

from collections.abc import Iterator
from dataclasses import asdict, dataclass
from enum import StrEnum

from tierd.base.clock import format_timestamp
from tierd.base.text import counted
from tierd.config.topic_settings import HOUR_MS
from tierd.status.document import Row
from tierd.status.problems import Problem, ProblemKind
from tierd.status.text import age

_NOTABLE_STEP_MS = 10_000
"""Transactions alone can move a cut back by this much."""
_UNBOUNDED_FIRST_POINT_MS = HOUR_MS
"""How long a first point may take if the settings do not limit the age of later ones."""


class RecoveryState(StrEnum):
    """What a restore of all topics would do. The values appear in JSON output."""

    AVAILABLE = "available"
    REFUSED = "refused"
    PER_PARTITION = "per partition"
    """Neither a mirror nor watch mode writes the bucket, so each partition returns to its own last upload."""
    EMPTY = "empty"
    UNKNOWN = "unknown"


class HoldCause(StrEnum):
    """What holds a recovery point back, besides the values of `WaitReason`. They appear in JSON output."""

    NEXT_REPORT = "next report"
    WAL_INTERVAL = "wal interval"
    NODE_DOWN = "node down"
    NOT_ARCHIVED = "not archived"


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryStatus:
    """The fields are keys of `recovery_point` in the status document, which docs/reference/json.md describes."""

    state: RecoveryState
    time_ms: int | None = None
    """If the recovery is refused, the point of the partition that is too far behind, or None if it has none."""
    max_age_ms: int | None = None
    """The largest age that the settings explain, or None if they set no limit or are unknown."""
    awaited_since_ms: int | None = None
    """If a partition has no point, since when a recovery has waited for that or another partition."""
    topic: str | None = None
    partition: int | None = None
    cause: str | None = None
    detail: str | None = None
    unarchived_topics: tuple[str, ...] = ()
    deleted_topic_ids: tuple[str, ...] = ()
    """The topics of the bucket that Kafka no longer has."""
    exact_offsets_ms: int | None = None
    """`time_ms`, or the slightly earlier time to which a recovery with transactions returns for exact group offsets."""
    offsets_problem: str | None = None
    """Why the group offsets would come from a snapshot instead."""
    group_snapshot_ms: int | None = None
    error: str | None = None
    """Why the bucket cannot be read now. The other fields are then from the last successful read."""

    def row(self, now_ms: int) -> Row:
        return asdict(self) | {
            "age_ms": _find_age_ms(self.time_ms, now_ms),
            "group_snapshot_age_ms": _find_age_ms(self.group_snapshot_ms, now_ms),
            "awaits_first_point": self.awaits_first_point(now_ms),
        }

    def awaits_first_point(self, now_ms: int) -> bool:
        """Return whether a refusal is only due to a daemon, topic or partition within its first interval."""
        limit_ms = self.max_age_ms or _UNBOUNDED_FIRST_POINT_MS
        return self.awaited_since_ms is not None and now_ms - self.awaited_since_ms <= limit_ms


def _find_age_ms(time_ms: int | None, now_ms: int) -> int | None:
    return None if time_ms is None else max(0, now_ms - time_ms)


@dataclass(frozen=True, slots=True)
class RecoveryText:
    """Unsanitized text for people."""

    figure: str
    meaning: str
    details: tuple[str, ...] = ()
    is_doubtful: bool = False
    """Whether there is no recovery point to rely on, even if that is not a problem yet."""

    def __str__(self) -> str:
        return f"Recovery point: {self.figure} ({self.meaning})"


NOTHING_ARCHIVED = RecoveryText("none", "no topic is archived")


def describe_recovery(row: Row, lag_ms: int | None = None) -> RecoveryText:
    """Describe `recovery_point`. *lag_ms* is the largest archive lag, if that of every partition is known."""
    match row["state"]:
        case RecoveryState.AVAILABLE:
            time = format_timestamp(row["time_ms"])
            meaning = f"{time}, when the bucket was last read" if row["error"] else time
            is_old = row.get("max_age_ms") is not None and row["age_ms"] > row["max_age_ms"]
            return RecoveryText(f"{age(row['age_ms'])} ago", meaning, tuple(_list_details(row)), is_doubtful=is_old)
        case RecoveryState.REFUSED:
            meaning = "a consistent recovery of all topics is refused"
            return RecoveryText("none", meaning, tuple(_list_details(row)), is_doubtful=True)
        case RecoveryState.PER_PARTITION if lag_ms == 0:
            return RecoveryText("now", "nothing is waiting for upload")
        case RecoveryState.PER_PARTITION:
            figure = "per partition" if lag_ms is None else f"up to {age(lag_ms)} ago"
            return RecoveryText(figure, "each partition returns to its last upload")
        case RecoveryState.EMPTY:
            return NOTHING_ARCHIVED
    return RecoveryText("unknown", row["error"], is_doubtful=True)


def _list_details(row: Row) -> Iterator[str]:
    if row["cause"] == HoldCause.NEXT_REPORT and row["state"] == RecoveryState.AVAILABLE:
        yield "held back only by the interval between node reports"
    elif row["cause"] == HoldCause.WAL_INTERVAL and row["state"] == RecoveryState.AVAILABLE:
        yield "includes the write-ahead log"
    elif (hold := describe_hold(row)) is not None:
        yield hold
    if row.get("awaits_first_point"):
        yield "this is normal until the first upload of a new daemon, topic or partition"
    if topics := row["unarchived_topics"]:
        others = f" and {counted(len(topics) - 1, 'more topic')}" if topics[1:] else ""
        yield f"incomplete: nothing is archived of {topics[0]}{others}"
    yield f"group offsets: {_describe_groups(row)}"


def describe_hold(row: Row) -> str | None:
    """Name the partition that holds `recovery_point` back, and the cause."""
    return None if row["topic"] is None else f"{_describe_partition(row)}: {row['detail']}"


def _describe_partition(row: Row) -> str:
    name = f"{row['topic']}-{row['partition']}"
    if row["state"] == RecoveryState.AVAILABLE:
        return f"held back by {name}"
    return f"{name} has no recovery point" if row["time_ms"] is None else f"{name} is {age(row['age_ms'])} behind"


def _describe_groups(row: Row) -> str:
    age_ms = row["group_snapshot_age_ms"]
    snapshot = "no snapshot" if age_ms is None else f"last snapshot {age(age_ms)} ago"
    if row["offsets_problem"] is not None:
        return f"not exact; {snapshot}; {row['offsets_problem']}"
    if row["exact_offsets_ms"] is None:
        return snapshot
    step_ms = row["time_ms"] - row["exact_offsets_ms"]
    return f"exact; {snapshot}" if step_ms < _NOTABLE_STEP_MS else f"exact at a cut {age(step_ms)} earlier; {snapshot}"


# --- Decides whether the recovery point of a Kafka cluster's archive is a problem. No I/O.


def find_recovery_problem(status: RecoveryStatus, now_ms: int) -> Problem | None:
    if (detail := _describe_fault(status, now_ms)) is None:
        return None
    return Problem(
        ProblemKind.RECOVERY_POINT, detail, topic=status.topic, partition=status.partition, path="recovery point"
    )


def _describe_fault(status: RecoveryStatus, now_ms: int) -> str | None:
    hold = describe_hold(status.row(now_ms))
    cause = "" if hold is None else f"; {hold}"
    match status.state:
        case RecoveryState.UNKNOWN:
            return f"cannot be determined: {status.error}"
        case RecoveryState.REFUSED if not status.awaits_first_point(now_ms):
            return f"a consistent recovery of all topics is refused{cause}"
        case RecoveryState.AVAILABLE if status.time_ms is not None and status.max_age_ms is not None:
            if (age_ms := now_ms - status.time_ms) > status.max_age_ms:
                return f"{age(age_ms)} old, although the settings explain at most {age(status.max_age_ms)}{cause}"
    return None
