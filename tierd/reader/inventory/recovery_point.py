"""Reads the recovery point of a whole archive from its metadata objects, without listing segments. Blocking."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from tierd.base.clock import Clock
from tierd.base.ids import PartitionId, TopicPartition
from tierd.config.topic_settings import MAX_PARTITIONS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.archive_contents import SnapshotCounts
from tierd.reader.inventory.archived_topics import NameCandidate, assign_names
from tierd.reader.inventory.metadata_reader import DocumentCache
from tierd.reader.inventory.recovery_time import (
    RecoveredTopic,
    find_recorded_end_ms,
    find_recovery_time,
    is_mirrored,
    is_promoted,
    name_partitions,
)
from tierd.reader.listing.reported_coverage import count_partitions
from tierd.reader.wal.mirror_section_reader import add_coverage, apply_wal_points, find_coverage, find_sections
from tierd.reader.wal.tail import read_wal_tail
from tierd.remote.format.claims import read_archive, read_newest_claim
from tierd.remote.format.commit_history import MAX_STEP_BACK_MS, find_covered_ms
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, list_snapshots, read_kafka_topic_settings
from tierd.remote.format.node_reports import NodeReport, find_latest_times, find_max_record_lag_ms, is_stale, read_nodes
from tierd.remote.format.topic_files import TOPIC, TopicFile
from tierd.remote.format.views import ArchivedTopic, WaitReason
from tierd.remote.object_keys import KafkaSeries, TopicFileKey
from tierd.remote.stores.factory import Bucket
from tierd.status.recovery_point import HoldCause, RecoveryState, RecoveryStatus
from tierd.status.text import age

_DAMAGED = RecoveryStatus(
    state=RecoveryState.UNKNOWN, error="the archive's metadata is missing or corrupt; run `tierd verify`"
)


class RecoveryReader:
    """A reader of the recovery point of a whole archive.

    Only one call may run at a time. Unchanged topic files are read once.
    """

    def __init__(self, bucket: Bucket, catalog: Catalog, clock: Clock) -> None:
        self._bucket = bucket
        self._catalog = catalog
        self._clock = clock
        self._counts = SnapshotCounts(bucket)
        self._written_ms: dict[str, int] = {}
        """When each topic file was last written, by key."""
        self._assess: Callable[[Sequence[NodeReport]], RecoveryStatus] | None = None
        """Assesses other reports with the topics of the last read."""
        self._files = DocumentCache(lambda key: TOPIC.get(bucket.store, key)[0])

    def read(self, scanned: Iterable[ArchivedTopic]) -> RecoveryStatus:
        """Read the archive's recovery status.

        *scanned* is the last scan into the catalog, which also shows the topics that have no topic file.

        Raises the bucket's errors.
        """
        store, keys = self._bucket.store, self._bucket.keys
        unreadable_nodes: dict[int, str] = {}
        reports = list(read_nodes(store, keys, unreadable_nodes.__setitem__))
        files = self._read_topic_files()
        topics = list(self._list_topics(scanned, files))
        if not topics:
            has_corrupt_metadata = bool(unreadable_nodes or self._files.unreadable)
            is_damaged = has_corrupt_metadata or self._has_uploads_without_file(reports, files)
            return _DAMAGED if is_damaged else RecoveryStatus(state=RecoveryState.EMPTY)
        if not self._follows_cluster(reports):
            return RecoveryStatus(state=RecoveryState.PER_PARTITION)
        reports = include_wal(self._bucket, reports)
        settings = read_kafka_topic_settings(store, keys)
        reported = find_latest_times(point for report in reports for point in report.recovery_points or ())
        counts = count_partitions({} if settings is None else settings.by_id(), reported)
        topics = [replace(topic, partitions=max(topic.partitions, counts.get(topic.topic_id, 0))) for topic in topics]

        self._assess = partial(self._assess_reports, topics, settings)
        status = self._assess(reports)
        snapshots = list_snapshots(store, keys, KafkaSeries.GROUPS)
        return replace(status, group_snapshot_ms=snapshots[-1].modified_ms if snapshots else None)

    def advance(self, status: RecoveryStatus, report: NodeReport) -> RecoveryStatus:
        """Update *status*, the result of the last `read`, with a later *report* of the bucket's only writer."""
        later = status if self._assess is None else self._assess([report])
        is_later = later.state is RecoveryState.AVAILABLE and (later.time_ms or 0) > (status.time_ms or 0)
        return replace(later, group_snapshot_ms=status.group_snapshot_ms) if is_later else status

    def _assess_reports(
        self, topics: Sequence[RecoveredTopic], settings: KafkaTopicFile | None, reports: Sequence[NodeReport]
    ) -> RecoveryStatus:
        """Return what a consistent recovery of all topics would reach now and what holds it back, or why it fails."""
        now_ms = self._clock.now_ms()
        found = find_recovery_time(topics, reports, settings, search_snapshots=self._counts.find_times_before_addition)
        current = [report for report in reports if not is_stale(report, now_ms)]
        refused = RecoveryStatus(
            state=RecoveryState.REFUSED,
            max_age_ms=find_max_record_lag_ms(report.intervals for report in current or reports),
            deleted_topic_ids=() if found is None else tuple(sorted(map(str, found.deleted_topic_ids))),
        )
        if without_point := name_partitions(topics) if found is None else found.without_point:
            awaited_ids = {part.topic_id for part in without_point}
            longest = min((topic for topic in topics if topic.topic_id in awaited_ids), key=self._find_changed_ms)
            changed_ms = self._find_changed_ms(longest)
            since_ms = changed_ms if found is None else min(changed_ms, found.time_ms)
            names = {part: name for part, name in without_point.items() if part.topic_id == longest.topic_id}
            return _with_cause(replace(refused, awaited_since_ms=since_ms), names, reports, now_ms)
        if found is None:
            return RecoveryStatus(state=RecoveryState.EMPTY)
        status = replace(
            refused,
            state=RecoveryState.REFUSED if found.stale else RecoveryState.AVAILABLE,
            time_ms=found.time_ms,
            unarchived_topics=found.unarchived_topics,
        )
        if not found.stale:
            status = _with_offsets(status, found.time_ms, reports)
        if not found.has_live_topics:
            return status
        return _with_cause(status, {found.oldest.part: found.oldest.name}, reports, now_ms)

    def _find_changed_ms(self, topic: RecoveredTopic) -> int:
        """Return when the archive has begun to expect a topic's partitions. Adding one rewrites the topic file."""
        return self._written_ms.get(self._bucket.keys.topic_file(topic.original_name, topic.topic_id), topic.created_ms)

    def _follows_cluster(self, reports: Sequence[NodeReport]) -> bool:
        """Return whether the archive is that of a Kafka cluster, whose writers should publish recovery points."""
        store, keys = self._bucket.store, self._bucket.keys
        if reports:
            return not (is_mirrored(reports) and is_promoted(reports, read_newest_claim(store, keys)))
        if (claim := read_newest_claim(store, keys)) is not None:
            return claim.mirror
        archive = read_archive(store, keys)
        return archive is not None and archive.kafka_cluster is not None

    def _has_uploads_without_file(self, reports: Sequence[NodeReport], files: Sequence[TopicFile]) -> bool:
        """Return whether a report or the catalog has segments of a topic that has no topic file or tombstone."""
        uploaded = {item.topic_id for report in reports for item in report.archived_ends or ()}
        uploaded.update(row.part.topic_id for row in self._catalog.partitions() if row.copied_to)
        return bool(uploaded - {file.topic_id for file in files})

    def _list_topics(self, scanned: Iterable[ArchivedTopic], files: Sequence[TopicFile]) -> Iterator[RecoveredTopic]:
        deleted = {file.topic_id for file in files if file.deleted_ms is not None}
        unscanned = {topic.topic_id: topic for topic in _describe_files([f for f in files if f.deleted_ms is None])}
        for topic in scanned:
            described = unscanned.pop(topic.topic_id, None)
            if topic.topic_id not in deleted:
                yield RecoveredTopic(
                    name=topic.name,
                    original_name=topic.original_name,
                    topic_id=topic.topic_id,
                    partitions=max(len(topic.partitions), 0 if described is None else described.partitions),
                    created_ms=topic.created_ms if described is None else described.created_ms,
                    has_records=any(part.log_end for part in topic.partitions),
                    ended_ms=topic.ended_ms or (None if described is None else described.ended_ms),
                    may_predate=partial(self._may_predate, topic),
                )
        yield from unscanned.values()

    def _read_topic_files(self) -> list[TopicFile]:
        store, keys = self._bucket.store, self._bucket.keys
        listed = [info for info in store.list(keys.topics_folder) if isinstance(keys.parse(info.key), TopicFileKey)]
        self._written_ms = {info.key: info.modified_ms for info in listed}
        with self._bucket.transfers.group() as group:
            files = self._files.refresh(listed, group)
        return [file for key, file in files.items() if key == keys.topic_file(file.topic, file.topic_id)]

    def _may_predate(self, topic: ArchivedTopic, time_ms: int) -> bool:
        return any(
            part.log_start
            or part.remote.leader_epoch
            or any(item.epoch for item in part.epochs)
            or not self._catalog.is_loaded(part.remote.id)
            or any(segment.append_ms < time_ms for segment in self._catalog.views(part.remote.id))
            for part in topic.partitions
        )


