"""Builds a `file:` bucket like one that watch mode leaves, with node reports, group offsets and topic settings."""

import os
from collections.abc import Mapping
from pathlib import Path

from kit.builders.plugin_bucket import EPOCH, PartitionBuilder
from kit.harnesses.bucket import in_folder
from kit.harnesses.own_tierer import KEYS
from tierd.base.ids import Uuid
from tierd.reader.catalog.segment_loader import entry_of_manifest
from tierd.remote import crc
from tierd.remote.format.claims import Archive, create_archive
from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets, KafkaGroupFile, encode_kafka_groups
from tierd.remote.format.heads import HEAD, Head
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings, encode_kafka_topics
from tierd.remote.format.node_reports import NodeReport, RecoveryPoint, put_node
from tierd.remote.format.notices import NOTICE, Notice, Unverified
from tierd.remote.format.segment.manifest import SegmentExtras, parse_manifest
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.remote.object_keys import KafkaSeries, NoticeKey, ObjectKind
from tierd.storage.format.batch_header import parse_header

START_MS = 1_700_000_000_000
MINUTE_MS = 60_000
GROUP = "readers"


class WatchArchive:
    """Each topic has one partition."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.store, self.keys, self.url = in_folder(folder).bucket.store, KEYS, f"file:{folder / KEYS.prefix}"
        self.logs: dict[str, PartitionBuilder] = {}
        self._uploaded: dict[str, int] = {}
        self._sequence = 0
        create_archive(self.store, self.keys, Archive(archive_id=Uuid(b"\1" * 16), created_ms=1))

    def add_topic(
        self,
        name: str,
        *,
        created_ms: int = 1,
        config: Mapping[str, str] | None = None,
        adopted: bool | None = None,
        topic_id: Uuid | None = None,
    ) -> PartitionBuilder:
        log = self.logs[name] = PartitionBuilder(name)
        log.topic_id = topic_id or log.topic_id
        self._uploaded.pop(name, None)
        file = TopicFile(
            topic=name,
            topic_id=log.topic_id,
            partitions=1,
            config=config or {},
            created_ms=created_ms,
            epoch=EPOCH,
            adopted=adopted,
        )
        put_topic(self.store, self.keys, file)
        return log

    def upload(self) -> None:
        """Upload one segment for each topic with new batches."""
        for name, log in self.logs.items():
            if log.end > (base := self._uploaded.get(name, 0)):
                log.append_ms[log.end] = parse_header(log.batches[-1]).max_timestamp_ms
                log.upload(self.store, (base, log.end))
                self._uploaded[name] = log.end

    def report(self, node: int, **times_ms: int) -> None:
        points = tuple(
            RecoveryPoint(topic=name, topic_id=self.logs[name].topic_id, partitions=(0,), time_ms=time_ms)
            for name, time_ms in times_ms.items()
        )
        counts = dict.fromkeys(("written_ms", "partitions", "waiting_segments", "waiting_bytes", "only_here_bytes"), 0)
        report = NodeReport(node=node, host="h", tierd="0", oldest_waiting_ms=None, recovery_points=points, **counts)
        put_node(self.store, self.keys, report)

    def commit(
        self,
        taken_ms: int,
        commit_ms: int | None = None,
        *,
        ends: Mapping[str, int] | None = None,
        ends_requested_ms: int | None = None,
        requested_ms: int | None = None,
        by_copy: bool = False,
        **offsets: int,
    ) -> None:
        """Archive offsets of `GROUP`, committed in a later leader epoch than any in the bucket, and log *ends*."""
        rows = (
            GroupOffset(name, self.logs[name].topic_id, 0, at, EPOCH + 9, "", commit_ms or taken_ms)
            for name, at in offsets.items()
        )
        by_id = ends and {self.logs[name].topic_id: [end] for name, end in ends.items()}
        groups = GroupFile(taken_ms, (GroupOffsets(GROUP, tuple(rows)),), requested_ms=requested_ms)
        file = KafkaGroupFile(groups, end_offsets=by_id, ends_requested_ms=ends_requested_ms, by_copy=by_copy)
        self._sequence += 1
        self.put(self.keys.kafka_snapshot(KafkaSeries.GROUPS, self._sequence), encode_kafka_groups(file))

    def settings_of(self, name: str, overrides: Mapping[str, str]) -> KafkaTopicSettings:
        return KafkaTopicSettings(
            topic=name,
            topic_id=self.logs[name].topic_id,
            partitions=1,
            replication_factor=3,
            overrides=overrides,
            inherited={"cleanup.policy": "delete"},
        )

    def put_settings(self, *topics: KafkaTopicSettings) -> None:
        self.put(self.keys.kafka_snapshot(KafkaSeries.TOPICS, 1), encode_kafka_topics(KafkaTopicFile(1, topics)))

    def put_head(self, log: PartitionBuilder, records: int | None = None, **fields: object) -> None:
        """Write a head that lists all segments. *records* is the record count of each."""
        entries = []
        for key in sorted(info.key for info in self.store.list(self.keys.topic_folder(log.topic, log.topic_id))):
            if (stem := key.removesuffix(ObjectKind.MANIFEST)) != key:
                crcs = [crc.crc32c(self.store.get(stem + kind)) for kind in (ObjectKind.LOG, ObjectKind.INDEXES)]
                extras = SegmentExtras(records=records, log_crc=crcs[0], indexes_crc=crcs[1])
                entries.append(entry_of_manifest(parse_manifest(self.store.get(key), key), extras))
        fields = {"epoch": EPOCH, "incarnation": log.topic_id, "updated_ms": 1, "copied_to": log.end, **fields}
        head = Head(topic=log.topic, topic_id=log.topic_id, partition=0, entries=tuple(entries), **fields)
        HEAD.put(self.store, self.keys.head(log.topic, log.topic_id, 0), head)

    def put_unverified(self, log: PartitionBuilder, start: int, stop: int | None) -> None:
        key = NoticeKey(log.topic, log.topic_id, 0, Uuid(os.urandom(16)))
        names = {"topic": log.topic, "topic_id": log.topic_id, "partition": 0, "notice_id": key.notice_id}
        details = Unverified(reason="tombstones", has_unknown_end=stop is None)
        notice = Notice(**names, start=start, stop=stop or start, noticed_ms=1, unverified=details)
        NOTICE.put(self.store, self.keys.notice(key), notice)

    def put(self, key: str, raw: bytes) -> None:
        self.store.put(key, raw, crc32c=crc.crc32c(raw))
