"""The journal of an unfinished restore: its parameters and the new topic ids, which a resumed run must reuse."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from tierd.base.clock import format_iso
from tierd.base.files import Disk, write_atomically
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import Span
from tierd.config.topic_names import matches_any
from tierd.query.records.not_covered import NotCovered
from tierd.reader.wal.view_scope import WalReport
from tierd.remote.format.documents import DocumentCodec, Id
from tierd.remote.object_keys import MAX_PROGRESS_BYTES
from tierd.storage.fs.node_and_topic_ids import generate_id


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicIdMapping:
    """A restored topic gets a new id unless ids are kept, so that it and its source can both continue in one bucket."""

    source: Id
    topic_id: Id


@dataclass(frozen=True, slots=True, kw_only=True)
class EndOffset:
    topic: str
    partition: int
    offset: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedTopic:
    source: Id
    name: str
    starts: tuple[int, ...]
    """The log start offset of each partition."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreRequest:
    """The parameters of a restore. A resumed run must have the same ones."""

    url: str
    wanted: tuple[str, ...] = ()
    """The requested topic names or patterns. Empty means all topics."""
    excluded: tuple[str, ...] = ()
    until_ms: int | None = None
    ends: tuple[EndOffset, ...] = ()
    """The requested end offsets. Other partitions end at their remote end offset."""

    keep_ids: bool = False
    kafka: bool = False
    """Whether the target is a log directory formatted by Kafka."""
    zookeeper_broker: int | None = None
    """The id of the broker, if the target is for a Kafka that uses ZooKeeper."""
    consistent: bool = False
    assumed_archived: tuple[str, ...] = ()
    """The topics that a consistent restore treats as archived completely."""
    apply_retention: bool = False
    include_deleted: bool = False
    acls: bool = False
    """Whether the archived ACLs and quotas are applied."""
    as_of_ms: int | None = None
    live_only: bool = False
    """Whether only the topics that existed at the consistent cut are restored."""

    @property
    def is_for_kafka(self) -> bool:
        return self.kafka or self.zookeeper_broker is not None

    @property
    def cuts(self) -> bool:
        return self.consistent or self.until_ms is not None or bool(self.ends)

    def wants(self, topic: str) -> bool:
        return not self.wanted or matches_any(topic, self.wanted)

    def excludes(self, topic: str) -> bool:
        return matches_any(topic, self.excluded)

    def __str__(self) -> str:
        what = f"topics {', '.join(self.wanted)}" if self.wanted else "all topics"
        until = "" if self.until_ms is None else f", until {self.until_ms} ms"
        ends = ", to given offsets" if self.ends else ""
        how = f"{', keeping topic ids' if self.keep_ids else ''}{', for Kafka' if self.kafka else ''}"
        flags = [
            *(f"--exclude-topic {topic}" for topic in self.excluded),
            *(["--consistent"] if self.consistent else []),
            *(["--live-only"] if self.live_only else []),
            *(f"--assume-archived {topic}" for topic in self.assumed_archived),
            *([] if self.zookeeper_broker is None else [f"--zookeeper-broker {self.zookeeper_broker}"]),
            *(["--apply-retention"] if self.apply_retention else []),
            *(["--include-deleted"] if self.include_deleted else []),
            *(["--acls"] if self.acls else []),
            *([] if self.as_of_ms is None else [f"--as-of {format_iso(self.as_of_ms)}"]),
        ]
        return ", ".join([f"{self.url}, {what}{until}{ends}{how}", *flags])


class InexactReason(StrEnum):
    """Why a group's offsets may not match the restored records. The values appear in JSON output."""

    NO_HISTORY = "no_history"
    HANGING_TRANSACTION = "hanging_transaction"
    REUSED_NAME = "reused_name"
    INPUT_MISSING = "input_missing"
    POSSIBLE_TRUNCATION = "possible_truncation"
    TOPIC_MISSING = "topic_missing"
    TRANSLATION = "translation"


@dataclass(frozen=True, slots=True, kw_only=True)
class InexactGroup:
    group: str
    age_ms: int | None
    """How long before the cut its offsets were read. None if one of them is not known for any earlier time."""
    reason: InexactReason


