"""Commits translated consumer group offsets in the cluster that `tierd replay` produces to. Blocking.

The translation depends only on committed progress. The progress topic has each offset before the group does, so a run
that is killed here can be repeated, and a later run can tell a replay's offset from one that a consumer has committed.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import lru_cache, partial
from typing import NamedTuple

from confluent_kafka import KafkaError

from tierd.query.archive_reader import ArchiveReader
from tierd.query.records.events import RecordBlock
from tierd.query.records.selection import Selection
from tierd.recovery.replay.progress import (
    OwnOffsets,
    Progress,
    ReplayedRange,
    ReplayKey,
    TargetHistory,
    encode_own_offsets,
)
from tierd.recovery.replay.target_cluster import UNREACHABLE, ProgressAppender, TargetError
from tierd.recovery.replay.target_groups import TargetGroups, TargetShareGroups
from tierd.recovery.replay.target_settings import TargetTopic
from tierd.remote.format.group_offsets import GroupOffset
from tierd.remote.format.views import ArchivedTopic
from tierd.tiering.snapshots.restore_policy import LoweredOffset, UnverifiedCommit, clamp_offset


# --- Translates a group's offset in the source to one in the target. See `progress.py` for the whole rule and its
# terms.
#
# A replayed record gets a new offset: the target starts elsewhere, has none of the source's holes, and has commit
# markers of its own. The translation of an offset is the target offset of the first replayed record at or after it. It
# must never be too high, because the group would skip records. If it is too low, the group only reads some again.
#
#     The offset is                            Translation                                       Exact
#     after all spans                          the end of the last span                          yes
#     before a span, or at its start           the start of that span                            yes
#     inside a span without source holes       its start + the distance in the source            yes*
#     inside a span with source holes          its start + the records below, which are reread   yes*
#     the same, but rereading is impossible**  the start of that span                            no
#
#     *  Only if the span has no holes in the target. They move a record to a higher offset, so the result errs low.
#     ** The archive has changed, or the selection has `decoding` or `latest_per_key`, so that the span alone does not
#        decide which records it has.
#
# The translation performs no I/O. `TargetOffsetCommitter` rereads, combines the replays that share a target, moves an
# offset after all spans past the markers that follow them, so that the group has no lag, and commits.
class SourceOffset(NamedTuple):
    group: str
    partition: int
    offset: int
    metadata: str
    lowered: LoweredOffset | None = None
    """Set if `offset` is below the committed one."""
    is_share: bool = False
    """Whether it is the start offset of a share group."""
    unverified: UnverifiedCommit | None = None
    """Set if `offset` may be above a truncation of the source."""


class Translation(NamedTuple):
    offset: int
    is_exact: bool
    """If False, the offset may be too low, so that the group reads some records again. It is never too high."""


def select_offsets(
    commits: Iterable[tuple[str, GroupOffset]],
    topic: ArchivedTopic,
    partitions: Collection[int],
    stops: Mapping[int, int],
    cut_ms: int | None,
) -> list[SourceOffset]:
    """Return the offsets of the groups in these partitions of *topic*, lowered as in a restore.

    *stops* has the offsets at which a consistent replay ends the partitions, and *cut_ms* is its time. `clamp_offset`
    lowers an offset that is beyond its stop, above a truncation of the source, or committed after that time.
    """
    selected = {}
    for group, committed in commits:
        partition = committed.partition
        if partition not in partitions or committed.offset < 0:
            continue
        end = stops.get(partition, committed.offset)
        epoch_starts = {entry.epoch: entry.start for entry in topic.partitions[partition].epochs}
        clamped = clamp_offset(group, committed, start=0, end=end, epoch_starts=epoch_starts, cut_ms=cut_ms)
        selected[group, partition] = SourceOffset(
            group,
            partition,
            clamped.entry.offset,
            clamped.entry.metadata,
            clamped.lowered,
            unverified=clamped.unverified,
        )
    return list(selected.values())


def cut_points(offsets: Iterable[SourceOffset]) -> dict[int, list[int]]:
    """Return, by partition, the sorted offsets at which spans must end to translate them without further reads."""
    cuts = defaultdict(set)
    for entry in offsets:
        cuts[entry.partition].add(entry.offset)
    return {partition: sorted(points) for partition, points in cuts.items()}


def translate(
    offset: int, spans: Sequence[ReplayedRange], read_offsets: Callable[[ReplayedRange], Sequence[int]]
) -> Translation:
    """Translate *offset*, given the non-empty *spans* of its partition, in order.

    *read_offsets* returns the source offsets of a span's records. It is called only for an offset inside a span whose
    source range has holes, and returns none if it cannot tell.
    """
    consumed_spans = bisect_right(spans, offset, key=lambda span: span.source_stop)
    if consumed_spans == len(spans):
        return Translation(spans[-1].target_stop, is_exact=True)
    span = spans[consumed_spans]
    if offset <= span.source_start:
        return Translation(span.target_start, is_exact=True)
    if span.is_source_dense:
        consumed_records = offset - span.source_start
    else:
        source_offsets = read_offsets(span)
        if len(source_offsets) != span.records:  # rereading has not found exactly the records that were replayed
            return Translation(span.target_start, is_exact=False)
        consumed_records = bisect_left(source_offsets, offset)
    return Translation(span.target_start + consumed_records, is_exact=span.is_target_dense)


# --- Commits the translated offsets in the target.
_HAS_MEMBERS = (
    KafkaError.UNKNOWN_MEMBER_ID,
    KafkaError.REBALANCE_IN_PROGRESS,
    KafkaError.ILLEGAL_GENERATION,
    KafkaError.NON_EMPTY_GROUP,
)


class GroupOutcome(StrEnum):
    """What happened to a group's offset, or would in a dry run. The values appear in JSON output."""

    SET = "set"
    UNCHANGED = "unchanged"
    KEPT = "kept"
    ACTIVE = "active"
    INCOMPLETE = "incomplete"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class GroupResult:
    source: SourceOffset
    translation: Translation | None
    """None if the offset is `INCOMPLETE`, or if a dry run has records left to replay in its partition."""
    outcome: GroupOutcome
    existing: int | None = None
    error: str | None = None


