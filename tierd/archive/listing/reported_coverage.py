"""Reads what the writers of a bucket have reported about its partitions and the end of the archive. Blocking."""

import logging
from collections.abc import Container, Iterator, Mapping, Sequence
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
    NodeReport,
    RecoveryPoint,
    StoppedTopic,
    drop_future_points,
    find_latest_times,
    get_report,
)
from tierd.remote.metadata.stored_time import find_stored_ms
from tierd.remote.object_keys import NodeKey
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup

log = logging.getLogger(__name__)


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

    @classmethod
    def load(cls, bucket: Bucket, group: TaskGroup) -> Self:
        """Raises RemoteUnavailable. Without a readable report, the archive only seems to end earlier."""
        store, keys = bucket.store, bucket.keys

        def read_node(key: str) -> CoverageReport | NodeReport:
            with ignoring_unreadable():
                return get_report(store, key)
            return CoverageReport()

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
    def of(cls, reports: Sequence[CoverageReport | NodeReport], settings: KafkaTopicFile | None) -> Self:
        stopped = sorted((item for report in reports for item in report.stopped_topics), key=lambda item: item.seen_ms)
        points = (point for report in reports for point in report.recovery_points or ())
        without_ends = (report for report in reports if report.archived_ends is None)
        return cls(
            recovery_points=find_latest_times(points),
            stopped_topics={item.topic_id: item for item in stopped},
            archived_ends=ungroup_archived_ends(item for report in reports for item in report.archived_ends or ()),
            points_without_ends=[point for report in without_ends for point in report.recovery_points or ()],
            kafka_topics={} if settings is None else settings.by_id(),
        )

    def select_topics(self, names: Container[str]) -> Self:
        """Return the coverage without the evidence that other topics were archived."""
        return replace(
            self,
            archived_ends={part: item for part, item in self.archived_ends.items() if item[0] in names},
            points_without_ends=[point for point in self.points_without_ends if point.topic in names],
        )

    def count_partitions(self) -> dict[Uuid, int]:
        """Return how many partitions each topic has at least. A new one has no head until its first upload."""
        counts = {topic_id: topic.partitions for topic_id, topic in self.kafka_topics.items()}
        for part in self.recovery_points:
            counts[part.topic_id] = max(counts.get(part.topic_id, 0), part.partition + 1)
        return {topic_id: count for topic_id, count in counts.items() if count <= MAX_PARTITIONS}


def read_coverage_report(bucket: Bucket) -> CoverageReport:
    """Return the report without the points of a fast clock, or an empty one. Raises RemoteUnavailable."""
    with ignoring_unreadable():
        info, raw = bucket.store.get_with_info(bucket.keys.coverage)
        report = COVERAGE.parse(raw, bucket.keys.coverage)
        points = drop_future_points(report.recovery_points, find_stored_ms(bucket.store, info))
        return replace(report, recovery_points=points)
    return CoverageReport()


@contextmanager
def ignoring_unreadable() -> Iterator[None]:
    """A reader's policy need not cover the reports. S3 may also deny a missing key, depending on the policy."""
    try:
        yield
    except (NotFound, CorruptFile, RequestRefused, AccessRefused) as error:
        if isinstance(error, AccessRefused) and not error.denied:
            raise
        log.debug("skipping an unreadable report: %s", error)