@dataclass(frozen=True, slots=True, kw_only=True)
class AbsentRange:
    """Offsets [start, stop) that were archived, but whose objects the bucket lacks, as in an incomplete copy."""

    partition: str
    start: int
    stop: int
    complete_ms: int | None
    """The last time at which none of its records is known to have existed."""
    is_outside_log: bool
    """Whether no head shows these offsets, so that a read of the partition does not report them."""
    is_avoided: bool = False
    """Whether the cut has fallen back to a time before them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OmittedTopic:
    """An archived topic that did not exist at the cut."""

    topic: str
    """Its name in the archive."""
    topic_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsistentTime:
    """The time at which a consistent restore cuts the logs, and the findings of that cut. Part of the JSON output."""

    time_ms: int
    partition: str | None
    """The partition with the earliest recovery point, or None if an earlier time was requested or all selected topics
    are deleted."""
    newest_ms: int
    """The latest recovery point of the selected partitions."""
    is_estimate: bool = False
    """Whether the logs did not show for certain which markers belong to the same transaction."""
    with_gaps: tuple[str, ...] = ()
    """The partitions that lack offsets which may be from before the time, even if they are after the new end."""
    deleted_topics: tuple[str, ...] = ()
    """The topics that Kafka has deleted and that are not known to be archived through the time."""
    unarchived_topics: tuple[str, ...] = ()
    """The requested topics that are selected for archiving, but that have no head or recovery point."""
    complete_ms: int | None = None
    """The time of the earliest COMMIT marker that was removed, or else `time_ms`. None until the logs are read."""
    end_ms: int | None = None
    """The time before which the logs lack nothing."""
    groups_ms: int | None = None
    """The latest time whose snapshot of the group offsets skips no input of which the output is removed."""
    is_ordered: bool = False
    """Whether no commit is kept that follows a removed one. The cuts of earlier releases did not ensure this."""
    by_timestamps: tuple[str, ...] = ()
    """The partitions whose end depends on the producers' timestamps."""
    unreliable: tuple[str, ...] = ()
    """Those of them for which archived end offsets contradict the timestamps, or do not exist."""
    moved_for: str | None = None
    """What the archive lacks at the recovery point, if `time_ms` is earlier for that reason."""
    has_transactions: bool = False
    """Whether transactions were committed shortly before the time."""
    commit_ends: Mapping[int, int] = field(default_factory=dict)
    """The end of each partition of `__consumer_offsets` that has a history for the time."""
    has_commit_history: bool = False
    """Whether that is true of all of them."""
    inexact_groups: tuple[InexactGroup, ...] = ()
    fallback_from_ms: int | None = None
    """The time that the cut would have had, if `time_ms` is earlier because the bucket lacks objects."""
    absent: tuple[AbsentRange, ...] = ()
    """The ranges that may have records from before that time."""
    skewed_clocks: tuple[str, ...] = ()
    """The partitions whose markers show that the brokers' clocks differ by more than the cut assumes."""
    long_transactions: tuple[str, ...] = ()
    """The partitions with an open transaction that began so early that its other markers may not have been read."""
    omitted_topics: tuple[OmittedTopic, ...] = ()
    """The selected topics that `--live-only` leaves out."""

    @property
    def has_loss_outside_logs(self) -> bool:
        return any(item.is_outside_log and not item.is_avoided for item in self.absent)

    @property
    def has_avoided_loss(self) -> bool:
        """Whether the cut fell back before records that the bucket should have, and so leaves out later ones too."""
        return any(item.is_avoided for item in self.absent)

    @property
    def is_in_doubt(self) -> bool:
        """Whether a transaction may be split, or an effect kept without its cause, although no offsets are missing.

        Record timestamps are no doubt if the operator has chosen the time, because `--until` is defined by them.
        """
        unreliable = self.unreliable if self.partition or self.moved_for else ()
        doubts = (self.unarchived_topics, self.skewed_clocks, self.long_transactions, unreliable)
        return any(doubts) or self.is_estimate or not self.is_ordered

    def list_inexact(self) -> list[str]:
        return sorted({item.group for item in self.inexact_groups})

    def with_inexact(self, groups: Iterable[str], reason: InexactReason, age_ms: int | None) -> ConsistentTime:
        added = (InexactGroup(group=group, age_ms=age_ms, reason=reason) for group in sorted(set(groups)))
        return replace(self, inexact_groups=(*self.inexact_groups, *added))

    @property
    def offsets_ms(self) -> int:
        """The time of the group offsets to use. The journal of an earlier release may lack the better ones."""
        return self.groups_ms or self.complete_ms or self.time_ms


