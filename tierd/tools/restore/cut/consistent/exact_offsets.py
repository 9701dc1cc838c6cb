"""Determines each group's offsets at a consistent cut, from the commit history and the last snapshot. Pure.

An offset that a transaction committed applies if the cut keeps its marker. Any other applies if it was committed
before the time up to which all output is restored. Where the history cannot decide, the snapshot's offset stays, which
skips no input either, and the group is named as inexact.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from tierd.base.ids import PartitionId
from tierd.remote.metadata.commit_coverage import HANGING_AFTER_MS
from tierd.remote.metadata.commit_files import CommittedOffset
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, GroupOffsets
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.tiering.commit_history.entries import Commit
from tierd.tools.restore.cut.consistent.offset_logs import OffsetLog, OffsetLogs
from tierd.tools.restore.journal import ConsistentTime, InexactGroup, InexactReason
from tierd.tools.restore.plan import PartitionRestorePlan

_MAX_POLL_MS = 60_000
"""How long before its time a snapshot may have read an offset."""


class _Version(NamedTuple):
    """One value that a group has committed for a partition."""

    value: CommittedOffset
    commit: Commit
    log: OffsetLog

    @property
    def time_ms(self) -> int:
        return (self.commit.marker or self.commit.batch).time_ms


class _Result(NamedTuple):
    offset: GroupOffset | None
    reason: InexactReason | None = None


def find_exact_offsets(
    snapshot: GroupFile | None, logs: OffsetLogs, plans: Iterable[PartitionRestorePlan], cut: ConsistentTime
) -> tuple[GroupFile | None, tuple[InexactGroup, ...]]:
    """Return *snapshot* with the offsets at the *cut* in the truncated *plans*, and the inexact groups.

    *snapshot* is the result of `read_metadata` for `cut.offsets_ms`.
    """
    by_id = {plan.source: plan for plan in plans}
    inputs = {plan.source for plan in logs.inputs.values()}
    by_group: dict[str, list[GroupOffset]] = defaultdict(list)
    polled: dict[tuple[str, PartitionId], GroupOffset] = {}
    for group in () if snapshot is None else snapshot.groups:
        for entry in group.offsets:
            if entry.topic_id is not None and (part := PartitionId(entry.topic_id, entry.partition)) in by_id:
                polled[group.group, part] = entry
            else:
                by_group[group.group].append(entry)
    end_ms = cut.end_ms or cut.time_ms
    taken_ms = end_ms if snapshot is None else snapshot.taken_ms
    versions, inexact = _index_versions(logs), dict[str, InexactGroup]()
    complete_ms = min(log.complete_ms for log in logs.logs.values()) if logs.has_all_partitions else None
    for key in sorted(polled.keys() | versions.keys()):
        name, part = key
        if part in inputs:
            choice = _OffsetChoice(cut, end_ms, by_id[part], polled.get(key))
            offset, reason = choice.choose(versions.get(key, ()), complete_ms)
        else:
            is_empty = by_id[part].log_end <= by_id[part].log_start
            offset, reason = polled[key], None if is_empty else InexactReason.REUSED_NAME
        if offset is not None:
            by_group[name].append(offset)
        if reason is not None:
            is_known = key in polled and polled[key].commit_ms <= cut.offsets_ms
            age_ms = max(end_ms - taken_ms, 0) if is_known else None
            age_ms = 0 if reason is InexactReason.INPUT_MISSING else age_ms
            if name not in inexact or age_ms is None:
                inexact[name] = InexactGroup(group=name, age_ms=age_ms, reason=reason)
    groups = tuple(GroupOffsets(name, tuple(sorted(by_group[name], key=_by_partition))) for name in sorted(by_group))
    return GroupFile(taken_ms, groups) if groups or snapshot is not None else None, tuple(inexact.values())


def _by_partition(entry: GroupOffset) -> tuple[str, int]:
    return entry.topic, entry.partition


def _index_versions(logs: OffsetLogs) -> dict[tuple[str, PartitionId], list[_Version]]:
    """Return the values that were not aborted, newest first."""
    versions = defaultdict(list)
    for log in logs.logs.values():
        for commit in log.commits:
            for value in () if commit.is_aborted else reversed(commit.batch.offsets):
                part = logs.inputs[value.topic, value.partition].source
                versions[value.group, part].append(_Version(value, commit, log))
    return versions


@dataclass(frozen=True, slots=True)
class _OffsetChoice:
    """Chooses the offset of one group in one partition."""

    cut: ConsistentTime
    end_ms: int
    plan: PartitionRestorePlan
    polled: GroupOffset | None
    """The snapshot's offset. It may be from after the cut, and `clamp_offset` then resets it."""

    def choose(self, versions: Sequence[_Version], complete_ms: int | None) -> _Result:
        """*complete_ms* is the time through which all partitions have a history, if they have one."""
        polled = self._earlier_offset
        complete_ms = versions[0].log.complete_ms if versions else complete_ms
        if polled is not None and complete_ms is not None and polled.commit_ms > complete_ms:
            return _Result(polled)
        if len({version.log.id for version in versions}) > 1:  # partitions were added to `__consumer_offsets`
            return _Result(self.polled, InexactReason.NO_HISTORY)
        for version in versions:
            if self._applies(version):
                return self._use(version)
            if self._is_hanging(version):
                return _Result(self.polled, InexactReason.HANGING_TRANSACTION)
            has_replaced_earlier = (
                version.commit.marker or version.commit.batch
            ).base_offset < version.log.compacted_to
            if has_replaced_earlier and not version.commit.is_open:
                return _Result(self.polled, InexactReason.NO_HISTORY)
        if polled is not None or complete_ms is None:
            return _Result(self.polled, InexactReason.NO_HISTORY)
        return _Result(self.polled)

    @property
    def _earlier_offset(self) -> GroupOffset | None:
        return self.polled if self.polled is not None and self.polled.commit_ms <= self.cut.offsets_ms else None

    def _applies(self, version: _Version) -> bool:
        cut, marker = self.cut, version.commit.marker
        if version.commit.is_transactional:
            return marker is not None and marker.base_offset < cut.commit_ends[version.log.id.partition]
        if self._is_polled(version) and version.time_ms <= cut.offsets_ms + MAX_CLOCK_SKEW_MS:
            return True
        is_end_proven = cut.is_ordered and not cut.by_timestamps
        if is_end_proven or version.value.offset is None:
            return version.time_ms < self.end_ms - MAX_CLOCK_SKEW_MS
        return version.time_ms < cut.offsets_ms - _MAX_POLL_MS

    def _is_polled(self, version: _Version) -> bool:
        return (polled := self._earlier_offset) is not None and polled.offset == version.value.offset

    def _is_hanging(self, version: _Version) -> bool:
        commit = version.commit
        was_open = commit.is_open or (commit.marker is not None and commit.marker.time_ms >= self.cut.time_ms)
        return was_open and commit.batch.time_ms < self.cut.time_ms - HANGING_AFTER_MS

    def _use(self, version: _Version) -> _Result:
        value, polled = version.value, self._earlier_offset
        is_polled_later = polled is not None and polled.commit_ms > version.time_ms + _MAX_POLL_MS
        if is_polled_later and not self._is_polled(version):  # the broker keeps some commits elsewhere
            return _Result(polled, InexactReason.NO_HISTORY)
        if value.offset is None:
            return _Result(None)
        commit_ms = min(version.time_ms, self.cut.offsets_ms)
        topic_id = self.plan.source.topic_id
        found = GroupOffset(
            value.topic, topic_id, value.partition, value.offset, value.leader_epoch, value.metadata, commit_ms
        )
        if self.polled is not None and self.polled.offset == found.offset:
            found = replace(found, log_epoch=self.polled.log_epoch)
        elif not version.commit.is_transactional and self._may_be_truncated(found):
            return _Result(self.polled or replace(found, commit_ms=self.cut.offsets_ms + 1))
        lacks_input = version.commit.is_transactional and found.offset > self.plan.log_end
        return _Result(found, InexactReason.INPUT_MISSING if lacks_input else None)

    def _may_be_truncated(self, found: GroupOffset) -> bool:
        """Return whether an election after the commit may have replaced records below its offset."""
        polled_epoch = None if self._earlier_offset is None else self._earlier_offset.log_epoch
        epochs = [epoch for epoch in (found.leader_epoch, polled_epoch) if epoch is not None]
        return bool(epochs) and any(item.epoch > max(epochs) and item.start < found.offset for item in self.plan.epochs)
