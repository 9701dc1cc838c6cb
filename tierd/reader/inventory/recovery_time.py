"""The time to which a consistent recovery returns, for `restore`, `replay` and `status`. No I/O.

A partition's *recovery point* is the time through which it is completely archived. In watch mode and mirror mode, each
tierd publishes those of its partitions in a status object in the bucket, its *node report*. If several nodes report a
partition, as after a change of its leader, the latest point counts.

The time must not be later than the point of any partition to which a recovered transaction may have written. It is
therefore the oldest point, with these exceptions:

| Topic or partition                         | Treatment                                                              |
|--------------------------------------------|------------------------------------------------------------------------|
| Has a point, but no segment yet            | Counts like any other                                                  |
| Was added to its topic                     | Has at least a point from before that                                  |
| Has no point                               | Rules out a recovery (`without_point`), unless the topic was created   |
|                                            | after the time                                                         |
| Deleted, or replaced by a newer namesake   | Does not count, because its point never advances. It is named in       |
|                                            | `ended_topics` if it is not archived through the time                  |
| Displaced                                  | Does not count: it only keeps records that Kafka has truncated         |
| Assumed by the operator to be archived     | Does not count                                                         |
| Selected for archiving, but not archived   | Does not count, and is named in `unarchived_topics`                    |

`find_end_times` and `find_times_before_addition` decide when a topic or partition began and ended.
tierd/recovery/restore/cut/consistent.py explains the whole rule.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.config.topic_settings import DAY_MS
from tierd.remote.format.claims import OwnerClaim
from tierd.remote.format.heads import HeadFields
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings
from tierd.remote.format.node_reports import NodeReport, PartitionCount, RecoveryPoint, find_latest_times
from tierd.remote.format.topic_files import TopicFile, is_displaced
from tierd.storage.format.file_names import is_topic

MAX_LAG_MS = DAY_MS
"""A partition that is this far behind another has probably stopped being archived."""
_MAX_TIME_MS = 253_402_300_799_999
"""The end of the year 9999."""


TimeSearch = Callable[[Collection[PartitionId]], Mapping[PartitionId, int]]
"""See `SnapshotCounts.find_times_before_addition`."""


class PartitionPoint(NamedTuple):
    time_ms: int
    name: TopicPartition
    part: PartitionId


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryTime:
    time_ms: int
    """The oldest point, or the requested time if that is earlier."""
    oldest: PartitionPoint
    newest_ms: int
    has_live_topics: bool
    deleted_topic_ids: frozenset[Uuid]
    without_point: Mapping[PartitionId, TopicPartition]
    """The partitions that may have had records by then, but have no point. They rule out a consistent recovery."""
    stale: Sequence[TopicPartition]
    """The partitions that are more than `MAX_LAG_MS` behind the newest."""
    ended_topics: tuple[str, ...]
    """The deleted topics that are not archived through that time."""
    unarchived_topics: tuple[str, ...]
    """The topics that are selected for archiving, but of which the bucket has nothing."""
    absent_topic_ids: frozenset[Uuid]
    """The topics that the cluster did not have at that time. See `find_absent_topics`: at most one of each name is not
    among them, and that may be an earlier history, whose `name` has its id."""


def find_recovery_time(
    topics: Sequence[RecoveredTopic],
    reports: Sequence[NodeReport],
    settings: KafkaTopicFile | None,
    *,
    until_ms: int | None = None,
    assumed_archived: Collection[str] = (),
    search_snapshots: TimeSearch = lambda _: {},
) -> RecoveryTime | None:
    """Return the latest time through which the bucket has all *topics*, or None if none of them has a point."""
    reported = [point for report in reports for point in report.recovery_points or () if _is_valid(point)]
    point_times = find_latest_times(reported)
    described = {} if settings is None else settings.by_id()

    ends_ms = find_end_times(topics, reported, described)
    deleted = [topic for topic in topics if topic.topic_id in ends_ms]
    ignored_ids = ends_ms.keys() | {topic.topic_id for topic in topics if topic.is_displaced}
    live = [topic for topic in topics if topic.topic_id not in ignored_ids and topic.name not in assumed_archived]
    point_times |= _date_added_partitions(live, point_times, reports, search_snapshots)

    points = _list_points(live, point_times)
    has_only_ignored_topics = bool(ignored_ids) and not live
    if has_only_ignored_topics and reported:
        points = [_find_newest(reported)]  # any time after the deletions will do
    if not points:
        return None
    oldest = points[0]
    newest_ms = points[-1].time_ms
    cut_ms = oldest.time_ms if until_ms is None else min(oldest.time_ms, until_ms)

    incomplete = [topic for topic in live if any(part not in point_times for part in topic.partition_ids)]
    unarchived = _find_unarchived(topics, reports, described.values(), cut_ms)
    if is_mirrored(reports):
        # It knows only when it first saw a topic, which may have had records for a long time by then.
        pending = [topic for topic in incomplete if topic.created_ms >= cut_ms and not topic.has_records]
    else:
        incomplete = [item for item in incomplete if not is_created_after(item, described.get(item.topic_id), cut_ms)]
        pending = [topic for topic in incomplete if _has_only_heads(topic, point_times)]
    unarchived.update(topic.name for topic in pending)
    incomplete = [topic for topic in incomplete if topic not in pending]
    ended = (topic for topic in deleted if any(point_times.get(part, -1) < cut_ms for part in topic.partition_ids))
    return RecoveryTime(
        time_ms=cut_ms,
        oldest=oldest,
        newest_ms=newest_ms,
        has_live_topics=bool(live),
        deleted_topic_ids=frozenset(topic.topic_id for topic in deleted),
        without_point={part: name for part, name in name_partitions(incomplete).items() if part not in point_times},
        stale=[point.name for point in points if point.time_ms < newest_ms - MAX_LAG_MS],
        ended_topics=tuple(topic.name for topic in ended),
        unarchived_topics=tuple(sorted(unarchived)),
        absent_topic_ids=find_absent_topics(topics, ends_ms, point_times, cut_ms),
    )


def _has_only_heads(topic: RecoveredTopic, point_times: Mapping[PartitionId, int]) -> bool:
    """A node begins to archive a topic with a head. The topic file, which has the creation time, follows."""
    has_point = any(part in point_times for part in topic.partition_ids)
    return not (topic.created_ms or topic.has_records or has_point)


def _date_added_partitions(
    topics: Sequence[RecoveredTopic],
    point_times: Mapping[PartitionId, int],
    reports: Sequence[NodeReport],
    search_snapshots: TimeSearch,
) -> dict[PartitionId, int]:
    """Return a point for each partition that has none, but is known to have been added to its topic."""
    reported_ids = {part.topic_id for part in point_times}
    parts = (part for topic in topics if topic.topic_id in reported_ids for part in topic.partition_ids)
    unreported = {part for part in parts if part.partition and part not in point_times}
    found = find_times_before_addition(unreported, (count for report in reports for count in report.partition_counts))
    return {**search_snapshots(unreported - found.keys()), **found}


def _list_points(topics: Iterable[RecoveredTopic], point_times: Mapping[PartitionId, int]) -> list[PartitionPoint]:
    """Return the points of *topics*, oldest first.

    They include the partitions that the bucket does not have yet, because a transaction may have written to those.
    """
    names = {topic.topic_id: topic.name for topic in topics}
    return sorted(
        PartitionPoint(time_ms, TopicPartition(names[part.topic_id], part.partition), part)
        for part, time_ms in point_times.items()
        if part.topic_id in names
    )


def name_partitions(topics: Iterable[RecoveredTopic]) -> dict[PartitionId, TopicPartition]:
    return {part: TopicPartition(topic.name, part.partition) for topic in topics for part in topic.partition_ids}


def is_mirrored(reports: Iterable[NodeReport]) -> bool:
    return any(report.mirror for report in reports)


def is_promoted(reports: Iterable[NodeReport], newest_claim: OwnerClaim | None) -> bool:
    """Return whether own mode has continued a mirror's archive, so that it has records after the recovery points."""
    return is_mirrored(reports) and newest_claim is not None and not newest_claim.mirror


