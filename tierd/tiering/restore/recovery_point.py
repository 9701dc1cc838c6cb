"""Chooses the time of a consistent restore from the recovery points in the node reports. No I/O."""

from collections.abc import Container, Iterable, Sequence

from tierd.base.clock import format_utc
from tierd.base.errors import StartRefused, UsageError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.text import counted
from tierd.config.topic_settings import DAY_MS
from tierd.remote.metadata.node_reports import NodeReport
from tierd.tiering.restore.journal import ConsistentTime, RestoreRequest
from tierd.tiering.restore.plan import RestorePlan

MAX_LAG_MS = DAY_MS
"""A partition that is this far behind another has probably stopped being archived."""
_MAX_NAMED = 10
_MAX_TIME_MS = 253_402_300_799_999
"""The end of the year 9999."""


def choose_time(plan: RestorePlan, reports: Iterable[NodeReport], request: RestoreRequest) -> ConsistentTime:
    """Return the latest time through which the bucket has all planned partitions, or the requested one if earlier.

    *reports* must have been read before the segments were listed. Raises StartRefused if that time is unknown, or if it
    would discard more than `MAX_LAG_MS` of other partitions without having been requested. Raises UsageError.
    """
    names = {planned.topic.topic_id: planned.topic.name for planned in plan.topics}
    if unknown := set(request.assumed_archived) - set(names.values()):
        raise UsageError(f"--assume-archived: {min(unknown)!r} is not among the restored topics")
    names = {topic_id: name for topic_id, name in names.items() if name not in request.assumed_archived}
    times = _latest_times(reports, names)
    if not times:
        raise StartRefused(
            f"{plan.url} has no recovery point for the selected topics; only watch mode of this release or later "
            "publishes them. Restore without --consistent, and use --until with a time that every partition has reached"
        )
    if missing := [part.name for part in plan.partitions if part.source.topic_id in names and part.source not in times]:
        raise StartRefused(
            f"no recovery point is known for {list_names(missing)}: the topic was deleted, imported or only just "
            f"created, or its node is of an earlier release or has an unreadable report. {_remedy(missing)}"
        )
    points = sorted((time_ms, TopicPartition(names[part.topic_id], part.partition)) for part, time_ms in times.items())
    (time_ms, partition), (newest_ms, _) = points[0], points[-1]
    if request.until_ms is not None and request.until_ms < time_ms:
        return ConsistentTime(time_ms=request.until_ms, partition=None, newest_ms=newest_ms)
    stale = [name for point_ms, name in points if point_ms < newest_ms - MAX_LAG_MS]
    if stale and request.until_ms is None:
        raise StartRefused(
            f"{partition} is archived only through {format_utc(time_ms)}, but other partitions through "
            f"{format_utc(newest_ms)}. {_remedy(stale)}. To cut all topics at the earlier time, add --until {time_ms}"
        )
    return ConsistentTime(time_ms=time_ms, partition=str(partition), newest_ms=newest_ms)


def list_names(names: Sequence[object]) -> str:
    """Join the first few *names*, and count the rest."""
    more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
    return ", ".join(map(str, names[:_MAX_NAMED])) + more


def _latest_times(reports: Iterable[NodeReport], topics: Container[Uuid]) -> dict[PartitionId, int]:
    """Partitions that the bucket does not have yet are included, because a transaction may have written to them."""
    times: dict[PartitionId, int] = {}
    for point in (point for report in reports for point in report.recovery_points or ()):
        if point.topic_id in topics and 0 <= point.time_ms <= _MAX_TIME_MS:
            for part in (PartitionId(point.topic_id, number) for number in point.partitions):
                times[part] = max(point.time_ms, times.get(part, 0))
    return times


def _remedy(partitions: Iterable[TopicPartition]) -> str:
    topics = sorted({name.topic for name in partitions})
    flags = " ".join(f"--assume-archived {topic}" for topic in topics)
    count = counted(len(topics), "topic")
    return f"Select the other topics with --topic, or restore {count} without the guarantee: {flags}"
