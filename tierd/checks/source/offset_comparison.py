"""Compares the source's offsets, groups and access rules with the archived ones. No I/O."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

from tierd.base.clock import format_timestamp
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.offset_ranges import Span, intersect, merge_spans, uncovered
from tierd.base.text import counted
from tierd.checks.source.inputs import (
    AccessResult,
    ArchivedLog,
    ArchiveSummary,
    GroupResult,
    Origin,
    ReadFailure,
    SourceFinding,
    SourceGroup,
    SourceLog,
    SourceTopic,
    State,
    TopicResult,
)
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS
from tierd.kafka_client.cluster_requests import AccessResponses
from tierd.reader.listing.reported_coverage import VANISHED
from tierd.reader.verify.findings import Verdict
from tierd.remote.format.group_offsets import GroupFile, GroupInventory, GroupOffsets
from tierd.remote.format.heads import LossMap
from tierd.remote.format.kafka_snapshots import AccessTable, KafkaAccessFile, ReadState
from tierd.remote.format.topic_files import next_history_id
from tierd.tiering.snapshots.metadata_merge import merge_access

# --- Classifies the offsets of a partition that the source has and the archive lacks. No I/O.
# The archive must have been read before the source. Since then, the source's log start offset and high watermark can
# only have risen, and neither makes anything missing.
_NEVER_ARCHIVED = (
    "the source has records before the archive's start, and nothing shows that they were removed on purpose"
)
_LIVE_KEYS = (
    "the topic is only compacted, so the records before the archive's start can be the last values of their keys; "
    "no instance reports a retention limit for this topic"
)
_UNEXPLAINED_START = (
    "the archive starts later than the source, and no instance reports a retention limit for this topic"
)
_NO_HEAD = "the archive starts later than the source, and has lost the head that would show whether retention did that"
_REUSED = (
    "Kafka has assigned these erased offsets again; their new records go to a displaced topic, which is not compared"
)
_UNKNOWN_POLICY = "the archive starts later than the source, which is a loss if the topic is only compacted"
_AHEAD = "the archive has offsets beyond the source's end, so the source was truncated; --deep compares the others"


@dataclass(frozen=True, slots=True)
class Suspicion:
    """Offsets that are missing unless the source has no committed record there, as after compaction."""

    start: int
    stop: int
    detail: str
    if_empty: SourceFinding | None = None

    def resolve(self, topic: SourceTopic, first_offset: int | ReadFailure | None) -> SourceFinding | None:
        """Return the finding for this range, now that the source has been read.

        *first_offset* is that of the first committed record in the range, or None if it is proven to have none.
        """
        if first_offset is None:
            return self.if_empty
        if not isinstance(first_offset, ReadFailure):
            return _missing(self.start, self.stop, f"{self.detail} (first record: offset {first_offset})")
        if topic.may_be_compacted:
            detail = f"not in the archive, and the source cannot be read: {first_offset.reason}"
            return SourceFinding(State.UNKNOWN, Verdict.FAILURE, detail, self.start, self.stop)
        return _missing(self.start, self.stop, f"{self.detail} (the source cannot be read: {first_offset.reason})")


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicComparison:
    """What applies to all partitions of a topic."""

    topic: SourceTopic
    archive: ArchiveSummary
    is_limited: bool
    """Whether an instance reports that a retention limit has applied to the topic."""
    unarchived: SourceFinding
    """What the records after the archive's end mean."""

    def compare(self, source: SourceLog, log: ArchivedLog) -> list[SourceFinding | Suspicion]:
        """Return all that is not equal. Offsets that both sides have are taken as equal."""
        if log.has_vanished and not log.stop and source.start < source.stop:
            return [SourceFinding(State.UNKNOWN, Verdict.FAILURE, VANISHED, source.start, source.stop)]
        found = [*self._check_start(source, log), *_check_gaps(source, log), *self._check_end(source, log)]
        if log.stop > source.stop:
            found.append(SourceFinding(State.UNKNOWN, Verdict.WARNING, _AHEAD, source.stop, log.stop))
        return found

    def _check_start(self, source: SourceLog, log: ArchivedLog) -> Iterator[SourceFinding | Suspicion]:
        def select(start: int, stop: int) -> list[Span]:
            return intersect([(start, stop)], source.start, source.stop)

        erased_to = log.erased_to if log.reused_from is None else log.reused_from
        for span in select(0, erased_to):
            yield SourceFinding(State.REMOVED, Verdict.OK, "erased by `tierd erase`", *span)
        for span in select(erased_to, log.erased_to):
            yield SourceFinding(State.UNKNOWN, Verdict.WARNING, _REUSED, *span)
        begun_at = min(max(log.begun_at or 0, log.erased_to), log.start)
        for start, stop in select(log.erased_to, begun_at):
            yield from (Suspicion(*span, _NEVER_ARCHIVED) for span in uncovered(_list_gaps(log), start, stop))
        for span in select(begun_at, log.start):
            yield self._explain_start(log, *span)

    def _explain_start(self, log: ArchivedLog, start: int, stop: int) -> SourceFinding | Suspicion:
        """Classify offsets below the archive's log start offset, which retention moves."""
        expired = SourceFinding(State.REMOVED, Verdict.OK, "expired by the archive's retention", start, stop)
        origin = self.archive.origin
        if log.lacks_head and self.is_limited:
            return SourceFinding(State.UNKNOWN, Verdict.WARNING, _NO_HEAD, start, stop)
        if log.lacks_head:
            return Suspicion(start, stop, _NEVER_ARCHIVED)
        if self.is_limited:
            return expired
        if self.topic.is_only_compacted:
            return Suspicion(start, stop, _NEVER_ARCHIVED if origin is Origin.IMPORT else _LIVE_KEYS)
        if origin is Origin.IMPORT:
            return Suspicion(start, stop, _NEVER_ARCHIVED)
        if self.topic.cleanup_policy is None:
            return SourceFinding(State.UNKNOWN, Verdict.WARNING, _UNKNOWN_POLICY, start, stop)
        # A mirror begins at the source's log start offset, so only retention moves its own past that.
        is_released = log.begun_at is not None or (origin is Origin.MIRROR and not self.archive.selections)
        return (
            expired if is_released else SourceFinding(State.UNKNOWN, Verdict.WARNING, _UNEXPLAINED_START, start, stop)
        )

    def _check_end(self, source: SourceLog, log: ArchivedLog) -> Iterator[SourceFinding | Suspicion]:
        first_expected = source.start if log.expected_from is None else min(log.expected_from, source.start)
        end = log.stop or first_expected
        promised_to = min(max(end, log.promised_to), source.stop)
        gaps = _list_gaps(log)
        for start, stop in uncovered(gaps, end, promised_to):
            detail = "the source had these offsets before the archive's recovery point"
            if start < source.start:
                yield _missing(start, min(stop, source.start), f"{detail}, and has deleted them")
            for span in intersect([(start, stop)], source.start, stop):
                yield Suspicion(*span, detail, if_empty=self._describe_unarchived(source, log, *span))
        for start, stop in uncovered(gaps, promised_to, source.stop):
            if start < source.start and self.archive.origin is Origin.IMPORT:
                yield _describe_unimported(log, start, min(stop, source.start))
                start = source.start
            if start < stop:
                yield self._describe_unarchived(source, log, start, stop)

    def _describe_unarchived(self, source: SourceLog, log: ArchivedLog, start: int, stop: int) -> SourceFinding:
        finding = replace(self.unarchived, start=start, stop=stop)
        if finding.state is not State.BEHIND:
            return finding
        notes = [finding.detail]
        if start < source.start:
            notes.append(f"the source has deleted those below {source.start}, so at most the daemon has them")
        if source.has_open_transaction and source.stable < stop:
            notes.append(f"a transaction is open at offset {source.stable}")
        since_ms = log.complete_ms or finding.since_ms
        detail = "; ".join(filter(None, notes))
        return replace(
            finding, detail=detail, behind_by=stop - start, since_ms=since_ms, is_at_risk=start < source.start
        )


