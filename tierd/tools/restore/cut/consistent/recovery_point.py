"""Chooses the time of a consistent cut, or refuses it. No I/O.

This is step 3 of the rule in `cut_planner.py`. `find_recovery_time` computes the time, and `tierd status` uses it too.
This module refuses a time that is unknown, or that would discard much data without the operator having requested it.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from tierd.archive.inventory.recovery_time import (
    RecoveryTime,
    TimeSearch,
    find_recovery_time,
    is_mirrored,
    is_promoted,
)
from tierd.archive.inventory.topic_history import RecoveredTopic
from tierd.base.clock import format_utc
from tierd.base.errors import StartRefused, UsageError
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.text import counted, list_some
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile
from tierd.remote.metadata.node_reports import NodeReport
from tierd.tools.restore.journal import ConsistentTime, RestoreRequest
from tierd.tools.restore.plan import RestorePlan, TopicPlan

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
    return False


def _remedy(partitions: Iterable[TopicPartition]) -> str:
    topics = sorted({name.topic for name in partitions})
    flags = " ".join(f"--assume-archived {topic}" for topic in topics)
    count = counted(len(topics), "topic")
    return f"Omit {count} with --exclude-topic, or continue without the guarantee: {flags}"
