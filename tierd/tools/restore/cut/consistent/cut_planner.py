"""Cuts a plan for `--consistent`, and reads the group offsets that match the cut. Blocking.

The cut moves to an earlier time if the bucket lacks recent objects, or if only that lets the applications continue with
exact results. Both methods raise CutPointUnreadable, KeyMissing, NewerFormat and RemoteUnavailable.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property

from tierd.archive.inventory.recovery_time import MAX_LAG_MS
from tierd.base.ids import Uuid
from tierd.config.topic_names import find_streams_owner
from tierd.remote.metadata.commit_coverage import MAX_STEP_BACK_MS
from tierd.remote.metadata.displaced_topics import is_displaced
from tierd.remote.metadata.group_offset_files import GroupFile
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, read_kafka_topic_settings
from tierd.remote.metadata.node_reports import read_nodes
from tierd.remote.store_factory import Bucket
from tierd.tools.restore.archived_metadata import ArchivedMetadata, read_metadata
from tierd.tools.restore.cut.consistent.cut_finder import ConsistentCutFinder
from tierd.tools.restore.cut.consistent.end_offset_history import EndOffsetHistory, read_end_offsets
from tierd.tools.restore.cut.consistent.exact_offsets import find_exact_offsets
from tierd.tools.restore.cut.consistent.fallback import Fallback
from tierd.tools.restore.cut.consistent.offset_log_reader import OffsetLogReader
from tierd.tools.restore.cut.consistent.offset_logs import Inputs, OffsetLogs
from tierd.tools.restore.cut.consistent.purged_ranges import NeededRange, find_needed_ranges
from tierd.tools.restore.cut.consistent.recovery_point import choose_time
from tierd.tools.restore.journal import ConsistentTime, InexactReason, RestoreRequest
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan, TopicPlan
from tierd.tools.restore.restorer import RestoreProgress


@dataclass(frozen=True, slots=True)
class ConsistentCut:
    plan: RestorePlan
    time: ConsistentTime
    metadata: ArchivedMetadata


def plan_consistent_cut(
    bucket: Bucket,
    request: RestoreRequest,
    list_logs: Callable[[], RestorePlan],
    report: Callable[[RestoreProgress], None] = lambda _: None,
    *,
    falls_back: bool = True,
    resumed: ConsistentTime | None = None,
) -> ConsistentCut:
    """Read the node reports, call *list_logs*, choose the time, and cut. A *resumed* cut is already applied."""
    planner = CutPlanner(bucket, request, falls_back=falls_back)
    plan, time = planner.cut(list_logs(), report) if resumed is None else (list_logs(), resumed)
    metadata, time = planner.read_metadata(plan, time)
    return ConsistentCut(plan, time, metadata)


class CutPlanner:
    """Create it before the segments are listed: a later node report may cover segments that the listing lacks."""

    def __init__(self, bucket: Bucket, request: RestoreRequest, *, falls_back: bool = True) -> None:
        """Without *falls_back*, missing objects are only reported."""
        self._falls_back = falls_back
        self._bucket = bucket
        self._request = request
        self._reports = list(read_nodes(bucket.store, bucket.keys))
        self._commits = OffsetLogReader(bucket, self._reports)
        self._ends = EndOffsetHistory(read_end_offsets(bucket))

    @cached_property
    def _settings(self) -> KafkaTopicFile | None:
        return read_kafka_topic_settings(self._bucket.store, self._bucket.keys)

    def cut(self, plan: RestorePlan, report: Callable[[RestoreProgress], None]) -> tuple[RestorePlan, ConsistentTime]:
        """Return *plan* truncated, and the time of the cut with its findings. Also raises as `choose_time` does.

        Deleted topics are cut separately, so that the markers which they never got do not move the other topics back.
        """
        time = choose_time(plan, self._reports, self._settings, self._request)
        fallback = Fallback(self._bucket, self._ends, self._reports, self._request, is_allowed=self._falls_back)
        plan, time = fallback.apply(plan, _list_live(plan, time), time)
        truncated, found = self._cut_within_history(plan, time, report)
        while needed := self._find_needed_ranges(plan, truncated, found):
            if not (avoidable := [(time_ms, name) for name, time_ms in needed if time_ms is not None]):
                found = replace(found, with_gaps=(*found.with_gaps, *(item.partition for item in needed)))
                break
            earlier_ms, name = min(avoidable)
            earlier = replace(time, time_ms=earlier_ms, partition=None, moved_for=f"the unconsumed records of {name}")
            truncated, found = self._cut_within_history(plan, earlier, report)
        lacking = (item.partition for item in found.absent if item.is_outside_log and not item.is_avoided)
        found = replace(found, with_gaps=tuple(dict.fromkeys((*found.with_gaps, *lacking))))
        assert found.end_ms is not None
        deleted = (part for part in plan.partitions if part.name.topic in time.deleted_topics)
        others, _ = ConsistentCutFinder(self._bucket, replace(time, time_ms=found.end_ms), report).run(deleted)
        return truncated.with_partitions(others), found

    def read_metadata(self, plan: RestorePlan, cut: ConsistentTime) -> tuple[ArchivedMetadata, ConsistentTime]:
        """Return the settings and offsets for a result of `cut`, perhaps of an earlier run, and its inexact groups."""
        metadata = read_metadata(self._bucket, cut.offsets_ms)
        logs = self._read_logs(plan, cut)
        logs = replace(logs, logs={number: item for number, item in logs.logs.items() if number in cut.commit_ends})
        logs = logs.select_usable(cut.time_ms, has_transactions=cut.has_transactions)
        cut = replace(cut, has_commit_history=logs.has_all_partitions)
        plans = (part for topic in _list_live(plan, cut) for part in topic.partitions)
        offsets, inexact = find_exact_offsets(metadata.offsets, logs, plans, cut)
        cut = replace(cut, inexact_groups=inexact)
        cut = cut.with_inexact(self._find_missing_state(plan, cut, offsets), InexactReason.TOPIC_MISSING, 0)
        return replace(metadata, offsets=offsets), cut

    def _find_missing_state(self, plan: RestorePlan, cut: ConsistentTime, offsets: GroupFile | None) -> set[str]:
        """Return the recovered groups of Kafka Streams applications that have an internal topic outside the plan."""
        described = () if self._settings is None else self._settings.topics
        _, after = self._ends.around(cut.time_ms)
        existing = (item for item in described if item.deleted_ms is None or item.deleted_ms > cut.time_ms)
        missing = {item.topic for item in existing if after is None or item.topic_id in after.offsets}
        missing -= {planned.topic.original_name for planned in plan.topics}
        groups = () if offsets is None else offsets.groups
        names = {group.group for group in groups}
        planned_ids = {planned.topic.topic_id for planned in plan.topics}
        recovered = {group.group for group in groups if any(item.topic_id in planned_ids for item in group.offsets)}
        return recovered.intersection(find_streams_owner(topic, names) for topic in missing)

    def _cut_within_history(
        self, plan: RestorePlan, time: ConsistentTime, report: Callable[[RestoreProgress], None]
    ) -> tuple[RestorePlan, ConsistentTime]:
        """Cut at *time*, or earlier if the commit history then has more of the partitions."""
        best = self._cut_live_topics(plan, time, report)
        _, found = best
        uncovered = self._find_uncovered(plan, found) if found.has_transactions else {}
        fewest = len(uncovered)
        limit_ms = MAX_STEP_BACK_MS
        if uncovered and self._falls_back and self._commits.lacks_newest_files(found):
            limit_ms = MAX_LAG_MS
            time = replace(time, fallback_from_ms=time.fallback_from_ms or time.time_ms)
        while times_ms := [time_ms for time_ms in uncovered.values() if time.time_ms - time_ms <= limit_ms]:
            earlier = replace(time, time_ms=min(times_ms), partition=None, moved_for="the groups' offset commits")
            truncated, found = self._cut_live_topics(plan, earlier, report)
            uncovered = self._find_uncovered(plan, found)
            if len(uncovered) < fewest:
                best, fewest = (truncated, found), len(uncovered)
        return best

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
                has_wal=any(item.wal is not None for item in self._reports),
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

    def _find_uncovered(self, plan: RestorePlan, cut: ConsistentTime) -> dict[int, int]:
        """Return the partitions whose history lacks the state at *cut*, with the time of an earlier point, or 0."""
        logs = self._read_logs(plan, cut).reaching(cut.time_ms)
        compacted, uncovered = _find_compacted(logs, cut), {}
        for number, points in self._commits.read_points(cut).items():
            if number in compacted or number not in logs.logs:
                uncovered[number] = max((point.time_ms for point in points if point.time_ms < cut.time_ms), default=0)
        return uncovered

    def _read_logs(self, plan: RestorePlan, cut: ConsistentTime) -> OffsetLogs:
        return self._commits.read_logs(self._find_inputs(plan, cut), cut)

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