def _describe_unimported(log: ArchivedLog, start: int, stop: int) -> SourceFinding:
    """An import without uploads does not record the source's log start offset."""
    if log.stop:
        return _missing(start, stop, "the source has deleted them since the last import")
    return SourceFinding(
        State.UNKNOWN, Verdict.WARNING, "the source has deleted them, before or after the import", start, stop
    )


def _check_gaps(source: SourceLog, log: ArchivedLog) -> Iterator[SourceFinding | Suspicion]:
    for start, stop in LossMap(tuple(log.accepted)).list_unaccepted(log.lost):
        remains = (
            "no longer has them" if stop <= source.start else f"still has those from {max(start, source.start)} on"
        )
        yield _missing(start, stop, f"the archive has a gap, and the source {remains}")
    first = max(source.start, log.erased_to if log.begun_at == log.start else log.start)
    for gap in log.accepted:
        for span in intersect([(gap.start, gap.stop)], first, source.stop):
            detail = f"accepted as lost, although the source still has them: {gap.reason}"
            yield SourceFinding(State.REMOVED, Verdict.WARNING, detail, *span)
    for start, stop in intersect(log.empty, max(source.start, log.start), source.stop):
        for span in uncovered(_list_gaps(log), start, stop):
            yield Suspicion(*span, "the archive states that these offsets have no record")


