"""The consistent cut: where a restore, a replay and a promotion end each partition. Blocking.

The problem
-----------
tierd archives the partitions of a Kafka cluster independently, so after a disaster each has reached a different time.
Recovering all that the bucket has could commit a transaction in one partition and abort it in another, or give a
consumer group an offset past input whose output is lost. A *cut* is an end offset for every selected partition, with
matching group offsets, such that:

1. Each transaction is committed in all of its selected partitions or in none.
2. Each group has the offsets that its last recovered transaction committed, and skips no input whose output is removed.
3. No record is recovered without those that were committed before it was sent.

The price is the newest records, which stay in the bucket. Nothing here writes to the bucket.

The evidence
------------
Producers can give records any timestamp, so those are the last resort. The cut relies on the following:

- A partition's *recovery point* is a time before which the bucket has every record that was committed to it. Each
  tierd publishes those of its partitions in a status object in the bucket, its *node report*.
- A *marker* is the COMMIT or ABORT batch that Kafka writes to each partition of a transaction. It has a broker's
  timestamp. Brokers' clocks are assumed to agree within `MAX_CLOCK_SKEW_MS` (500 ms).
- A *snapshot* is an archived poll of the groups' offsets, followed by the high watermarks of all partitions.
- The *commit history* is an archive of the offset commits and markers in `__consumer_offsets`.

The procedure
-------------
All of them use `CutPlanner`. The order of the first two steps is part of the rule.

1. Read the node reports.
2. List the topics and their segments. A report is written after the uploads that it covers, so they are all listed. In
   the other order, an upload and a report could happen in between, and the report would promise unlisted records.
3. Choose the *time*: the oldest recovery point of the selected partitions, or `--until` if that is earlier
   (`recovery_point.py`, and `reader/inventory/recovery_time.py`).
4. If the bucket lacks segments that it should have, move the time before them (`Fallback`).
5. Turn the time into end offsets (`consistent_offsets.py`). A transaction whose markers are not all before the time, by
   more than the clock skew, loses all of them, and so do later ones (`commit_boundaries.py`). Without its marker, it is
   aborted by a restore and left out by a replay. The markers in the commit history take part (`exact_offsets.py`).
6. Repeat step 5 at an earlier time if the commit history then covers more partitions of `__consumer_offsets`, or if
   the cut needs records that an application purged before they were archived (`find_needed_ranges`).
7. Derive each group's offsets from the commits that the cut keeps (`exact_offsets.py`).

With `--live-only`, steps 4 to 7 leave out the topics that did not exist at the cut (`plan_live`).

The time only moves back, and a recovery point also covers every earlier time. A restore saves the end offsets and the
time in its journal, so a resumed run keeps them even if the archive has grown, and repeats only step 7.

When the evidence is incomplete
-------------------------------
The cut refuses, moves back, or states its limit. `report.py` prints those limits.

| Event                                                    | Result                                                    |
|----------------------------------------------------------|-----------------------------------------------------------|
| A partition has no recovery point                        | Refused, unless its topic is in `--assume-archived`       |
| Recovery points are over a day apart                     | Refused without `--until`                                 |
| The mirror was promoted to replace its cluster           | Refused without `--until`                                 |
| Nothing is archived yet of a topic that should be        | Not guaranteed                                            |
| Segments are missing, as in an unfinished copy           | Moves back by up to a day; beyond that, or with           |
|                                                          | `--skip-missing` or `--assume-archived`, not guaranteed   |
| The archive records a loss before the time               | Not guaranteed; moves back only for purged records        |
| Commits overlap without a pause for 30 s                 | Later commits stay, which gives up rule 3; not guaranteed |
| A segment that decides the cut is unreadable             | Fails with CutPointUnreadable                             |
| Markers cannot be matched with certainty                 | Moves back by up to 30 s; beyond that, not guaranteed     |
| Markers are dated out of order (`consistent_offsets.py`) | Not guaranteed                                            |
| A transaction has been open for over 15 minutes          | Not guaranteed                                            |
| Only producers' timestamps show where a log ended        | Uses a recent snapshot's high watermarks if one fits;     |
|                                                          | otherwise not guaranteed, unless snapshots confirm them   |
| The commit history ends before the time                  | With transactions, moves back by up to 5 minutes, or a    |
|                                                          | day if its newest files are missing                       |
| The commit history still cannot decide a group's offset  | The group is named as *inexact*. It gets a snapshot's     |
|                                                          | older offset, and so repeats input instead of skipping it |
| Kafka deleted a topic that is not archived to the time   | The topic is cut separately, outside the guarantee        |

remote/LAYOUT.md has the formats, and PROTOCOLS.md summarizes the limits under "Restoring to a time".
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, merge_spans, subtract
from tierd.config.topic_names import find_streams_owner
from tierd.reader.inventory.archive_contents import SnapshotCounts
from tierd.reader.inventory.recovery_time import MAX_LAG_MS
from tierd.recovery.restore.archived_metadata import ArchivedMetadata, read_metadata
from tierd.recovery.restore.cut.consistent_offsets import ConsistentCutFinder
from tierd.recovery.restore.cut.exact_offsets import Inputs, OffsetLogReader, OffsetLogs, find_exact_offsets
from tierd.recovery.restore.cut.log_scanner import read_producers_after
from tierd.recovery.restore.cut.recovery_point import (
    EndOffsetHistory,
    choose_time,
    find_absent_ids,
    find_time_before,
    read_end_offsets,
)
from tierd.recovery.restore.journal import AbsentRange, ConsistentTime, InexactReason, OmittedTopic, RestoreRequest
from tierd.recovery.restore.plan import PartitionRestorePlan, RestorePlan, TopicPlan
from tierd.recovery.restore.restorer import RestoreProgress
from tierd.remote.format.commit_history import MAX_STEP_BACK_MS
from tierd.remote.format.group_offsets import GroupFile
from tierd.remote.format.heads import Gap
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, read_kafka_topic_settings
from tierd.remote.format.node_reports import (
    MAX_CLOCK_SKEW_MS,
    NodeReport,
    find_latest_times,
    read_nodes,
    ungroup_archived_ends,
)
from tierd.remote.format.topic_files import is_displaced
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.snapshot_file import open_transactions


@dataclass(frozen=True, slots=True)
class ConsistentCut:
    plan: RestorePlan
    """The logs, truncated at the cut."""
    time: ConsistentTime
    """The time of the cut, and what limits its guarantee."""
    metadata: ArchivedMetadata
    """The topic settings, and the group offsets at the cut."""


class _TruncatedLogs(NamedTuple):
    plan: RestorePlan
    time: ConsistentTime


class CutPlanner:
    """Construct it, then list the logs, and then call `plan`.

    In its private methods, a parameter named *plan* has the logs before the cut.
    """

    def __init__(
        self,
        bucket: Bucket,
        request: RestoreRequest,
        report: Callable[[RestoreProgress], None] = lambda _: None,
        *,
        falls_back: bool = True,
    ) -> None:
        """Step 1. Without *falls_back*, missing objects are reported but do not move the time."""
        self._bucket = bucket
        self._request = request
        self._report = report
        self._falls_back = falls_back
        self.node_reports = list(read_nodes(bucket.store, bucket.keys))
        self._commit_history = OffsetLogReader(bucket, self.node_reports)
        self._snapshots = EndOffsetHistory(read_end_offsets(bucket))
        self._search_snapshots = SnapshotCounts(bucket).find_times_before_addition

    def plan(self, logs: RestorePlan, resumed: ConsistentTime | None = None) -> ConsistentCut:
        """Steps 3 to 7. The listing that found the topics and segments of *logs* must have begun after step 1.

        *resumed* is the time that an interrupted restore chose, and *logs* must then end at that run's end offsets.
        Raises StartRefused, UsageError, CutPointUnreadable, KeyMissing, NewerFormat and RemoteUnavailable.
        """
        if resumed is not None:
            return self._add_group_offsets(_TruncatedLogs(logs, resumed))
        truncated = self._cut(logs, self._choose_time(logs))
        return self._add_group_offsets(truncated)

    def plan_live(self, logs: RestorePlan, omit: Callable[[frozenset[Uuid]], RestorePlan]) -> ConsistentCut:
        """Like `plan`, for the topics of *logs* that existed at the cut. *omit* plans the logs without the given ones.

        A cut that moves back may precede a deletion. It is then repeated with the topics of that earlier time.
        *omit* is called even if the cut is refused, so that the caller can still check the remaining topics.
        """
        absent_ids = self._find_absent_ids(logs, self._request.until_ms)
        live = omit(absent_ids)
        time = self._choose_time(logs)
        cut_ms = time.time_ms
        while True:
            truncated = self._cut(live, _select_topics(time, logs, live))
            cut_ms = min(cut_ms, truncated.time.time_ms, truncated.time.end_ms or cut_ms)
            absent_at_cut = self._find_absent_ids(logs, cut_ms)
            if absent_at_cut == absent_ids:
                return self._add_group_offsets(truncated)
            absent_ids = absent_at_cut
            live = omit(absent_ids)

    def _choose_time(self, logs: RestorePlan) -> ConsistentTime:
        return choose_time(logs, self.node_reports, self._settings, self._request, self._search_snapshots)

    def _find_absent_ids(self, logs: RestorePlan, until_ms: int | None) -> frozenset[Uuid]:
        request = replace(self._request, until_ms=until_ms)
        return find_absent_ids(logs, self.node_reports, self._settings, request, self._search_snapshots)

    @cached_property
    def _settings(self) -> KafkaTopicFile | None:
        """Kafka's archived list of its topics, including those that tierd does not archive."""
        return read_kafka_topic_settings(self._bucket.store, self._bucket.keys)

    # --- the time and the end offsets --------------------------------------------------------------------------------
    def _cut(self, plan: RestorePlan, time: ConsistentTime) -> _TruncatedLogs:
        """Truncate *plan* at *time* or earlier."""
        fallback = Fallback(
            self._bucket, self._snapshots, self.node_reports, self._request, is_allowed=self._falls_back
        )
        plan, time = fallback.apply(plan, _list_live_topics(plan, time), time)
        truncated, found = self._cut_before_needed_purges(plan, time)
        # The finder sees only the gaps inside a log, and not the absent offsets before or after it.
        found = _with_gaps(
            found, [item.partition for item in found.absent if item.is_outside_log and not item.is_avoided]
        )
        return _TruncatedLogs(truncated.with_partitions(self._cut_deleted_topics(plan, time, found)), found)

    def _cut_before_needed_purges(self, plan: RestorePlan, time: ConsistentTime) -> _TruncatedLogs:
        """Move back while a group would still have to read purged records. Those that cannot be dated become gaps."""
        truncated = self._cut_within_history(plan, time)
        while needed := self._find_needed_purges(plan, truncated):
            datable = [(item.not_before_ms, item.partition) for item in needed if item.not_before_ms is not None]
            if not datable:
                return truncated._replace(time=_with_gaps(truncated.time, [item.partition for item in needed]))
            earlier_ms, partition = min(datable)
            earlier = _move_back(time, earlier_ms, f"the unconsumed records of {partition}")
            truncated = self._cut_within_history(plan, earlier)
        return truncated

    def _cut_within_history(self, plan: RestorePlan, time: ConsistentTime) -> _TruncatedLogs:
        """Cut at *time*, or earlier if the commit history then covers more partitions of `__consumer_offsets`.

        Without recent transactions, the time stays: a snapshot's offsets then only make groups repeat some input.
        """
        best = self._cut_live_topics(plan, time)
        uncovered = self._find_uncovered(plan, best.time) if best.time.has_transactions else {}
        fewest_uncovered = len(uncovered)
        limit_ms = MAX_STEP_BACK_MS
        if uncovered and self._falls_back and self._commit_history.lacks_newest_files(best.time):
            limit_ms = MAX_LAG_MS  # an incomplete copy, as for missing segments
            time = replace(time, fallback_from_ms=time.fallback_from_ms or time.time_ms)
        while reachable_ms := [point_ms for point_ms in uncovered.values() if time.time_ms - point_ms <= limit_ms]:
            earlier = _move_back(time, min(reachable_ms), "the groups' offset commits")
            candidate = self._cut_live_topics(plan, earlier)
            uncovered = self._find_uncovered(plan, candidate.time)
            if len(uncovered) < fewest_uncovered:
                best = candidate
                fewest_uncovered = len(uncovered)
        return best

    def _cut_live_topics(self, plan: RestorePlan, time: ConsistentTime) -> _TruncatedLogs:
        """Run the finder. If it cuts into a checkpoint of the commit history, run it again from an older checkpoint."""
        partitions = [partition for partition in plan.partitions if partition.name.topic not in time.deleted_topics]
        offset_logs = self._read_offset_logs(plan, time)
        while True:
            finder = ConsistentCutFinder(
                self._bucket,
                time,
                self._report,
                history=self._snapshots,
                is_requested=time.time_ms == self._request.until_ms,
                assumed=self._request.assumed_archived,
                offsets=offset_logs,
                has_wal=any(report.wal is not None for report in self.node_reports),
            )
            truncated, found = finder.run(partitions)
            checkpoint_ends = _find_cut_checkpoints(offset_logs, found)
            if checkpoint_ends:
                offset_logs = self._read_offset_logs(plan, found)
            has_older_checkpoint = any(
                log.compacted_to < checkpoint_ends.get(number, 0) for number, log in offset_logs.logs.items()
            )
            if not has_older_checkpoint:
                return _TruncatedLogs(plan.with_partitions(truncated), found)

    def _cut_deleted_topics(
        self, plan: RestorePlan, time: ConsistentTime, found: ConsistentTime
    ) -> list[PartitionRestorePlan]:
        """Cut them where the live topics end, but separately: the markers that they never got must not move those."""
        assert found.end_ms is not None
        deleted = (partition for partition in plan.partitions if partition.name.topic in time.deleted_topics)
        truncated, _ = ConsistentCutFinder(self._bucket, replace(time, time_ms=found.end_ms), self._report).run(deleted)
        return truncated

    def _find_needed_purges(self, plan: RestorePlan, truncated: _TruncatedLogs) -> list[NeededRange]:
        def read_offsets() -> GroupFile | None:
            return self._add_group_offsets(truncated).metadata.offsets

        partitions = _list_live_partitions(plan, truncated.time)
        return list(find_needed_ranges(self._bucket, self._snapshots, partitions, truncated.time, read_offsets))

    # --- the commit history ------------------------------------------------------------------------------------------
    def _find_uncovered(self, plan: RestorePlan, cut: ConsistentTime) -> dict[int, int]:
        """Return the partitions of `__consumer_offsets` whose history cannot give their state at *cut*.

        Each has the last earlier time up to which its history is complete, or 0.
        """
        offset_logs = self._read_offset_logs(plan, cut).reaching(cut.time_ms)
        cut_checkpoints = _find_cut_checkpoints(offset_logs, cut)
        uncovered = {}
        for number, points in self._commit_history.read_points(cut).items():
            if number in cut_checkpoints or number not in offset_logs.logs:
                uncovered[number] = max((point.time_ms for point in points if point.time_ms < cut.time_ms), default=0)
        return uncovered

    def _read_offset_logs(self, plan: RestorePlan, cut: ConsistentTime) -> OffsetLogs:
        return self._commit_history.read_logs(self._find_inputs(plan, cut), cut)

    def _find_inputs(self, plan: RestorePlan, cut: ConsistentTime) -> Inputs:
        """Commits name their topic, so omit a topic if another one may have had its name at the time of the cut."""
        snapshot = self._snapshots.around(cut.time_ms).before
        described = () if self._settings is None else self._settings.topics
        deleted_ids = {topic.topic_id for topic in described if topic.deleted_ms and topic.deleted_ms <= cut.time_ms}
        live_topics = _list_live_topics(plan, cut)
        ids_by_name: dict[str, set[Uuid | None]] = defaultdict(set)
        for topic in described:
            ids_by_name[topic.topic].add(topic.topic_id)
        for planned in live_topics:
            ids_by_name[planned.topic.original_name].add(planned.topic.topic_id)
        inputs: dict[tuple[str, int], PartitionRestorePlan] = {}
        for planned in live_topics:
            name = planned.topic.original_name
            topic_id = planned.topic.topic_id
            existed_at_cut = snapshot is not None and topic_id in snapshot.offsets
            is_only_owner = ids_by_name[name] - deleted_ids - {None} == {topic_id}
            if existed_at_cut or is_only_owner:
                inputs |= {(name, partition.name.partition): partition for partition in planned.partitions}
        return inputs

    # --- the group offsets -------------------------------------------------------------------------------------------
    def _add_group_offsets(self, truncated: _TruncatedLogs) -> ConsistentCut:
        """Read the topic settings and the offsets that match the cut, and name the inexact groups."""
        plan, cut = truncated
        metadata = read_metadata(self._bucket, cut.offsets_ms)
        offset_logs = self._read_offset_logs(plan, cut)
        # The history may have grown since an interrupted run, but only the partitions that took part have an end.
        participants = {number: log for number, log in offset_logs.logs.items() if number in cut.commit_ends}
        offset_logs = replace(offset_logs, logs=participants)
        offset_logs = offset_logs.select_usable(cut.time_ms, has_transactions=cut.has_transactions)
        cut = replace(cut, has_commit_history=offset_logs.has_all_partitions)
        offsets, inexact = find_exact_offsets(metadata.offsets, offset_logs, _list_live_partitions(plan, cut), cut)
        cut = replace(cut, inexact_groups=inexact)
        cut = cut.with_inexact(self._find_groups_without_state(plan, cut, offsets), InexactReason.TOPIC_MISSING, 0)
        return ConsistentCut(plan, cut, replace(metadata, offsets=offsets))

    def _find_groups_without_state(self, plan: RestorePlan, cut: ConsistentTime, offsets: GroupFile | None) -> set[str]:
        """Return the recovered groups of Kafka Streams applications that have an internal topic outside the plan."""
        described = () if self._settings is None else self._settings.topics
        snapshot = self._snapshots.around(cut.time_ms).after
        not_deleted = (topic for topic in described if topic.deleted_ms is None or topic.deleted_ms > cut.time_ms)
        existing = {topic.topic for topic in not_deleted if snapshot is None or topic.topic_id in snapshot.offsets}
        unplanned = existing - {planned.topic.original_name for planned in plan.topics}
        groups = () if offsets is None else offsets.groups
        names = {group.group for group in groups}
        planned_ids = {planned.topic.topic_id for planned in plan.topics}
        recovered = {group.group for group in groups if any(entry.topic_id in planned_ids for entry in group.offsets)}
        return recovered.intersection(find_streams_owner(topic, names) for topic in unplanned)


