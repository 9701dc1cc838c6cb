"""Determines each group's offsets at a consistent cut, from the commit history and the last snapshot. No I/O.

This is step 7 of the rule in `consistent.py`. An offset that is too high skips input whose output the cut has removed,
which must never happen. One that is too low processes input again, which is wrong for an exactly-once application, and
so is reported. For each group and partition, the newest commit in the history that *applies* is chosen:

- A commit in a transaction applies if the cut keeps its marker, and therefore its output.
- Any other applies if the snapshot has it, or if it precedes the end of the logs by more than the clock skew. If
  timestamps placed that end or the cut is not ordered, it must instead precede the snapshot's poll, unless it
  deletes the offset. If an election may since have replaced the records below it, the snapshot's older offset is used.

Where the history cannot decide, the snapshot's offset stays. `consistent_offsets.py` has chosen that snapshot so that
it skips no input. The group is named as inexact, unless that offset leaves it no record to repeat. An equal offset in a
later snapshot proves nothing, because a failed request keeps the previous one. If the bucket has only a later offset,
it keeps its commit time, from which `clamp_offset` resets the group to the log start offset.

A group is also inexact if its offset may be above a truncation that tierd cannot prove (`snapshots/restore_policy.py`).
"""

import logging
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final, NamedTuple

from tierd.base.ids import ID_BYTES, PartitionId, Uuid
from tierd.reader.listing.commit_history import PartitionHistory, StoredHistory
from tierd.recovery.restore.coordinator_logs import clamp_to_partition
from tierd.recovery.restore.cut.transaction_scan import Transaction
from tierd.recovery.restore.journal import ConsistentTime, InexactGroup, InexactReason
from tierd.recovery.restore.plan import PartitionRestorePlan
from tierd.remote.errors import AccessRefused, ObjectArchived
from tierd.remote.format.commit_history import (
    HANGING_AFTER_MS,
    MAX_STEP_BACK_MS,
    CommitPoint,
    CommittedOffset,
    count_partitions,
    find_latest_points,
)
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets
from tierd.remote.format.node_reports import MAX_CLOCK_SKEW_MS, NodeReport
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots.commit_source import Commit, iter_newest_first

log = logging.getLogger(__name__)

# --- The partitions of `__consumer_offsets` as further partitions of a consistent cut. No I/O.
# An exactly-once application commits its input offsets in the transaction that writes its output, so that transaction
# has a marker in `__consumer_offsets` too. These partitions are not restored, but their markers take part in
# `commit_boundaries.py` like any others. A transaction's offsets are therefore kept exactly if its records are.
#
# An *offset log* is one such partition, as far as the commit history has it. See `consistent.py` for the whole rule.
Inputs = Mapping[tuple[str, int], PartitionRestorePlan]
"""The planned partitions, by the topic name and number under which groups committed at the time of the cut."""

_TOPIC_ID: Final = Uuid(b"\xff" * ID_BYTES)
"""Stands for `__consumer_offsets` among the restored topics."""


class OffsetLog:
    """The commits to the *inputs* in one partition of `__consumer_offsets`."""

    def __init__(self, point: CommitPoint, history: PartitionHistory, inputs: Inputs) -> None:
        self.id = PartitionId(_TOPIC_ID, point.partition)
        self.complete_ms = point.time_ms
        """The log has every entry that was committed before this time."""
        self.compacted_to = history.compacted_to
        """The entries below this offset are from a *checkpoint*, which lacks the superseded ones."""
        self._stop = history.stop.offset
        self.commits: list[Commit] = []
        """Newest first."""
        by_marker = {}
        for batch, marker in iter_newest_first(history.entries):
            offsets = tuple(value for value in batch.offsets if (value.topic, value.partition) in inputs)
            if not offsets:
                continue
            commit = Commit(batch._replace(offsets=offsets), marker)
            self.commits.append(commit)
            if commit.is_transactional:  # the oldest batch of a transaction comes last, and stays
                by_marker[batch.producer_id, marker] = self._to_transaction(commit)
        self.transactions = list(by_marker.values())

    def _to_transaction(self, commit: Commit) -> Transaction:
        batch, marker = commit
        assert batch.producer_id is not None
        txn = Transaction(
            partition=self.id,
            producer_id=batch.producer_id,
            epoch=batch.producer_epoch,
            first=batch.base_offset,
            open_ms=batch.time_ms,
            not_before_ms=batch.time_ms - MAX_CLOCK_SKEW_MS,
        )
        if marker is None:
            return txn
        return txn.with_marker(marker.base_offset, marker.time_ms, marker.producer_epoch, is_commit=marker.is_commit)

    def find_end(self, time_ms: int) -> int:
        """Return the offset of the first marker from *time_ms* on, or else the end of the log."""
        return min((txn.marker_offset for txn in self.transactions if txn.marker_ms >= time_ms), default=self._stop)


