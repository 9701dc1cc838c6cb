"""What `tierd config check` and the startup say about retention limits that were lowered."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tierd.base.text import counted
from tierd.config.units import spell_ms
from tierd.status.text import format_time, size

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