def _list_gaps(log: ArchivedLog) -> list[Span]:
    return merge_spans([*log.lost, *((gap.start, gap.stop) for gap in log.accepted)])


def list_common_ranges(source: SourceLog, log: ArchivedLog) -> list[Span]:
    """Return the stable offsets for which both sides should have the same committed records."""
    absent = [*_list_gaps(log), *log.empty]
    return uncovered(absent, max(source.start, log.start), min(source.stable, log.stop))


def _missing(start: int, stop: int, detail: str) -> SourceFinding:
    return SourceFinding(State.MISSING, Verdict.FAILURE, detail, start, stop)


# --- Finds the archived history of a topic of the source, and decides what its unarchived records mean. No I/O.
PENDING = SourceFinding(State.BEHIND, Verdict.WARNING)
"""The meaning of the unarchived records of a topic that is being archived."""


def require_equal(topic: TopicResult) -> TopicResult:
    """Make every difference a FAILURE. A topic is compared by name before it is deleted, which would lose the rest."""

    def judge(findings: Sequence[SourceFinding]) -> list[SourceFinding]:
        return [item if item.state is State.EQUAL else replace(item, verdict=Verdict.FAILURE) for item in findings]

    partitions = [replace(item, findings=judge(item.findings)) for item in topic.partitions]
    return replace(topic, findings=judge(topic.findings), partitions=partitions)


def find_archived_id(topic: SourceTopic, archive: ArchiveSummary) -> Uuid | None:
    """Return the id of the newest history of *topic* in the archive. An earlier topic of that name is none."""
    found = next((item for item in _list_candidates(topic, archive) if archive.names.get(item) == topic.name), None)
    while found is not None and (refetched := next_history_id(found)) in archive.names:
        found = refetched
    return found


def _list_candidates(topic: SourceTopic, archive: ArchiveSummary) -> Iterator[Uuid]:
    """Yield the ids under which the topic may be archived, best evidence first."""
    settings = archive.settings.get(topic.name, ())
    for entry in settings:
        if entry.topic_id is not None and entry.deleted_ms is None and entry.kafka_topic_id == topic.topic_id:
            yield entry.topic_id
    histories = archive.histories.get(topic.name, ())
    if topic.topic_id is not None:
        yield from (history.topic_id for history in reversed(histories) if history.kafka_topic_id == topic.topic_id)
        yield topic.topic_id
    # Only the name is left, if either side has no id from Kafka.
    if topic.topic_id is None:
        named = [topic_id for topic_id, name in archive.names.items() if name == topic.name]
    else:
        named = [history.topic_id for history in histories[-1:] if history.kafka_topic_id is None]
    ended = {entry.topic_id for entry in settings if entry.deleted_ms is not None or entry.kafka_topic_id is not None}
    yield from (topic_id for topic_id in named[-1:] if topic_id not in ended)
    for entry in settings:  # an upgrade is giving the source topic ids
        if entry.topic_id is not None and entry.deleted_ms is None and None in (entry.kafka_topic_id, topic.topic_id):
            yield entry.topic_id


def find_exclusion(topic: SourceTopic, archive: ArchiveSummary) -> SourceFinding | None:
    """Return why the topic is not archived, if every current instance reports a reason."""
    if topic.name in LOCAL_ONLY_TOPICS:
        return SourceFinding(State.NOT_SELECTED, Verdict.OK, "internal to Kafka")
    reasons = [item.explain_exclusion(topic.name, is_compacted=topic.is_compacted) for item in archive.selections]
    return SourceFinding(State.NOT_SELECTED, Verdict.OK, reasons[0] or "") if reasons and all(reasons) else None


