"""The inputs of a comparison: the request, and what was read of the source and of the archive. No I/O."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from tierd.archive.verify.request_budget import Budget
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.offset_ranges import Span
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.remote.metadata.heads import Gap
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings
from tierd.remote.metadata.node_reports import ReportedSelection
from tierd.remote.metadata.topic_ids import TopicHistory
from tierd.storage.format.record_columns import Headers

UNDECODABLE_HEADERS: Headers = (("\0", None),)
"""Stands for headers that confluent-kafka cannot return. It ends each name at a NUL, so no others look like this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckRequest:
    topics: Sequence[str] = ()
    """Names and patterns. Empty for all topics."""
    deep: bool = False
    sample_percent: float = 100
    budget: Budget = field(default_factory=Budget)


@dataclass(frozen=True, slots=True)
class ReadFailure:
    """Stands for something that the source did not return."""

    reason: str


@dataclass(frozen=True, slots=True)
class SourceLog:
    start: int
    stable: int
    """The last stable offset."""
    stop: int
    """The high watermark."""
    has_open_transaction: bool = False
    """Whether one is known to begin at `stable`. In a busy log, `stop` is higher anyway, because it is read later."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceTopic:
    name: str
    topic_id: Uuid | None
    """None if the cluster has no topic ids."""
    cleanup_policy: str | None
    """None if it cannot be read."""
    logs: Sequence[SourceLog | ReadFailure]

    @property
    def is_compacted(self) -> bool:
        return CleanupPolicy.parse(self.cleanup_policy).is_compacted

    @property
    def may_be_compacted(self) -> bool:
        return CleanupPolicy.parse(self.cleanup_policy).may_be_compacted

    @property
    def is_only_compacted(self) -> bool:
        return CleanupPolicy.parse(self.cleanup_policy) is CleanupPolicy.COMPACT


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceGroup:
    name: str
    is_consumer_group: bool
    """False for a group of the Streams or share protocol."""
    offsets: Mapping[TopicPartition, int] | ReadFailure
    is_share_group: bool = False
    """If so, `offsets` are its start offsets."""


class Origin(Enum):
    """What has written an archive."""

    MIRROR = auto()
    WATCH = auto()
    IMPORT = auto()
    OTHER = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveSummary:
    """What the bucket says about the archive as a whole."""

    origin: Origin
    selections: Sequence[ReportedSelection] = ()
    """Those of the current instances. Empty unless each of them reports one."""
    limited: Collection[Uuid] = ()
    """The topics to which any instance has applied a retention limit."""
    names: Mapping[Uuid, str] = field(default_factory=dict)
    """The topics that have objects or a recovery point, oldest first, with their names in the source."""
    settings: Mapping[str, Sequence[KafkaTopicSettings]] = field(default_factory=dict)
    """The newest topics snapshot, by name."""
    histories: Mapping[str, Sequence[TopicHistory]] = field(default_factory=dict)
    """The assigned ids, by name."""
    listed_ms: int | None = None
    """A time at which the archive knew every selected topic that its Kafka user could see."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivedLog:
    """A partition of the archive, with offsets [start, stop). The defaults describe one without any object."""

    start: int = 0
    stop: int = 0
    begun_at: int | None = None
    """In watch mode, `start` before retention first moved it."""
    lacks_head: bool = False
    """Whether `start` is only that of the first segment. Retention records it in the head before it deletes any."""
    erased_to: int = 0
    reused_from: int | None = None
    """After a truncation, the first of the erased offsets that Kafka has assigned again."""
    lost: Sequence[Span] = ()
    """The offsets without an object, and those that are recorded as lost."""
    accepted: Sequence[Gap] = ()
    empty: Sequence[Span] = ()
    """The offsets of which the archive states that they have no record."""
    complete_ms: int | None = None
    """The recovery point, or else the time of the last segment."""
    promised_to: int = 0
    """An offset that the source's high watermark had reached before the recovery point."""
    expected_from: int | None = None
    """If `stop` is 0, an offset from which the partition was to be archived. None if that is unknown."""
    has_vanished: bool = False
    """Whether all its objects have been deleted."""