def _select_topics(time: ConsistentTime, logs: RestorePlan, live: RestorePlan) -> ConsistentTime:
    """Return the *time* that was chosen for *logs* as that of *live*, in which a topic may have its original name."""
    names = {planned.topic.topic_id: planned.topic.name for planned in live.topics}
    kept = [planned.topic for planned in logs.topics if planned.topic.topic_id in names]
    omitted = [planned.topic for planned in logs.topics if planned.topic.topic_id not in names]
    return replace(
        time,
        deleted_topics=tuple(names[topic.topic_id] for topic in kept if topic.name in time.deleted_topics),
        omitted_topics=tuple(OmittedTopic(topic=topic.name, topic_id=str(topic.topic_id)) for topic in omitted),
    )


def _move_back(time: ConsistentTime, earlier_ms: int, lacking: str) -> ConsistentTime:
    """Return *time* moved back to *earlier_ms*.

    *lacking* names what the archive does not have at *time*, for the report.
    """
    return replace(time, time_ms=earlier_ms, partition=None, moved_for=lacking)


def _with_gaps(cut: ConsistentTime, partitions: list[str]) -> ConsistentTime:
    return replace(cut, with_gaps=tuple(dict.fromkeys((*cut.with_gaps, *partitions))))


def _list_live_topics(plan: RestorePlan, cut: ConsistentTime) -> list[TopicPlan]:
    """Omit the deleted topics, and the displaced ones, in which tierd keeps records that Kafka has truncated."""
    existing = (planned for planned in plan.topics if planned.topic.name not in cut.deleted_topics)
    return [planned for planned in existing if not is_displaced(planned.topic.original_name, planned.topic.topic_id)]