def _is_valid(point: RecoveryPoint) -> bool:
    return 0 <= point.time_ms <= _MAX_TIME_MS and bool(point.partitions) and is_topic(point.topic)


def _find_newest(points: Iterable[RecoveryPoint]) -> PartitionPoint:
    newest = max(points, key=lambda point: point.time_ms)
    number = newest.partitions[0]
    return PartitionPoint(newest.time_ms, TopicPartition(newest.topic, number), PartitionId(newest.topic_id, number))


def _find_unarchived(
    topics: Sequence[RecoveredTopic],
    reports: Sequence[NodeReport],
    described: Collection[KafkaTopicSettings],
    cut_ms: int,
) -> set[str]:
    """Return the topics whose brokers have had no running tierd. A mirror's recovery points wait for a new topic."""
    recent_reports = (report for report in reports if report.written_ms >= cut_ms)
    unarchived = {name for report in recent_reports for name in report.new_topics}
    unarchived -= {topic.topic for topic in described}  # the loop below decides about these
    unarchived -= {topic.original_name for topic in topics}
    selections = [report.selection for report in reports if report.selection is not None and not report.mirror]
    archived_ids = {point.topic_id for report in reports for point in report.recovery_points or ()}
    archived_ids.update(topic.topic_id for topic in topics)
    for topic in described:
        if topic.deleted_ms is not None or topic.topic_id in archived_ids:
            continue
        exclusions = (
            selection.explain_exclusion(topic.topic, is_compacted=topic.is_compacted) for selection in selections
        )
        if any(exclusion is None for exclusion in exclusions):
            unarchived.add(topic.topic)
    return unarchived


