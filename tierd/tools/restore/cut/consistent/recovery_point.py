"""Chooses the time of a consistent restore. No I/O.

A partition's recovery point is the time through which it is completely archived. In watch mode and mirror mode, each
tierd publishes those of its partitions in a status object in the bucket, its node report.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from tierd.base.clock import format_utc
from tierd.base.errors import StartRefused, UsageError
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.text import counted
from tierd.config.topic_settings import DAY_MS
from tierd.remote.metadata.displaced_topics import is_displaced
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, KafkaTopicSettings
from tierd.remote.metadata.node_reports import NodeReport, RecoveryPoint, find_latest_times
from tierd.storage.format.file_names import is_topic
from tierd.tools.restore.journal import ConsistentTime, RestoreRequest
from tierd.tools.restore.plan import RestorePlan, TopicPlan

MAX_LAG_MS = DAY_MS
"""A partition that is this far behind another has probably stopped being archived."""
_MAX_NAMED = 10
_MAX_TIME_MS = 253_402_300_799_999
"""The end of the year 9999."""
_NOT_WATCHED = (
    "the topic was imported, excluded or only just given partitions, or its node is of an earlier release or has an "
    "unreadable report"
)
_NOT_MIRRORED = "the topic was excluded, or the mirror was behind the source or waiting for an open transaction"


def choose_time(
    plan: RestorePlan, reports: Sequence[NodeReport], settings: KafkaTopicFile | None, request: RestoreRequest
) -> ConsistentTime:
    """Return the latest time through which the bucket has all planned partitions, or the requested one if earlier.

    *reports* must have been read before the segments were listed. Deleted and displaced topics do not count. Raises
    StartRefused if that time is unknown, or if it would discard more than `MAX_LAG_MS` of other partitions without
    having been requested. Raises UsageError.
    """
    if unknown := set(request.assumed_archived) - {planned.topic.name for planned in plan.topics}:
        raise UsageError(f"--assume-archived: {min(unknown)!r} is not among the selected topics")
    reported = [point for report in reports for point in report.recovery_points or () if _is_valid(point)]
    # Partitions that the bucket does not have yet count too, because a transaction may have written to them.
    times, described = find_latest_times(reported), {} if settings is None else settings.by_id()
    deleted = list(_find_deleted(plan, reported, described))
    displaced = [item for item in plan.topics if is_displaced(item.topic.original_name, item.topic.topic_id)]
    ignored = {*request.assumed_archived, *(planned.topic.name for planned in (*deleted, *displaced))}
    live = {planned.topic.topic_id: planned for planned in plan.topics if planned.topic.name not in ignored}
    points = sorted(
        (time_ms, TopicPartition(live[part.topic_id].topic.name, part.partition))
        for part, time_ms in times.items()
        if part.topic_id in live
    )
    if (deleted or displaced) and not live and reported:  # any time after the deletions will do
        newest = max(reported, key=lambda point: point.time_ms)
        points = [(newest.time_ms, TopicPartition(newest.topic, newest.partitions[0]))]
    if not points:
        raise StartRefused(
            f"{plan.url} has no recovery point for the selected topics; only watch mode of this release or later "
            "and mirror mode publish them. Omit --consistent, and use --until with a time that every "
            "partition has reached"
        )
    (time_ms, partition), (newest_ms, _) = points[0], points[-1]
    cut_ms = time_ms if request.until_ms is None else min(time_ms, request.until_ms)
    is_mirrored = any(report.mirror for report in reports)
    if is_mirrored and plan.newest_claim and not plan.newest_claim.mirror and request.until_ms is None:
        raise StartRefused(
            f"{plan.url} was promoted from a mirror, whose recovery points end at {format_utc(time_ms)}. Omit "
            f"--consistent, or add --until {time_ms} to leave out everything that was written later"
        )
    # A mirror knows only when it first saw a topic, which may have had records for a long time by then.
    older = (
        item for key, item in live.items() if is_mirrored or not _is_created_after(item, described.get(key), cut_ms)
    )
    if missing := [part.name for planned in older for part in planned.partitions if part.source not in times]:
        why = _NOT_MIRRORED if is_mirrored else _NOT_WATCHED
        raise StartRefused(f"no recovery point is known for {list_names(missing)}: {why}. {_remedy(missing)}")
    if request.until_ms is None:
        _refuse_stale_points(points)
    ended = (item for item in deleted if any(times.get(part.source, -1) < cut_ms for part in item.partitions))
    unarchived = sorted(_find_unarchived(plan, reports, described.values(), cut_ms))
    return ConsistentTime(
        time_ms=cut_ms,
        partition=str(partition) if live and cut_ms == time_ms else None,
        newest_ms=newest_ms,
        deleted_topics=tuple(planned.topic.name for planned in ended),
        unarchived_topics=tuple(name for name in unarchived if request.wants(name) and not request.excludes(name)),
    )


def list_names(names: Sequence[object]) -> str:
    """Join the first few *names*, and count the rest."""
    more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
    return ", ".join(map(str, names[:_MAX_NAMED])) + more


def _is_valid(point: RecoveryPoint) -> bool:
    return 0 <= point.time_ms <= _MAX_TIME_MS and bool(point.partitions) and is_topic(point.topic)


def _refuse_stale_points(points: Sequence[tuple[int, TopicPartition]]) -> None:
    """Raise StartRefused if the sorted recovery *points* are more than `MAX_LAG_MS` apart."""
    (time_ms, partition), (newest_ms, _) = points[0], points[-1]
    if stale := [name for point_ms, name in points if point_ms < newest_ms - MAX_LAG_MS]:
        raise StartRefused(
            f"{partition} is archived only through {format_utc(time_ms)}, but other partitions through "
            f"{format_utc(newest_ms)}. {_remedy(stale)}. To cut all topics at the earlier time, add --until {time_ms}"
        )


def _find_deleted(
    plan: RestorePlan, points: Iterable[RecoveryPoint], described: Mapping[Uuid, KafkaTopicSettings]
) -> Iterator[TopicPlan]:
    """Yield the topics that Kafka has reported as deleted, or whose name has passed to a newer topic."""
    current = {point.topic: point.topic_id for point in sorted(points, key=lambda point: point.time_ms)}
    for planned in plan.topics:
        name, topic_id = planned.topic.name, planned.topic.topic_id
        original = planned.topic.original_name
        is_replaced = original != name and current.get(original, topic_id) != topic_id
        if is_replaced or planned.tombstone or (topic_id in described and described[topic_id].deleted_ms is not None):
            yield planned


def _find_unarchived(
    plan: RestorePlan, reports: Sequence[NodeReport], described: Collection[KafkaTopicSettings], cut_ms: int
) -> set[str]:
    """Return the topics whose brokers have had no running tierd. A mirror's recovery points wait for a new topic."""
    found = {name for report in reports if report.written_ms >= cut_ms for name in report.new_topics}
    found -= {topic.topic for topic in described}
    found -= {planned.topic.original_name for planned in plan.topics}
    selections = [report.selection for report in reports if report.selection is not None and not report.mirror]
    archived = {point.topic_id for report in reports for point in report.recovery_points or ()}
    archived.update(planned.topic.topic_id for planned in plan.topics)
    for topic in described:
        if topic.deleted_ms is not None or topic.topic_id in archived:
            continue
        if any(item.explain_exclusion(topic.topic, is_compacted=topic.is_compacted) is None for item in selections):
            found.add(topic.topic)
    return found


def _is_created_after(planned: TopicPlan, described: KafkaTopicSettings | None, time_ms: int) -> bool:
    """Return whether the topic did not exist before *time_ms*.

    Its creation time is that of a replica's directory, which is too late if the partition has moved. If Kafka has no
    topic ids, it is only the time at which tierd first saw the topic.
    """
    if planned.topic.created_ms < time_ms or (described is not None and described.kafka_topic_id is None):
        return False
    return not any(
        part.log_start
        or any(item.epoch for item in part.epochs)
        or any(segment.append_ms < time_ms for segment in part.segments)
        for part in planned.partitions
    )


def _remedy(partitions: Iterable[TopicPartition]) -> str:
    topics = sorted({name.topic for name in partitions})
    flags = " ".join(f"--assume-archived {topic}" for topic in topics)
    count = counted(len(topics), "topic")
    return f"Omit {count} with --exclude-topic, or continue without the guarantee: {flags}"
