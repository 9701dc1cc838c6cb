"""What the status says about retention: suspended deletions, deleted records and changed limits."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

from tierd.base.text import counted, list_some
from tierd.config.state_files import CLOCK
from tierd.config.topic_settings import DAY_MS
from tierd.config.units import spell_ms
from tierd.status.document import Row
from tierd.status.text import age, format_time, size

if TYPE_CHECKING:
    from tierd.base.clock_guard import ClockVerdict

# --- Describes why deletions by time are suspended or delayed.
_PLAUSIBLE_DOWNTIME_MS = 7 * DAY_MS


def describe_clock(verdict: ClockVerdict) -> str | None:
    """Return the effect, the cause and the remedy, or None if the clock is trusted."""
    if verdict.skew_ms:
        direction = "ahead of" if verdict.skew_ms > 0 else "behind"
        return (
            f"deletions by time are suspended: the local clock is {age(abs(verdict.skew_ms))} {direction} the"
            " bucket's; synchronize the clocks"
        )
    if verdict.jump_ms:
        return (
            f"deletions by time are delayed for another {age(verdict.wait_ms)}: the clock has jumped by"
            f" {age(verdict.jump_ms)}, or tierd was stopped for that long, and no bucket confirms the time; correct"
            f" the clock if it is wrong, and otherwise wait, or stop tierd and delete {CLOCK} in its state directory"
        )
    return None


def describe_clock_alarm(verdict: ClockVerdict) -> str | None:
    """Describe a clock that is probably wrong, which degrades the health."""
    return describe_clock(verdict) if _is_alarming(verdict) else None


def describe_clock_note(verdict: ClockVerdict) -> str | None:
    """Describe a jump that ordinary downtime explains, which does not affect the health."""
    return None if _is_alarming(verdict) else describe_clock(verdict)


def _is_alarming(verdict: ClockVerdict) -> bool:
    return verdict.skew_ms != 0 or verdict.jump_ms > _PLAUSIBLE_DOWNTIME_MS


# --- The `deleted_records` of the status: offsets below the log start offset whose segments are still in the bucket.
_MAX_NAMES = 3
_HOW_TO_READ = "--include-deleted lets `cat`, `export`, `restore` and `replay` read them"


class DeletionState(StrEnum):
    """The values appear in JSON output."""

    KEPT = "kept"
    """They have expired, but their deletes were cancelled, or their objects were put back."""
    EXPIRED = "expired"
    """Their deletes are pending, and a higher retention limit cancels them."""
    FINAL = "final"
    """Their deletes are pending and cannot be cancelled: they were requested, or their cause is unknown."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeletedRecords:
    """The offsets of one topic in one state. Field names are JSON keys."""

    topic: str
    topic_id: str
    state: DeletionState
    ranges: tuple[tuple[int, int, int], ...]
    """The number of each partition, and its offsets [start, stop)."""
    due_ms: int | None
    last_due_ms: int | None
    """When the first and the last of their segments are deleted. None if they are kept."""


def describe_deleted_records(row: Row) -> str:
    """Describe an entry of `deleted_records`."""
    ranges = [f"{start} to {stop - 1} of partition {number}" for number, start, stop in row["ranges"]]
    return f"{row['topic']}: offsets {list_some(ranges, _MAX_NAMES)} {_describe_state([row])}"


def summarize_deleted_records(rows: Sequence[Row]) -> Iterator[str]:
    """Yield one message for each state, however many topics there are. It names those with the most offsets."""
    for state in DeletionState:
        selected = sorted((row for row in rows if row["state"] == state), key=_count_offsets, reverse=True)
        if len(selected) == 1:
            yield describe_deleted_records(selected[0])
        elif selected:
            names = list_some([row["topic"] for row in selected], _MAX_NAMES)
            yield f"{counted(sum(map(_count_offsets, selected)), 'offset')} of {names} {_describe_state(selected)}"


def _count_offsets(row: Row) -> int:
    return sum(stop - start for _, start, stop in row["ranges"])


