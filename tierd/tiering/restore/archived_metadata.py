"""Reads the group offsets and Kafka topic settings that a restore brings back. Blocking."""

import logging
from collections.abc import Iterator
from dataclasses import dataclass

from tierd.base.errors import CorruptFile
from tierd.remote.errors import NotFound
from tierd.remote.metadata.group_offset_files import GroupFile, parse_groups
from tierd.remote.metadata.json_document import NewerFormat
from tierd.remote.metadata.kafka_group_offsets import read_kafka_group_offsets
from tierd.remote.metadata.kafka_snapshots import list_snapshots
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, read_kafka_topic_settings
from tierd.remote.object_keys import KafkaSeries, Series
from tierd.remote.store_factory import Bucket
from tierd.tiering.metadata.group_and_acl_backups import list_files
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
    return ArchivedMetadata(
        offsets=merge_group_files(own, kafka, until_ms),
        settings=settings,
        are_offsets_unreadable=own_lost.result() or kafka_lost.result(),
        are_settings_unreadable=settings_lost,
    )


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
            yield parse_groups(bucket.store.get(key), key)
        except NotFound:
            continue
        except NewerFormat:
            raise
        except CorruptFile as error:
            log.warning("skipping a corrupt group offsets backup: %s", error)