def explain_absence(topic: SourceTopic, archive: ArchiveSummary, first_ms: int | None) -> SourceFinding:
    """Classify a topic that is neither in the archive nor known to be excluded.

    *first_ms* is the timestamp of its oldest record. Kafka does not tell when a topic was created, and a producer can
    backdate records, so an old timestamp proves no loss.
    """
    settings = archive.settings.get(topic.name, ())
    is_listed = any(entry.deleted_ms is None and entry.kafka_topic_id == topic.topic_id for entry in settings)
    is_older = first_ms is not None and archive.listed_ms is not None and first_ms < archive.listed_ms
    is_newer = first_ms is not None and archive.listed_ms is not None and first_ms >= archive.listed_ms
    if not archive.selections:
        detail = "not in the archive, which does not record whether the topic is selected"
        if is_newer:
            return SourceFinding(
                State.BEHIND, Verdict.WARNING, f"newer than the archive, and {detail}", since_ms=first_ms
            )
        remedy = "; a daemon of this release records that" if archive.origin in (Origin.MIRROR, Origin.WATCH) else ""
        return SourceFinding(State.UNKNOWN, Verdict.WARNING, detail + remedy)
    if topic.cleanup_policy is None and not all(selection.compacted for selection in archive.selections):
        detail = "not in the archive, which leaves out compacted topics; its cleanup policy needs DescribeConfigs"
        return SourceFinding(State.UNKNOWN, Verdict.WARNING, detail)
    if is_older and not is_listed:
        assert first_ms is not None
        return SourceFinding(
            State.UNKNOWN,
            Verdict.WARNING,
            f"selected, but not in the archive, although it has a record dated {format_timestamp(first_ms)}; unless "
            "the topic is new, check that the daemon's Kafka user may describe it",
        )
    return SourceFinding(State.BEHIND, Verdict.WARNING, "not in the archive yet", since_ms=first_ms)


# --- Compares the committed offsets of the source's groups with the archived ones. No I/O.
# Kafka does not tell when an offset was committed. So a group of a kind that is archived is at worst behind. An
# offset is archived if the newest snapshot or the commit history has it.
_NO_INVENTORY = "the archive has no Streams-protocol or share groups, which imports and release 0.2.0 leave out"


@dataclass(frozen=True, slots=True)
class ComparedTopic:
    archived_ids: frozenset[Uuid | None]
    """The topic ids with which an archived offset refers to this topic."""
    unarchived: SourceFinding
    """What it means that something of the topic is not in the archive."""