def _describe_state(rows: Sequence[Row]) -> str:
    if rows[0]["state"] == DeletionState.KEPT:
        return f"have expired, but are kept (deletes cancelled or objects put back); {_HOW_TO_READ}"
    first = format_time(min(row["due_ms"] for row in rows))
    last = format_time(max(row["last_due_ms"] for row in rows))
    removal = f"will be removed after {first}" if first == last else f"will be removed from {first} to {last}"
    if rows[0]["state"] == DeletionState.EXPIRED:
        return f"have expired and {removal}, unless the retention limit is raised"
    return f"are deleted and {removal}; until then, {_HOW_TO_READ}"


# --- What `tierd config check` and the startup say about retention limits that were lowered.
_MAX_TOPICS = 10


@dataclass(frozen=True, slots=True)
class Limits:
    """A topic's total limits. None means unlimited."""

    retention_ms: int | None
    retention_bytes: int | None

    def __str__(self) -> str:
        limits = []
        if self.retention_ms is not None:
            limits.append(spell_ms(self.retention_ms))
        if self.retention_bytes is not None:
            limits.append(f"{size(self.retention_bytes)} per partition")
        return " or ".join(limits) or "unlimited"


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitChange:
    """What a topic's new limits expire at once. Field names are JSON keys."""

    topic: str
    topic_id: str
    before: Limits | None
    """None if the previous limits are not recorded."""
    after: Limits
    is_policy_unknown: bool
    """Whether the limits depend on a cleanup policy in Kafka that is not known. They are assumed to apply."""
    partitions: int
    """The number of partitions that were examined. The other values are their sums."""
    offsets: int
    remote_bytes: int
    archived_bytes: int
    """The size in the bucket before the change."""
    never_uploaded_bytes: int
    """The size of the records that expire without an upload, because the topic's uploads are turned off."""
    delete_delay_ms: int
    reversible_until_ms: int | None
    """When the first objects are deleted if the limits apply now. None if there is nothing to take back."""


def describe_limit_changes(changes: Sequence[LimitChange]) -> Iterator[str]:
    """Yield a message for each of the topics that lose the most, and one for all others."""
    ranked = sorted(changes, key=lambda item: (-item.remote_bytes - item.never_uploaded_bytes, item.topic))
    for change in ranked[:_MAX_TOPICS]:
        yield f"topic {change.topic}: {'; '.join(_list_clauses(change))}"
    if others := ranked[_MAX_TOPICS:]:
        expired = counted(sum(change.offsets for change in others), "offset")
        expired += f", with {size(sum(change.remote_bytes for change in others))} in the bucket"
        if never_uploaded_bytes := sum(change.never_uploaded_bytes for change in others):
            expired += f" and {size(never_uploaded_bytes)} whose upload is turned off"
        yield f"the limits of {counted(len(others), 'more topic')} expire {expired}"


def _list_clauses(change: LimitChange) -> Iterator[str]:
    if change.before is None:
        yield f"retention is {change.after}, and this host has no record of the previous limit"
    else:
        yield f"retention changes from {change.before} to {change.after}"
    if change.is_policy_unknown:
        yield "it applies only if the cleanup policy in Kafka, which is unknown, includes delete"
    if change.offsets:
        yield from _describe_expired(change)
    else:
        yield "nothing is beyond it yet"


def _describe_expired(change: LimitChange) -> Iterator[str]:
    expired = f"this expires {counted(change.offsets, 'offset')} of {counted(change.partitions, 'partition')}"
    if change.remote_bytes:
        share = change.remote_bytes / change.archived_bytes
        expired += f", with {size(change.remote_bytes)} of the {size(change.archived_bytes)} archived ({share:.1%})"
    yield expired
    if change.reversible_until_ms is not None:
        deadline = f"within {spell_ms(change.delete_delay_ms)} (by {format_time(change.reversible_until_ms)})"
        yield f"raising the limit {deadline} keeps the records for --include-deleted, but not for consumers"
    elif not change.delete_delay_ms:
        yield "that cannot be taken back, because tierd.delete.delay.ms is 0"
    if change.never_uploaded_bytes:
        yield f"{size(change.never_uploaded_bytes)} cannot be recovered, because the topic's uploads are turned off"
