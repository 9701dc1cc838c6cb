"""Writes the objects of an aged archive that belong to no partition: claims, reports, and Kafka's metadata."""

from typing import Any

from crc32c import crc32c

from bench.aged.archive import CLUSTER_ID, KEYS, AgedArchive
from bench.archive.workload import TOPIC
from bench.reading.generate import TOPIC_ID, to_incarnation
from kit.servers.kafka import NODE_ID
from tierd import __version__
from tierd.base.ids import Uuid
from tierd.remote.format.claims import Archive, ClaimHolder, OwnerClaim, TopicStart, create_archive, put_claim
from tierd.remote.format.commit_history import (
    LOG_START,
    CommitBatch,
    CommitCoverage,
    CommitFile,
    CommitPoint,
    CommitRange,
    CommittedOffset,
    Position,
    encode_commit_file,
)
from tierd.remote.format.group_offsets import (
    GroupFile,
    GroupOffset,
    GroupOffsets,
    KafkaGroupFile,
    encode_groups,
    encode_kafka_groups,
)
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings, encode_kafka_topics
from tierd.remote.format.node_reports import COVERAGE, ArchivedEnds, CoverageReport, NodeReport, RecoveryPoint, put_node
from tierd.remote.format.topic_files import TOPIC as TOPIC_FILE
from tierd.remote.format.topic_files import WATCH_SCOPE, NodeScope, TopicFile, WatchScope
from tierd.remote.object_keys import WAL_START, CommitFileKey, KafkaSeries, Series

_OFFSETS_PARTITIONS = 50


def write_documents(store: Any, archive: AgedArchive) -> None:
    mode, created_ms, partitions = archive.mode, archive.time_at(0), tuple(range(archive.partitions))
    store.modified_ms = archive.end_ms
    cluster = None if mode == "own" else str(CLUSTER_ID)
    create_archive(
        store, KEYS, Archive(archive_id=Uuid(b"benchmark bucket"), created_ms=created_ms, kafka_cluster=cluster)
    )
    topic_file = TopicFile(
        topic=TOPIC,
        topic_id=TOPIC_ID,
        partitions=archive.partitions,
        config={},
        created_ms=created_ms,
        epoch=0,
        adopted=mode != "own",
        mirror_config={} if mode == "mirror" else None,
    )
    TOPIC_FILE.put(store, KEYS.topic_file(TOPIC, TOPIC_ID), topic_file)
    points = (RecoveryPoint(topic=TOPIC, topic_id=TOPIC_ID, partitions=partitions, time_ms=archive.end_ms),)
    ends = (ArchivedEnds(topic=TOPIC, topic_id=TOPIC_ID, ends=dict.fromkeys(partitions, archive.end_offset)),)
    if mode == "own":
        COVERAGE.put(store, KEYS.coverage, CoverageReport(recovery_points=points, archived_ends=ends))
        raw = encode_groups(archive.end_ms, [_build_group(archive)])
        store.put(KEYS.numbered(Series.GROUPS, archive.epochs[-1].epoch, 0), raw, crc32c=crc32c(raw))
    else:
        report = NodeReport(
            node=NODE_ID,
            host="bench",
            tierd=__version__,
            written_ms=archive.end_ms,
            partitions=archive.partitions,
            waiting_segments=0,
            waiting_bytes=0,
            oldest_waiting_ms=None,
            only_here_bytes=0,
            recovery_points=points,
            archived_ends=ends,
            mirror=mode == "mirror",
            commit_history=_write_commit_history(store, archive),
        )
        put_node(store, KEYS, report)
        _write_kafka_snapshots(store, archive)
    if mode == "watch":
        scope = NodeScope(node=NODE_ID, include=("*",), exclude=(), compacted=True)
        WATCH_SCOPE.put(store, KEYS.watch_scope, WatchScope(created_ms=created_ms, is_complete=True, nodes=(scope,)))
    else:
        _write_claims(store, archive)


def _write_claims(store: Any, archive: AgedArchive) -> None:
    for start in archive.epochs:
        first_append = dict.fromkeys(range(archive.partitions), start.start)
        store.modified_ms = archive.time_at(start.start // archive.topic.segment_records)
        claim = OwnerClaim(
            epoch=start.epoch,
            incarnation=to_incarnation(start.epoch),
            holder=ClaimHolder(directory_id=str(TOPIC_ID), machine_id="0" * 32, inode=1),
            host="bench",
            claimed_ms=store.modified_ms,
            topics=(TopicStart(topic=TOPIC, topic_id=TOPIC_ID, first_append=first_append),),
            mirror=archive.mode == "mirror",
            records_unverified=archive.mode == "mirror",
            wal_last=WAL_START,
            writes_wal=False,
        )
        put_claim(store, KEYS, claim)


def _build_group(archive: AgedArchive) -> GroupOffsets:
    """It has consumed all but the last segment."""
    offset, commit_ms = archive.offset_at(archive.hours - 1), archive.time_at(archive.hours - 1)
    offsets = (GroupOffset(TOPIC, TOPIC_ID, n, offset, None, "", commit_ms) for n in range(archive.partitions))
    return GroupOffsets("bench", tuple(offsets))


def _write_commit_history(store: Any, archive: AgedArchive) -> CommitCoverage:
    """Write a checkpoint in which the group's commit is the only entry of `__consumer_offsets`."""
    group = _build_group(archive)
    offsets = tuple(CommittedOffset(group.group, item.topic, item.partition, item.offset) for item in group.offsets)
    batch, end = CommitBatch(0, group.offsets[0].commit_ms, None, -1, offsets), Position(len(offsets), 1)
    ends = [end] + [LOG_START] * (_OFFSETS_PARTITIONS - 1)
    points = tuple(CommitPoint(number, position, archive.end_ms) for number, position in enumerate(ends))
    raw = encode_commit_file(CommitFile(points, [CommitRange(0, None, end, [batch])]))
    store.put(KEYS.commit_file(CommitFileKey(NODE_ID, 0, archive.end_ms, is_checkpoint=True)), raw, crc32c=crc32c(raw))
    return CommitCoverage(partition_count=_OFFSETS_PARTITIONS, points=points)


def _write_kafka_snapshots(store: Any, archive: AgedArchive) -> None:
    settings = KafkaTopicSettings(
        topic=TOPIC,
        topic_id=TOPIC_ID,
        kafka_topic_id=TOPIC_ID,
        partitions=archive.partitions,
        replication_factor=1,
        overrides={},
        inherited={"cleanup.policy": "delete", "retention.bytes": "-1", "retention.ms": "-1"},
    )
    groups = KafkaGroupFile(
        GroupFile(archive.end_ms, (_build_group(archive),), requested_ms=archive.end_ms),
        end_offsets={TOPIC_ID: [archive.end_offset] * archive.partitions},
        ends_requested_ms=archive.end_ms,
    )
    files = {
        KafkaSeries.TOPICS: encode_kafka_topics(KafkaTopicFile(taken_ms=archive.end_ms, topics=(settings,))),
        KafkaSeries.GROUPS: encode_kafka_groups(groups),
    }
    for series, raw in files.items():
        store.put(KEYS.kafka_snapshot(series, 0), raw, crc32c=crc32c(raw))
