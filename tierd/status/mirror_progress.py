"""How far a mirror has fetched from its source cluster. Plain values for status, metrics and recovery points."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Self

from tierd.base.ids import NO_ID, PartitionId, TopicPartition, Uuid
from tierd.base.text import parse_unsigned
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.units import show_bytes, show_ms
from tierd.status.text import age, size


class FetchState(StrEnum):
    """The values appear in JSON output."""

    FETCHING = "fetching"
    WAITING = "waiting"
    """Fetching is retried without an operator: there is no leader, the disk is full, or access is denied."""
    STOPPED = "stopped"
    """Fetching has ended until an operator acts."""
    RETIRING = "retiring"
    """The source no longer has this topic. The local log is removed once it is uploaded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionProgress:
    """One partition of a mirror. The source's offsets are the last that it reported, or None before it has."""

    name: TopicPartition
    position: int
    """The offset below which the source has nothing left to fetch."""
    source_topic_id: Uuid = NO_ID
    """It differs from the local id after `tierd refetch`, and is NO_ID if the source has no topic ids."""
    last_timestamp_ms: int | None = None
    """The largest timestamp of the last fetched batch."""
    source_log_start: int | None = None
    source_last_stable: int | None = None
    source_high_watermark: int | None = None
    complete_through_ms: int | None = None
    """The wall clock time at which the source's last stable offset was at or below `position`: the local log has all
    that a `read_committed` consumer could read then. It advances for idle partitions. None until known in this run."""
    empty_ms: int | None = None
    """If the source created the partition during this run, a wall clock time before its first record."""
    state: FetchState = FetchState.FETCHING
    reason: str | None = None
    """Why the partition is not fetching, and what to do. It may contain text from the source."""
    unmarked_offset: int | None = None
    """The first offset of a transaction whose marker the source has lost, if no offset is free for another one."""
    compacted_from: int | None = None
    """The local log end offset, if it is below `position` because the leader has no batch in between."""
    is_reconnecting: bool = False
    """Whether it waits for a reason that routine work on the source explains, within the grace period."""

    @property
    def lag_offsets(self) -> int | None:
        """The offsets that could be fetched now. Those behind an open transaction do not count."""
        return None if self.source_last_stable is None else max(self.source_last_stable - self.position, 0)


@dataclass(frozen=True, slots=True, kw_only=True)
class MirrorProgress:
    cluster_id: str | None = None
    """The id of the source cluster, or None before the first contact."""
    unreachable_since_ms: int | None = None
    """The wall clock time since which metadata requests have failed, or None if the last one succeeded."""
    unfetched_since_ms: int | None = None
    """The wall clock time at which the source's share of the archive lag begins. `SourceMonitor` adds it."""
    error: str | None = None
    """Why the source is unreachable or refused."""
    is_refused: bool = False
    """The bootstrap servers belong to another cluster, or their protocol is too old."""
    is_reconnecting: bool = False
    """Whether a restart of the source explains `error`, within the grace period."""
    fetched_bytes: int = 0
    """The bytes of record batches received since startup."""
    throttled_ms: int = 0
    """The time for which the source's quotas have delayed fetching since startup."""
    partitions: Mapping[PartitionId, PartitionProgress] = field(default_factory=dict)
    source_topics: tuple[str, ...] = ()
    """All topics that the source lists."""
    listed_ms: int | None = None
    """The last wall clock time at which `partitions` is known to have had all selected partitions of the source."""
    metadata_doubt: str | None = None
    """Why the source may have other topics and leaders than those that are being fetched."""
    topic_errors: Mapping[str, str] = field(default_factory=dict)
    """By name, why a selected topic of the source cannot be mirrored."""
    changing_topics: Collection[str] = ()
    """Those of `topic_errors` that a creation or deletion in the source explains, within the grace period."""

    @property
    def lasting_topic_errors(self) -> dict[str, str]:
        return {name: error for name, error in self.topic_errors.items() if name not in self.changing_topics}


# --- Decides whether a mirror is about to lose offsets to the retention of its source.
# A backlog is at risk when it takes up half of a retention limit and is not shrinking. The second condition keeps a
# first catch-up quiet, which begins at the oldest record and therefore at the limit.
RETENTION_SETTINGS = ("cleanup.policy", "retention.ms", "retention.bytes")


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceRetention:
    """The limits at which the source deletes a partition's records. None is unlimited or unknown."""

    retention_ms: int | None = None
    retention_bytes: int | None = None

    @classmethod
    def parse(cls, config: Mapping[str, str | None]) -> Self:
        """Parse a topic's retention limits.

        *config* has the effective settings of a topic, as DescribeConfigs returns them.
        """
        if not CleanupPolicy.of(config).may_have_retention:
            return cls()
        return cls(
            retention_ms=parse_unsigned(config.get("retention.ms")),
            retention_bytes=parse_unsigned(config.get("retention.bytes")),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Backlog:
    """The offsets [start, stop) that were not fetched yet at the monotonic time *at_ms*."""

    at_ms: int
    start: int
    stop: int
    age_ms: int
    """The age of the oldest of them."""
    source_log_start: int
    may_be_older: bool = False
    """Whether they cannot be fetched, and were in the source for an unknown time before the mirror saw them."""

    @property
    def offsets(self) -> int:
        return self.stop - self.start


def find_expiry_risk(
    before: Backlog, now: Backlog, retention: SourceRetention, *, bytes_per_offset: float, is_source_deleting: bool
) -> str | None:
    """Return why the backlog is at risk, or None. *is_source_deleting* says that its log start offset has moved."""
    shrunk = before.offsets - now.offsets
    if retention.retention_ms is not None and now.age_ms > max(retention.retention_ms / 2, before.age_ms):
        # Records that were produced in a burst all have the same age, however fast they are fetched.
        left_ms = retention.retention_ms - now.age_ms
        if shrunk <= 0 or now.offsets / shrunk * (now.at_ms - before.at_ms) > left_ms / 2:
            return f"the oldest is {age(now.age_ms)} old, and retention.ms is {show_ms(retention.retention_ms)}"
    if shrunk > 0:
        return None
    if retention.retention_ms is not None and before.may_be_older and now.may_be_older:
        return f"their age is unknown, and retention.ms is {show_ms(retention.retention_ms)}"
    size_bytes = int(now.offsets * bytes_per_offset)
    if retention.retention_bytes is not None and size_bytes > retention.retention_bytes / 2:
        return f"they take about {size(size_bytes)}, and retention.bytes is {show_bytes(retention.retention_bytes)}"
    if is_source_deleting and now.offsets > now.start - now.source_log_start:
        return f"its log start offset has advanced to {now.source_log_start}"
    return None