# --- Decides when the topics and partitions of an archived Kafka cluster began and ended. No I/O.
# Both are known only as bounds, and only from positive evidence. A topic that is merely absent from a listing or a
# report has not ended: an ACL may hide it, or its brokers may have no running tierd.
#
# | A topic had ended by the time at which    | Evidence                                                    |
# |-------------------------------------------|-------------------------------------------------------------|
# | a node saw Kafka delete one of its logs   | `ended_at` in the partition's head                          |
# | the cluster stated that it does not exist | `deleted_ms` in the snapshot of Kafka's settings            |
# | a mirror retired it, or tierd deleted it  | `retired_ms` or `deleted_ms` in its topic file              |
# | a newer topic had its name                | that topic's file, if the name's latest point is of that id |
#
# | A partition had not begun at a time if    | Evidence                                                    |
# |-------------------------------------------|-------------------------------------------------------------|
# | its topic had fewer partitions then       | `partition_counts` in a node report, or a groups snapshot   |
# | its topic was created later               | the topic file in watch mode, unless the logs contradict it |
#
# A node that sees a partition begin also reports a recovery point from before that.
@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveredTopic:
    """A topic of the bucket that the recovery includes."""

    name: str
    original_name: str
    """It differs from `name` if a newer topic has taken it."""
    topic_id: Uuid
    partitions: int
    created_ms: int
    """0 if the bucket has neither its topic file, nor a segment or a recovery point."""
    has_records: bool = False
    ended_ms: int | None = None
    """See `find_recorded_end_ms`."""
    may_predate: Callable[[int], bool] = lambda _: False
    """Returns whether its logs suggest that it existed before a time: by an older segment, a deletion or an
    election."""

    @property
    def partition_ids(self) -> Iterator[PartitionId]:
        return (PartitionId(self.topic_id, number) for number in range(self.partitions))

    @property
    def is_displaced(self) -> bool:
        """Whether it only keeps records that Kafka has truncated, and never was a topic of the cluster."""
        return is_displaced(self.original_name, self.topic_id)


def find_recorded_end_ms(file: TopicFile | None, heads: Iterable[HeadFields] = ()) -> int | None:
    """Return a time by which a topic had ended, if its own objects record that."""
    times_ms = [head.ended_ms or head.updated_ms for head in heads if head.ended_at is not None]
    if file is not None:
        times_ms += (time_ms for time_ms in (file.deleted_ms, file.retired_ms) if time_ms is not None)
    return min(times_ms, default=None)


