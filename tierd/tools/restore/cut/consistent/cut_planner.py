"""Cuts a plan for `--consistent`, and reads the group offsets that match the cut. Blocking.

The cut moves to an earlier time if only that lets the applications continue with exact results. Both methods raise
CutPointUnreadable, KeyMissing, NewerFormat and RemoteUnavailable.
"""

import logging
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property

from tierd.archive.listing.commit_history import StoredHistory
from tierd.base.ids import Uuid
from tierd.remote.errors import AccessRefused, ObjectArchived
from tierd.remote.metadata.commit_coverage import MAX_STEP_BACK_MS, count_partitions
from tierd.remote.metadata.commit_files import CommitPoint
from tierd.remote.metadata.displaced_topics import is_displaced
from tierd.remote.metadata.group_offset_files import GroupFile
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, read_kafka_topic_settings
from tierd.remote.metadata.node_reports import read_nodes
from tierd.remote.store_factory import Bucket
from tierd.tools.restore.archived_metadata import ArchivedMetadata, read_metadata
from tierd.tools.restore.cut.consistent.cut_finder import ConsistentCutFinder
from tierd.tools.restore.cut.consistent.end_offset_history import EndOffsetHistory, read_end_offsets
from tierd.tools.restore.cut.consistent.exact_offsets import find_exact_offsets
from tierd.tools.restore.cut.consistent.offset_logs import Inputs, OffsetLog, OffsetLogs
from tierd.tools.restore.cut.consistent.purged_ranges import NeededRange, find_needed_ranges
from tierd.tools.restore.cut.consistent.recovery_point import choose_time
from tierd.tools.restore.journal import ConsistentTime, RestoreRequest
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan, TopicPlan
from tierd.tools.restore.restorer import RestoreProgress

log = logging.getLogger(__name__)

_LATER_FILES = 64
"""How many files after the cut may be needed for a point, while the writer was catching up."""


