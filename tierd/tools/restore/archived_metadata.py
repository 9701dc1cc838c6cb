"""Reads the group offsets and Kafka topic settings that a restore brings back. Blocking."""

import logging
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.errors import NotFound
from tierd.remote.metadata.group_offset_files import GroupFile, GroupOffset, GroupOffsets, parse_groups
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.metadata.kafka_group_offsets import read_kafka_group_offsets
from tierd.remote.metadata.kafka_snapshots import list_snapshots
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, read_kafka_topic_settings
from tierd.remote.metadata.topic_files import TopicFile
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.remote.store_factory import Bucket
from tierd.tiering.metadata.group_and_acl_backups import has_promotion_backup, list_files
from tierd.tiering.metadata.kafka_restore_policy import merge_group_files

log = logging.getLogger(__name__)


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
    for file in _files(bucket) if pending else ():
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
    for file in _files(bucket):
        last = file
        if until_ms is None or file.taken_ms <= until_ms:
            break
    return last


def _files(bucket: Bucket) -> Iterator[GroupFile]:
    """Yield the valid backups, newest first."""
    for written in reversed(list_files(bucket, Series.GROUPS)):
        key = bucket.keys.numbered(Series.GROUPS, written.epoch, written.sequence)
        try:
            yield _with_log_epoch(parse_groups(bucket.store.get(key), key), written.epoch)
        except NotFound:
            continue
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.warning("skipping a corrupt group offsets backup: %s", error)


def _with_log_epoch(file: GroupFile, epoch: int) -> GroupFile:
    """Record that the logs had reached the committed offsets when the leader of *epoch* wrote *file*."""

    def mark(entry: GroupOffset) -> GroupOffset:
        return entry if entry.leader_epoch is None else replace(entry, log_epoch=max(epoch, entry.leader_epoch))

    return replace(file, groups=tuple(replace(group, offsets=tuple(map(mark, group.offsets))) for group in file.groups))
