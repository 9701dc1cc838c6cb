"""Runs a comparison: reads the archive, then the source, and then the records that the result depends on. Blocking."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, StartRefused, UsageError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.offset_ranges import intersect, merge_spans
from tierd.checks.source.archive_snapshot import ArchiveSnapshot
from tierd.checks.source.inputs import (
    ArchivedLog,
    CheckRequest,
    GroupResult,
    PartitionResult,
    ReadFailure,
    SourceFinding,
    SourceLog,
    SourceReport,
    SourceTopic,
    State,
    TopicResult,
)
from tierd.checks.source.offset_comparison import (
    PENDING,
    ComparedTopic,
    GroupComparison,
    Suspicion,
    TopicComparison,
    compare_access,
    explain_absence,
    find_archived_id,
    find_exclusion,
    list_common_ranges,
    require_equal,
)
from tierd.checks.source.record_check import ArchiveOnlyRecords, PartitionCheck, compare_ranges, plan_ranges
from tierd.checks.source.source_cluster import SourceCluster, SourceRange, SourceReader, SourceUnreadable
from tierd.config.topic_names import find_unmatched, is_pattern, matches_any
from tierd.kafka_client.admin import KafkaAdmin, describe_names
from tierd.query.records.plan import load_partition_log
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.inventory.archive_end import find_stop
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.verify.checkpoint import CountedStore
from tierd.reader.verify.findings import Verdict
from tierd.reader.wal.view_scope import open_wal_view
from tierd.recovery.restore.archived_metadata import read_archived_access
from tierd.remote.format.claims import read_archive
from tierd.remote.format.commit_history import find_covered_ms
from tierd.remote.format.heads import ALL_OFFSETS, read_head
from tierd.remote.format.node_reports import NodeReport, find_max_group_lag_ms, find_max_record_lag_ms, is_stale
from tierd.remote.format.rewrites import is_thinned
from tierd.remote.format.views import ArchivedTopic

_REPLACED = SourceFinding(State.UNKNOWN, Verdict.WARNING, "the source has deleted the topic during the comparison")


@dataclass(slots=True)
class _Partition:
    name: TopicPartition
    source: SourceLog | ReadFailure
    archive: ArchivedLog = field(default_factory=ArchivedLog)
    findings: list[SourceFinding] = field(default_factory=list)
    suspicions: list[Suspicion] = field(default_factory=list)
    check: PartitionCheck | None = None


@dataclass(slots=True)
class _Topic:
    source: SourceTopic
    archived_id: Uuid | None
    unarchived: SourceFinding = PENDING
    findings: list[SourceFinding] = field(default_factory=list)
    partitions: list[_Partition] = field(default_factory=list)


def compare_with_source(
    inventory: BucketInventory,
    admin: KafkaAdmin,
    clock: Clock,
    request: CheckRequest,
    report_progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> SourceReport:
    """Compare the archive with the cluster of *admin*. The *inventory* only supplies its bucket and empty catalog.

    Raises RemoteUnavailable, ClusterUnavailable, UsageError for a pattern without a match, and StartRefused if the
    bucket has no archive or that of another cluster.
    """
    started_ms = clock.now_ms()
    store = CountedStore(inventory.bucket.store)
    bucket = replace(inventory.bucket, store=store)
    cluster = SourceCluster(admin)
    cluster_id, _ = cluster.list_topics()  # a wrong address fails before the bucket is scanned
    identity = read_archive(store, bucket.keys)
    if identity is not None and identity.kafka_cluster not in (None, cluster_id):
        raise StartRefused(
            f"{bucket.url} is the archive of Kafka cluster {identity.kafka_cluster}, but the source is cluster "
            f"{cluster_id}; check --source and --remote"
        )
    names = request.topics if request.topics and not any(map(is_pattern, request.topics)) else None
    with open_wal_view(bucket, request.topics, on_progress=report_progress) as view:
        archive = ArchiveSnapshot(BucketInventory(view.bucket, inventory.catalog), names, reads_records=request.deep)
        check = _SourceCheck(archive, cluster, clock, request)
        failed = check.compare_offsets()
        groups, group_errors = cluster.read_groups()
        check.resolve_suspicions()
        ranges, is_complete = plan_ranges(
            list(check.prepare_record_checks()),
            request.sample_percent if request.deep else 100,
            started_ms // 1000,  # another sample in each run
            request.budget,
            store.cost,
        )
        compare_ranges(view.bucket, admin, clock, ranges, report_progress)
        comparison = GroupComparison(
            None if archive.groups is None else archive.groups.offsets,
            check.describe_topics(),
            None if archive.groups is None else archive.groups.inventory,
            has_all_topics=not request.topics,
            read_commits=archive.read_later_commits,
        )
        group_results = list(filter(None, map(comparison.compare, groups)))
    notes = list(check.list_notes())
    if view.report is not None:
        notes += [view.report.describe(), *view.report.warnings]
        archive.problems += view.report.failures
    access = []
    if not request.topics:
        stored = read_archived_access(inventory.bucket)
        archive.problems += filter(None, [stored.error])
        access = list(compare_access(cluster.requests.describe_access(), stored.file))
    archived_ids = {topic.archived_id for topic in check.topics}
    normal = NormalLag.of_reports(archive.reports, started_ms)
    topics = [
        require_equal(topic) if topic.topic in request.topics else normal.judge_topic(topic)
        for topic in (*failed, *check.collect_results())
    ]
    return SourceReport(
        archive_id=None if identity is None else identity.archive_id,
        cluster_id=cluster_id,
        started_ms=started_ms,
        topics=sorted(topics, key=lambda result: result.topic),
        groups=list(map(normal.judge_group, group_results)),
        access=access,
        problems=[*archive.problems, *(f"cannot list all groups: {error}" for error in group_errors)],
        notes=notes,
        unverified=[item for item in archive.unverified if item.part.topic_id in archived_ids],
        is_complete=is_complete,
        cost=store.cost,
        wal=view.report,
    )


@dataclass(slots=True)
class _SourceCheck:
    archive: ArchiveSnapshot
    cluster: SourceCluster
    clock: Clock
    request: CheckRequest
    topics: list[_Topic] = field(default_factory=list)

    def compare_offsets(self) -> list[TopicResult]:
        """Read and classify the topics. Return the results of those that the source does not describe."""
        _, names = self.cluster.list_topics()
        if patterns := self.request.topics:
            names = [name for name in names if matches_any(name, patterns)]
            if unmatched := find_unmatched(patterns, names):
                raise UsageError(f"the source has no topic that matches {unmatched[0]!r}, or its ACLs hide it")
        failed = []
        for name, source in self.cluster.read_topics(names).items():
            if isinstance(source, ReadFailure):
                finding = SourceFinding(State.UNKNOWN, Verdict.FAILURE, f"cannot describe the topic: {source.reason}")
                failed.append(
                    TopicResult(topic=name, topic_id=None, archived_as=None, partitions=(), findings=[finding])
                )
            else:
                self.topics.append(_Topic(source, find_archived_id(source, self.archive.summary)))
        self._explain_unarchived()
        for topic in self.topics:
            self._compare_topic(topic)
        self._date_backlogs()
        return failed

    def _explain_unarchived(self) -> None:
        summary, absent = self.archive.summary, []
        for topic in self.topics:
            if (exclusion := find_exclusion(topic.source, summary)) is not None:
                topic.unarchived = exclusion
            elif topic.archived_id is None:
                absent.append(topic)
        first_ms = self.cluster.read_first_timestamps([name for item in absent for name in _list_filled(item.source)])
        for topic in absent:
            times_ms = [first_ms[name] for name in _list_filled(topic.source) if name in first_ms]
            topic.unarchived = explain_absence(topic.source, summary, min(times_ms, default=None))

    def _compare_topic(self, topic: _Topic) -> None:
        archived = self._find_archived(topic)
        is_selected = topic.unarchived.state is not State.NOT_SELECTED
        if archived and is_selected and (stopped := find_stop(self.archive.contents.inventory, archived)):
            topic.findings.append(
                SourceFinding(State.UNKNOWN, Verdict.WARNING, f"archiving has stopped: {stopped.reason}")
            )
        comparison = TopicComparison(
            topic=topic.source,
            archive=self.archive.summary,
            is_limited=topic.archived_id in self.archive.summary.limited,
            unarchived=topic.unarchived,
        )
        topic_id = topic.source.topic_id if topic.archived_id is None else topic.archived_id
        for number, source in enumerate(topic.source.logs):
            partition = _Partition(TopicPartition(topic.source.name, number), source)
            topic.partitions.append(partition)
            if topic.archived_id is None and not is_selected:
                partition.findings.append(topic.unarchived)
                continue
            if isinstance(source, ReadFailure):
                detail = f"the source did not report its offsets: {source.reason}"
                partition.findings.append(SourceFinding(State.UNKNOWN, Verdict.FAILURE, detail))
                continue
            if topic_id is not None:
                partition.archive = self.archive.describe_log(topic_id, number, source.stop)
            for item in comparison.compare(source, partition.archive):
                if isinstance(item, Suspicion):
                    partition.suspicions.append(item)
                else:
                    partition.findings.append(item)
            if topic.archived_id is None and not partition.findings:
                partition.findings.append(topic.unarchived)

    def _date_backlogs(self) -> None:
        """Date the backlog of a partition without a recovery point or an upload by its first record."""
        undated = {
            partition.name: partition
            for topic in self.topics
            for partition in topic.partitions
            if any(finding.behind_by and finding.since_ms is None for finding in partition.findings)
        }
        for name, first_ms in self.cluster.read_first_timestamps(undated).items():
            findings = undated[name].findings
            findings[:] = [replace(item, since_ms=first_ms) if item.behind_by else item for item in findings]

    def resolve_suspicions(self) -> None:
        """Read the first record of each range that seems to be missing."""
        suspected = [
            (topic.source, partition, suspicion, partition.source.stable)
            for topic in self.topics
            for partition in topic.partitions
            for suspicion in partition.suspicions
            if isinstance(partition.source, SourceLog)
        ]
        ranges = [SourceRange(part.name, item.start, min(item.stop, stable)) for _, part, item, stable in suspected]
        with closing(SourceReader(self.cluster.admin, self.clock, ranges, first_only=True)) as reader:
            for (source, partition, suspicion, stable), cursor in zip(suspected, reader, strict=True):
                first_offset: int | ReadFailure | None = None
                try:
                    chunk = next(reader.read(cursor), None) if suspicion.start < stable else None
                except SourceUnreadable as error:
                    first_offset = error.failure
                else:
                    if chunk is not None:
                        first_offset = chunk[0].offset()
                    elif stable < suspicion.stop:
                        first_offset = ReadFailure(f"a transaction is open at offset {stable}")
                    elif cursor.expired_to:
                        first_offset = ReadFailure("it has deleted the records during the comparison")
                partition.findings += filter(None, [suspicion.resolve(source, first_offset)])

    def prepare_record_checks(self) -> Iterator[PartitionCheck]:
        """Yield the comparison of records for each partition that needs one.

        Without `deep`, only the segments that have fewer records than offsets for no known reason are compared.
        """
        for topic in self.topics:
            archived = self._find_archived(topic)
            if archived is None or (topic.source.may_be_compacted and not self.request.deep):
                continue
            for partition in topic.partitions[: len(archived.partitions)]:
                if isinstance(partition.source, SourceLog):
                    partition.check = self._prepare_check(topic.source, archived, partition, partition.source)
                    yield from filter(None, [partition.check])

    def _prepare_check(
        self, topic: SourceTopic, archived: ArchivedTopic, partition: _Partition, source: SourceLog
    ) -> PartitionCheck | None:
        contents, number = self.archive.contents, partition.name.partition
        found = contents.partition(archived, number)
        compacted_below = ALL_OFFSETS if topic.may_be_compacted else found.evidence.compacted_below or 0
        table, deep = self.archive.tables[PartitionId(archived.topic_id, number)], self.request.deep

        def read_segments() -> Iterator[RemoteSegment]:
            for _, row in table.select(lambda block: deep or not block.has_all_records):
                if row.remote.size_bytes and (deep or (row.lacks_records and row.remote.next_base > compacted_below)):
                    yield row.remote

        if not any(read_segments()):
            return None
        log = load_partition_log(contents, archived, number)
        has_all_markers = source.stop <= log.log_end
        if has_all_markers and max(log.last_stable, source.start) < source.stable:
            detail = f"the transaction at offset {log.last_stable} has ended in the source, but not in the archive"
            partition.findings.append(
                SourceFinding(State.MISSING, Verdict.FAILURE, detail, log.last_stable, source.stable)
            )
        has_gaps = any(stop > source.start for _, stop in log.losses.recorded) or bool(partition.archive.lost)
        reads_all = self.request.deep and self.request.sample_percent == 100 and not has_gaps
        is_whole = reads_all and source.stable == source.stop == log.last_stable
        return PartitionCheck(
            name=partition.name,
            log=log,
            read_segments=read_segments,
            spans=intersect(list_common_ranges(source, partition.archive), 0, log.last_stable),
            archive_only=ArchiveOnlyRecords(compacted_below),
            whole_to=source.stop if is_whole else None,
            read_released_to=partial(self._read_released_to, archived, number),
            thinned=merge_spans(
                (row.remote.base, row.remote.next_base)
                for _, row in table.select(lambda block: not block.has_all_records)
                if is_thinned(row.remote.segment_id) or row.remote.base < found.evidence.erased_keys_to
            ),
        )

    def _read_released_to(self, topic: ArchivedTopic, number: int) -> int:
        bucket = self.archive.contents.inventory.bucket
        try:
            stored = read_head(bucket.store, bucket.keys, topic.original_name, topic.topic_id, number)
        except CorruptFile:
            return 0
        return 0 if stored is None else stored.head.released_to

    def list_notes(self) -> Iterator[str]:
        yield "ACLs can hide topics and groups: Kafka lists only those that this user may describe"
        if names := [
            item.source.name for item in self.topics if item.archived_id and item.source.cleanup_policy is None
        ]:
            yield (
                f"cannot read the cleanup policy of {describe_names('topic', names)}, so compaction is assumed to "
                "explain records that only the archive has; grant DescribeConfigs"
            )

    def describe_topics(self) -> Mapping[str, ComparedTopic]:
        return {
            topic.source.name: ComparedTopic(
                frozenset({topic.archived_id, topic.source.topic_id, None}), topic.unarchived
            )
            for topic in self.topics
        }

    def collect_results(self) -> list[TopicResult]:
        """A failure of a topic that was deleted meanwhile is dropped: its name may have passed to another topic."""
        results = [self._to_result(topic) for topic in self.topics]
        failed = {result.topic: result.topic_id for result in results if result.verdict is Verdict.FAILURE}
        replaced = self.cluster.find_replaced(failed)
        return [
            replace(item, findings=[_REPLACED], partitions=()) if item.topic in replaced else item for item in results
        ]

    def _to_result(self, topic: _Topic) -> TopicResult:
        archived, partitions = self._find_archived(topic), []
        for partition in topic.partitions:
            source, check = partition.source, partition.check
            findings = [*partition.findings, *(check.findings if check else ())]
            result = PartitionResult(
                partition=partition.name.partition,
                source=(source.start, source.stop) if isinstance(source, SourceLog) else None,
                archive=None if archived is None else (partition.archive.start, partition.archive.stop),
                findings=sorted(findings, key=lambda finding: finding.start or 0),
                compared_records=check.equal_records if check else 0,
            )
            partitions.append(result)
        return TopicResult(
            topic=topic.source.name,
            topic_id=topic.source.topic_id,
            archived_as=None if archived is None else archived.name,
            findings=topic.findings,
            partitions=partitions,
        )

    def _find_archived(self, topic: _Topic) -> ArchivedTopic | None:
        return None if topic.archived_id is None else self.archive.topics.get(topic.archived_id)


def _list_filled(topic: SourceTopic) -> list[TopicPartition]:
    """Return the partitions that have offsets."""
    logs = enumerate(topic.logs)
    return [TopicPartition(topic.name, n) for n, log in logs if isinstance(log, SourceLog) and log.start < log.stop]


# --- Decides whether what is behind is within the intervals of the archive's settings, and so no warning. No I/O.
@dataclass(frozen=True, slots=True)
class NormalLag:
    """The lag that the archive's settings allow, and that is therefore no warning.

    Without a current node report, no lag is normal, because nothing shows that the archive will catch up.
    """

    now_ms: int
    max_record_lag_ms: int | None
    max_group_lag_ms: int | None
    commits_covered_ms: int | None
    """Snapshots are written only after a change, so an old one may still have been current at this time."""

    @classmethod
    def of_reports(cls, reports: Sequence[NodeReport], now_ms: int) -> NormalLag:
        intervals = [report.intervals for report in reports if not is_stale(report, now_ms)]
        covered_ms = find_covered_ms(report.commit_history for report in reports)
        return cls(now_ms, find_max_record_lag_ms(intervals), find_max_group_lag_ms(intervals), covered_ms)

    def judge_topic(self, topic: TopicResult) -> TopicResult:
        def judge(finding: SourceFinding) -> SourceFinding:
            return self._judge(finding, finding.since_ms, self.max_record_lag_ms)

        partitions = [replace(item, findings=list(map(judge, item.findings))) for item in topic.partitions]
        return replace(topic, partitions=partitions)

    def judge_group(self, group: GroupResult) -> GroupResult:
        def judge(finding: SourceFinding) -> SourceFinding:
            complete_ms = max(filter(None, [finding.since_ms, self.commits_covered_ms]), default=None)
            return self._judge(finding, complete_ms, self.max_group_lag_ms)

        return replace(group, findings=list(map(judge, group.findings)))

    def _judge(self, finding: SourceFinding, complete_ms: int | None, limit_ms: int | None) -> SourceFinding:
        if finding.state is not State.BEHIND or finding.is_at_risk or complete_ms is None or limit_ms is None:
            return finding
        return replace(finding, verdict=Verdict.OK) if self.now_ms - complete_ms <= limit_ms else finding
