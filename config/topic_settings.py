"""The effective settings of a topic. Names and meanings are Kafka's, but the default retention is unlimited."""

from dataclasses import dataclass, fields
from functools import lru_cache
from typing import Any

KIB = 1024
MIB = 1024 * KIB
GIB = 1024 * MIB
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
MAX_PARTITIONS = 10_000
"""The limit per topic, however it is created."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicSettings:
    """The effective settings of one topic. A limit of None means unlimited (Kafka's -1)."""

    cleanup_policy: frozenset[str] = frozenset({"delete"})
    compression_type: str = "producer"
    delete_retention_ms: int = DAY_MS
    file_delete_delay_ms: int = 60_000
    flush_messages: int | None = None
    flush_ms: int | None = None
    index_interval_bytes: int = 4 * KIB
    internal_segment_bytes: int | None = None
    """Overrides segment_bytes without its 1 MiB minimum, as in Kafka. Intended for tests."""
    local_retention_bytes: int | None = None
    local_retention_ms: int | None = DAY_MS
    max_compaction_lag_ms: int | None = None
    max_message_bytes: int = MIB + 12
    message_timestamp_after_max_ms: int = HOUR_MS
    message_timestamp_before_max_ms: int | None = None
    message_timestamp_type: str = "CreateTime"
    min_cleanable_dirty_ratio: float = 0.5
    min_compaction_lag_ms: int = 0
    min_insync_replicas: int = 1
    preallocate: bool = False
    remote_log_copy_disable: bool = False
    remote_log_delete_on_disable: bool = False
    remote_storage_enable: bool = True
    retention_bytes: int | None = None
    retention_ms: int | None = None
    segment_bytes: int = GIB
    segment_index_bytes: int = 10 * MIB
    segment_jitter_ms: int = 0
    segment_ms: int | None = 7 * DAY_MS
    tierd_acks_durability: str = "disk"
    tierd_archive_compact: bool = False
    tierd_archive_max_age_ms: int | None = HOUR_MS
    tierd_copy_lag_ms: int = 0
    tierd_delete_delay_ms: int = DAY_MS
    tierd_merge_enable: bool = True

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle only the differences from the defaults, because every partition's view repeats its settings."""
        return _intern_settings, (_list_changes(self),)

    @property
    def roll_bytes(self) -> int:
        """The size limit at which a segment rolls."""
        return self.internal_segment_bytes if self.internal_segment_bytes is not None else self.segment_bytes

    @property
    def visible_when_durable(self) -> bool:
        """Whether consumers see a batch only once it is durable, instead of as soon as it is in the page cache."""
        return self.tierd_acks_durability != "cache" or self.flush_messages == 1

    @property
    def waits_for_bucket(self) -> bool:
        """Whether acks=all and consumers also wait until a batch is in the write-ahead log in the bucket."""
        return self.tierd_acks_durability == "bucket"

    @property
    def archive_roll_ms(self) -> int | None:
        """The age at which `tierd.archive.max.age.ms` rolls a segment. The minimum limits the rate of uploads."""
        return None if self.tierd_archive_max_age_ms is None else max(self.tierd_archive_max_age_ms, 1_000)

    @property
    def roll_ms(self) -> int | None:
        """The age at which a segment rolls: `segment.ms`, or a lower `max.compaction.lag.ms` for a compacted topic."""
        if not self.compacted or self.max_compaction_lag_ms is None:
            return self.segment_ms
        return (
            self.max_compaction_lag_ms if self.segment_ms is None else min(self.segment_ms, self.max_compaction_lag_ms)
        )

    @property
    def is_uploaded(self) -> bool:
        return self.remote_storage_enable and not self.remote_log_copy_disable

    @property
    def compacted(self) -> bool:
        return "compact" in self.cleanup_policy

    @property
    def lets_go(self) -> bool:
        """Whether retention deletes anything, which requires a time or size limit."""
        return self.deletes and (self.retention_ms is not None or self.retention_bytes is not None)

    @property
    def deletes(self) -> bool:
        """Whether cleanup.policy includes `delete`, so that retention applies."""
        return "delete" in self.cleanup_policy


@lru_cache(256)
def _list_changes(settings: TopicSettings) -> tuple[tuple[str, Any], ...]:
    return tuple(
        (item.name, value) for item in fields(settings) if (value := getattr(settings, item.name)) != item.default
    )


@lru_cache(256)
def _intern_settings(changes: tuple[tuple[str, Any], ...]) -> TopicSettings:
    """The partitions of a topic share the result."""
    return TopicSettings(**dict(changes))
