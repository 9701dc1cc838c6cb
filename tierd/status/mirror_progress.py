"""How far a mirror has fetched from its source cluster. Plain values for status, metrics and recovery points."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from tierd.base.ids import NO_ID, PartitionId, TopicPartition, Uuid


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
