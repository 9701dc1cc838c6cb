"""Reads what the writers of a bucket have reported about its partitions and the end of the archive. Blocking."""

import logging
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Self

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.remote.errors import AccessRefused, NotFound, RequestRefused
from tierd.remote.metadata.coverage_report import COVERAGE, CoverageReport, ungroup_archived_ends
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, KafkaTopicSettings, read_kafka_topic_settings
from tierd.remote.metadata.node_reports import (
    NODE,
    NodeReport,
    RecoveryPoint,
    StoppedTopic,
    drop_future_points,
    find_latest_times,
)
from tierd.remote.metadata.stored_time import StoredDocument, read_stored_document
from tierd.remote.metadata.wal_coverage import WalCoverage, WalPoint, drop_future_wal_points, find_wal_points
from tierd.remote.object_keys import NodeKey
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup

log = logging.getLogger(__name__)

StoredReport = StoredDocument[CoverageReport | NodeReport]

_NO_REPORT = StoredDocument(CoverageReport(), etag="", stored_ms=None)


@dataclass(frozen=True, slots=True)
class ReportedCoverage:
    """The sum of all reports. It is true only of a listing that was made after they were read."""

    recovery_points: Mapping[PartitionId, int] = field(default_factory=dict)
    stopped_topics: Mapping[Uuid, StoppedTopic] = field(default_factory=dict)
    archived_ends: Mapping[PartitionId, tuple[str, int]] = field(default_factory=dict)
    """The topic name and an end offset of the partitions that had segments."""
    points_without_ends: Sequence[RecoveryPoint] = ()
    """The recovery points from releases that did not report `archived_ends`."""
    kafka_topics: Mapping[Uuid, KafkaTopicSettings] = field(default_factory=dict)
    """The topics as watch mode or a mirror has last described them."""
    wal_points: Mapping[PartitionId, WalPoint] = field(default_factory=dict)
    """A mirror's recovery points that count its write-ahead log."""

    @classmethod
    def load(cls, bucket: Bucket, group: TaskGroup) -> Self:
        """Raises RemoteUnavailable. Without a readable report, the archive only seems to end earlier."""
        store, keys = bucket.store, bucket.keys

        def read_node(key: str) -> StoredReport:
            with ignoring_unreadable():
                return read_stored_document(store, key, NODE.parse)
            return _NO_REPORT

        def read_settings() -> KafkaTopicFile | None:
            with ignoring_unreadable():
                return read_kafka_topic_settings(store, keys)
            return None

        own, nodes = group.submit(read_coverage_report, bucket), []
        with ignoring_unreadable():
            nodes = [info.key for info in store.list(keys.nodes_folder) if isinstance(keys.parse(info.key), NodeKey)]
        settings = group.submit(read_settings) if nodes else None
        reports = [*group.imap(read_node, nodes), own.result()]
        return cls.of(reports, None if settings is None else settings.result())

    @classmethod
    def of(cls, stored: Sequence[StoredReport], settings: KafkaTopicFile | None) -> Self:
        """Add up the reports, without the points of a fast clock."""
        reports = [item.content for item in stored]
        stopped = sorted((item for report in reports for item in report.stopped_topics), key=lambda item: item.seen_ms)
        points = (point for item in stored for point in list_credible_points(item))
        without_ends = (item for item in stored if item.content.archived_ends is None)
        return cls(
            recovery_points=find_latest_times(points),
            stopped_topics={item.topic_id: item for item in stopped},
            archived_ends=ungroup_archived_ends(item for report in reports for item in report.archived_ends or ()),
            points_without_ends=[point for item in without_ends for point in list_credible_points(item)],
            kafka_topics={} if settings is None else settings.by_id(),
            wal_points=find_wal_points(map(_find_credible_wal_coverage, stored)),
        )

    def select_topics(self, names: Container[str]) -> Self:
        """Return the coverage without the evidence that other topics were archived."""
        return replace(
            self,
            archived_ends={part: item for part, item in self.archived_ends.items() if item[0] in names},
            points_without_ends=[point for point in self.points_without_ends if point.topic in names],
        )


def count_partitions(
    kafka_topics: Mapping[Uuid, KafkaTopicSettings], reported: Iterable[PartitionId]
) -> dict[Uuid, int]:
    """Return how many partitions each topic has at least. A new one has no head until its first upload."""
    counts = {topic_id: topic.partitions for topic_id, topic in kafka_topics.items()}
    for part in reported:
        counts[part.topic_id] = max(counts.get(part.topic_id, 0), part.partition + 1)
    return {topic_id: count for topic_id, count in counts.items() if count <= MAX_PARTITIONS}


def read_coverage_report(bucket: Bucket) -> StoredDocument[CoverageReport]:
    """Return an empty report if the bucket has no readable one. Raises RemoteUnavailable."""
    with ignoring_unreadable():
        return read_stored_document(bucket.store, bucket.keys.coverage, COVERAGE.parse)
    return _NO_REPORT


def list_credible_points(report: StoredReport) -> tuple[RecoveryPoint, ...]:
    """Return the report's recovery points, without those of a fast clock."""
    return drop_future_points(report.content.recovery_points or (), report.stored_ms)


def _find_credible_wal_coverage(report: StoredReport) -> WalCoverage | None:
    wal = report.content.wal if isinstance(report.content, NodeReport) else None
    return None if wal is None else drop_future_wal_points(wal, report.stored_ms)


@contextmanager
def ignoring_unreadable() -> Iterator[None]:
    """A reader's policy need not cover the reports. S3 may also deny a missing key, depending on the policy."""
    try:
        yield
    except (NotFound, CorruptFile, RequestRefused, AccessRefused) as error:
        if isinstance(error, AccessRefused) and not error.denied:
            raise
        log.debug("skipping an unreadable report: %s", error)
