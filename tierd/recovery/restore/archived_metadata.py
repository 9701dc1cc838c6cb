"""Reads the group offsets and Kafka topic settings that a restore brings back. Blocking."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.errors import AccessRefused, NotFound, ObjectArchived
from tierd.remote.format.acl_quota_files import parse_access
from tierd.remote.format.documents import retry_if_corrupt
from tierd.remote.format.group_offsets import (
    GroupFile,
    GroupInventory,
    GroupOffset,
    GroupOffsets,
    add_missing_offsets,
    parse_kafka_groups,
    read_group_files,
    read_kafka_group_offsets,
)
from tierd.remote.format.kafka_snapshots import (
    AccessTable,
    KafkaAccessFile,
    KafkaTopicFile,
    ReadState,
    list_snapshots,
    parse_kafka_access,
    read_kafka_topic_settings,
    read_snapshots,
)
from tierd.remote.format.topic_files import TopicFile
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots.backups import has_promotion_backup, list_files
from tierd.tiering.snapshots.restore_policy import ArchivedAccess, merge_group_files


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivedMetadata:
    offsets: GroupFile | None
    settings: KafkaTopicFile | None
    are_offsets_unreadable: bool
    """Whether the bucket has files with offsets, but none is readable."""
    are_settings_unreadable: bool


def read_metadata(bucket: Bucket, until_ms: int | None) -> ArchivedMetadata:
    """Return the offsets as of *until_ms* and the newest settings. Raises NewerFormat, RemoteUnavailable."""
    store, keys = bucket.store, bucket.keys
    with bucket.transfers.group() as group:
        own_offsets = group.submit(find_offsets_backup, bucket, until_ms)
        kafka_offsets = group.submit(read_kafka_group_offsets, store, keys, until_ms)
        topics = group.submit(read_kafka_topic_settings, store, keys)
        own, kafka, settings = own_offsets.result(), kafka_offsets.result(), topics.result()
        own_lost = group.submit(lambda: own is None and bool(list_files(bucket, Series.GROUPS)))
        kafka_lost = group.submit(lambda: kafka is None and bool(list_snapshots(store, keys, KafkaSeries.GROUPS)))
        settings_lost = settings is None and bool(list_snapshots(store, keys, KafkaSeries.TOPICS))
    is_lost = own_lost.result() or kafka_lost.result()
    if (
        own is not None
        and (kafka or settings)
        and (until_ms is None or own.taken_ms <= until_ms)
        and has_promotion_backup(bucket)
    ):
        kafka = None
        if settings is not None:  # only the topics that the source had deleted are still as Kafka described them
            settings = replace(settings, topics=tuple(t for t in settings.topics if t.deleted_ms is not None))
    return ArchivedMetadata(
        offsets=merge_group_files(own, kafka, until_ms),
        settings=settings,
        are_offsets_unreadable=is_lost,
        are_settings_unreadable=settings_lost,
    )


def add_deleted_offsets(
    bucket: Bucket, metadata: ArchivedMetadata, tombstones: Sequence[TopicFile], until_ms: int | None
) -> ArchivedMetadata:
    """Add the offsets of deleted topics from the last backup before each deletion, because later ones omit them.

    Raises NewerFormat, RemoteUnavailable.
    """
    if (newest := metadata.offsets) is None:
        return metadata
    pending = [topic for topic in tombstones if (topic.deleted_ms or 0) <= newest.taken_ms]
    offsets: dict[str, list[GroupOffset]] = defaultdict(list)
    for group in newest.groups:
        offsets[group.group] += group.offsets
    known = {(group, entry.topic_id, entry.partition) for group, entries in offsets.items() for entry in entries}
    for file in _read_backups(bucket) if pending else ():
        if until_ms is not None and file.taken_ms > until_ms:
            continue
        reached = (topic for topic in pending if topic.created_ms <= file.taken_ms < (topic.deleted_ms or 0))
        for name, entry in _offsets_in(file, {topic.topic: topic.topic_id for topic in reached}):
            if (name, entry.topic_id, entry.partition) not in known:
                offsets[name].append(entry)
        if not (pending := [topic for topic in pending if (topic.deleted_ms or 0) <= file.taken_ms]):
            break
    groups = tuple(GroupOffsets(group, tuple(entries)) for group, entries in sorted(offsets.items()) if entries)
    return replace(metadata, offsets=GroupFile(newest.taken_ms, groups, requested_ms=newest.requested_ms))


def _offsets_in(file: GroupFile, ids: Mapping[str, Uuid]) -> Iterator[tuple[str, GroupOffset]]:
    """Yield the group and offset of each commit to the topics *ids*. A commit by name alone gets the id."""
    for group in file.groups:
        for entry in group.offsets:
            if entry.topic in ids and entry.topic_id in (None, ids[entry.topic]):
                yield group.group, replace(entry, topic_id=ids[entry.topic])


def find_offsets_backup(bucket: Bucket, until_ms: int | None) -> GroupFile | None:
    """Return the newest backup taken by *until_ms*, or else the oldest one, whose later commits will be reset. Return
    None if the bucket has no valid backup. Raises NewerFormat, RemoteUnavailable."""
    last = None
    for last in _read_backups(bucket):
        if until_ms is None or last.taken_ms <= until_ms:
            break
    return last


def _read_backups(bucket: Bucket) -> Iterator[GroupFile]:
    """Yield the valid backups, newest first."""
    return (_with_log_epoch(stored.file, stored.epoch) for stored in read_group_files(bucket.store, bucket.keys))


def _with_log_epoch(file: GroupFile, epoch: int) -> GroupFile:
    """Record that the logs had reached the committed offsets when the leader of *epoch* wrote *file*."""

    def mark(entry: GroupOffset) -> GroupOffset:
        return entry if entry.leader_epoch is None else replace(entry, log_epoch=max(epoch, entry.leader_epoch))

    return replace(file, groups=tuple(replace(group, offsets=tuple(map(mark, group.offsets))) for group in file.groups))


# --- Reads the ACLs, quotas and user names that a recovery can bring back. Blocking.
def read_archived_access(bucket: Bucket) -> ArchivedAccess:
    """Return the newest ACLs of whatever served the topics last: Kafka, or tierd in own mode.

    There is no time limit and no fallback to an older file, because either could bring back a revoked permission. An
    unreadable file is part of the result, so that it prevents no recovery of records. Raises RemoteUnavailable.
    """
    try:
        return retry_if_corrupt(lambda: _read(bucket))
    except (CorruptFile, NotFound, ObjectArchived, AccessRefused) as error:
        return ArchivedAccess(error=str(error))


def _read(bucket: Bucket) -> ArchivedAccess:
    backups = list_files(bucket, Series.ACCESS)
    if backups and _has_served_topics(bucket):
        return _read_backup(bucket, bucket.keys.numbered(Series.ACCESS, backups[-1].epoch, backups[-1].sequence))
    snapshots = list_snapshots(bucket.store, bucket.keys, KafkaSeries.ACCESS)
    if not snapshots:
        return ArchivedAccess()
    key = snapshots[-1].key
    return ArchivedAccess(file=parse_kafka_access(bucket.store.get(key), key))


def _has_served_topics(bucket: Bucket) -> bool:
    """A mirror's own ACLs govern only its listener. tierd writes group files once it has taken the topics over."""
    return bool(list_files(bucket, Series.GROUPS)) or not list_snapshots(bucket.store, bucket.keys, KafkaSeries.TOPICS)


