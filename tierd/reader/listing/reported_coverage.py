"""Reads what the writers of a bucket have reported about its partitions and the end of the archive. Blocking."""

import logging
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Self

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, Uuid
from tierd.config.topic_names import find_name_error
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.remote.errors import AccessRefused, NotFound, RequestRefused
from tierd.remote.format.group_offsets import parse_kafka_groups
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.remote.format.kafka_snapshots import (
    KafkaTopicFile,
    KafkaTopicSettings,
    list_snapshots,
    read_kafka_topic_settings,
    read_snapshots,
)
from tierd.remote.format.node_reports import (
    COVERAGE,
    MAX_CLOCK_SKEW_MS,
    NODE,
    CoverageReport,
    NodeReport,
    RecoveryPoint,
    StoppedTopic,
    StoredDocument,
    WalCoverage,
    WalPoint,
    drop_future_points,
    drop_future_wal_points,
    find_latest_times,
    find_wal_points,
    read_stored_document,
    ungroup_archived_ends,
)
from tierd.remote.format.notices import Notice, UnverifiedRange
from tierd.remote.object_keys import KafkaSeries, NodeKey
from tierd.remote.stores.factory import Bucket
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


# --- Finds the partitions that were archived, but of which the bucket has neither a head nor any other object.
# Blocking.
#
# An empty partition looks the same, so this needs a report that the partition had records.
VANISHED = "a report in the bucket lists this partition as archived, but all of its objects are missing"


class VanishedPartition(NamedTuple):
    topic: str
    end: int | None
    """An offset up to which it was archived. None if that is unknown, in which case it may have been empty."""


def find_vanished(
    bucket: Bucket,
    coverage: ReportedCoverage,
    present: Collection[PartitionId],
    with_file: Container[Uuid],
    *,
    has_archive_id: bool,
) -> dict[PartitionId, VanishedPartition]:
    """Return the reported partitions that are not *present*. Raises RemoteUnavailable.

    *with_file* has the topics with a topic file. The caller must ignore those in which it is a tombstone.
    """
    deleted = {topic_id for topic_id, topic in coverage.kafka_topics.items() if topic.deleted_ms is not None}
    points = [point for point in coverage.points_without_ends if point.topic_id not in deleted]
    absent = {
        part: point
        for point in sorted(points, key=lambda point: point.time_ms)
        for part in (PartitionId(point.topic_id, number) for number in point.partitions)
        if part not in present
    }
    # The node that writes the recovery point of partition 0 also writes the topic file. If that is missing together
    # with the archive id or with the rest of the topic, objects were deleted.
    without_file = {point.topic_id for point in points if 0 in point.partitions and point.topic_id not in with_file}
    emptied = without_file - {part.topic_id for part in present if has_archive_id}
    found = {part: VanishedPartition(point.topic, None) for part, point in absent.items() if part.topic_id in emptied}
    found |= {part: VanishedPartition(absent[part].topic, end) for part, end in _read_covered_ends(bucket, absent)}
    found |= {part: VanishedPartition(*item) for part, item in coverage.archived_ends.items() if part not in present}
    return {part: item for part, item in sorted(found.items()) if _is_valid(part, item)}


def _read_covered_ends(
    bucket: Bucket, points: Mapping[PartitionId, RecoveryPoint]
) -> Iterator[tuple[PartitionId, int]]:
    """Yield the high watermarks above 0 that Kafka had before the recovery points, which the archive has reached."""
    if not points:
        return
    until_ms = min(point.time_ms for point in points.values()) - MAX_CLOCK_SKEW_MS
    with ignoring_unreadable():
        snapshots = list_snapshots(bucket.store, bucket.keys, KafkaSeries.GROUPS)
        files = read_snapshots(bucket.store, snapshots, parse_kafka_groups)
        ends = next((file.end_offsets for file in files if file.offsets.taken_ms <= until_ms), None) or {}
        for part in points:
            row = ends.get(part.topic_id, ())
            if 0 <= part.partition < len(row) and (end := row[part.partition]):
                yield part, end


def _is_valid(part: PartitionId, vanished: VanishedPartition) -> bool:
    is_end_valid = vanished.end is None or 0 < vanished.end <= ALL_OFFSETS
    return is_end_valid and 0 <= part.partition < MAX_PARTITIONS and find_name_error(vanished.topic) is None


# --- Finds the unverified ranges among the notices of a bucket. No I/O.
def has_expired(item: UnverifiedRange, log_start: int) -> bool:
    """Return whether retention or a deletion has passed *item*. An unknown start ends at *log_start*."""
    return item.stop is not None and item.stop < log_start


def qualify_name(item: UnverifiedRange) -> UnverifiedRange:
    """Add the id to the name of the topic, because another topic may have that name."""
    return replace(item, topic=f"{item.topic}.{item.topic_id}")


def describe_unverified(item: UnverifiedRange) -> str:
    return f"{item.topic}-{item.partition}: {item}"


def find_unverified_ranges(notices: Iterable[Notice]) -> tuple[UnverifiedRange, ...]:
    """Return the unverified ranges, including the acknowledged ones, by partition and offset. No I/O."""
    return tuple(
        UnverifiedRange(
            topic=notice.topic,
            topic_id=str(notice.topic_id),
            partition=notice.partition,
            notice_id=str(notice.notice_id),
            start=notice.start,
            stop=None if notice.unverified.has_unknown_end else notice.stop,
            reason=notice.unverified.reason,
            noticed_ms=notice.noticed_ms,
            acknowledged=notice.acknowledged is not None,
            groups=notice.unverified.groups,
            transactions=notice.unverified.transactions,
        )
        for notice in sorted(notices, key=lambda notice: (notice.topic, notice.partition, notice.start))
        if notice.unverified is not None
    )
