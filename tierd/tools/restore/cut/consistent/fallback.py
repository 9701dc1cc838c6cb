"""Moves a consistent cut back to the latest point for which the bucket has every segment. Blocking.

A copy of a live prefix takes objects in any order, so its node reports and heads can describe segments that it lacks.
The cut gives up at most `MAX_LAG_MS` for them. An older range is damage: it is reported as lost, and the records after
it are recovered. Gaps that a head records never move the cut, because no other copy has their records either.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from tierd.archive.inventory.recovery_time import MAX_LAG_MS
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, merge_spans, subtract
from tierd.remote.errors import NotFound
from tierd.remote.metadata.coverage_report import ungroup_archived_ends
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS, NodeReport, find_latest_times
from tierd.remote.store_factory import Bucket
from tierd.storage.format.snapshot_file import open_transactions
from tierd.tiering.download.segment_prefix import producers_after
from tierd.tools.restore.cut.consistent.cut_finder import explain_unreadable
from tierd.tools.restore.cut.consistent.end_offset_history import EndOffsetHistory
from tierd.tools.restore.cut.consistent.offset_times import find_time_before
from tierd.tools.restore.journal import AbsentRange, ConsistentTime, RestoreRequest
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan, TopicPlan


class Fallback:
    """*reports* must have been read before the segments were listed. Unless it *is_allowed*, the time stays."""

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
        shortened = []
        for topic in (topic for topic in live if topic.topic.name not in self._request.assumed_archived):
            for part in topic.partitions:
                for item in self._list_absent(topic, part, time.time_ms):
                    is_later = self._is_later(part, item, time.time_ms)
                    if not is_later:
                        absent.append(item)
                    if is_later or item.is_avoided:
                        shortened.append(self._end_before(part, item.start))
                        break
        time = replace(time, absent=tuple(absent))
        if avoided := [(item.complete_ms or 0, item.partition) for item in absent if item.is_avoided]:
            complete_ms, name = min(avoided)
            moved_for = f"all records of {name}"
            time = replace(
                time, time_ms=complete_ms, partition=None, moved_for=moved_for, fallback_from_ms=time.time_ms
            )
        return plan.with_partitions(shortened), time

    def _list_absent(self, topic: TopicPlan, part: PartitionRestorePlan, time_ms: int) -> Iterator[AbsentRange]:
        lost_in_wal = self._bucket.lost_in_wal.get(part.source, ())
        for start, stop in _list_absent_spans(part, self._find_expected_end(part, time_ms), lost_in_wal):
            complete_ms = find_time_before(self._bucket, self._history, part, start)
            if complete_ms is None and start == 0:
                complete_ms = self._find_time_before_creation(topic, part)
            yield AbsentRange(
                partition=str(part.name),
                start=start,
                stop=stop,
                complete_ms=complete_ms,
                is_outside_log=stop <= part.log_start or start >= part.log_end,
                is_avoided=self._is_allowed and complete_ms is not None and time_ms - complete_ms <= MAX_LAG_MS,
            )

    def _find_expected_end(self, part: PartitionRestorePlan, time_ms: int) -> int:
        """Release 0.2.0 reports no ends, but its archive has reached the high watermarks before a recovery point."""
        if (end := self._reported_ends.get(part.source, 0)) is not None:
            return end
        before, _ = self._history.around(time_ms - MAX_CLOCK_SKEW_MS)
        return 0 if before is None else before.of(part.source) or 0

    def _find_time_before_creation(self, topic: TopicPlan, part: PartitionRestorePlan) -> int | None:
        """Return the time of the last end offsets that were archived before the partition was."""
        for ends in self._history:
            if (row := ends.offsets.get(part.source.topic_id)) is None:
                is_earlier = bool(ends.offsets) and ends.time_ms < topic.topic.created_ms
            else:
                is_earlier = len(row) <= part.source.partition
            if is_earlier:
                has_older = any((item.largest_timestamp_ms or 0) < ends.requested_ms for item in part.segments)
                return None if has_older else ends.requested_ms
        return None

    def _is_later(self, part: PartitionRestorePlan, item: AbsentRange, time_ms: int) -> bool:
        """Return whether the range follows *time_ms*. For a time that the operator chose, record timestamps suffice."""
        if item.complete_ms is not None and item.complete_ms >= time_ms:
            return True
        earlier = (segment for segment in part.segments if segment.base < item.start)
        reaches_time = any(min(one.append_ms, one.largest_timestamp_ms or 0) >= time_ms for one in earlier)
        return reaches_time and time_ms == self._request.until_ms

    def _end_before(self, part: PartitionRestorePlan, offset: int) -> PartitionRestorePlan:
        """The segments after a missing one must not decide which transactions were open before it."""
        if offset >= part.log_end:
            return part
        part = replace(part, log_start=min(part.log_start, offset)).cut_at(offset, None, is_lowered=False)
        if not part.prefixes:
            return replace(part, open_from=None)
        try:
            producers = producers_after(self._bucket, part.prefixes, len(part.prefixes) - 1).entries()
        except (NotFound, CorruptFile) as error:
            raise explain_unreadable(part, error) from error
        return replace(part, open_from=min((first for first, _ in open_transactions(producers)), default=None))


def _find_reported_ends(reports: Sequence[NodeReport]) -> dict[PartitionId, int | None]:
    """Return each partition's archived end in the report with its recovery point, or None if that has no ends.

    An earlier leader may report a higher end, from before a truncation.
    """
    latest = find_latest_times(point for report in reports for point in report.recovery_points or ())
    found: dict[PartitionId, int | None] = {}
    for report in reports:
        ends = {part: end for part, (_, end) in ungroup_archived_ends(report.archived_ends or ()).items()}
        for part, time_ms in find_latest_times(report.recovery_points or ()).items():
            if time_ms == latest[part]:
                found[part] = None if report.archived_ends is None else ends.get(part, 0)
    return found


def _list_absent_spans(part: PartitionRestorePlan, expected_end: int, lost_in_wal: Sequence[Span]) -> list[Span]:
    """Return the offsets without a segment that no head explains, ascending.

    A log start offset is recorded before the segment there is uploaded, so a partition without a head starts at 0.
    The offsets that are *lost_in_wal* are gaps only in the converted head, and another copy may have them.
    """
    start = 0 if part.head_gaps is None else part.source_start
    present = ((prefix.base, prefix.stop) for prefix in part.prefixes)
    explained = merge_spans([*present, *part.evidence.lost, *subtract(part.head_gaps or (), lost_in_wal)])
    return list(subtract([(start, max(part.log_end, expected_end))], explained))