@dataclass(frozen=True, slots=True, kw_only=True)
class EndFindings:
    """What the run that chose the end offsets found. A resumed run has only the offsets, and perhaps a later bucket."""

    not_covered: tuple[NotCovered, ...] = ()
    lowered: tuple[str, ...] = ()
    """The partitions that end before an open transaction."""
    misdated: tuple[str, ...] = ()
    """The partitions that keep records which are dated after the cut."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogTail:
    """The planned offsets [start, stop) that follow a partition's uploaded segments."""

    source: Id
    partition: int
    start: int
    stop: int
    segments: tuple[Span, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreJournal:
    asked: RestoreRequest
    """The request that started the restore. A resumed run must make the same one."""
    topics: tuple[TopicIdMapping, ...] = ()
    groups_id: Id | None = None
    """The topic id of the restored `__consumer_offsets` topic."""
    share_state_id: Id | None = None
    """The same for `__share_group_state`."""
    ends: tuple[EndOffset, ...] = ()
    """The end offsets of all partitions, if they are cut. They must not move if the bucket grows."""
    end_findings: EndFindings | None = None
    """None without `ends`, or from an earlier release."""
    consistent: ConsistentTime | None = None
    planned: tuple[PlannedTopic, ...] = ()
    """The topics. The next run must notice if a name was reused, or if deleted objects have expired."""
    wal: WalReport | None = None
    """The write-ahead log as it was when the end offsets were chosen."""
    tails: tuple[LogTail, ...] = ()
    """One for each partition, once a run has used the write-ahead log, or has appended markers to uncut logs."""

    def with_wal(self, wal: WalReport | None) -> RestoreJournal:
        """Return the journal with the report *wal*.

        Unless an end was requested, a resumed run moves to the new cut, to which the group offsets belong.
        """
        if self.tails and not self.asked.cuts:
            return replace(self, wal=wal, ends=(), end_findings=None)
        return self if self.ends and self.wal else replace(self, wal=wal)

    @property
    def cut_ms(self) -> int | None:
        """The time from which the restore lacks commits, if it cuts by time. Group offsets must not be later."""
        return self.asked.until_ms if self.consistent is None else self.consistent.offsets_ms

    def new_id(self, source: Uuid) -> Uuid:
        return next(mapping.topic_id for mapping in self.topics if mapping.source == source)

    @property
    def ids(self) -> dict[Uuid, Uuid]:
        """The restored topic ids by source topic id."""
        return {mapping.source: mapping.topic_id for mapping in self.topics}

    def with_ids(self, sources: Iterable[Uuid]) -> RestoreJournal:
        """Return a journal with an id for each of *sources*, keeping the ids already assigned."""
        known = {mapping.source for mapping in self.topics}
        new = (TopicIdMapping(source=old, topic_id=self._id_for(old)) for old in sources if old not in known)
        return replace(
            self,
            topics=(*self.topics, *new),
            groups_id=self.groups_id or generate_id(),
            share_state_id=self.share_state_id or generate_id(),
        )

    def _id_for(self, source: Uuid) -> Uuid:
        return source if self.asked.keep_ids else generate_id()


JOURNAL = DocumentCodec(RestoreJournal, MAX_PROGRESS_BYTES)


def load_journal(path: Path) -> RestoreJournal | None:
    """Return None if no restore is in progress. Raises CorruptFile."""
    try:
        return JOURNAL.load(path)
    except FileNotFoundError:
        return None


def save_journal(disk: Disk, path: Path, journal: RestoreJournal) -> None:
    """Write the journal durably. Raises DiskFull, OSError."""
    write_atomically(disk, path, JOURNAL.encode_within_limits(journal, str(path)))