def _read_backup(bucket: Bucket, key: str) -> ArchivedAccess:
    backup = parse_access(bucket.store.get(key), key)
    acls = AccessTable(ReadState.READ, backup.acls, backup.taken_ms)
    if not backup.enforced and not backup.acls:
        acls = replace(acls, state=ReadState.NO_AUTHORIZER)
    file = KafkaAccessFile(
        taken_ms=backup.taken_ms,
        acls=acls,
        quotas=AccessTable(ReadState.READ, backup.quotas, backup.taken_ms),
        users=AccessTable(ReadState.READ, (), backup.taken_ms),
    )
    return ArchivedAccess(file=file, unnamed_users=backup.users)


# --- Reads the share groups that a recovery brings back, and the groups that the archive lacks. Blocking.
@dataclass(frozen=True, slots=True)
class ArchivedGroups:
    inventory: GroupInventory = field(default_factory=GroupInventory)
    taken_ms: int | None = None
    """The time of the snapshot. None if no snapshot has an inventory."""

    @property
    def share_offsets(self) -> GroupFile | None:
        """The start offsets in the form of committed offsets, so that the same code can clamp and translate them."""
        if self.taken_ms is None or not self.inventory.share_groups:
            return None
        return GroupFile(self.taken_ms, self.inventory.share_groups)


def read_archived_groups(bucket: Bucket, until_ms: int | None) -> ArchivedGroups:
    """Return the newest inventory taken by *until_ms*, or else the earliest. Raises NewerFormat, RemoteUnavailable.

    As in `read_kafka_group_offsets`, a start offset that only later snapshots have is included. The caller must not
    resume a group at one whose `commit_ms` is after *until_ms*.
    """
    listed = list_snapshots(bucket.store, bucket.keys, KafkaSeries.GROUPS)
    found = ArchivedGroups()
    for file in read_snapshots(bucket.store, listed, parse_kafka_groups):
        taken_ms = file.offsets.taken_ms
        if file.inventory is not None:
            found = ArchivedGroups(_add_later_groups(file.inventory, found.inventory), taken_ms)
        if until_ms is None or taken_ms <= until_ms:
            break
    return found


def _add_later_groups(inventory: GroupInventory, later: GroupInventory) -> GroupInventory:
    parts = add_missing_offsets(GroupFile(0, inventory.share_groups), GroupFile(0, later.share_groups)).groups
    share_groups = tuple(
        GroupOffsets(name, tuple(entry for part in same for entry in part.offsets))
        for name, same in groupby(parts, lambda part: part.group)
    )
    known = {group.group for group in share_groups}
    lasting = {name: why for name, why in later.unarchived.items() if why is not ReadState.FAILED and name not in known}
    return replace(
        inventory,
        share_groups=share_groups,
        streams_groups=inventory.streams_groups | later.streams_groups,
        unarchived={**lasting, **inventory.unarchived},
    )