@dataclass(frozen=True, slots=True)
class OffsetLogs:
    logs: Mapping[int, OffsetLog] = field(default_factory=dict)
    """By number, the partitions whose history reaches the time of the cut, or ends shortly before it."""
    inputs: Inputs = field(default_factory=dict)
    partition_count: int = 0

    def reaching(self, time_ms: int) -> OffsetLogs:
        """Return only the logs that are complete through *time_ms*."""
        return replace(self, logs={number: log for number, log in self.logs.items() if log.complete_ms >= time_ms})

    def select_usable(self, time_ms: int, *, has_transactions: bool) -> OffsetLogs:
        """Return the logs that a cut at *time_ms* can use.

        Without recent transactions, snapshots can supply the rest of a history that ends shortly before the cut.
        """
        return self.reaching(time_ms) if has_transactions else self

    @property
    def has_all_partitions(self) -> bool:
        return 0 < self.partition_count == len(self.logs)

    def find_ends(self, time_ms: int) -> dict[PartitionId, int]:
        return {log.id: log.find_end(time_ms) for log in self.logs.values()}

    def list_ended(self, since_ms: int, until_ms: int) -> Iterator[Transaction]:
        for log in self.logs.values():
            end = log.find_end(until_ms)
            yield from (txn for txn in log.transactions if txn.marker_ms >= since_ms and not txn.is_cut_at(end))

    def list_unfinished(self, time_ms: int) -> Iterator[Transaction]:
        """Yield the transactions that were open at *time_ms*. A hanging one must not move the cut back."""
        for log in self.logs.values():
            end = log.find_end(time_ms)
            unfinished = (txn for txn in log.transactions if txn.is_cut_at(end))
            yield from (txn for txn in unfinished if time_ms - HANGING_AFTER_MS <= txn.open_ms < time_ms)

    def lacks_consumed_input(self, kept: Iterable[Transaction], ends: Mapping[PartitionId, int]) -> bool:
        """Return whether one of the *kept* transactions has consumed archived records after the *ends*."""
        markers = {(txn.partition, txn.marker_offset) for txn in kept}
        for log in self.logs.values():
            for batch, marker in log.commits:
                if marker is None or (log.id, marker.base_offset) not in markers:
                    continue
                for value in batch.offsets:
                    plan = self.inputs[value.topic, value.partition]
                    if value.offset is not None and ends[plan.source] < value.offset <= plan.source_end:
                        return True
        return False


# --- Reads as much of the commit history as a cut needs, for `OffsetLogs`. Blocking. Raises RemoteUnavailable.
# A *point* is a position up to which the history of a partition of `__consumer_offsets` is complete, with its time.
# remote/LAYOUT.md, "Commit history", has the format. A history that is denied or in cold storage counts as absent, so
# the cut succeeds and names the groups as inexact.
_MAX_LAG_MS = 90_000
"""Nodes report at different times, so a healthy history may end this long before the cut."""
_LATER_FILES = 64
"""How many files after the cut may be needed for a point, while the writer was catching up."""


