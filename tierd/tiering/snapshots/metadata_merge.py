"""Combines what one poll has read from Kafka with the archived group offsets and topic settings. Pure.

Only an explicit response removes anything. What could not be read keeps its archived value.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tierd.base.ids import TopicPartition, Uuid
from tierd.config.topic_settings import DAY_MS, HOUR_MS
from tierd.kafka_client.cluster_requests import NO_START_OFFSET, AccessResponses, classify_failure
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.remote.format.group_offsets import GroupInventory, GroupOffset, GroupOffsets
from tierd.remote.format.kafka_snapshots import (
    TABLE_NOUNS,
    AccessTable,
    EarlierRetention,
    KafkaAccessFile,
    KafkaTopicSettings,
    ReadState,
)
from tierd.remote.format.topic_files import TopicHistory
from tierd.tiering.snapshots.metadata_client import Commits, HighWatermark, TopicConfig, TopicDescription

KEEP_DELETED_MS = 7 * DAY_MS
"""How long the offsets of a deleted topic are kept, for restoring it. This is Kafka's default offset retention."""

_OffsetKey = tuple[str, bytes, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveIds:
    """What is known about the ids under which topics are archived."""

    archived: Collection[Uuid] = ()
    """The topics that have a partition head."""
    histories: Mapping[str, Sequence[TopicHistory]] = field(default_factory=dict)
    """By topic name, the ids that tierd has assigned."""
    confirmed: Collection[Uuid] = ()
    """The assigned ids that this instance has matched with its broker's current logs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """What one poll has read. Topics and groups that could not be read are absent."""

    now_ms: int
    topics: Mapping[str, TopicDescription | None]
    """None for a topic that does not exist. Each was the same before and after the offsets and settings were read."""
    configs: Mapping[str, TopicConfig] = field(default_factory=dict)
    groups: Mapping[str, Commits] = field(default_factory=dict)
    groups_requested_ms: int | None = None
    """When the first of their offsets was requested."""
    share_groups: Mapping[str, Commits] = field(default_factory=dict)
    inventory: GroupInventory = field(default_factory=GroupInventory)
    """Without its share groups, which `merge_inventory` adds."""
    high_watermarks: Mapping[TopicPartition, HighWatermark] = field(default_factory=dict)
    ends_requested_ms: int | None = None
    """When the high watermarks were requested."""


def merge_topics(
    previous: Iterable[KafkaTopicSettings], seen: Observation, ids: ArchiveIds
) -> tuple[KafkaTopicSettings, ...]:
    by_name: dict[str, list[KafkaTopicSettings]] = {name: [] for name in seen.topics}
    for entry in previous:
        by_name.setdefault(entry.topic, []).append(entry)
    return tuple(entry for name in sorted(by_name) for entry in _merge_name(name, by_name[name], seen, ids))


def _merge_name(
    name: str, previous: Sequence[KafkaTopicSettings], seen: Observation, ids: ArchiveIds
) -> Iterator[KafkaTopicSettings]:
    """Yield the deleted topics of one name, oldest first, and then the existing one."""
    described = seen.topics.get(name)
    live = None if described is None else _describe_live(name, described, previous, seen, ids)
    for entry in previous:
        if live is not None and entry.topic_id == live.topic_id:
            continue
        is_archived = entry.topic_id in ids.archived
        if entry.deleted_ms is not None:
            if is_archived or seen.now_ms - entry.deleted_ms < KEEP_DELETED_MS:
                yield entry
        elif name not in seen.topics:
            yield entry
        elif entry.topic_id is not None and (is_archived or live is None or not _is_same_topic(entry, live)):
            yield replace(entry, deleted_ms=seen.now_ms)
    if live is not None:
        yield live


def _is_same_topic(entry: KafkaTopicSettings, live: KafkaTopicSettings) -> bool:
    """Whether *entry* describes *live*, possibly from before tierd assigned it an id."""
    if entry.topic_id is not None and entry.topic_id == live.topic_id:
        return True
    return entry.deleted_ms is None and entry.kafka_topic_id == live.kafka_topic_id


def _describe_live(
    name: str, described: TopicDescription, previous: Sequence[KafkaTopicSettings], seen: Observation, ids: ArchiveIds
) -> KafkaTopicSettings:
    live = KafkaTopicSettings(
        topic=name,
        topic_id=_choose_id(described.kafka_id, ids.histories.get(name, ()), previous, ids),
        kafka_topic_id=described.kafka_id,
        partitions=described.partitions,
        replication_factor=described.replication_factor,
        overrides=None,
    )
    before = next((entry for entry in reversed(previous) if _is_same_topic(entry, live)), None)
    if (known := seen.configs.get(name) or before) is not None:
        live = replace(live, overrides=known.overrides, inherited=known.inherited)
    if before is None:
        return live
    was_uncompacted = before.became_compacted or ("cleanup.policy" in before.effective and not before.is_compacted)
    live = replace(live, became_compacted=live.is_compacted and was_uncompacted)
    return _with_earlier_retention(live, before, seen.now_ms)


def _with_earlier_retention(live: KafkaTopicSettings, before: KafkaTopicSettings, now_ms: int) -> KafkaTopicSettings:
    """Kafka keeps no history of `delete.retention.ms`, but a lower value may have removed tombstones."""
    old_ms, new_ms = before.delete_retention_ms, live.delete_retention_ms
    if old_ms is None or new_ms is None:
        return live
    values = (*before.earlier_delete_retention, EarlierRetention(old_ms, now_ms))
    return replace(live, earlier_delete_retention=tuple(item for item in values if item.retention_ms < new_ms))


def _choose_id(
    kafka_id: Uuid | None, histories: Sequence[TopicHistory], previous: Sequence[KafkaTopicSettings], ids: ArchiveIds
) -> Uuid | None:
    """Return the id under which an existing topic is archived. This broker may have no replica of it."""
    if not histories:  # a mirror has none for a topic that it is not fetching, which keeps its archived id
        same = (known for known in previous if known.deleted_ms is None and known.kafka_topic_id == kafka_id)
        return next((known.topic_id for known in same if known.topic_id in ids.archived), kafka_id)
    if kafka_id is not None:
        for history in histories:
            if history.kafka_topic_id == kafka_id:
                return history.topic_id
        if kafka_id in ids.archived:
            return kafka_id
    newest = next((history for history in reversed(histories) if history.watched), None)
    if newest is None or newest.kafka_topic_id is not None:
        return kafka_id
    # After a topic is created again, the newest history is still the deleted topic's until an instance with a replica
    # starts another, or continues it because it has no records.
    entry = next((entry for entry in previous if entry.topic_id == newest.topic_id), None)
    if entry is None:
        return newest.topic_id
    if entry.deleted_ms is None:
        return newest.topic_id if entry.kafka_topic_id in (None, kafka_id) else kafka_id
    is_same = kafka_id is not None and entry.kafka_topic_id == kafka_id
    return newest.topic_id if is_same or newest.topic_id in ids.confirmed else kafka_id


def merge_groups(
    previous: Iterable[GroupOffsets], seen: Observation, topics: Sequence[KafkaTopicSettings], ids: ArchiveIds
) -> tuple[GroupOffsets, ...]:
    """Return the new offsets, with one element per group. *topics* is the result of `merge_topics`."""
    merger = _OffsetMerger(
        seen,
        ids,
        live={t.topic: t.topic_id for t in topics if t.topic_id and t.deleted_ms is None and t.topic in seen.topics},
        deleted_ms={t.topic_id: t.deleted_ms for t in topics if t.topic_id and t.deleted_ms is not None},
    )
    archived: dict[str, dict[_OffsetKey, GroupOffset]] = {}
    for group in previous:
        archived.setdefault(group.group, {}).update((_key(entry), entry) for entry in group.offsets)
    merged = (merger.merge(name, archived.get(name, {})) for name in sorted(archived.keys() | seen.groups.keys()))
    return tuple(group for group in merged if group.offsets)


def merge_inventory(
    previous: GroupInventory, seen: Observation, topics: Sequence[KafkaTopicSettings], ids: ArchiveIds
) -> GroupInventory:
    """Start offsets follow the same rules as committed offsets."""
    share_groups = merge_groups(previous.share_groups, replace(seen, groups=seen.share_groups), topics, ids)
    return replace(seen.inventory, share_groups=share_groups)


def collect_end_offsets(seen: Observation, topics: Iterable[KafkaTopicSettings]) -> dict[Uuid, list[int | None]]:
    """Return this poll's high watermarks by topic id. Archived ones are never kept: they are of another time."""
    ends = {name: end.offset for name, end in seen.high_watermarks.items()}
    return {
        topic.topic_id: [ends.get(TopicPartition(topic.topic, at)) for at in range(topic.partitions)]
        for topic in topics
        if topic.topic_id and topic.deleted_ms is None and topic.topic in seen.topics
    }


@dataclass(frozen=True, slots=True)
class _OffsetMerger:
    seen: Observation
    ids: ArchiveIds
    live: Mapping[str, Uuid]
    """The ids of the topics that this poll found to exist."""
    deleted_ms: Mapping[Uuid | None, int]

    def merge(self, group: str, before: Mapping[_OffsetKey, GroupOffset]) -> GroupOffsets:
        offsets = {key: entry for key, entry in before.items() if self._is_kept(group, entry)}
        for name, commit in self.seen.groups.get(group, {}).items():
            if (topic_id := self.live.get(name.topic)) is None:
                continue
            entry = before.get(key := (name.topic, topic_id.raw, name.partition))
            if commit.offset == NO_START_OFFSET:
                offsets |= {} if entry is None else {key: entry}
                continue
            if entry is None or (entry.offset, entry.leader_epoch, entry.metadata) != commit:
                entry = GroupOffset(name.topic, topic_id, name.partition, *commit, self.seen.now_ms)
            offsets[key] = _with_log_epoch(entry, self.seen.high_watermarks.get(name))
        return GroupOffsets(group, tuple(offsets[key] for key in sorted(offsets)))

    def _is_kept(self, group: str, entry: GroupOffset) -> bool:
        """Whether an archived offset stays if Kafka has not reported it."""
        if entry.topic_id in self.deleted_ms:
            return self.seen.now_ms - self.deleted_ms[entry.topic_id] < KEEP_DELETED_MS
        if entry.topic not in self.seen.topics:
            return True
        if entry.topic_id in self.ids.archived and entry.topic_id != self.live.get(entry.topic):
            return self.seen.now_ms - entry.commit_ms < KEEP_DELETED_MS  # imported, and deleted before it was watched
        return group not in self.seen.groups


def _with_log_epoch(entry: GroupOffset, end: HighWatermark | None) -> GroupOffset:
    """Record the leader epoch in which the log is first seen to reach a commit. *end* was queried after the commit."""
    if entry.log_epoch is not None or end is None or end.leader_epoch is None or end.leader_epoch < 0:
        return entry
    return replace(entry, log_epoch=end.leader_epoch) if entry.offset <= end.offset else entry


def _key(entry: GroupOffset) -> _OffsetKey:
    return entry.topic, b"" if entry.topic_id is None else entry.topic_id.raw, entry.partition


# --- Combines the ACLs, quotas and user names that one poll has read with the archived ones. Pure.
REFRESH_MS = HOUR_MS
"""Unchanged rows are written again this often, so that an old file shows that nothing has checked them since."""
CLUSTER_PERMISSIONS = {"acls": "Describe", "quotas": "DescribeConfigs", "users": "Describe"}


def merge_access(
    previous: KafkaAccessFile | None, responses: AccessResponses, now_ms: int, *, has_login: bool = False
) -> KafkaAccessFile:
    before = {} if previous is None else previous.tables
    tables = {name: _merge_table(before.get(name), response, now_ms) for name, response in responses.items()}
    needs_login = has_login or (previous is not None and previous.needs_login)
    return KafkaAccessFile(taken_ms=now_ms, needs_login=needs_login, **tables)


def _merge_table(
    previous: AccessTable[Any] | None, response: Sequence[Any] | RequestFailed, now_ms: int
) -> AccessTable[Any]:
    if not isinstance(response, RequestFailed):
        return AccessTable(ReadState.READ, tuple(sorted(set(response))), now_ms)
    state = classify_failure(response)
    if state is ReadState.NO_AUTHORIZER:
        return AccessTable(state, (), now_ms)
    if previous is None:
        return AccessTable(state)
    if state is ReadState.FAILED and previous.state is not ReadState.READ:
        return previous  # an outage must not hide a lasting cause
    return replace(previous, state=state)


def is_write_due(previous: KafkaAccessFile | None, file: KafkaAccessFile) -> bool:
    if previous is None or previous.needs_login != file.needs_login:
        return True
    pairs = zip(previous.tables.values(), file.tables.values(), strict=True)
    is_changed = any((old.state, old.rows) != (new.state, new.rows) for old, new in pairs)
    has_current_rows = any(table.is_current and table.rows for table in file.tables.values())
    return is_changed or (has_current_rows and abs(file.taken_ms - previous.taken_ms) >= REFRESH_MS)


def describe_unread_access(file: KafkaAccessFile, responses: AccessResponses, section: str) -> Iterator[str]:
    """Yield a warning for each reason that tables could not be read. Messages refer to the settings in *section*."""
    nouns: dict[str, list[str]] = {}
    for name, table in file.unread_tables.items():
        reason = str(responses[name])
        if table.state is ReadState.DENIED:
            permission = f"the {CLUSTER_PERMISSIONS[name]} permission on the cluster"
            reason = f"the Kafka user in {section}.client lacks {permission}"
        nouns.setdefault(reason, []).append(f"{TABLE_NOUNS[name]}s")
    for reason, (*others, last) in nouns.items():
        subject = f"{', '.join(others)} and {last}" if others else last
        yield f"{subject} are not archived: {reason}"