def translate_offsets(
    archive: ArchiveReader,
    topic: str,
    replays: Mapping[ReplayKey, Progress],
    offsets: Iterable[SourceOffset],
    target_starts: Mapping[int, int],
    target_ends: Mapping[int, int],
) -> dict[SourceOffset, Translation]:
    """Translate source offsets into offsets of the target.

    *replays* are all replays of the topic into the target, so that a group skips the unread records of none.

    No result is below its partition's offset in *target_starts*, because `auto.offset.reset` could then skip records.
    A group that has read all replayed records gets the offset in *target_ends*, if that is after the last span.
    """

    @lru_cache(maxsize=len(replays))
    def read_offsets(selection: Selection, span: ReplayedRange) -> Sequence[int]:
        if selection.decoding or selection.latest_per_key:  # the span alone does not decide which records it has
            return ()
        bounded = replace(selection, from_offset=span.source_start, to_offset=span.source_stop)
        reader = archive.read(topic, replace(bounded, partitions=(span.partition,), limit=None))
        found = array("q")
        with closing(reader.events(skip_missing=True)) as events:
            for event in events:
                found.extend(event.records.offsets if isinstance(event, RecordBlock) else ())
        return found

    by_partition: dict[int, list[tuple[Selection, list[ReplayedRange]]]] = defaultdict(list)
    for key, progress in replays.items():
        for partition, spans in progress.spans_by_partition().items():
            by_partition[partition].append((key.selection, spans))

    def translate_entry(entry: SourceOffset) -> Translation:
        replayed = by_partition[entry.partition]
        first_unread = [
            translate(entry.offset, spans, partial(read_offsets, selection))
            for selection, spans in replayed
            if entry.offset < spans[-1].source_stop
        ]
        end = max((spans[-1].target_stop for _, spans in replayed), default=0)
        found = min(first_unread, default=Translation(max(end, target_ends.get(entry.partition, 0)), True))
        return found._replace(offset=max(found.offset, target_starts.get(entry.partition, 0)))

    ordered = sorted(offsets, key=lambda entry: (entry.partition, entry.offset))
    return {entry: translate_entry(entry) for entry in ordered}


class TopicOffsets(NamedTuple):
    """The offsets to set in one target."""

    key: ReplayKey
    target: TargetTopic
    history: TargetHistory
    translations: Mapping[SourceOffset, Translation | None]

    def select(self, *, is_share: bool) -> TopicOffsets:
        """Return those of the share groups, or of the others."""
        selected = {source: item for source, item in self.translations.items() if source.is_share == is_share}
        return self._replace(translations=selected)


