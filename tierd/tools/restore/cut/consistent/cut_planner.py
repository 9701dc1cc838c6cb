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
   (`recovery_point.py`, and `recovery_time.py` in `archive/inventory`).
4. If the bucket lacks segments that it should have, move the time before them (`fallback.py`).
5. Turn the time into end offsets (`cut_finder.py`). A transaction whose markers are not all before the time, by more
   than the clock skew, loses all of them, and so do later ones (`commit_boundaries.py`). Without its marker, it is
   aborted by a restore and left out by a replay. The markers in the commit history take part (`offset_logs.py`).
6. Repeat step 5 at an earlier time if the commit history then covers more partitions of `__consumer_offsets`, or if
   the cut needs records that an application purged before they were archived (`purged_ranges.py`).
7. Derive each group's offsets from the commits that the cut keeps (`exact_offsets.py`).

With `--live-only`, steps 4 to 7 leave out the topics that did not exist at the cut (`plan_live`).

The time only moves back, and a recovery point also covers every earlier time. A restore saves the end offsets and the
time in its journal, so a resumed run keeps them even if the archive has grown, and repeats only step 7.

When the evidence is incomplete
-------------------------------
The cut refuses, moves back, or states its limit. `cut_report.py` prints those limits.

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
| Markers are dated out of order (`clock_check.py`)        | Not guaranteed                                            |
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
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

from tierd.archive.inventory.recovery_time import MAX_LAG_MS
from tierd.archive.inventory.snapshot_counts import SnapshotCounts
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
from tierd.tools.restore.cut.consistent.recovery_point import choose_time, find_absent_ids
from tierd.tools.restore.journal import ConsistentTime, InexactReason, OmittedTopic, RestoreRequest
from tierd.tools.restore.plan import PartitionRestorePlan, RestorePlan, TopicPlan
from tierd.tools.restore.restorer import RestoreProgress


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
