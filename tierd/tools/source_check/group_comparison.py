"""Compares the committed offsets of the source's groups with the archived ones. No I/O.

Kafka does not tell when an offset was committed. So a group of a kind that is archived is at worst behind. An
offset is archived if the newest snapshot or the commit history has it.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache

from tierd.archive.verify.findings import Verdict
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.text import counted
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffsets
from tierd.remote.metadata.kafka_group_inventory import GroupInventory
from tierd.remote.metadata.kafka_read_state import ReadState
from tierd.tools.source_check.inputs import ReadFailure, SourceGroup
from tierd.tools.source_check.results import GroupResult, SourceFinding, State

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