def find_end_times(
    topics: Sequence[RecoveredTopic], points: Iterable[RecoveryPoint], described: Mapping[Uuid, KafkaTopicSettings]
) -> dict[Uuid, int]:
    """Return the earliest time by which each deleted or replaced topic is known to have ended."""
    latest_points = {point.topic: point for point in sorted(points, key=lambda point: point.time_ms)}
    created_ms = {topic.topic_id: topic.created_ms for topic in topics}
    ends_ms = {}
    for topic in topics:
        times_ms = [topic.ended_ms]
        if (settings := described.get(topic.topic_id)) is not None:
            times_ms.append(settings.deleted_ms)
        latest = latest_points.get(topic.original_name)
        is_replaced = latest is not None and latest.topic_id != topic.topic_id and topic.name != topic.original_name
        if latest is not None and is_replaced:
            times_ms.append(created_ms.get(latest.topic_id, latest.time_ms))
        if known_ms := [time_ms for time_ms in times_ms if time_ms is not None]:
            ends_ms[topic.topic_id] = min(known_ms)
    return ends_ms


def find_times_before_addition(
    parts: Iterable[PartitionId], counts: Iterable[PartitionCount]
) -> dict[PartitionId, int]:
    """Return the latest time at which each of *parts* is known not to have been added to its topic yet."""
    by_topic: dict[Uuid, list[PartitionCount]] = {}
    for count in counts:
        by_topic.setdefault(count.topic_id, []).append(count)
    times_ms = {}
    for part in parts:
        earlier_ms = [count.time_ms for count in by_topic.get(part.topic_id, ()) if count.partitions <= part.partition]
        if earlier_ms:
            times_ms[part] = max(earlier_ms)
    return times_ms


def is_created_after(topic: RecoveredTopic, described: KafkaTopicSettings | None, time_ms: int) -> bool:
    """Return whether a topic of watch mode did not exist before *time_ms*.

    Its creation time is that of a replica's directory, which is too late if the partition has moved. If Kafka has no
    topic ids, it is only the time at which tierd first saw the topic. That is also all that a mirror knows.
    """
    is_creation_time_unknown = described is not None and described.kafka_topic_id is None
    if topic.created_ms < time_ms or is_creation_time_unknown:
        return False
    return not topic.may_predate(time_ms)


def find_absent_topics(
    topics: Sequence[RecoveredTopic],
    ends_ms: Mapping[Uuid, int],
    point_times: Mapping[PartitionId, int],
    time_ms: int,
) -> frozenset[Uuid]:
    """Return the topics that a recovery of the cluster as it was at *time_ms* leaves out.

    One topic of each name stays, unless all had ended by then, or have ended since they began after it. A live topic
    stays even if it is newer than that time, because its applications need it. It yields only to a predecessor that
    certainly existed at that time, or that had not ended by then and whose successor began later.
    """
    by_name: dict[str, list[RecoveredTopic]] = {}
    for topic in sorted(topics, key=lambda topic: (topic.topic_id not in ends_ms, topic.created_ms)):
        if not topic.is_displaced:
            by_name.setdefault(topic.original_name, []).append(topic)

    def may_have_existed(topic: RecoveredTopic) -> bool:
        has_ended = ends_ms.get(topic.topic_id, time_ms + 1) <= time_ms
        return not has_ended and (topic.created_ms <= time_ms or topic.may_predate(time_ms))

    def choose(histories: Sequence[RecoveredTopic]) -> RecoveredTopic | None:
        candidates = list(filter(may_have_existed, histories))
        for topic in candidates:
            is_seen_later = any(point_times.get(part, -1) >= time_ms for part in topic.partition_ids)
            if is_seen_later:
                return topic
        live = [topic for topic in histories if topic.topic_id not in ends_ms]
        return next(reversed(candidates or live), None)

    present = {topic.topic_id for topic in map(choose, by_name.values()) if topic is not None}
    return frozenset(topic.topic_id for topic in topics) - present