def _list_live_partitions(plan: RestorePlan, cut: ConsistentTime) -> list[PartitionRestorePlan]:
    return [partition for planned in _list_live_topics(plan, cut) for partition in planned.partitions]


def _find_cut_checkpoints(offset_logs: OffsetLogs, cut: ConsistentTime) -> dict[int, int]:
    """Return the end of each checkpoint that has applied a transaction which *cut* removes, by partition.

    A checkpoint is compacted, so it lacks the offsets that this transaction replaced.
    """
    return {
        number: log.compacted_to
        for number, log in offset_logs.logs.items()
        if cut.commit_ends.get(number, log.compacted_to) < log.compacted_to
    }


# --- Finds the purged ranges that a cut needs. Blocking.
# Kafka Streams *purges* a repartition topic: it deletes the records that it has consumed, often before tierd could
# archive them. That loses nothing, unless the cut returns to a time at which they had been written but not yet
# consumed. The group would then skip them. `CutPlanner` moves the cut before such a range, or else reports a gap.
class NeededRange(NamedTuple):
    partition: str
    not_before_ms: int | None
    """The last time at which none of its records is known to have existed."""


def find_needed_ranges(
    bucket: Bucket,
    history: EndOffsetHistory,
    plans: Iterable[PartitionRestorePlan],
    cut: ConsistentTime,
    read_offsets: Callable[[], GroupFile | None],
) -> Iterator[NeededRange]:
    """Yield the purged ranges whose records a group may still need at the *cut*.

    *plans* are not truncated, and *read_offsets* returns the groups' offsets at the *cut*.
    """
    # What was purged before the time of the group offsets had been consumed by then.
    recent = [(plan, gap) for plan in plans for gap in plan.purged if (gap.accepted_ms or 0) > cut.offsets_ms]
    if not recent:
        return
    committed = _index_offsets(read_offsets(), cut.offsets_ms)
    for plan, gap in recent:
        is_consumed = committed.get((gap.purged_by or "", plan.source.topic_id, plan.source.partition), 0) >= gap.stop
        if is_consumed:
            continue
        not_before_ms = _date_range(bucket, history, plan, gap)
        is_written_later = not_before_ms is not None and not_before_ms >= cut.time_ms
        if not is_written_later:
            yield NeededRange(str(plan.name), not_before_ms)


