"""Chooses the time of a consistent cut, or refuses it. No I/O.

This is step 3 of the rule in `consistent.py`. `find_recovery_time` computes the time, and `tierd status` uses it too.
This module refuses a time that is unknown, or that would discard much data without the operator having requested it.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import NamedTuple

from tierd.base.clock import format_utc
from tierd.base.errors import CorruptFile, StartRefused, UsageError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.text import counted, list_some
from tierd.reader.inventory.recovery_time import (
    RecoveredTopic,
    RecoveryTime,
    TimeSearch,
    find_recovery_time,
    is_mirrored,
    is_promoted,
)
from tierd.reader.segments.prefix import producers_after
from tierd.recovery.restore.cut.transaction_scan import TransactionScan
from tierd.recovery.restore.journal import ConsistentTime, RestoreRequest
from tierd.recovery.restore.plan import PartitionRestorePlan, RestorePlan, TopicPlan
from tierd.remote.errors import NotFound
from tierd.remote.format.group_offsets import parse_kafka_groups
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, list_snapshots, read_snapshots
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS, NodeReport
from tierd.remote.format.rewrites import is_rewritten
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.stores.factory import Bucket

_MAX_NAMED = 10
_NO_CUT_ADVICE = "To recover everything that the bucket has, inexactly, use --no-consistent"
_NOT_WATCHED = (
    "its first segment was not uploaded yet, the topic was imported or excluded, or its node is down, is of an earlier "
    "release, or has an unreadable report"
)
_NOT_MIRRORED = "the topic was excluded, or the mirror was behind the source or waiting for an open transaction"


class NoCut(StartRefused):
    """The archive has no usable cut. Each of the *refusals* is a cause, and its remedy in a restore or replay."""

    def __init__(self, refusals: Sequence[tuple[str, str]]) -> None:
        lines = (f"{cause}. {remedy}" if remedy else cause for cause, remedy in refusals)
        super().__init__("\n".join(lines) + f"\n{_NO_CUT_ADVICE}")
        self.causes = [cause for cause, _ in refusals]


def choose_time(
    plan: RestorePlan,
    reports: Sequence[NodeReport],
    settings: KafkaTopicFile | None,
    request: RestoreRequest,
    search_snapshots: TimeSearch = lambda _: {},
) -> ConsistentTime:
    """Return the latest time through which the bucket has all planned partitions, or the requested one if earlier.

    *reports* must have been read before the segments were listed. Raises StartRefused and UsageError.
    """
    unknown = set(request.assumed_archived) - {planned.topic.name for planned in plan.topics}
    if unknown:
        raise UsageError(f"--assume-archived: {min(unknown)!r} is not among the selected topics")
    found = find_time(plan, reports, settings, request, search_snapshots)
    if found is None:
        cause = f"{plan.url} has no recovery point for the selected topics"
        if reports:
            remedy = "If the cluster is still running, run `tierd copy --wait --roll` on each node"
            raise NoCut([(f"{cause}: none of them has been uploaded completely", remedy)])
        raise NoCut([(f"{cause}; only mirror and watch mode publish them", "")])
    if refusals := list(_list_refusals(found, plan, reports, request)):
        raise NoCut(refusals)
    is_set_by_partition = found.has_live_topics and found.time_ms == found.oldest.time_ms
    unarchived = (name for name in found.unarchived_topics if request.wants(name) and not request.excludes(name))
    return ConsistentTime(
        time_ms=found.time_ms,
        partition=str(found.oldest.name) if is_set_by_partition else None,
        newest_ms=found.newest_ms,
        deleted_topics=found.ended_topics,
        unarchived_topics=tuple(unarchived),
    )


def find_absent_ids(
    plan: RestorePlan,
    reports: Sequence[NodeReport],
    settings: KafkaTopicFile | None,
    request: RestoreRequest,
    search_snapshots: TimeSearch,
) -> frozenset[Uuid]:
    """Return the topics that did not exist at the time of `choose_time`, even if that refuses the time.

    If there is no time at all, they are the earlier topics of each name, so that the others can still be checked.
    """
    found = find_time(plan, reports, settings, request, search_snapshots)
    if found is not None:
        return found.absent_topic_ids
    return frozenset(item.topic.topic_id for item in plan.topics if item.topic.name != item.topic.original_name)


def find_time(
    plan: RestorePlan,
    reports: Sequence[NodeReport],
    settings: KafkaTopicFile | None,
    request: RestoreRequest,
    search_snapshots: TimeSearch,
) -> RecoveryTime | None:
    """Like `choose_time`, but refuse nothing."""
    return find_recovery_time(
        [_describe_topic(planned) for planned in plan.topics],
        reports,
        settings,
        until_ms=request.until_ms,
        assumed_archived=request.assumed_archived,
        search_snapshots=search_snapshots,
    )


def _list_refusals(
    found: RecoveryTime, plan: RestorePlan, reports: Sequence[NodeReport], request: RestoreRequest
) -> Iterator[tuple[str, str]]:
    time_ms = found.oldest.time_ms
    if is_promoted(reports, plan.newest_claim) and request.until_ms is None:
        yield (
            f"{plan.url} was promoted from a mirror, whose recovery points end at {format_utc(time_ms)}",
            f"Add --until {time_ms} to leave out everything that was written later",
        )
    missing = list(found.without_point.values())
    if missing:
        why = _NOT_MIRRORED if is_mirrored(reports) else _NOT_WATCHED
        yield f"no recovery point is known for {list_names(missing)}: {why}", _remedy(missing)
    if found.stale and request.until_ms is None:
        yield (
            f"{found.oldest.name} is archived only through {format_utc(time_ms)}, but other partitions through "
            f"{format_utc(found.newest_ms)}",
            f"{_remedy(found.stale)}. To end all topics at the earlier time, add --until {time_ms}",
        )


def list_names(names: Sequence[object]) -> str:
    """Join the first few *names*, and count the rest."""
    return list_some([str(name) for name in names], _MAX_NAMED)


def _describe_topic(planned: TopicPlan) -> RecoveredTopic:
    return RecoveredTopic(
        name=planned.topic.name,
        original_name=planned.topic.original_name,
        topic_id=planned.topic.topic_id,
        partitions=len(planned.partitions),
        created_ms=planned.topic.created_ms,
        has_records=any(part.log_end for part in planned.topic.partitions),
        ended_ms=planned.topic.ended_ms,
        may_predate=partial(_may_predate, planned),
    )


def _may_predate(planned: TopicPlan, time_ms: int) -> bool:
    """Implements `RecoveredTopic.may_predate`."""
    for partition in planned.partitions:
        has_had_deletion = partition.log_start > 0
        has_had_election = any(entry.epoch for entry in partition.epochs)
        if has_had_deletion or has_had_election:
            return True
        if any(segment.append_ms < time_ms for segment in partition.segments):
            return True
        merged = (segment for segment in partition.segments if is_rewritten(segment.segment_id))
        if any(0 < (segment.smallest_timestamp_ms or 0) < time_ms for segment in merged):  # it has one append time
            return True
    return False


def _remedy(partitions: Iterable[TopicPartition]) -> str:
    topics = sorted({name.topic for name in partitions})
    flags = " ".join(f"--assume-archived {topic}" for topic in topics)
    count = counted(len(topics), "topic")
    return f"Omit {count} with --exclude-topic, or continue without the guarantee: {flags}"


# --- The high watermarks of all partitions, which watch and mirror mode archive in each snapshot of the group offsets.
# They show where the logs ended at known times, whatever the records' timestamps are. Blocking. remote/LAYOUT.md has
# the format under "Kafka snapshots", and `consistent.py` explains their use.
@dataclass(frozen=True, slots=True)
class ClusterEnds:
    """Where all partitions ended. The offsets are after all records before `requested_ms`, and none after `time_ms`."""

    requested_ms: int
    time_ms: int
    offsets: Mapping[Uuid, Sequence[int | None]]
    by_copy: bool = False
    """Whether `tierd copy --wait` has promised the records before them."""

    def of(self, part: PartitionId) -> int | None:
        row = self.offsets.get(part.topic_id, ())
        return row[part.partition] if part.partition < len(row) else None

    def lists(self, part: PartitionId) -> bool:
        """Whether Kafka reported the partition, even without an offset."""
        return part.partition < len(self.offsets.get(part.topic_id, ()))


class Neighbors(NamedTuple):
    """The snapshots around a time. One whose query was in progress at that time is neither."""

    before: ClusterEnds | None
    after: ClusterEnds | None


class EndOffsetHistory:
    """Consumes *newest_first* only as far as needed. Its methods raise whatever that raises."""

    def __init__(self, newest_first: Iterable[ClusterEnds] = ()) -> None:
        self._unread = iter(newest_first)
        self._read: list[ClusterEnds] = []

    def __iter__(self) -> Iterator[ClusterEnds]:
        for index in count():
            if index == len(self._read):
                ends = next(self._unread, None)
                if ends is None:
                    return
                self._read.append(ends)
            yield self._read[index]

    def until(self, time_ms: int) -> Iterator[ClusterEnds]:
        """Yield those of *time_ms* and earlier, newest first."""
        return (ends for ends in self if ends.time_ms <= time_ms)

    def around(self, time_ms: int) -> Neighbors:
        """Return the last entry until *time_ms*, and the first that was requested after it."""
        after = None
        for ends in self:
            if ends.time_ms <= time_ms:
                return Neighbors(ends, after)
            if ends.requested_ms >= time_ms:
                after = ends
        return Neighbors(None, after)


def read_end_offsets(bucket: Bucket) -> Iterator[ClusterEnds]:
    """Yield the archived end offsets, newest first. Raises NewerFormat, RemoteUnavailable."""
    listed = list_snapshots(bucket.store, bucket.keys, KafkaSeries.GROUPS)
    for file in read_snapshots(bucket.store, listed, parse_kafka_groups):
        if file.end_offsets is not None:
            taken_ms = file.offsets.taken_ms
            requested_ms = min(file.ends_requested_ms or taken_ms, taken_ms)
            yield ClusterEnds(requested_ms, taken_ms, file.end_offsets, file.by_copy)


# --- Dates an offset whose record is not in the bucket, so that a cut can move before it. Blocking.
# The result must never be too late, or the cut would still need the record. So it uses only a snapshot's high watermark
# and a marker's timestamp, and no producer's.
def find_time_before(bucket: Bucket, history: EndOffsetHistory, plan: PartitionRestorePlan, offset: int) -> int | None:
    """Return the last time at which the log is known to have had no record at *offset*, or None."""
    snapshot_ms = _find_snapshot_time(history, plan, offset)
    marker_ms = _find_marker_time(bucket, plan, offset)
    return max((time_ms for time_ms in (snapshot_ms, marker_ms) if time_ms is not None), default=None)


def _find_snapshot_time(history: EndOffsetHistory, plan: PartitionRestorePlan, offset: int) -> int | None:
    for snapshot in history:
        end = snapshot.of(plan.source)
        if end is not None and end <= offset:
            # A cut uses this snapshot's offsets only from `time_ms` on, and removes the commits just before it anyway.
            return min(snapshot.time_ms, snapshot.requested_ms + MAX_CLOCK_SKEW_MS)
    return None


def _find_marker_time(bucket: Bucket, plan: PartitionRestorePlan, offset: int) -> int | None:
    """Return the time of the last marker that the producer state before *offset* shows, if that is readable."""
    earlier = range(len(plan.prefixes) - len(plan.prefixes.after(offset)))
    if (last := next((index for index in reversed(earlier) if plan.prefixes[index].size_bytes), None)) is None:
        return None
    try:
        producers = producers_after(bucket, plan.prefixes, last).entries()
    except NotFound, CorruptFile:
        return None
    marker_ms = TransactionScan(plan.source).load(producers).last_marker_ms
    return marker_ms if marker_ms >= 0 else None
