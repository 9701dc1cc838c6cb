"""The plan and the result of `tierd erase`, and the choice of the offset up to which a partition is erased. No I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import TYPE_CHECKING

from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, merge_spans, uncovered
from tierd.base.text import counted
from tierd.reader.segments.append_time import latest_plausible_ms
from tierd.remote.format.documents import Id
from tierd.storage.format.file_names import is_topic
from tierd.storage.view import SegmentView

if TYPE_CHECKING:
    from tierd.tiering.interface.command_results import ProgressCallback


class RemainderKind(StrEnum):
    """Why data remains after an erasure. The values appear in JSON output."""

    REFUSED = "delete_refused"
    UNCHECKED = "not_checked"
    STRADDLING = "straddling_segment"
    LATER_SEGMENTS = "later_segments"
    UNARCHIVED = "not_archived"
    UNKNOWN_OBJECT = "unknown_object"
    LOCAL_FILE = "local_file"
    PIN = "pin"
    KAFKA = "kafka"
    OTHER_TOPIC = "other_topic"
    OTHER_HOSTS = "other_hosts"
    BACKUPS = "backups"
    WAL = "wal"
    NOT_REWRITTEN = "not_rewritten"


class TopicLiveness(StrEnum):
    """Whether a topic still exists. The values appear in JSON output."""

    LIVE = "live"
    DELETED = "deleted"
    UNKNOWN = "unknown"
    DISPLACED = "displaced"
    """It keeps records that a truncation in Kafka displaced from another topic."""


@dataclass(frozen=True, slots=True)
class EraseTarget:
    """The topics to erase: all that have had the name, or only the one with *topic_id*."""

    topic: str
    topic_id: Uuid | None = None

    def __str__(self) -> str:
        return self.topic if self.topic_id is None else f"{self.topic}.{self.topic_id}"

    @classmethod
    def parse_with_id(cls, name: str) -> EraseTarget | None:
        """Parse `NAME.TOPIC_ID`, or return None."""
        topic, _, text = name.rpartition(".")
        try:
            target = cls(topic, Uuid.parse(text))
        except ValueError:
            return None
        return target if is_topic(topic) and str(target) == name else None

    def covers(self, topic_id: Uuid | None) -> bool:
        return self.topic_id in (None, topic_id)


@dataclass(frozen=True, slots=True, kw_only=True)
class Remainder:
    """Data that remains, or may remain, after an erasure."""

    kind: RemainderKind
    where: str
    detail: str
    failed: bool = False
    """Whether tierd should have erased it. Otherwise it is out of tierd's reach, or stored with newer records."""
    until_ms: int | None = None
    """The end of the Object Lock, if the server reports it."""
    segments: int = 0
    """The number of segments in the bucket that could not be deleted."""
    final: bool = False
    """It has failed, and tierd can never erase it on this server, so the erasure is not retried for it."""

    @classmethod
    def not_rewritten(cls, topic: str, part: PartitionId, detail: str, until_ms: int | None = None) -> Remainder:
        """Describe segments of a partition that may still have erased keys."""
        where = f"{topic}-{part.partition} (topic id {part.topic_id})"
        return cls(kind=RemainderKind.NOT_REWRITTEN, where=where, detail=detail, failed=True, until_ms=until_ms)


@dataclass(frozen=True, slots=True, kw_only=True)
class ErasedPartition:
    """What is erased of one partition. It is stored in the journal, so the field names are a format."""

    topic_id: Id
    partition: int
    stop: int
    """The offsets below this one are erased."""
    leader_epoch: int | None = None
    """In watch mode, the leader epoch in which Kafka reported the end offset, or that of the last erased record."""
    erases_all: bool = False
    """Kafka has deleted the topic, so any later offsets in the pins of other nodes are erased too."""
    strays: tuple[Id, ...] = ()
    """Segments at or above `stop` that are not part of the log, such as those of a truncated history."""
    segments: int = 0
    """The number of segments in the bucket. With `bucket_bytes`, it includes noncurrent versions."""
    bucket_bytes: int = 0
    local_bytes: int = 0

    @property
    def part(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)


@dataclass(frozen=True, slots=True, kw_only=True)
class Erasure:
    """One request to erase, resolved to offsets. Repeating it never erases records that were appended later."""

    topic: str
    before_ms: int | None
    """None erases all records."""
    requested_ms: int
    partitions: tuple[ErasedPartition, ...]
    topic_id: Id | None = None
    """None erases every topic that has had the name."""

    @property
    def target(self) -> EraseTarget:
        return EraseTarget(self.topic, self.topic_id)

    def includes(self, earlier: Erasure) -> bool:
        """Return whether this erasure also completes *earlier*."""
        is_later = self.before_ms is None or (earlier.before_ms is not None and earlier.before_ms <= self.before_ms)
        return self.topic == earlier.topic and self.target.covers(earlier.topic_id) and is_later


