"""Reads what the comparison needs of the bucket. Blocking. Everything here raises RemoteUnavailable."""

import logging
import sys
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache

from tierd.base.clock_guard import CLOCK_LIMIT_MS
from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import merge_spans, uncovered
from tierd.checks.source.inputs import ArchivedLog, ArchiveSummary, Origin
from tierd.query.archive_reader import ArchiveReader
from tierd.reader.inventory.archive_contents import ArchiveContents
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.open_notices import read_unverified_ranges
from tierd.reader.inventory.partition_scanner import FOR_TABLES, ScanOptions
from tierd.reader.listing.commit_history import StoredHistory
from tierd.remote.errors import AccessRefused, ObjectArchived
from tierd.remote.format.commit_history import CommitCoverage, count_partitions
from tierd.remote.format.group_offsets import KafkaGroupFile, parse_kafka_groups
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.remote.format.kafka_snapshots import (
    KafkaTopicSettings,
    list_snapshots,
    read_kafka_topic_settings,
    read_snapshots,
)
from tierd.remote.format.node_reports import STALE_AFTER_MS, NodeReport, find_latest_times, read_nodes
from tierd.remote.format.topic_files import TopicHistory, list_topic_ids, read_topic_ids
from tierd.remote.object_keys import KafkaSeries
from tierd.remote.stores.factory import Bucket
from tierd.tiering.snapshots.commit_source import compact, iter_newest_first

log = logging.getLogger(__name__)

_FOLLOWER_LAG_MS = 100
"""A mirror with `client.rack` takes its recovery points from a follower, and its snapshots from the leader."""
_POLL_MS = 2_000
"""The time between listing the topics and dating a snapshot."""


def _find_end_offset(file: KafkaGroupFile, part: PartitionId) -> int | None:
    if file.end_offsets is None:
        return None
    ends = file.end_offsets.get(part.topic_id, ())
    return ends[part.partition] if part.partition < len(ends) else 0


def read_later_commits(
    bucket: Bucket, coverages: Iterable[CommitCoverage], after_ms: int
) -> dict[str, dict[TopicPartition, int]]:
    """Return the offsets in effect at the end of the commit history, by group, where that end is after *after_ms*."""
    coverages = list(coverages)
    if not (partition_count := count_partitions(coverages)):
        return {}
    try:
        history = StoredHistory(bucket, (point for coverage in coverages for point in coverage.points))
        history.load(after_ms or sys.maxsize, sys.maxsize, 0)
    except (AccessRefused, ObjectArchived) as error:
        log.warning("cannot read the commit history, so groups are compared only with the snapshot: %s", error)
        return {}
    groups: dict[str, dict[TopicPartition, int]] = defaultdict(dict)
    for points in map(history.list_points, range(partition_count)):
        if not points or points[-1].time_ms <= after_ms:
            continue
        commits = iter_newest_first(compact(history.assemble(points[-1]).entries))
        for value in (value for commit in commits if not commit.is_open for value in commit.batch.offsets):
            if value.offset is not None:
                groups[value.group][TopicPartition(value.topic, value.partition)] = value.offset
    return dict(groups)


