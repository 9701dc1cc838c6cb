"""Moves a consistent cut back to the latest point for which the bucket has every segment. Blocking.

This is step 4 of the rule in `cut_planner.py`. A copy of a live bucket takes objects in any order, so its node reports
and its *heads*, the partitions' metadata objects, can describe segments that it lacks. Cutting at the recovery point
would then keep transactions of which a part is missing. Such offsets are *absent*, and each range of them is dated by
the last time at which it did not exist yet (`offset_times.py`). A partition's ranges are examined in offset order.

| The range                           | Result                                                                        |
|-------------------------------------|-------------------------------------------------------------------------------|
| Follows the time of the cut         | The log ends before it. The time stays, and nothing is reported               |
| Is at most `MAX_LAG_MS` older       | It is *avoided*: the log ends before it, and the time moves back to its date  |
| Is older, or cannot be dated        | It is damage: it is reported as lost, and the records after it are recovered  |

Gaps that a head records are not absent, and do not move the cut here, because no other copy has their records either.
Topics in `--assume-archived` are not examined.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from tierd.archive.inventory.recovery_time import MAX_LAG_MS
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, merge_spans, subtract
from tierd.remote.metadata.coverage_report import ungroup_archived_ends
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS, NodeReport, find_latest_times
from tierd.remote.store_factory import Bucket
from tierd.storage.format.snapshot_file import open_transactions
from tierd.tools.restore.cut.consistent.end_offset_history import EndOffsetHistory
from tierd.tools.restore.cut.consistent.log_scanner import read_producers_after
from tierd.tools.restore.cut.consistent.offset_times import find_time_before
from tierd.tools.restore.journal import AbsentRange, ConsistentTime, RestoreRequest
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan, TopicPlan


class Fallback:
    """The step that moves a consistent cut back to a point for which the bucket has every segment.

    *reports* must have been read before the segments were listed. Unless it *is_allowed*, the time stays.
    """

    def __init__(
        self,
        bucket: Bucket,
        history: EndOffsetHistory,
        reports: Sequence[NodeReport],
        request: RestoreRequest,
        *,
        is_allowed: bool,
    ) -> None:
        self._bucket = bucket
        self._history = history
        self._request = request
        self._is_allowed = is_allowed
        self._reported_ends = _find_reported_ends(reports)

    def apply(
        self, plan: RestorePlan, live: Iterable[TopicPlan], time: ConsistentTime
    ) -> tuple[RestorePlan, ConsistentTime]:
        """Return the time of the cut, and *plan* with the *live* topics ended before the ranges that follow it.

        Raises CutPointUnreadable, KeyMissing, NewerFormat and RemoteUnavailable.
        """
        absent: list[AbsentRange] = []
        shortened: list[PartitionRestorePlan] = []
        for topic in live:
            if topic.topic.name in self._request.assumed_archived:
                continue
            for partition in topic.partitions:
                for absent_range in self._list_absent(topic, partition, time.time_ms):
                    is_later = self._is_later(partition, absent_range, time.time_ms)
                    if not is_later:
                        absent.append(absent_range)
                    if is_later or absent_range.is_avoided:
                        shortened.append(self._end_before(partition, absent_range.start))
                        break
        return plan.with_partitions(shortened), _move_before_avoided(replace(time, absent=tuple(absent)))

    def _list_absent(self, topic: TopicPlan, partition: PartitionRestorePlan, time_ms: int) -> Iterator[AbsentRange]:
        lost_in_wal = self._bucket.lost_in_wal.get(partition.source, ())
        for start, stop in _list_absent_spans(partition, self._find_expected_end(partition, time_ms), lost_in_wal):
            complete_ms = find_time_before(self._bucket, self._history, partition, start)
            if complete_ms is None and start == 0:
                complete_ms = self._find_time_before_creation(topic, partition)
            is_recent = complete_ms is not None and time_ms - complete_ms <= MAX_LAG_MS
            yield AbsentRange(
                partition=str(partition.name),
                start=start,
                stop=stop,
                complete_ms=complete_ms,
                is_outside_log=stop <= partition.log_start or start >= partition.log_end,
                is_avoided=self._is_allowed and is_recent,
            )

    def _find_expected_end(self, partition: PartitionRestorePlan, time_ms: int) -> int:
        """Return the offset that the archive had reached, even if this copy has an older head."""
        reported_end = self._reported_ends.get(partition.source, 0)
        if reported_end is not None:
            return reported_end
        # Release 0.2.0 reports no ends, but its archive has reached the high watermarks before a recovery point.
        snapshot = self._history.around(time_ms - MAX_CLOCK_SKEW_MS).before
        if snapshot is None:
            return 0
        return snapshot.of(partition.source) or 0

    def _find_time_before_creation(self, topic: TopicPlan, partition: PartitionRestorePlan) -> int | None:
        """Return the time of the last snapshot before the partition was created, unless it has older records."""
        for snapshot in self._history:
            topic_ends = snapshot.offsets.get(partition.source.topic_id)
            if topic_ends is None:
                precedes_creation = bool(snapshot.offsets) and snapshot.time_ms < topic.topic.created_ms
            else:
                precedes_creation = len(topic_ends) <= partition.source.partition
            if precedes_creation:
                timestamps_ms = (segment.largest_timestamp_ms or 0 for segment in partition.segments)
                has_older_records = any(timestamp_ms < snapshot.requested_ms for timestamp_ms in timestamps_ms)
                return None if has_older_records else snapshot.requested_ms
        return None

    def _is_later(self, partition: PartitionRestorePlan, absent: AbsentRange, time_ms: int) -> bool:
        """Return whether the range follows *time_ms*. For a time that the operator chose, record timestamps suffice."""
        if absent.complete_ms is not None and absent.complete_ms >= time_ms:
            return True
        if time_ms != self._request.until_ms:
            return False
        earlier = (segment for segment in partition.segments if segment.base < absent.start)
        return any(min(segment.append_ms, segment.largest_timestamp_ms or 0) >= time_ms for segment in earlier)

    def _end_before(self, partition: PartitionRestorePlan, offset: int) -> PartitionRestorePlan:
        """The segments after a missing one must not decide which transactions were open before it."""
        if offset >= partition.log_end:
            return partition
        partition = replace(partition, log_start=min(partition.log_start, offset)).cut_at(
            offset, None, is_lowered=False
        )
        if not partition.prefixes:
            return replace(partition, open_from=None)
        producers = read_producers_after(self._bucket, partition, len(partition.prefixes) - 1)
        return replace(partition, open_from=min((first for first, _ in open_transactions(producers)), default=None))


def _move_before_avoided(time: ConsistentTime) -> ConsistentTime:
    avoided = [(absent.complete_ms or 0, absent.partition) for absent in time.absent if absent.is_avoided]
    if not avoided:
        return time
    complete_ms, name = min(avoided)
    moved_for = f"all records of {name}"
    return replace(time, time_ms=complete_ms, partition=None, moved_for=moved_for, fallback_from_ms=time.time_ms)


def _find_reported_ends(reports: Sequence[NodeReport]) -> dict[PartitionId, int | None]:
    """Return each partition's archived end in the report with its recovery point, or None if that has no ends.

    An earlier leader may report a higher end, from before a truncation.
    """
    latest = find_latest_times(point for report in reports for point in report.recovery_points or ())
    found: dict[PartitionId, int | None] = {}
    for report in reports:
        ends = {partition: end for partition, (_, end) in ungroup_archived_ends(report.archived_ends or ()).items()}
        for partition, time_ms in find_latest_times(report.recovery_points or ()).items():
            if time_ms == latest[partition]:
                found[partition] = None if report.archived_ends is None else ends.get(partition, 0)
    return found


def _list_absent_spans(partition: PartitionRestorePlan, expected_end: int, lost_in_wal: Sequence[Span]) -> list[Span]:
    """Return the offsets without a segment that no head explains, ascending.

    A log start offset is recorded before the segment there is uploaded, so a partition without a head starts at 0.
    The offsets that are *lost_in_wal* are gaps only in the head that the conversion of the write-ahead log has
    produced. Another copy may have them, or a head that explains them.
    """
    start = 0 if partition.head_gaps is None else partition.source_start
    present = partition.prefixes.spans
    explained = merge_spans(
        [*present, *partition.evidence.losses.recorded, *subtract(partition.head_gaps or (), lost_in_wal)]
    )
    return list(subtract([(start, max(partition.log_end, expected_end))], explained))