@dataclass(frozen=True, slots=True)
class ErasePlan:
    partitions: tuple[ErasedPartition, ...]
    remainders: tuple[Remainder, ...]
    topics: Mapping[Uuid, TopicLiveness] = field(default_factory=dict)
    """The known topics that have had the name, including those that are not erased."""
    displaced: tuple[EraseTarget, ...] = ()
    """The topics that keep records which were displaced from the target. Each needs an erasure of its own."""
    is_in_wal: bool = False
    """Whether the write-ahead log has had records of the target. The sizes do not include them."""


@dataclass(frozen=True, slots=True)
class EraseResult:
    remainders: tuple[Remainder, ...] = ()
    is_settled: bool = True
    """False while a request of a failed upload may still take effect, so that the erasure must be repeated."""
    displaced: tuple[EraseTarget, ...] = ()
    """Like `ErasePlan.displaced`, but as of the time after the erasure was recorded."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyEraseResult:
    remainders: tuple[Remainder, ...] = ()
    is_settled: bool = True
    segments: Mapping[PartitionId, int] = field(default_factory=dict)
    """How many segments in the bucket were rewritten."""
    records: Mapping[PartitionId, int] = field(default_factory=dict)
    """How many records were removed from them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalSegments:
    """The local segments of one partition, in offset order."""

    part: PartitionId
    segments: tuple[SegmentView, ...]
    stop: int
    """No offset from this one on may be erased."""


def is_older(segment: SegmentView, before_ms: int) -> bool:
    """Return whether the segment certainly has no record at or after *before_ms*, apart from impossible timestamps."""
    largest_ms = segment.largest_timestamp_ms
    return not segment.size_bytes or (
        largest_ms is not None and min(largest_ms, latest_plausible_ms(segment.append_ms)) < before_ms
    )


def find_stop(
    remote: Sequence[SegmentView], local: Sequence[SegmentView], absent: Iterable[Span], start: int, before_ms: int
) -> int:
    """Return the offset up to which all records are older than *before_ms*, at least *start*.

    The tiers may have different segment boundaries. A remote segment decides for its offsets, because compaction only
    removes local records. Offsets that no segment has end the range, unless they are known to be *absent* everywhere.
    """
    older_remote = _spans(segment for segment in remote if is_older(segment, before_ms))
    newer = _spans(segment for segment in remote if not is_older(segment, before_ms))
    for span in _spans(segment for segment in local if not is_older(segment, before_ms)):
        newer += uncovered(older_remote, *span)
    known = merge_spans([(0, start), *absent, *_spans(remote), *_spans(local)])
    end = known[0][1] if known and not known[0][0] else 0
    return max(start, min([end, *(first for first, stop in newer if stop > start)]))


def describe_kept(where: str, segments: Iterable[SegmentView], stop: int, before_ms: int) -> list[Remainder]:
    """Describe the *segments* above *stop* that keep records older than *before_ms*, or may keep them."""
    kept = sorted((s for s in segments if s.next_base > stop and s.size_bytes), key=lambda segment: segment.base)
    found = []
    if first := next((segment for segment in kept if not is_older(segment, before_ms)), None):
        why = "has a record or a transaction marker at or after the time"
        if first.largest_timestamp_ms is None:
            why = "has no timestamps"
        offsets = describe_offsets(max(first.base, stop), first.next_base)
        detail = f"the segment with {offsets} {why}, so any older records in it are kept"
        found.append(Remainder(kind=RemainderKind.STRADDLING, where=where, detail=detail))
    if older := _spans(segment for segment in kept if is_older(segment, before_ms)):
        others = f" and {counted(len(older) - 1, 'later range')} up to offset {older[-1][1] - 1}" if older[1:] else ""
        detail = f"{describe_offsets(*older[0])}{others} are older than the time, but follow records that are kept"
        found.append(Remainder(kind=RemainderKind.LATER_SEGMENTS, where=where, detail=detail))
    if first is not None and (end := max(segment.next_base for segment in kept)) > first.next_base:
        detail = f"{describe_offsets(first.next_base, end)} may include older records if timestamps are out of order"
        found.append(Remainder(kind=RemainderKind.LATER_SEGMENTS, where=where, detail=detail))
    return found


def describe_offsets(start: int, stop: int) -> str:
    return f"offsets {start} to {stop - 1}"


def _spans(segments: Iterable[SegmentView]) -> list[Span]:
    return merge_spans((segment.base, segment.next_base) for segment in segments)


# --- The progress of an erasure, which advances by whole partitions.
class EraseProgress:
    def __init__(self, partitions: Sequence[ErasedPartition], report: ProgressCallback) -> None:
        from tierd.tiering.interface.command_results import CommandProgress

        self._report = report
        segments, size_bytes = sum(p.segments for p in partitions), sum(p.bucket_bytes for p in partitions)
        self._current = CommandProgress(0, segments, 0, size_bytes)
        report(self._current)

    def add(self, erased: ErasedPartition) -> None:
        before = self._current
        self._current = replace(
            before,
            segments_done=before.segments_done + erased.segments,
            bytes_done=before.bytes_done + erased.bucket_bytes,
        )
        self._report(self._current)