def include_wal(bucket: Bucket, reports: list[NodeReport]) -> list[NodeReport]:
    """Return *reports* as a recovery sees them after it has converted a mirror's write-ahead log."""
    if all(report.wal is None for report in reports):
        return reports
    claim = read_newest_claim(bucket.store, bucket.keys)
    tail = read_wal_tail(bucket, [] if claim is None else [claim])
    coverage = find_coverage(find_sections(tail), tail.stored_ms)
    return [apply_wal_points(add_coverage(report, coverage)) for report in reports]


def _describe_files(files: Sequence[TopicFile]) -> Iterator[RecoveredTopic]:
    names = assign_names(
        NameCandidate(file.topic, file.topic_id, file.created_ms, file.retired_ms is not None) for file in files
    )
    for file in files:
        yield RecoveredTopic(
            name=names[file.topic_id],
            original_name=file.topic,
            topic_id=file.topic_id,
            partitions=min(file.partitions, MAX_PARTITIONS),
            created_ms=file.created_ms,
            ended_ms=find_recorded_end_ms(file),
        )


# --- Says what holds a consistent recovery back. No I/O.


def _with_offsets(status: RecoveryStatus, time_ms: int, reports: Sequence[NodeReport]) -> RecoveryStatus:
    """Add whether the commit history reaches *time_ms*. The problems of nodes that ended before then do not count."""
    recent = [report.commit_history for report in reports if report.commit_history and report.written_ms >= time_ms]
    if problems := [coverage.problem for coverage in recent if coverage.problem]:
        return replace(status, offsets_problem=problems[0])
    if recent and all(coverage.partition_count == 0 for coverage in recent):
        return status  # no group has committed yet
    covered_ms = find_covered_ms(report.commit_history for report in reports)
    if covered_ms is None:
        return replace(status, offsets_problem="the commit history is missing or incomplete")
    if (since_ms := max((coverage.since_ms or 0 for coverage in recent), default=0)) > time_ms:
        return replace(status, offsets_problem=f"the commit history begins {age(since_ms - time_ms)} later")
    if covered_ms < time_ms - MAX_STEP_BACK_MS:
        return replace(status, offsets_problem=f"the commit history ends {age(time_ms - covered_ms)} earlier")
    return replace(status, exact_offsets_ms=min(time_ms, covered_ms))