class OffsetLogReader:
    def __init__(self, bucket: Bucket, reports: Iterable[NodeReport]) -> None:
        self._bucket = bucket
        self._coverages = [report.commit_history for report in reports if report.commit_history is not None]
        self._partition_count = count_partitions(self._coverages)

    @cached_property
    def _stored(self) -> StoredHistory:
        return StoredHistory(self._bucket, (point for coverage in self._coverages for point in coverage.points))

    def read_points(self, cut: ConsistentTime) -> dict[int, list[CommitPoint]]:
        """Return the points around *cut* up to which each partition is complete, oldest first."""
        points: dict[int, list[CommitPoint]] = {}
        if not self._partition_count:
            return points
        since_ms = min(cut.end_ms or cut.time_ms, cut.time_ms) - MAX_STEP_BACK_MS
        for later_files in (1, _LATER_FILES):
            try:
                self._stored.load(since_ms, cut.time_ms, later_files)
            except (AccessRefused, ObjectArchived) as error:
                log.warning("cannot read the commit history: %s", error)
                self._partition_count = 0
                return {}
            points = {number: self._stored.list_points(number) for number in range(self._partition_count)}
            if all(self._spans(found, cut.time_ms) for found in points.values()):
                break
        return points

    def _spans(self, points: Sequence[CommitPoint], time_ms: int) -> bool:
        """Return whether the loaded history has every entry between the *points* on either side of *time_ms*.

        A later checkpoint also makes a point reachable, but lacks the entries that were superseded by then.
        """
        index = bisect_left(points, time_ms, key=lambda point: point.time_ms)
        if index == len(points):
            return False
        return index == 0 or self._stored.assemble(points[index]).compacted_to <= points[index - 1].position.offset

    def lacks_newest_files(self, cut: ConsistentTime) -> bool:
        """Return whether the files of a partition's history end before *cut*, although a report says they reach it."""
        reported = {point.partition for point in find_latest_points(self._coverages) if point.time_ms >= cut.time_ms}
        stored = (points for number, points in self.read_points(cut).items() if number in reported)
        return any(points and points[-1].time_ms < cut.time_ms for points in stored)

    def read_logs(self, inputs: Inputs, cut: ConsistentTime) -> OffsetLogs:
        """Read each partition to its first point from *cut* on, or else to its last one if that is recent."""
        logs = {}
        for number, points in self.read_points(cut).items():
            recent = [point for point in points if point.time_ms >= cut.time_ms - _MAX_LAG_MS]
            if not recent:
                continue
            last_point = next((point for point in recent if point.time_ms >= cut.time_ms), recent[-1])
            logs[number] = OffsetLog(last_point, self._stored.assemble(last_point), inputs)
        return OffsetLogs(logs, inputs, self._partition_count)


# --- The offsets of all groups at the cut.
_MAX_POLL_MS = 60_000
"""How long before its time a snapshot may have read an offset."""

_GroupPartition = tuple[str, PartitionId]


class _Version(NamedTuple):
    """One value that a group has committed for a partition. It takes effect with its marker, if it has one."""

    value: CommittedOffset
    commit: Commit
    log: OffsetLog

    @property
    def time_ms(self) -> int:
        return (self.commit.marker or self.commit.batch).time_ms

    @property
    def has_erased_predecessors(self) -> bool:
        """Whether it took effect within a checkpoint of the history, which lacks the values that it replaced."""
        is_in_checkpoint = (self.commit.marker or self.commit.batch).base_offset < self.log.compacted_to
        return is_in_checkpoint and not self.commit.is_open


class _Result(NamedTuple):
    offset: GroupOffset | None
    reason: InexactReason | None = None
    """Why the offset is inexact, if it is."""


def find_exact_offsets(
    snapshot: GroupFile | None, logs: OffsetLogs, plans: Iterable[PartitionRestorePlan], cut: ConsistentTime
) -> tuple[GroupFile | None, tuple[InexactGroup, ...]]:
    """Return *snapshot* with the offsets at the *cut* in the truncated *plans*, and the inexact groups.

    *snapshot* is the result of `read_metadata` for `cut.offsets_ms`. Its offsets of other partitions stay.
    """
    plans_by_id = {plan.source: plan for plan in plans}
    polled, by_group = _split_snapshot(snapshot, plans_by_id)
    versions = _index_versions(logs)
    unambiguous = {plan.source for plan in logs.inputs.values()}
    end_ms = cut.end_ms or cut.time_ms
    taken_ms = end_ms if snapshot is None else snapshot.taken_ms
    requested_ms = taken_ms if snapshot is None else snapshot.requested_ms or taken_ms
    poll_start_ms = _find_poll_start_ms(snapshot, cut)
    complete_ms = min(log.complete_ms for log in logs.logs.values()) if logs.has_all_partitions else None
    inexact: dict[str, InexactGroup] = {}
    for key in sorted(polled.keys() | versions.keys()):
        group, partition = key
        choice = _OffsetChoice(cut, end_ms, poll_start_ms, plans_by_id[partition], polled.get(key))
        if partition in unambiguous:
            result = choice.choose(versions.get(key, ()), complete_ms)
        else:
            result = choice.choose_for_reused_name()
        result = choice.check_leader_epoch(group, result)
        if result.offset is not None:
            by_group[group].append(result.offset)
        if result.reason is not None:
            age_ms = choice.find_age_ms(result.reason, requested_ms)
            if group not in inexact or age_ms is None:  # an unknown offset is the worst finding
                inexact[group] = InexactGroup(group=group, age_ms=age_ms, reason=result.reason)
    groups = tuple(GroupOffsets(name, tuple(sorted(by_group[name], key=_by_partition))) for name in sorted(by_group))
    offsets = GroupFile(taken_ms, groups) if groups or snapshot is not None else None
    return offsets, tuple(inexact.values())