class ArchiveSnapshot:
    """The state of the bucket. The recovery points are read before the segments, of which they must be true."""

    def __init__(self, inventory: BucketInventory, names: Sequence[str] | None, *, reads_records: bool) -> None:
        """Scan the topics with these *names*, or all. Raises StartRefused if it has no archive."""
        self._inventory = inventory
        bucket = inventory.bucket
        store, keys = bucket.store, bucket.keys
        self._read_groups = cache(self._read_groups_file)
        self.problems: list[str] = []
        with bucket.transfers.group() as group:
            unverified = group.submit(read_unverified_ranges, bucket)
            assigned = group.submit(list_topic_ids, store, keys)
            self.reports = list(read_nodes(store, keys))
            self._group_files = list_snapshots(store, keys, KafkaSeries.GROUPS)
            groups = group.submit(next, read_snapshots(store, self._group_files, parse_kafka_groups), None)
            settings = group.submit(read_kafka_topic_settings, store, keys)
            options = ScanOptions(reads_history=reads_records)
            self.contents = ArchiveContents(inventory, names, depth=FOR_TABLES, options=options)
            self.tables = self.contents.load_tables(self.contents.live.values())
            histories = dict(zip(assigned.result(), group.imap(self._read_histories, assigned.result()), strict=True))
            self.unverified = unverified.result()
            self.groups: KafkaGroupFile | None = groups.result()
            self._settings = settings.result()
        if not self.contents.live:
            ArchiveReader(inventory).require_archive()
        self.problems += [f"{key} is corrupt; run `tierd verify` without --source" for key in inventory.unreadable]
        self.topics = {topic.topic_id: topic for topic in self.contents.live.values()}
        self._points = find_latest_times(point for report in self.reports for point in report.recovery_points or ())
        self.summary = self._summarize(histories)

    def describe_log(self, topic_id: Uuid, number: int, source_stop: int) -> ArchivedLog:
        part = PartitionId(topic_id, number)
        topic = self.topics.get(topic_id)
        point_ms = self._points.get(part)
        expected_from = self._find_expected_start(part)
        if topic is None or number >= len(topic.partitions):
            return ArchivedLog(
                complete_ms=point_ms, promised_to=self._find_promised_end(part), expected_from=expected_from
            )
        found = self.contents.partition(topic, number)
        view, head = found.view, self._inventory.heads.get(part)
        table = self.tables[PartitionId(topic.topic_id, number)]
        missing = uncovered(table.spans, view.log_start, view.log_end)
        losses = found.evidence.losses.list_losses((view.log_start, ALL_OFFSETS), missing)
        is_behind = view.log_end < source_stop
        return ArchivedLog(
            start=view.log_start,
            stop=view.log_end,
            begun_at=None if head is None else head.begun_at,
            lacks_head=head is None,
            erased_to=0 if head is None else head.erased_to,
            reused_from=None if head is None else head.erased_epoch_end,
            lost=merge_spans((loss.start, loss.stop) for loss in losses),
            accepted=found.evidence.losses.gaps,
            empty=merge_spans(
                (row.remote.base, row.remote.next_base)
                for _, row in table.select(lambda block: not block.has_all_records)
                if not row.remote.size_bytes
            ),
            complete_ms=point_ms or (self._find_last_append_ms(part) if is_behind else None),
            promised_to=self._find_promised_end(part) if is_behind else 0,
            expected_from=expected_from,
            has_vanished=part in self._inventory.vanished,
        )

    def read_later_commits(self) -> dict[str, dict[TopicPartition, int]]:
        """Return the groups' offsets in the commit history, where that is newer than `groups`."""
        coverages = filter(None, (report.commit_history for report in self.reports))
        snapshot_ms = 0 if self.groups is None else self.groups.offsets.taken_ms
        return read_later_commits(self._inventory.bucket, coverages, snapshot_ms)

    def _find_expected_start(self, part: PartitionId) -> int | None:
        """Return the offset from which the archive should have the partition's records, or None if that is unknown.

        Only a head records that archiving began after offset 0, and a recovery point that no head was needed.
        """
        is_untouched = bool(self.summary.selections) and part not in self._points
        if part in self._inventory.heads or is_untouched:
            return 0
        return None if self.groups is None else _find_end_offset(self.groups, part)

    def _find_last_append_ms(self, part: PartitionId) -> int | None:
        last = self._inventory.catalog.last(part)
        return None if last is None else last.remote.view.age_anchor_ms

    def _find_promised_end(self, part: PartitionId) -> int:
        """Return the high watermark in the last groups snapshot before the recovery point.

        Record timestamps cannot show what is before a recovery point, because producers choose them.
        """
        if (point_ms := self._points.get(part)) is None or self.groups is None:
            return 0
        limit_ms = point_ms - (_FOLLOWER_LAG_MS if len(self.reports) == 1 else CLOCK_LIMIT_MS)
        file: KafkaGroupFile | None = self.groups
        if self.groups.offsets.taken_ms > limit_ms:
            count = bisect_right(range(len(self._group_files)), limit_ms, key=self._find_snapshot_ms)
            file = self._read_groups(count - 1) if count else None
        if file is None or file.offsets.taken_ms > limit_ms:
            return 0
        return _find_end_offset(file, part) or 0

    def _find_snapshot_ms(self, index: int) -> int:
        file = self._read_groups(index)
        return self._group_files[index].modified_ms if file is None else file.offsets.taken_ms

    def _read_groups_file(self, index: int) -> KafkaGroupFile | None:
        """Keep only the end offsets, because a file can have millions of group offsets."""
        store = self._inventory.bucket.store
        file = next(read_snapshots(store, [self._group_files[index]], parse_kafka_groups), None)
        return file and replace(file, offsets=replace(file.offsets, groups=()))

    def _read_histories(self, topic: str) -> Sequence[TopicHistory]:
        bucket = self._inventory.bucket
        try:
            return read_topic_ids(bucket.store, bucket.keys, topic)[0].histories
        except CorruptFile as error:
            self.problems.append(str(error))
            return ()

    def _summarize(self, histories: dict[str, Sequence[TopicHistory]]) -> ArchiveSummary:
        newest_ms = max((report.written_ms for report in self.reports), default=0)
        current = [report for report in self.reports if report.written_ms >= newest_ms - STALE_AFTER_MS]
        selections = [report.selection for report in current if report.selection is not None]
        names = {point.topic_id: point.topic for report in self.reports for point in report.recovery_points or ()}
        for topic in sorted(self.topics.values(), key=lambda topic: topic.created_ms):
            names.pop(topic.topic_id, None)
            names[topic.topic_id] = topic.original_name
        settings: dict[str, list[KafkaTopicSettings]] = defaultdict(list)
        for entry in self._settings.topics if self._settings else ():
            settings[entry.topic].append(entry)
        origin = self._find_origin(self.reports)
        return ArchiveSummary(
            origin=origin,
            selections=selections if len(selections) == len(current) else (),
            limited={topic_id for report in self.reports if report.selection for topic_id in report.selection.limited},
            names=names,
            settings=dict(settings),
            histories=histories,
            listed_ms=self._find_listed_ms(origin),
        )

    def _find_origin(self, reports: Sequence[NodeReport]) -> Origin:
        claim = self._inventory.newest_claim
        if claim is not None and claim.mirror:
            return Origin.MIRROR
        if claim is not None and claim.topics:
            return Origin.OTHER
        if reports or any(head.node is not None for head in self._inventory.heads.values()):
            return Origin.WATCH
        return Origin.OTHER if claim is None else Origin.IMPORT

    def _find_listed_ms(self, origin: Origin) -> int | None:
        if origin is Origin.IMPORT:
            return max((head.updated_ms for head in self._inventory.heads.values()), default=None)
        # Snapshots are written only after a change, but a running instance polls the cluster every minute.
        times_ms = [time_ms - STALE_AFTER_MS for time_ms in self._points.values()]
        if self._settings is not None:
            times_ms.append(self._settings.taken_ms - _POLL_MS)
        if self.groups is not None:
            times_ms.append(self.groups.offsets.taken_ms - _POLL_MS)
        return max(times_ms, default=None)
