"""The inputs and the result of comparing an archive with its source. No I/O."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto

from tierd.base.ids import TopicPartition, Uuid
from tierd.base.offset_ranges import Span
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.reader.verify.checkpoint import Budget, Cost
from tierd.reader.verify.findings import Verdict, worst_verdict
from tierd.reader.wal.view_scope import WalReport
from tierd.remote.format.heads import Gap
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.remote.format.node_reports import ReportedSelection
from tierd.remote.format.notices import UnverifiedRange
from tierd.remote.format.topic_files import TopicHistory
from tierd.storage.format.record_columns import Headers

# --- The inputs of a comparison: the request, and what was read of the source and of the archive. No I/O.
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


# --- The result of comparing an archive with its source. No I/O.
class State(StrEnum):
    """How something of the source compares with the archive. The members are in ascending order of severity."""

    EQUAL = "equal"
    NOT_SELECTED = "not selected"
    REMOVED = "removed on purpose"
    BEHIND = "behind"
    UNKNOWN = "unknown"
    """It could not be compared, or the bucket does not show why it is absent."""
    DIFFERENT = "different"
    MISSING = "missing"


_ORDER = tuple(State)


def worst_state(states: Iterable[State]) -> State:
    return max(states, key=_ORDER.index, default=State.EQUAL)


@dataclass(frozen=True, slots=True)
class SourceFinding:
    """Why a part of a topic, partition or group is not equal. The field names are JSON keys."""

    state: State
    verdict: Verdict
    detail: str = ""
    start: int | None = None
    stop: int | None = None
    """The offsets [start, stop), if the finding concerns those of one partition."""
    behind_by: int = 0
    """A number of offsets."""
    since_ms: int | None = None
    """When the archive was last known to have all that the source had."""
    is_at_risk: bool = False
    """Whether the source has already deleted some of the offsets that are behind."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Result:
    findings: Sequence[SourceFinding] = ()

    @property
    def all_findings(self) -> Sequence[SourceFinding]:
        return self.findings

    @property
    def state(self) -> State:
        return worst_state(finding.state for finding in self.all_findings)

    @property
    def verdict(self) -> Verdict:
        return worst_verdict(finding.verdict for finding in self.all_findings)

    @property
    def behind_by(self) -> int:
        return sum(finding.behind_by for finding in self.all_findings)

    @property
    def since_ms(self) -> int | None:
        return min((item.since_ms for item in self.all_findings if item.since_ms is not None), default=None)


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionResult(_Result):
    partition: int
    source: tuple[int, int] | None
    """From the log start offset to the high watermark. None if the source did not respond."""
    archive: tuple[int, int] | None
    """None if the archive does not have the topic."""
    compared_records: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicResult(_Result):
    """The result of checking one topic. Its own `findings` are those that concern no single partition."""

    topic: str
    topic_id: Uuid | None
    archived_as: str | None
    """The name by which to read the topic in the archive."""
    partitions: Sequence[PartitionResult]

    @property
    def all_findings(self) -> Sequence[SourceFinding]:
        return [*self.findings, *(finding for partition in self.partitions for finding in partition.findings)]


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupResult(_Result):
    group: str
    offsets: int
    """The number of its committed offsets in the compared topics."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessResult(_Result):
    kind: str
    """`acls`, `quotas` or `users`."""
    rows: int
    """Their number in the source. A user counts once for each SCRAM mechanism."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceReport:
    archive_id: Uuid | None
    cluster_id: str | None
    started_ms: int
    topics: Sequence[TopicResult]
    groups: Sequence[GroupResult]
    access: Sequence[AccessResult] = ()
    problems: Sequence[str]
    """The failures that concern no single topic or group."""
    notes: Sequence[str]
    """What limits the comparison."""
    unverified: Sequence[UnverifiedRange]
    is_complete: bool
    """False if the budget ran out."""
    cost: Cost
    wal: WalReport | None = None

    @property
    def verdict(self) -> Verdict:
        verdicts = [result.verdict for result in (*self.topics, *self.groups, *self.access)]
        verdicts += [Verdict.FAILURE] if self.problems else []
        verdicts += [Verdict.WARNING] if self.unverified else []
        return worst_verdict(verdicts)