def _find_poll_start_ms(snapshot: GroupFile | None, cut: ConsistentTime) -> int:
    """Return a time before which the snapshot has every commit, except those of a group whose request failed."""
    earliest_ms = cut.offsets_ms - _MAX_POLL_MS
    if snapshot is None or snapshot.requested_ms is None or snapshot.taken_ms > cut.offsets_ms:
        return earliest_ms
    return max(earliest_ms, snapshot.requested_ms - MAX_CLOCK_SKEW_MS)


def _split_snapshot(
    snapshot: GroupFile | None, planned: dict[PartitionId, PartitionRestorePlan]
) -> tuple[dict[_GroupPartition, GroupOffset], defaultdict[str, list[GroupOffset]]]:
    """Return the offsets in the *planned* partitions, and by group the other ones."""
    polled: dict[_GroupPartition, GroupOffset] = {}
    others: defaultdict[str, list[GroupOffset]] = defaultdict(list)
    for group in () if snapshot is None else snapshot.groups:
        for entry in group.offsets:
            partition = None if entry.topic_id is None else PartitionId(entry.topic_id, entry.partition)
            if partition is not None and partition in planned:
                polled[group.group, partition] = entry
            else:
                others[group.group].append(entry)
    return polled, others


def _by_partition(entry: GroupOffset) -> tuple[str, int]:
    return entry.topic, entry.partition


def _index_versions(logs: OffsetLogs) -> dict[_GroupPartition, list[_Version]]:
    """Return the values that were not aborted, newest first."""
    versions = defaultdict(list)
    for log in logs.logs.values():
        for commit in log.commits:
            if commit.is_aborted:
                continue
            for value in reversed(commit.batch.offsets):
                partition = logs.inputs[value.topic, value.partition].source
                versions[value.group, partition].append(_Version(value, commit, log))
    return versions


