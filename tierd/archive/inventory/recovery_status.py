"""Says what a consistent recovery of all topics would do now, and what holds it back. No I/O."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from tierd.archive.inventory.recovery_time import TimeSearch, find_recovery_time, name_partitions
from tierd.archive.inventory.topic_history import RecoveredTopic
from tierd.base.ids import PartitionId, TopicPartition
from tierd.remote.metadata.commit_coverage import MAX_STEP_BACK_MS, find_covered_ms
from tierd.remote.metadata.expected_lag import find_max_record_lag_ms
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile
from tierd.remote.metadata.node_reports import NodeReport, find_latest_times, is_stale
from tierd.remote.status.views import WaitReason
from tierd.status.recovery_point import HoldCause, RecoveryState, RecoveryStatus
from tierd.status.text import age


def assess_recovery(
    topics: Sequence[RecoveredTopic],
    reports: Sequence[NodeReport],
    settings: KafkaTopicFile | None,
    now_ms: int,
    search_snapshots: TimeSearch,
    find_changed_ms: Callable[[RecoveredTopic], int],
) -> RecoveryStatus:
    """Return the recovery point and what holds it back, or why there is none.

    *find_changed_ms* returns since when a topic's partitions have been expected to get recovery points.
    """
    found = find_recovery_time(topics, reports, settings, search_snapshots=search_snapshots)
    current = [report for report in reports if not is_stale(report, now_ms)]
    refused = RecoveryStatus(
        state=RecoveryState.REFUSED,
        max_age_ms=find_max_record_lag_ms(report.intervals for report in current or reports),
        deleted_topic_ids=() if found is None else tuple(sorted(map(str, found.deleted_topic_ids))),
    )
    if without_point := name_partitions(topics) if found is None else found.without_point:
        awaited_ids = {part.topic_id for part in without_point}
        longest = min((topic for topic in topics if topic.topic_id in awaited_ids), key=find_changed_ms)
        since_ms = find_changed_ms(longest) if found is None else min(find_changed_ms(longest), found.time_ms)
        names = {part: name for part, name in without_point.items() if part.topic_id == longest.topic_id}
        return _with_cause(replace(refused, awaited_since_ms=since_ms), names, reports, now_ms)
    if found is None:
        return RecoveryStatus(state=RecoveryState.EMPTY)
    status = replace(
        refused,
        state=RecoveryState.REFUSED if found.stale else RecoveryState.AVAILABLE,
        time_ms=found.time_ms,
        unarchived_topics=found.unarchived_topics,
    )
    if not found.stale:
        status = _with_offsets(status, found.time_ms, reports)
    if not found.has_live_topics:
        return status
    return _with_cause(status, {found.oldest.part: found.oldest.name}, reports, now_ms)


def _with_offsets(status: RecoveryStatus, time_ms: int, reports: Sequence[NodeReport]) -> RecoveryStatus:
    """Add whether the commit history reaches *time_ms*. The problems of nodes that ended before then do not count."""
    recent = [report.commit_history for report in reports if report.commit_history and report.written_ms >= time_ms]
    if problems := [coverage.problem for coverage in recent if coverage.problem]:
        return replace(status, offsets_problem=problems[0])
    if recent and all(coverage.partition_count == 0 for coverage in recent):
        return status  # no group has committed yet
    covered_ms = find_covered_ms(report.commit_history for report in reports)
    if covered_ms is None:
        return replace(status, offsets_problem="the commit history is missing or incomplete")
    if (since_ms := max((coverage.since_ms or 0 for coverage in recent), default=0)) > time_ms:
        return replace(status, offsets_problem=f"the commit history begins {age(since_ms - time_ms)} later")
    if covered_ms < time_ms - MAX_STEP_BACK_MS:
        return replace(status, offsets_problem=f"the commit history ends {age(time_ms - covered_ms)} earlier")
    return replace(status, exact_offsets_ms=min(time_ms, covered_ms))


def _with_cause(
    status: RecoveryStatus, names: Mapping[PartitionId, TopicPartition], reports: Sequence[NodeReport], now_ms: int
) -> RecoveryStatus:
    """Name the first of these partitions, which is also the first that its node explains."""
    part = min(names, key=names.__getitem__)
    cause, detail = _find_cause(part, reports, now_ms)
    return replace(status, topic=names[part].topic, partition=part.partition, cause=str(cause), detail=detail)


def _find_cause(part: PartitionId, reports: Sequence[NodeReport], now_ms: int) -> tuple[str, str]:
    newest_first = sorted(reports, key=lambda report: -report.written_ms)
    current = [report for report in newest_first if not is_stale(report, now_ms)]
    for report in current:
        for stopped in report.stopped_topics:
            if stopped.topic_id == part.topic_id and stopped.seen_ms == report.written_ms:
                return HoldCause.NOT_ARCHIVED, stopped.reason
        for wait in report.waits or ():
            is_logged = report.wal is not None and wait.reason == HoldCause.NEXT_REPORT
            if wait.part == part and not is_logged:
                return wait.reason, wait.detail
    last = _find_last_reporter(part, newest_first)
    if last is not None and is_stale(last, now_ms):
        node = "the mirror" if last.mirror else f"node {last.node}"
        return HoldCause.NODE_DOWN, f"{node} on {last.host} has not reported for {age(now_ms - last.written_ms)}"
    if last is not None and last.wal is not None:
        return HoldCause.WAL_INTERVAL, "it advances with the next metadata refresh, and a WAL object or node report"
    if last is not None and last.waits is None:
        return WaitReason.UNKNOWN, f"the last report of node {last.node} is from an earlier release, without a cause"
    return HoldCause.NOT_ARCHIVED, (
        "no running tierd reports it; it is new, excluded or imported, has just changed its leader, or its node is down"
    )


def _find_last_reporter(part: PartitionId, reports: Sequence[NodeReport]) -> NodeReport | None:
    """Return the report with the partition's latest point, or else one that has waited for its first."""
    times = [find_latest_times(report.recovery_points or ()).get(part, -1) for report in reports]
    if (latest_ms := max(times, default=-1)) >= 0:
        return reports[times.index(latest_ms)]
    return next((report for report in reports if any(wait.part == part for wait in report.waits or ())), None)