def _date_range(bucket: Bucket, history: EndOffsetHistory, plan: PartitionRestorePlan, gap: Gap) -> int | None:
    """The gap's own time keeps the cut from moving before one that a standby has already reached."""
    times_ms = gap.not_before_ms, find_time_before(bucket, history, plan, gap.start)
    return max((time_ms for time_ms in times_ms if time_ms is not None), default=None)


def _index_offsets(file: GroupFile | None, until_ms: int) -> dict[tuple[str, Uuid | None, int], int]:
    """Return the offsets that were committed until *until_ms*, by group, topic id and partition."""
    offsets = {}
    for group in () if file is None else file.groups:
        for entry in group.offsets:
            if entry.commit_ms <= until_ms:
                offsets[group.group, entry.topic_id, entry.partition] = entry.offset
    return offsets


# --- Moves a consistent cut back to the latest point for which the bucket has every segment. Blocking.
# This is step 4 of the rule above. A copy of a live bucket takes objects in any order, so its node
# reports and its *heads*, the partitions' metadata objects, can describe segments that it lacks. Cutting at the
# recovery point would then keep transactions of which a part is missing. Such offsets are *absent*, and each range of
# them is dated by the last time at which it did not exist yet (`recovery_point.py`). A partition's ranges are examined
# in offset order.
#
# | The range                           | Result                                                                       |
# |-------------------------------------|------------------------------------------------------------------------------|
# | Follows the time of the cut         | The log ends before it. The time stays, and nothing is reported              |
# | Is at most `MAX_LAG_MS` older       | It is *avoided*: the log ends before it, and the time moves back to its date |
# | Is older, or cannot be dated        | It is damage: it is reported as lost, and the records after it are recovered |
#
# Gaps that a head records are not absent, and do not move the cut here, because no other copy has their records either.
# Topics in `--assume-archived` are not examined.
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
