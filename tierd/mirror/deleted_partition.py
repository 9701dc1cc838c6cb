"""Accounts for the last offsets of a partition whose topic the source has deleted."""

from tierd.base.grace_period import GRACE_MS
from tierd.base.ids import PartitionId, Uuid
from tierd.broker.topics.mirror_mode import MirroredLogs
from tierd.mirror.fetch_limits import MAX_WAIT_MS
from tierd.mirror.partition import MirroredPartition
from tierd.mirror.partition_task import PartitionTask
from tierd.mirror.saved_state import PendingRefetch
from tierd.remote.status.unverified import UnverifiedOffsets, UnverifiedReason
from tierd.tiering.model.source_rules import judge_end
from tierd.wire.errors import ErrorCode

_MAX_SILENCE_MS = MAX_WAIT_MS + 400
"""A longer time between two responses means that no request was waiting for records during some of it."""
_LISTING_DELAYS_MS: dict[int, int] = {
    ErrorCode.UNKNOWN_TOPIC_ID: 10_000,
    ErrorCode.INCONSISTENT_TOPIC_ID: 10_000,
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION: 10_000,
    ErrorCode.NOT_LEADER_OR_FOLLOWER: 2_000,
}
"""The errors that a deletion causes, and how soon the metadata must confirm it. An election causes the last one too."""
_QUIET_MS = 200
"""A producer that was active this shortly before a deletion may have written between the last two requests."""


def record_unfetched(task: PartitionTask, logs: MirroredLogs, missing_ms: int, now_ms: int) -> list[UnverifiedOffsets]:
    """Record the offsets that the source is known to have had as a gap, and return those that it may have had.

    Fetching must have ended. *missing_ms* is the monotonic time at which the source first omitted the topic.
    *now_ms* is the wall clock time.
    """
    partition = task.partition
    cluster = task.source.metadata
    has_live_leader = cluster is not None and partition.metadata.leader in cluster.brokers
    reported_end = max(partition.last_stable or 0, partition.high_watermark or 0)
    # Records that follow an open transaction do not end a waiting request, so the reported end may be outdated.
    had_all_records = not partition.is_behind and partition.position >= reported_end
    was_idle = had_all_records and not partition.is_stopped and not partition.has_unknown_end
    verdict = judge_end(
        archived_to=partition.position,
        seen_to=0 if _was_being_added(partition, now_ms) else reported_end,
        is_confirmed=has_live_leader and was_idle and _was_followed_until(partition, missing_ms),
    )
    unverified = _list_compacted_end(partition)
    partition.has_unknown_end = verdict.unverified_from is not None
    if verdict.gap is not None:
        first, stop = partition.start if partition.first_offset is None else partition.first_offset, verdict.gap[1]
        logs.append(partition.local, memoryview(b""), (), fetch_offset=stop, high_watermark=stop, first_offset=first)
    if verdict.unverified_from is not None:
        # After a truncation in the source, the history lacks its records from an earlier offset on.
        unverified.append(partition.unverified(task.find_missing_offset(), None, UnverifiedReason.UNKNOWN_END))
    return unverified


def list_abandoned_ends(name: str, refetch: PendingRefetch) -> list[UnverifiedOffsets]:
    """Return what a topic may have had that the source deleted before it was fetched again."""
    topic_id = Uuid.parse(refetch.topic_id)
    return [
        UnverifiedOffsets(name, PartitionId(topic_id, number), start, None, UnverifiedReason.UNKNOWN_END)
        for number, start in enumerate(refetch.missing_offsets)
    ]


def _list_compacted_end(partition: MirroredPartition) -> list[UnverifiedOffsets]:
    """Return the doubtful offsets that the leader's log ended with, whose records another replica may have had."""
    log_end = partition.local.log.log_end
    stop = 0 if partition.doubtful is None else min(partition.doubtful.stop, partition.empty_to)
    return [partition.unverified(log_end, stop, UnverifiedReason.CONTINUITY)] if log_end < stop else []


def _was_being_added(partition: MirroredPartition, now_ms: int) -> bool:
    """Return whether a new partition was deleted before its first fetch.

    The mirror was not behind then. All its offsets are unverified, as if it had been deleted before it was found.
    """
    is_new = partition.unlisted_ms is not None and now_ms - partition.unlisted_ms < GRACE_MS
    return is_new and partition.seen_ms is None


def _was_followed_until(partition: MirroredPartition, missing_ms: int) -> bool:
    """Return whether the partition was quiet, and had a Fetch request waiting until the deletion ended its session."""
    if partition.seen_ms is None or partition.interrupted_ms is None:
        return False
    was_active = partition.appended_ms is not None and partition.interrupted_ms - partition.appended_ms < _QUIET_MS
    was_waiting = partition.interrupted_ms - partition.seen_ms <= _MAX_SILENCE_MS
    throttled_ms = partition.throttled_ms  # Kafka empties such a response, even if there are records
    was_throttled = throttled_ms is not None and partition.interrupted_ms - throttled_ms <= _MAX_SILENCE_MS
    max_delay_ms = _LISTING_DELAYS_MS.get(partition.interruption_code, 0)
    was_ended_by_deletion = missing_ms - partition.interrupted_ms <= max_delay_ms
    return was_waiting and was_ended_by_deletion and not was_active and not was_throttled