def _with_cause(
    status: RecoveryStatus, names: Mapping[PartitionId, TopicPartition], reports: Sequence[NodeReport], now_ms: int
) -> RecoveryStatus:
    """Name the first of these partitions, which is also the first that its node explains."""
    part = min(names, key=names.__getitem__)
    cause, detail = _find_cause(part, reports, now_ms)
    return replace(status, topic=names[part].topic, partition=part.partition, cause=str(cause), detail=detail)


def _find_cause(part: PartitionId, reports: Sequence[NodeReport], now_ms: int) -> tuple[str, str]:
    newest_first = sorted(reports, key=lambda report: -report.written_ms)
    current = [report for report in newest_first if not is_stale(report, now_ms)]
    for report in current:
        for stopped in report.stopped_topics:
            if stopped.topic_id == part.topic_id and stopped.seen_ms == report.written_ms:
                return HoldCause.NOT_ARCHIVED, stopped.reason
        for wait in report.waits or ():
            is_logged = report.wal is not None and wait.reason == HoldCause.NEXT_REPORT
            if wait.part == part and not is_logged:
                return wait.reason, wait.detail
    last = _find_last_reporter(part, newest_first)
    if last is not None and is_stale(last, now_ms):
        node = "the mirror" if last.mirror else f"node {last.node}"
        return HoldCause.NODE_DOWN, f"{node} on {last.host} has not reported for {age(now_ms - last.written_ms)}"
    if last is not None and last.wal is not None:
        return HoldCause.WAL_INTERVAL, "it advances with the next metadata refresh, and a WAL object or node report"
    if last is not None and last.waits is None:
        return WaitReason.UNKNOWN, f"the last report of node {last.node} is from an earlier release, without a cause"
    return HoldCause.NOT_ARCHIVED, (
        "no running tierd reports it; it is new, excluded or imported, has just changed its leader, or its node is down"
    )


def _find_last_reporter(part: PartitionId, reports: Sequence[NodeReport]) -> NodeReport | None:
    """Return the report with the partition's latest point, or else one that has waited for its first."""
    times = [find_latest_times(report.recovery_points or ()).get(part, -1) for report in reports]
    if (latest_ms := max(times, default=-1)) >= 0:
        return reports[times.index(latest_ms)]
    return next((report for report in reports if any(wait.part == part for wait in report.waits or ())), None)