class CutPlanner:
    """Create it before the segments are listed: a node report that is read later may cover segments that are not."""

    def __init__(self, bucket: Bucket, request: RestoreRequest) -> None:
        self._bucket = bucket
        self._request = request
        self._reports = list(read_nodes(bucket.store, bucket.keys))
        self._coverages = [report.commit_history for report in self._reports if report.commit_history is not None]
        self._partition_count = count_partitions(self._coverages)
        self._ends = EndOffsetHistory(read_end_offsets(bucket))

    @cached_property
    def _settings(self) -> KafkaTopicFile | None:
        return read_kafka_topic_settings(self._bucket.store, self._bucket.keys)

    def cut(self, plan: RestorePlan, report: Callable[[RestoreProgress], None]) -> tuple[RestorePlan, ConsistentTime]:
        """Return *plan* truncated, and the time of the cut with its findings. Also raises as `choose_time` does.

        Deleted topics are cut separately, so that the markers which they never got do not move the other topics back.
        """
        time = choose_time(plan, self._reports, self._settings, self._request)
        truncated, found = self._cut_live_topics(plan, time, report)
        if (earlier_ms := self._find_covered_time(plan, found)) is not None:
            earlier = replace(time, time_ms=earlier_ms, partition=None, moved_for="the groups' offset commits")
            truncated, found = self._cut_live_topics(plan, earlier, report)
        while needed := self._find_needed_ranges(plan, truncated, found):
            if not (avoidable := [(time_ms, name) for name, time_ms in needed if time_ms is not None]):
                found = replace(found, with_gaps=(*found.with_gaps, *(item.partition for item in needed)))
                break
            earlier_ms, name = min(avoidable)
            earlier = replace(time, time_ms=earlier_ms, partition=None, moved_for=f"the unconsumed records of {name}")
            truncated, found = self._cut_live_topics(plan, earlier, report)
        assert found.end_ms is not None
        deleted = (part for part in plan.partitions if part.name.topic in time.deleted_topics)
        others, _ = ConsistentCutFinder(self._bucket, replace(time, time_ms=found.end_ms), report).run(deleted)
        return truncated.with_partitions(others), found

    def read_metadata(self, plan: RestorePlan, cut: ConsistentTime) -> tuple[ArchivedMetadata, ConsistentTime]:
        """Return the settings and offsets for a result of `cut`, perhaps of an earlier run, and its inexact groups."""
        metadata = read_metadata(self._bucket, cut.offsets_ms)
        logs = self._read_logs(plan, cut)
        logs = replace(logs, logs={number: item for number, item in logs.logs.items() if number in cut.commit_ends})
        cut = replace(cut, has_commit_history=0 < self._partition_count <= len(logs.logs))
        plans = (part for topic in _list_live(plan, cut) for part in topic.partitions)
        offsets, inexact = find_exact_offsets(metadata.offsets, logs, plans, cut)
        return replace(metadata, offsets=offsets), replace(cut, inexact_groups=inexact)

    def _cut_live_topics(
        self, plan: RestorePlan, time: ConsistentTime, report: Callable[[RestoreProgress], None]
    ) -> tuple[RestorePlan, ConsistentTime]:
        """Repeat the cut with more of the history while it moves back past a checkpoint."""
        logs = self._read_logs(plan, time)
        while True:
            finder = ConsistentCutFinder(
                self._bucket,
                time,
                report,
                history=self._ends,
                is_requested=time.time_ms == self._request.until_ms,
                assumed=self._request.assumed_archived,
                offsets=logs,
            )
            plans, found = finder.run(part for part in plan.partitions if part.name.topic not in time.deleted_topics)
            compacted = {number: logs.logs[number].compacted_to for number in _find_compacted(logs, found)}
            logs = self._read_logs(plan, found) if compacted else logs
            if not any(item.compacted_to < compacted.get(number, 0) for number, item in logs.logs.items()):
                return plan.with_partitions(plans), found

    def _find_needed_ranges(self, plan: RestorePlan, truncated: RestorePlan, cut: ConsistentTime) -> list[NeededRange]:
        def read_offsets() -> GroupFile | None:
            return self.read_metadata(truncated, cut)[0].offsets

        plans = (part for topic in _list_live(plan, cut) for part in topic.partitions)
        return list(find_needed_ranges(self._bucket, self._ends, plans, cut, read_offsets))

    def _find_covered_time(self, plan: RestorePlan, cut: ConsistentTime) -> int | None:
        """Return a slightly earlier time if the history has all commits of transactions then, but not at *cut*."""
        if not cut.has_transactions:
            return None
        logs = self._read_logs(plan, cut)
        uncovered = (set(range(self._partition_count)) - logs.logs.keys()) | _find_compacted(logs, cut)
        times_ms = []
        for number, points in self._read_points(cut).items():
            recent = [point.time_ms for point in points if 0 < cut.time_ms - point.time_ms <= MAX_STEP_BACK_MS]
            usable = (time_ms for time_ms in recent if number not in logs.logs or time_ms < (cut.end_ms or 0))
            if number in uncovered:
                times_ms += sorted(usable)[-1:]
        return min(times_ms, default=None)

    # --- the commit history ------------------------------------------------------------------------------------------
    @cached_property
    def _stored(self) -> StoredHistory:
        return StoredHistory(self._bucket, (point for coverage in self._coverages for point in coverage.points))

    def _read_points(self, cut: ConsistentTime) -> dict[int, list[CommitPoint]]:
        points: dict[int, list[CommitPoint]] = {}
        for later_files in (1, _LATER_FILES) if self._partition_count else ():
            since_ms = min(cut.end_ms or cut.time_ms, cut.time_ms) - MAX_STEP_BACK_MS
            try:
                self._stored.load(since_ms, cut.time_ms, later_files)
            except (AccessRefused, ObjectArchived) as error:
                log.warning("cannot read the commit history: %s", error)
                self._partition_count = 0
                return {}
            points = {number: self._stored.list_points(number) for number in range(self._partition_count)}
            if all(found and found[-1].time_ms >= cut.time_ms for found in points.values()):
                break
        return points

    def _read_logs(self, plan: RestorePlan, cut: ConsistentTime) -> OffsetLogs:
        inputs, logs = self._find_inputs(plan, cut), {}
        for number, points in self._read_points(cut).items():
            if first := next((point for point in points if point.time_ms >= cut.time_ms), None):
                logs[number] = OffsetLog(number, self._stored.assemble(first), inputs)
        return OffsetLogs(logs, inputs)

    def _find_inputs(self, plan: RestorePlan, cut: ConsistentTime) -> Inputs:
        """Commits name their topic, so omit a topic if another one may have had its name at the time of the cut."""
        before, _ = self._ends.around(cut.time_ms)
        described = () if self._settings is None else self._settings.topics
        deleted = {item.topic_id for item in described if item.deleted_ms and item.deleted_ms <= cut.time_ms}
        owners: dict[str, set[Uuid | None]] = defaultdict(set)
        for item in described:
            owners[item.topic].add(item.topic_id)
        for planned in _list_live(plan, cut):
            owners[planned.topic.original_name].add(planned.topic.topic_id)
        inputs: dict[tuple[str, int], PartitionRestorePlan] = {}
        for planned in _list_live(plan, cut):
            name, topic_id = planned.topic.original_name, planned.topic.topic_id
            has_existed = before is not None and topic_id in before.offsets
            if has_existed or owners[name] - deleted - {None} == {topic_id}:
                inputs |= {(name, part.name.partition): part for part in planned.partitions}
        return inputs


def _list_live(plan: RestorePlan, cut: ConsistentTime) -> list[TopicPlan]:
    existing = (item for item in plan.topics if item.topic.name not in cut.deleted_topics)
    return [item for item in existing if not is_displaced(item.topic.original_name, item.topic.topic_id)]


def _find_compacted(logs: OffsetLogs, cut: ConsistentTime) -> set[int]:
    """Return the partitions in which the cut removes a transaction that a checkpoint has already applied."""
    return {n for n, item in logs.logs.items() if cut.commit_ends.get(n, item.compacted_to) < item.compacted_to}