@dataclass(frozen=True, slots=True)
class _OffsetChoice:
    """Chooses the offset of one group in one partition."""

    cut: ConsistentTime
    end_ms: int
    """The time before which the logs lack nothing."""
    poll_start_ms: int
    """An earlier commit is as safe as the snapshot's offsets, even if the snapshot lacks it."""
    plan: PartitionRestorePlan
    polled: GroupOffset | None
    """The snapshot's offset. It may be from after the cut, and `clamp_offset` then resets it."""

    @property
    def _polled_before_cut(self) -> GroupOffset | None:
        return self.polled if self.polled is not None and self.polled.commit_ms <= self.cut.offsets_ms else None

    def choose(self, versions: Sequence[_Version], complete_ms: int | None) -> _Result:
        """Choose the group's offset at the cut from the commit history or the snapshot.

        *complete_ms* is the time through which all partitions of `__consumer_offsets` have a history, if they do.
        """
        polled = self._polled_before_cut
        has_read_everything = polled is not None and polled.offset >= self.plan.log_end
        undecided = _Result(self.polled, None if has_read_everything else InexactReason.NO_HISTORY)
        if versions:
            complete_ms = versions[0].log.complete_ms  # only the partition with this group matters
        if polled is not None and complete_ms is not None and polled.commit_ms > complete_ms:
            return _Result(polled)  # the snapshot continues a history that ends shortly before the cut
        if len({version.log.id for version in versions}) > 1:
            return undecided  # partitions were added to `__consumer_offsets`, so the order is unknown
        for version in versions:
            if self._applies(version):
                return self._use(version)
            if self._is_hanging(version):
                return _Result(self.polled, InexactReason.HANGING_TRANSACTION)
            if version.has_erased_predecessors or self._lacks_earlier_snapshot(version):
                return undecided
        had_not_committed = polled is None and complete_ms is not None
        return _Result(self.polled) if had_not_committed else undecided

    def choose_for_reused_name(self) -> _Result:
        """The history names topics, so its commits may be those of another topic with this name."""
        is_empty = self.plan.log_end <= self.plan.log_start
        return _Result(self.polled, None if is_empty else InexactReason.REUSED_NAME)

    def check_leader_epoch(self, group: str, result: _Result) -> _Result:
        """Make an otherwise exact *result* inexact if its leader epoch ends below its offset."""
        if result.offset is None or result.reason is not None:
            return result
        clamped = clamp_to_partition(group, result.offset, self.plan, self.cut.offsets_ms)
        return result if clamped.unverified is None else _Result(result.offset, InexactReason.POSSIBLE_TRUNCATION)

    def find_age_ms(self, reason: InexactReason, snapshot_ms: int) -> int | None:
        """Return `InexactGroup.age_ms`."""
        if reason in (InexactReason.INPUT_MISSING, InexactReason.POSSIBLE_TRUNCATION):
            return 0
        if self._polled_before_cut is None:
            return None
        return max(self.end_ms - snapshot_ms, 0)

    def _applies(self, version: _Version) -> bool:
        cut = self.cut
        if version.commit.is_transactional:
            marker = version.commit.marker
            return marker is not None and marker.base_offset < cut.commit_ends[version.log.id.partition]
        if self._is_polled(version) and version.time_ms <= cut.offsets_ms + MAX_CLOCK_SKEW_MS:
            return True
        is_end_proven = cut.is_ordered and not cut.by_timestamps
        is_deletion = version.value.offset is None
        if is_end_proven or is_deletion:
            return version.time_ms < self.end_ms - MAX_CLOCK_SKEW_MS
        return version.time_ms < self.poll_start_ms

    def _lacks_earlier_snapshot(self, version: _Version) -> bool:
        """Whether a commit that does not apply precedes `cut.offsets_ms`, from when no snapshot can replace it."""
        is_due = not version.commit.is_transactional and version.time_ms < self.cut.offsets_ms - MAX_CLOCK_SKEW_MS
        return is_due and self.polled is not None and self._polled_before_cut is None

    def _is_polled(self, version: _Version) -> bool:
        polled = self._polled_before_cut
        return polled is not None and polled.offset == version.value.offset

    def _is_hanging(self, version: _Version) -> bool:
        """Whether it was open for too long to take part in the cut, so that its output may have been kept."""
        commit = version.commit
        has_later_marker = commit.marker is not None and commit.marker.time_ms >= self.cut.time_ms
        was_open = commit.is_open or has_later_marker
        return was_open and commit.batch.time_ms < self.cut.time_ms - HANGING_AFTER_MS

    def _use(self, version: _Version) -> _Result:
        """Return the offset of the newest *version* that applies, unless the snapshot or the log contradicts it."""
        value = version.value
        polled = self._polled_before_cut
        is_polled_later = polled is not None and polled.commit_ms > version.time_ms + _MAX_POLL_MS
        if is_polled_later and not self._is_polled(version):  # the broker keeps some commits elsewhere
            return _Result(polled, InexactReason.NO_HISTORY)
        if value.offset is None:  # the offset was deleted
            return _Result(None)
        commit_ms = min(version.time_ms, self.cut.offsets_ms)
        topic_id = self.plan.source.topic_id
        found = GroupOffset(
            value.topic, topic_id, value.partition, value.offset, value.leader_epoch, value.metadata, commit_ms
        )
        if self.polled is not None and self.polled.offset == found.offset:
            found = replace(found, log_epoch=self.polled.log_epoch)
        elif not version.commit.is_transactional and self._may_be_truncated(found):
            # Without the snapshot's offset, a commit time after the cut makes `clamp_offset` reset the group.
            return _Result(self.polled or replace(found, commit_ms=self.cut.offsets_ms + 1))
        lacks_input = version.commit.is_transactional and found.offset > self.plan.log_end
        return _Result(found, InexactReason.INPUT_MISSING if lacks_input else None)

    def _may_be_truncated(self, found: GroupOffset) -> bool:
        """Return whether an election after the commit may have replaced records below its offset."""
        polled = self._polled_before_cut
        polled_epoch = None if polled is None else polled.log_epoch
        known_epochs = [epoch for epoch in (found.leader_epoch, polled_epoch) if epoch is not None]
        if not known_epochs:
            return False
        return any(entry.epoch > max(known_epochs) and entry.start < found.offset for entry in self.plan.epochs)