class _GroupUpdate:
    """The offsets of one group in one target."""

    def __init__(self, topic: TopicOffsets, group: str, results: list[GroupResult]) -> None:
        self.topic, self.group, self.results = topic, group, results
        self.stored = topic.history.own_offsets.get((topic.key.topic_id, group), {})
        self.own: OwnOffsets = dict(self.stored)

    @property
    def is_pending(self) -> bool:
        return any(result.outcome is GroupOutcome.SET for result in self.results)

    @property
    def needs_request(self) -> bool:
        """A planned topic has no offsets, but a dry run must find out whether the cluster has share groups."""
        return not self.topic.target.is_planned or self.results[0].source.is_share

    @property
    def commits(self) -> dict[int, tuple[int, str]]:
        return {
            result.source.partition: (result.translation.offset, result.source.metadata)
            for result in self.results
            if result.outcome is GroupOutcome.SET and result.translation is not None
        }

    def compare(self, committed: Mapping[tuple[str, int], int], *, overwrite: bool) -> None:
        """Decide each outcome, given the group's offsets in the cluster."""
        restart_offsets = self.topic.history.restart_offsets or {}
        for index, result in enumerate(self.results):
            partition = result.source.partition
            if (existing := committed.get((self.topic.target.name, partition))) is None:
                self.own.pop(partition, None)
                continue
            is_obsolete = partition not in self.own and existing <= restart_offsets.get(partition, -1)
            is_own = is_obsolete or existing in self.own.get(partition, ())
            outcome = GroupOutcome.SET if is_own or overwrite else GroupOutcome.KEPT
            if result.translation is not None and existing == result.translation.offset:
                outcome, is_own = GroupOutcome.UNCHANGED, is_own or overwrite
            self.results[index] = replace(result, existing=existing, outcome=outcome)
            self.own[partition] = [existing] if is_own else []

    def fail(self, error: TargetError | None) -> None:
        """End the pending offsets with *error*, or without one because the group has members."""
        if error is not None and error.code in UNREACHABLE:
            raise error
        is_active = error is None or error.code in _HAS_MEMBERS
        outcome, text = (GroupOutcome.ACTIVE, None) if is_active else (GroupOutcome.FAILED, str(error))
        self.results = [
            replace(item, outcome=outcome, error=text) if item.outcome is GroupOutcome.SET else item
            for item in self.results
        ]


@dataclass(frozen=True, slots=True, kw_only=True)
class TargetOffsetCommitter:
    """Sets the offsets of all groups in all targets with a few concurrent requests."""

    groups: TargetGroups | TargetShareGroups
    progress: ProgressAppender
    overwrite: bool
    dry_run: bool

    def commit(self, topics: Sequence[TopicOffsets]) -> dict[str, list[GroupResult]]:
        """Return the results by target, including a group's failure. Raises TargetError for the cluster's."""
        updates = [update for topic in topics for update in _split_by_group(topic)]
        committed = self.groups.fetch_offsets({item.group for item in updates if item.needs_request})
        for update in updates:
            if isinstance(found := committed.get(update.group, {}), TargetError):
                update.fail(found)
            else:
                update.compare(found, overwrite=self.overwrite)
        active = self.groups.have_members({update.group for update in updates if update.is_pending})
        for update in updates:
            if state := active.get(update.group):
                update.fail(state if isinstance(state, TargetError) else None)
        if not self.dry_run:
            self._commit(updates)
        results: dict[str, list[GroupResult]] = {topic.target.name: [] for topic in topics}
        for update in updates:
            results[update.topic.target.name] += update.results
        return results

    def _commit(self, updates: Sequence[_GroupUpdate]) -> None:
        """Until a commit is confirmed, both the old and the new offset count as the replay's own."""
        pending = {(update.group, update.topic.target.name): update for update in updates if update.is_pending}
        for update in pending.values():
            update.own |= {n: [*update.own.get(n, ()), offset] for n, (offset, _) in update.commits.items()}
        self._store(updates)
        errors = self.groups.commit_offsets({name: update.commits for name, update in pending.items()})
        for name, update in pending.items():
            if name in errors:
                update.fail(errors[name])
            update.own |= {number: [offset] for number, (offset, _) in update.commits.items()}
        self._store(updates)

    def _store(self, updates: Sequence[_GroupUpdate]) -> None:
        changed = [item for item in updates if item.own != item.stored]
        records = [
            encode_own_offsets(item.topic.key, item.topic.target.topic_id, item.group, item.own) for item in changed
        ]
        self.progress.append(records)
        for item in changed:
            item.stored = dict(item.own)


def _split_by_group(topic: TopicOffsets) -> list[_GroupUpdate]:
    by_group: dict[str, list[GroupResult]] = defaultdict(list)
    for source, translation in topic.translations.items():
        by_group[source.group].append(GroupResult(source, translation, GroupOutcome.SET))
    return [_GroupUpdate(topic, group, results) for group, results in by_group.items()]