class GroupComparison:
    def __init__(
        self,
        snapshot: GroupFile | None,
        topics: Mapping[str, ComparedTopic],
        inventory: GroupInventory | None = None,
        *,
        has_all_topics: bool,
        read_commits: Callable[[], Mapping[str, Mapping[TopicPartition, int]]] = dict,
    ) -> None:
        """Offsets in other topics than *topics* are ignored.

        *read_commits* returns each group's offsets in the commit history. It is called only if the snapshot is behind.
        """
        self._read_commits = cache(read_commits)
        self._snapshot = snapshot
        self._topics = topics
        self._has_all_topics = has_all_topics
        self._inventory = inventory
        self._committed = self._index(snapshot.groups if snapshot else ())
        self._starts = self._index(inventory.share_groups if inventory else ())

    def _index(self, groups: Iterable[GroupOffsets]) -> dict[str, dict[TopicPartition, int]]:
        archived: dict[str, dict[TopicPartition, int]] = {}
        for group in groups:
            offsets = archived.setdefault(group.group, {})
            for entry in group.offsets:
                if entry.topic in self._topics and entry.topic_id in self._topics[entry.topic].archived_ids:
                    offsets[TopicPartition(entry.topic, entry.partition)] = entry.offset
        return archived

    def _explain_omission(self, group: SourceGroup) -> str | None:
        """Return why the next snapshot will not have the group's offsets either, or None if it may."""
        if self._inventory is None:
            return None if group.is_consumer_group else _NO_INVENTORY
        if not group.is_consumer_group and self._inventory.listing is ReadState.UNSUPPORTED_LOGIN:
            return self._inventory.listing.explanation
        state = self._inventory.unarchived.get(group.name)
        return None if state is None or state is ReadState.FAILED else state.explanation

    def compare(self, group: SourceGroup) -> GroupResult | None:
        """Return None for a group that has nothing to do with the chosen topics."""
        if isinstance(group.offsets, ReadFailure):
            failure = SourceFinding(State.UNKNOWN, Verdict.FAILURE, f"cannot read its offsets: {group.offsets.reason}")
            return GroupResult(group=group.name, offsets=0, findings=[failure])
        if not group.is_consumer_group and not group.offsets and (omission := self._explain_omission(group)):
            finding = SourceFinding(State.MISSING, Verdict.FAILURE, omission)
            if not self._has_all_topics:
                finding = SourceFinding(
                    State.UNKNOWN, Verdict.WARNING, f"{omission}; cannot tell which topics it reads"
                )
            return GroupResult(group=group.name, offsets=0, findings=[finding])
        offsets = {name: offset for name, offset in group.offsets.items() if name.topic in self._topics}
        if not offsets and not self._has_all_topics:
            return None
        return GroupResult(group=group.name, offsets=len(offsets), findings=list(self._check_offsets(group, offsets)))

    def _check_offsets(self, group: SourceGroup, offsets: Mapping[TopicPartition, int]) -> Iterator[SourceFinding]:
        omission = self._explain_omission(group)
        archived = (self._starts if group.is_share_group else self._committed).get(group.name, {})
        changed = [name for name, offset in offsets.items() if archived.get(name) != offset]
        due = []
        for topic, count in sorted(Counter(name.topic for name in changed).items()):
            cause = self._topics[topic].unarchived
            if cause.state is State.BEHIND or (cause.state is State.UNKNOWN and omission):
                due += [name for name in changed if name.topic == topic]
            else:
                yield replace(cause, detail=f"{counted(count, 'committed offset')} in topic {topic}: {cause.detail}")
        if not due:
            return
        total = counted(len(offsets), "committed offset")
        if omission:
            yield SourceFinding(State.MISSING, Verdict.FAILURE, f"the archive lacks {len(due)} of {total}: {omission}")
            return
        history = {} if group.is_share_group else self._read_commits().get(group.name, {})
        behind = [name for name in due if history.get(name) != offsets[name]]
        if in_history := len(due) - len(behind):
            detail = f"{in_history} of {total} only in the commit history, which a recovery uses"
            yield SourceFinding(State.EQUAL, Verdict.OK, detail)
        if not behind:
            return
        latest = {**archived, **history}
        if self._snapshot is None and not latest:
            yield SourceFinding(State.UNKNOWN, Verdict.WARNING, "the archive has no snapshot of the group offsets")
        else:
            distance = sum(abs(offsets[name] - latest.get(name, 0)) for name in behind)
            detail = f"{len(behind)} of {total} changed" if latest else "not in the archive yet"
            since_ms = None if self._snapshot is None else self._snapshot.taken_ms or None
            yield SourceFinding(State.BEHIND, Verdict.WARNING, detail, behind_by=distance, since_ms=since_ms)


# --- Compares the source's ACLs, quotas and SCRAM users with the archived ones. No I/O.
def compare_access(responses: AccessResponses, archived: KafkaAccessFile | None) -> Iterator[AccessResult]:
    """Yield a result for each table, unless it is empty on both sides."""
    source = merge_access(None, responses, now_ms=0)
    for name, table in source.tables.items():
        stored = None if archived is None else archived.tables[name]
        if name in source.unread_tables:
            # Like the topics and groups that ACLs hide, what this user can never read does not change the verdict.
            verdict = Verdict.WARNING if table.state is ReadState.FAILED else Verdict.OK
            finding = SourceFinding(State.UNKNOWN, verdict, f"cannot read them from the source: {responses[name]}")
            yield AccessResult(kind=name, rows=0, findings=[finding])
        elif table.rows or (stored is not None and stored.rows):
            yield AccessResult(kind=name, rows=len(table.rows), findings=list(_compare_rows(table.rows, stored)))


def _compare_rows(rows: Sequence[Any], stored: AccessTable[Any] | None) -> Iterator[SourceFinding]:
    if stored is None:
        yield SourceFinding(
            State.UNKNOWN, Verdict.WARNING, f"the source has {len(rows)}, but the archive has no snapshot"
        )
        return
    added, removed = set(rows).difference(stored.rows), set(stored.rows).difference(rows)
    if not added and not removed:
        return
    detail = f"{len(added)} only in the source, {len(removed)} only in the archive"
    if stored.is_current or stored.state is ReadState.FAILED:
        yield SourceFinding(State.BEHIND, Verdict.WARNING, detail, since_ms=stored.read_ms)
    else:
        yield SourceFinding(State.MISSING, Verdict.FAILURE, f"{detail}, because {stored.state.explanation}")
