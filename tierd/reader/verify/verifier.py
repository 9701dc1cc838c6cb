"""Verifies a bucket, checking partitions and segments in parallel. It obeys a budget and can resume.

Results are recorded in the order of partitions and offsets, so a single cursor describes the progress.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from fractions import Fraction
from functools import cached_property
from itertools import islice

from tierd.base.clock import Clock
from tierd.base.errors import (
    ArchiveNotFound,
    RemoteUnavailable,
    TopicNotArchived,
)
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import intersect
from tierd.base.text import counted, printable
from tierd.config.topic_names import find_unmatched, matches_any
from tierd.reader.catalog.remote_segment import TopicState
from tierd.reader.listing.folders import MAX_LISTED_SEGMENTS, PartitionKey
from tierd.reader.listing.reported_coverage import VANISHED, describe_unverified, has_expired, qualify_name
from tierd.reader.segments.log_stream import stoppable_group
from tierd.reader.verify.checkpoint import (
    AFTER_PARTITIONS,
    Budget,
    Cost,
    CountedStore,
    Cursor,
    LocalState,
    PartitionReport,
    VerifyCheckpoint,
)
from tierd.reader.verify.findings import (
    Finding,
    FindingKind,
    LossEvidence,
    Verdict,
    is_in_sample,
    range_verdicts,
    worst_verdict,
)
from tierd.reader.verify.listing import BucketListing, list_bucket, read_partition
from tierd.reader.verify.partition_check import PartitionCheck, SegmentToVerify, check_partition, confirmed_findings
from tierd.reader.verify.segment_check import check_count, check_segment, estimate_cost
from tierd.reader.verify.transaction_check import TransactionCheck
from tierd.reader.verify.wal_check import WalCheck, WalFindings, add_wal_ranges
from tierd.reader.wal.plan import read_log_starts
from tierd.reader.wal.view_scope import UNREADABLE_WAL
from tierd.remote.format.notices import UnverifiedRange
from tierd.remote.format.rewrites import is_rewritten
from tierd.remote.format.topic_files import TopicFile
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket, advise_on_empty_location
from tierd.remote.transfer.priority import Priority, use_priority
from tierd.remote.transfer.task_group import TaskGroup

_SAVE_INTERVAL_MS = 5_000
"""The interval at which the checkpoint is saved."""
_MAX_SEGMENTS_AHEAD = 5_000
"""Limits the memory for partitions that are listed ahead, and for results that wait to be recorded."""
_MAX_BYTES_AHEAD = 1024**3
"""Checks that were admitted still run after the time window has closed. This limits them, unless there are only two."""
_MAX_WARNING_CHARS = 1_000
_HEADLESS_SEGMENTS = 1_000
"""The assumed number of segments in a partition without a head."""
_LISTING_COST_PER_SEGMENT = Cost(10, 4_000)
"""About ten times the highest cost of listing a segment. Partitions are listed ahead only if the budget has this much
left, so that little of it is spent on partitions that the run does not reach."""
_WAL_PLAN_COST_PER_PARTITION = Cost(4, 20_000)


class EmptyBucket(ArchiveNotFound):
    """The URL has no archive id and no segment, so it is probably wrong."""


@dataclass(frozen=True, slots=True)
class VerifyReport:
    """The results of a run, including those of the runs that it resumed."""

    checkpoint: VerifyCheckpoint
    problems: tuple[str, ...]
    """The errors of the bucket-level metadata objects that failed to parse."""
    archive_id: str | None
    warnings: tuple[str, ...] = ()
    """Topic files and heads that are missing or out of date, metadata that was not checked, and `unverified`."""
    unverified: tuple[UnverifiedRange, ...] = ()
    unreadable_topics: frozenset[Uuid] = frozenset()
    """The topics whose file is among the `problems`."""

    @property
    def complete(self) -> bool:
        return self.checkpoint.cursor is None

    @property
    def verdict(self) -> Verdict:
        verdict = worst_verdict(report.verdict for report in self.checkpoint.reports)
        if self.problems:
            return Verdict.FAILURE
        return worst_verdict((verdict, Verdict.WARNING)) if self.warnings else verdict


@dataclass(frozen=True, slots=True)
class VerifyProgress:
    segments_done: int
    segments: int
    """The number in all partitions. Until all are listed, it is extrapolated from those that are."""
    bytes_done: int
    detail: str


@dataclass(slots=True)
class _PartitionProgress:
    """A partition whose segments before *offset* have been recorded."""

    key: PartitionKey
    offset: int = 0
    looked_into: int = 0
    findings: list[Finding] = field(default_factory=list)

    def add(self, findings: Iterable[Finding]) -> None:
        """Compaction has a finding in most segments of its topic. Those are joined, so the checkpoint stays small."""
        for new in findings:
            last = self.findings[-1] if self.findings and new.kind is FindingKind.COMPACTED else None
            if last and (last.kind, last.verdict, last.reason, last.stop) == (
                new.kind,
                new.verdict,
                new.reason,
                new.start,
            ):
                self.findings[-1] = replace(new, start=last.start)
            else:
                self.findings.append(new)

    def cursor(self) -> Cursor:
        return Cursor(
            topic=self.key.topic,
            topic_id=self.key.topic_id,
            partition=self.key.partition,
            offset=self.offset,
            looked_into=self.looked_into,
            findings=tuple(self.findings),
        )


@dataclass(frozen=True, slots=True)
class _SegmentStep:
    partition: _PartitionProgress
    segment: SegmentToVerify
    result: Future[list[Finding]] | list[Finding]
    """A future if the segment is in the sample."""
    cost: Cost = field(default_factory=Cost)


@dataclass(frozen=True, slots=True)
class _ReportStep:
    partition: _PartitionProgress
    check: PartitionCheck
    is_complete: bool


class Verifier:
    """Verifies a whole bucket. Blocking. Call `run` once."""

    def __init__(
        self,
        bucket: Bucket,
        clock: Clock,
        checkpoint: VerifyCheckpoint,
        *,
        budget: Budget,
        threads: int | None,
        save: Callable[[VerifyCheckpoint], None],
        report: Callable[[VerifyProgress], None],
        local: LocalState | None = None,
        topics: Sequence[str] = (),
    ) -> None:
        """*save* is called to save the checkpoint. The bucket is also compared with *local*.

        If *topics* has patterns, only the matching topics are checked, and `run` raises UsageError if one matches none.

        *threads* limits the segments that are checked at once, and the requests for each. None: the scheduler decides.
        """
        self._local = local or LocalState()
        self._topics = topics
        if topics:
            unwritten = [change for change in self._local.unwritten if matches_any(change.topic, topics)]
            self._local = replace(self._local, unwritten=unwritten)
        self._store = CountedStore(bucket.store)
        self._bucket = replace(bucket, store=self._store)
        self._clock = clock
        self._checkpoint = checkpoint
        self._budget = budget
        self._threads = threads
        self._save = save
        self._saved_ms = clock.monotonic_ms()
        self._report = report
        self._listing = BucketListing(archive=None, partitions=())
        self._compaction = RoutineCompaction(self._listing)
        self._unverified: dict[PartitionId, list[UnverifiedRange]] = defaultdict(list)
        self._missing_heads: dict[PartitionKey, str] = {}
        self._ended_topics: set[Uuid] = set()
        self._reports = {_key_of(report): report for report in checkpoint.reports}
        self._position = _resumed_partition(checkpoint.cursor)
        """The partition of the last recorded step."""
        self._steps: deque[_SegmentStep | _ReportStep] = deque()
        self._running = 0
        self._reserved = Cost()
        """The estimated cost of the `_running` checks among the steps."""
        self._admitted = 0
        self._wal = WalFindings(cursor=checkpoint.wal)
        self._done = self._listed = 0
        self._listed_share = Fraction(1)
        """The share of the partitions whose segments `_listed` counts."""

    def run(self) -> VerifyReport:
        """Verify the partitions until all are done or the budget runs out, and return the report.

        Raises EmptyBucket, RemoteUnavailable. The results so far are saved in the checkpoint even then.
        """
        self._save(self._checkpoint)  # fail early if the checkpoint cannot be written
        with use_priority(Priority.BACKGROUND):
            listing = self._local.with_committed_partitions(self._list_bucket())
            listing = self._listing = _select_topics(listing, self._topics) if self._topics else listing
            self._compaction = RoutineCompaction(listing)
            for item in listing.unverified:
                self._unverified[item.part].append(item)
            if listing.archive is None and not listing.partitions and not listing.problems:
                url = self._bucket.url
                raise EmptyBucket(f"{url} contains no tierd archive and no segments; {advise_on_empty_location(url)}")
            try:
                with stoppable_group(self._bucket, self._threads) as (self._bucket, group):
                    if self._verify_partitions(group):
                        self._ensure_sample(group)
                        self._verify_wal()
            finally:
                checkpoint = self._save_checkpoint()
        archive_id = None if listing.archive is None else str(listing.archive.archive_id)
        starts = {_key_of(report).part: report.log_start or 0 for report in checkpoint.reports}
        unverified = tuple(item for item in listing.unverified if not has_expired(item, starts.get(item.part, 0)))
        named = _qualify_ambiguous_names(unverified, listing.partitions)
        warnings = (
            *check_topic_files(self._bucket.keys, listing, self._local.unwritten, self._ended_topics),
            *self._missing_heads.values(),
            *self._wal.warnings,
            *filter(None, [listing.commit_history_warning]),
            *(f"{prefix} was not checked: {reason}" for prefix, reason in listing.unchecked.items()),
            *(printable(describe_unverified(item), _MAX_WARNING_CHARS) for item in named),
        )
        problems = (*listing.problems, *self._wal.problems)
        return VerifyReport(checkpoint, problems, archive_id, warnings, unverified, listing.unreadable_topics)

    @property
    def _total(self) -> int:
        return self._listed // self._listed_share

    def _list_bucket(self) -> BucketListing:
        return list_bucket(
            self._bucket,
            first_topic="" if self._position is None else self._position.key.topic,
            max_prelisted=min(MAX_LISTED_SEGMENTS, self._budget.requests or MAX_LISTED_SEGMENTS),
            max_running=self._threads,
        )

    def _verify_partitions(self, group: TaskGroup) -> bool:
        """Verify the partitions from the cursor on. Return False if the budget ran out."""
        resumed = self._position
        keys = [key for key in self._listing.partitions if resumed is None or key >= resumed.key]
        for number, (key, listed) in enumerate(self._list_ahead(group, keys), 1):
            if not self._fits(Cost(1)):
                self._position = _PartitionProgress(key)
                return False
            try:
                check = self._check_partition(key) if listed is None else listed.result()
            except RemoteUnavailable:
                self._record_all()
                raise
            progress = resumed if resumed is not None and resumed.key == key else _PartitionProgress(key)
            self._listed_share = Fraction(number, len(keys))
            if not self._start_partition(group, progress, check):
                self._record_all()
                return False
        self._record_all()
        return True

    def _verify_wal(self) -> None:
        """Complete the pass, unless the budget runs out."""
        if not self._listing.has_wal:
            self._position = None
            return
        self._position = _PartitionProgress(AFTER_PARTITIONS)
        if not self._fits(_WAL_PLAN_COST_PER_PARTITION.times(len(self._listing.partitions) + 1)):
            return
        self._wal = WalCheck(
            bucket=self._bucket,
            claims=self._listing.claims,
            checkpoint=self._checkpoint,
            wants=lambda topic, _: not self._topics or matches_any(topic, self._topics),
            existing=self._listing.partitions,
            allows=lambda cost: self._budget.allows(self._store.cost.plus(cost)),
            on_object=lambda: self._report(VerifyProgress(self._done, self._total, self._store.cost.bytes, "WAL")),
        ).run()
        for key, ranges in self._wal.ranges.items():
            report = self._reports.get(key) or _build_empty_report(key)
            self._reports[key] = replace(report, ranges=add_wal_ranges(report.ranges, ranges))
        if self._wal.cursor is None:
            self._position = None

    def _list_ahead(
        self, group: TaskGroup, keys: Sequence[PartitionKey]
    ) -> Iterator[tuple[PartitionKey, Future[PartitionCheck] | None]]:
        """Yield each of *keys*, with its check if that was started ahead."""
        ahead: deque[Future[PartitionCheck]] = deque()
        weights = [self._listing.estimated_segments.get(key, _HEADLESS_SEGMENTS) for key in keys]
        segments = 0
        for number, key in enumerate(keys):
            while (at := number + len(ahead)) < len(keys) and len(ahead) < 2 * group.width:
                more = segments + weights[at]
                cost = self._store.cost.plus(self._reserved).plus(_LISTING_COST_PER_SEGMENT.times(more))
                if more > _MAX_SEGMENTS_AHEAD or not self._budget.allows(cost):
                    break
                ahead.append(group.submit(self._check_partition, keys[at]))
                segments = more
            segments -= weights[number] if ahead else 0
            yield key, ahead.popleft() if ahead else None

    def _ensure_sample(self, group: TaskGroup) -> None:
        """Check one segment if the sample selected none. Successive passes choose different partitions or segments."""
        reports = self._reports
        if self._checkpoint.percent >= 100 or self._admitted or any(item.looked_into for item in reports.values()):
            return
        keys = sorted({key for key, report in reports.items() if report.segments} & set(self._listing.partitions))
        for number in range(len(keys)):
            turn, first = divmod(self._checkpoint.turn, len(keys))
            key = keys[(first + number) % len(keys)]
            self._start_partition(group, _PartitionProgress(key), self._check_partition(key), forced_turn=turn)
            self._record_all()
            if self._admitted:
                return

    def _start_partition(
        self,
        group: TaskGroup,
        progress: _PartitionProgress,
        check: PartitionCheck,
        forced_turn: int | None = None,
    ) -> bool:
        """Queue a partition's steps. Return False if the budget ran out. *forced_turn* replaces the sample."""
        key, listing = progress.key, self._listing
        if listing.archive is not None and check.authoritative and not check.has_head:
            head_key = self._bucket.keys.head(key.topic, key.topic_id, key.partition)
            self._missing_heads[key] = f"{key}: {head_key} is missing; a loss at either end of the log may go unnoticed"
        if check.head is not None and check.head.ended_at is not None:
            self._ended_topics.add(key.topic_id)
        evidence, transactions = self._prepare_checks(key, check)
        self._listed += check.authoritative.count_from(progress.offset)
        is_sampled = self._choose_sample(check, forced_turn)
        is_complete = True
        for segment in check.authoritative.read_from(progress.offset):
            if not is_sampled(segment):
                self._queue(group, _SegmentStep(progress, segment, check_count(segment, evidence)))
            elif is_complete := self._fits(cost := _estimate(segment, transactions)):
                self._admitted, self._running = self._admitted + 1, self._running + 1
                self._reserved = self._reserved.plus(cost)
                result = group.submit(self._check_segment, segment, evidence, transactions)
                self._queue(group, _SegmentStep(progress, segment, result, cost))
            else:
                break
        self._queue(group, _ReportStep(progress, check, is_complete))
        return is_complete

    def _prepare_checks(self, key: PartitionKey, check: PartitionCheck) -> tuple[LossEvidence, TransactionCheck | None]:
        file = self._listing.files.get(key.topic_id)
        evidence = LossEvidence.of(check.head, {} if file is None else file.config)
        return evidence, TransactionCheck.of(check, evidence) if self._checkpoint.deep else None

    def _check_partition(self, key: PartitionKey, *, again: bool = False) -> PartitionCheck:
        """Read and check the partition's metadata. Any thread may call this."""
        listing, committed = self._listing, self._local.committed.get(key)
        prelisted = None if again else listing.prelisted.get(key)
        logged_start = self._logged_starts.get(key.part, 0) if again else 0
        windows = read_partition(self._bucket, key, listing.claims, prelisted, self._threads, logged_start)
        check = check_partition(self._bucket.keys, windows, committed, listing.reported_ends.get(key.part))
        findings = [*check.findings, *self._local.check_log_start(key, check.head)]
        if key in listing.vanished and committed is None and check.head is None and not check.has_segments:
            findings.append(_report_vanished(self._listing.vanished[key]))
        findings += _mark_unverified(self._unverified.get(key.part, ()), check)
        return replace(check, findings=tuple(findings))

    @cached_property
    def _logged_starts(self) -> Mapping[PartitionId, int]:
        """The log start offsets in the write-ahead log, which are read at the first failure."""
        with suppress(*UNREADABLE_WAL):  # the check of the WAL reports it
            return read_log_starts(self._bucket, self._listing.claims) if self._listing.has_wal else {}
        return {}

    def _check_segment(
        self, segment: SegmentToVerify, evidence: LossEvidence, transactions: TransactionCheck | None
    ) -> list[Finding]:
        findings = self._check_objects(segment, evidence)
        return findings if transactions is None else findings + transactions.run(self._bucket, segment.row.remote)

    def _check_objects(self, segment: SegmentToVerify, evidence: LossEvidence) -> list[Finding]:
        return check_segment(
            self._bucket,
            segment,
            deep=self._checkpoint.deep,
            crc_expected=self._listing.archive is not None,  # only tierd records checksums
            evidence=evidence,
            max_ranges=self._threads,
        )

    def _choose_sample(self, check: PartitionCheck, forced_turn: int | None) -> Callable[[SegmentToVerify], bool]:
        """Return the test of whether a segment's objects are to be checked."""
        if forced_turn is None:
            percent, turn = self._checkpoint.percent, self._checkpoint.turn
            return lambda segment: is_in_sample(segment.name.segment_id, percent, turn) and _has_objects(segment)
        count = sum(map(_has_objects, check.authoritative))
        chosen = next(islice(filter(_has_objects, check.authoritative), forced_turn % max(1, count), None), None)
        return lambda segment: chosen is not None and segment.name == chosen.name

    def _fits(self, cost: Cost) -> bool:
        """Return whether the budget allows *cost*. The first segment always fits, so every run makes progress.

        A running check counts twice, as spent and as reserved, so all steps are recorded before the answer is no.
        """
        while self._admitted and not self._budget.allows(self._store.cost.plus(self._reserved).plus(cost)):
            if not self._steps:
                return False
            self._record_next()
        return True

    def _queue(self, group: TaskGroup, step: _SegmentStep | _ReportStep) -> None:
        """Add *step*, record the steps that are ready, and wait if too many are not."""
        self._steps.append(step)
        while self._steps and (_is_ready(self._steps[0]) or self._is_too_far_ahead(group)):
            self._record_next()

    def _is_too_far_ahead(self, group: TaskGroup) -> bool:
        max_running = 2 if self._reserved.bytes > _MAX_BYTES_AHEAD else 2 * group.width
        return self._running > max_running or len(self._steps) > _MAX_SEGMENTS_AHEAD

    def _record_all(self) -> None:
        while self._steps:
            self._record_next()

    def _record_next(self) -> None:
        step = self._steps.popleft()
        progress = self._position = step.partition
        if isinstance(step, _ReportStep):
            self._reports[progress.key] = self._build_report(step)
            return
        if isinstance(step.result, Future):
            findings = step.result.result()
            self._running, self._reserved = self._running - 1, self._reserved.plus(step.cost.times(-1))
            progress.looked_into += not any(finding.kind is FindingKind.NOT_CHECKED for finding in findings)
        else:
            findings = step.result
        progress.add(self._compaction.excuse(step.segment, findings))
        progress.offset = step.segment.next_base
        self._done += 1
        self._report(VerifyProgress(self._done, self._total, self._store.cost.bytes, str(progress.key)))
        if self._clock.monotonic_ms() - self._saved_ms >= _SAVE_INTERVAL_MS:
            self._save_checkpoint()

    def _build_report(self, step: _ReportStep) -> PartitionReport:
        """Build the partition's report. A second listing confirms failures, because a writer may have been active."""
        progress, check = step.partition, step.check
        key, structure, findings = progress.key, check.findings, progress.findings
        if any(item.verdict is Verdict.FAILURE for item in (*structure, *findings)):
            recheck = self._check_partition(key, again=True)
            structure = confirmed_findings(check, recheck)
            findings = [*_select_remaining(findings, recheck), *self._check_replacements(key, findings, recheck)]
            check = recheck
        checked_ranges = check.spans if step.is_complete else intersect(check.spans, 0, progress.offset)
        return PartitionReport(
            topic=key.topic,
            topic_id=key.topic_id,
            partition=key.partition,
            log_start=check.log_start,
            copied_to=check.copied_to,
            segments=len(check.authoritative),
            looked_into=progress.looked_into,
            ranges=tuple(range_verdicts(checked_ranges, [*structure, *findings], check.losses)),
        )

    def _check_replacements(
        self, key: PartitionKey, findings: Sequence[Finding], check: PartitionCheck
    ) -> Iterator[Finding]:
        """Check the rewritten segments of *check* that have replaced those with failures among the *findings*."""
        failures = [item for item in findings if item.verdict is Verdict.FAILURE]
        covering = ((item, check.authoritative.find_covering(item.start)) for item in failures)
        bases = {
            segment.base
            for item, segment in covering
            if segment is not None and is_rewritten(segment.segment_id) and segment.segment_id != item.segment_id
        }
        checks = self._prepare_checks(key, check) if bases else None
        for segment in (next(check.authoritative.read_from(base)) for base in sorted(bases)):
            if checks is not None and _has_objects(segment):
                yield from self._compaction.excuse(segment, self._check_segment(segment, *checks))

    def _save_checkpoint(self) -> VerifyCheckpoint:
        cost = Cost(self._checkpoint.requests, self._checkpoint.bytes).plus(self._store.cost)
        checkpoint = replace(
            self._checkpoint,
            requests=cost.requests,
            bytes=cost.bytes,
            reports=tuple(self._reports[key] for key in sorted(self._reports)),
            cursor=None if self._position is None else self._position.cursor(),
            wal=self._wal.cursor,
        )
        self._save(checkpoint)
        self._saved_ms = self._clock.monotonic_ms()
        return checkpoint


def _has_objects(segment: SegmentToVerify) -> bool:
    return not segment.empty and segment.missing_object_reason() is None


def _select_remaining(findings: Sequence[Finding], check: PartitionCheck) -> Iterator[Finding]:
    """Omit the *findings* of the segments that are no longer authoritative. A joined one only loses expired offsets."""
    ids = {item.segment_id for item in findings}
    remaining_ids = {
        item.name.segment_id for item in (check.authoritative if ids else ()) if item.name.segment_id in ids
    }
    for item in findings:
        if item.kind is FindingKind.COMPACTED:
            yield from (
                replace(item, start=start, stop=stop) for start, stop in intersect(check.spans, item.start, item.stop)
            )
        elif item.segment_id in remaining_ids:
            yield item


def _estimate(segment: SegmentToVerify, transactions: TransactionCheck | None) -> Cost:
    """Estimate the cost of verifying a segment. *transactions* is set for a deep check."""
    cost = estimate_cost(segment, deep=transactions is not None)
    return cost if transactions is None else cost.plus(transactions.estimate_cost(segment.row.remote))


def _build_empty_report(key: PartitionKey) -> PartitionReport:
    return PartitionReport(
        topic=key.topic,
        topic_id=key.topic_id,
        partition=key.partition,
        log_start=None,
        copied_to=None,
        segments=0,
        looked_into=0,
        ranges=(),
    )


def _report_vanished(end: int | None) -> Finding:
    if end is None:
        return Finding(Verdict.FAILURE, 0, 1, f"{VANISHED}; it is unknown which offsets they had, if any")
    return Finding(Verdict.FAILURE, 0, end, VANISHED)


def _qualify_ambiguous_names(
    ranges: Sequence[UnverifiedRange], partitions: Sequence[PartitionKey]
) -> Iterator[UnverifiedRange]:
    """Keep a plain topic name only if the archive has that topic, and no other of its name."""
    topic_ids: dict[str, set[Uuid]] = defaultdict(set)
    for key in partitions:
        topic_ids[key.topic].add(key.topic_id)
    for item in ranges:
        yield item if topic_ids[item.topic] == {item.part.topic_id} else qualify_name(item)


def _mark_unverified(ranges: Sequence[UnverifiedRange], check: PartitionCheck) -> Iterator[Finding]:
    """Yield a warning for the archived offsets of each range, so that they do not appear as OK."""
    for item in ranges:
        end = check.copied_to or 0
        start = max(item.start, check.log_start or 0)
        stop = end if item.stop is None else min(item.stop, end)
        if start < stop:
            reason = f"unverified ({printable(item.reason)})"
            yield Finding(Verdict.WARNING, start, stop, reason, kind=FindingKind.UNVERIFIED)


def _is_ready(step: _SegmentStep | _ReportStep) -> bool:
    return isinstance(step, _ReportStep) or not isinstance(step.result, Future) or step.result.done()


def _resumed_partition(cursor: Cursor | None) -> _PartitionProgress | None:
    if cursor is None:
        return None
    key = PartitionKey(cursor.topic, cursor.topic_id, cursor.partition)
    return _PartitionProgress(key, cursor.offset, cursor.looked_into, list(cursor.findings))


def _key_of(report: PartitionReport) -> PartitionKey:
    return PartitionKey(report.topic, report.topic_id, report.partition)


def _select_topics(listing: BucketListing, patterns: Sequence[str]) -> BucketListing:
    """Raise UsageError if a pattern matches no topic. An empty bucket is left for the verifier to refuse."""
    known = {key.topic for key in listing.partitions}
    known |= {file.topic for file in listing.files.values() if file.deleted_ms is None}
    if (known or listing.archive is not None) and (unknown := find_unmatched(patterns, known)):
        raise TopicNotArchived(f"the archive has no topic {unknown[0]!r}; `tierd ls` lists its topics")
    return replace(
        listing,
        partitions=tuple(key for key in listing.partitions if matches_any(key.topic, patterns)),
        unverified=tuple(item for item in listing.unverified if matches_any(item.topic, patterns)),
    )


# --- Finds topic files that are missing from the bucket or out of date. No I/O.
# Records stay readable without a topic file, but a restore then lacks settings and empty partitions, and brings back a
# topic that was deleted.
def check_topic_files(
    keys: Keys, listing: BucketListing, unwritten: Iterable[TopicState] = (), ended: Container[Uuid] = ()
) -> Iterator[str]:
    """One warning per topic. *unwritten*: the topic changes that a local catalog has not yet written to the bucket.

    *ended* are the topics whose heads show that Kafka has deleted them. A short-lived one never gets a file.
    """
    if listing.archive is None:
        return  # Aiven's plugin writes no topic files
    local = {topic.topic_id: topic for topic in unwritten}
    partitions = {(topic.topic, topic.topic_id): 0 for topic in local.values()}
    partitions |= {(key.topic, key.topic_id): key.partition + 1 for key in listing.partitions}
    for (name, topic_id), count in sorted(partitions.items()):
        if topic_id in ended and topic_id not in listing.files:
            continue
        if topic_id not in listing.unreadable_topics and (problem := _problem(topic_id, count, listing.files, local)):
            yield f"topic {name}: {keys.topic_file(name, topic_id)} {problem}"


def _problem(
    topic_id: Uuid, partitions: int, files: Mapping[Uuid, TopicFile], local: Mapping[Uuid, TopicState]
) -> str | None:
    file, topic = files.get(topic_id), local.get(topic_id)
    if file is not None and file.deleted_ms is not None:
        return None
    if topic is not None and topic.deleted_ms is not None:
        return "does not record that the topic was deleted; a restore would bring the topic back"
    if file is None:
        return "is missing; a restore would lack the topic's settings and its partitions without archived records"
    expected = max(partitions, 0 if topic is None else topic.partitions)
    if file.partitions < expected:
        return f"is out of date: it records {counted(file.partitions, 'partition')}, the topic has at least {expected}"
    if topic is not None and dict(topic.config) != dict(file.config):
        return "is out of date: it does not have the topic's current settings"
    return None


# --- Decides whether the offsets that a source compacted before a mirror fetched them deserve a warning. No I/O.
# They do only if one may have been a tombstone, because the archive would then keep a key that the source has deleted.
# A mirror records that case as an unverified range, but release 0.2.0 did not.
_MAY_LACK_TOMBSTONES = "an earlier release mirrored these offsets, and did not record whether it missed tombstones"


class RoutineCompaction:
    def __init__(self, listing: BucketListing) -> None:
        self._listing = listing
        self._mirror_runs = {claim.epoch: claim for claim in listing.claims if claim.mirror}

    def excuse(self, segment: SegmentToVerify, findings: Sequence[Finding]) -> Sequence[Finding]:
        """Return the *findings* of a segment, with the verdict OK for compaction that is known to be harmless."""
        if not self._mirror_runs or all(finding.kind is not FindingKind.COMPACTED for finding in findings):
            return findings
        # A mirror's batches have the epoch of the run that fetched them. An empty segment may have none.
        epochs = [item.epoch for item in segment.row.remote.epochs] or [claim.epoch for claim in self._listing.claims]
        if any(epoch not in self._mirror_runs for epoch in epochs):
            return findings
        is_recorded = all(self._mirror_runs[epoch].records_unverified for epoch in epochs)
        is_harmless = is_recorded or self._is_fetched_early(segment)
        return [_judge(item, is_harmless=is_harmless) for item in findings]

    def _is_fetched_early(self, segment: SegmentToVerify) -> bool:
        """Return whether the segment was complete within `delete.retention.ms` after the mirror first saw its topic.

        The cleaner keeps a tombstone for that long after it has removed the values that the mirror could have fetched.
        """
        file = self._listing.files.get(segment.name.topic_id)
        described = self._listing.kafka_topics.get(segment.name.topic_id)
        if file is None or described is None:
            return False
        retention_ms = described.find_lowest_delete_retention_ms(file.created_ms) or 0
        return 0 <= segment.row.remote.append_ms - file.created_ms < retention_ms


def _judge(finding: Finding, *, is_harmless: bool) -> Finding:
    if finding.kind is not FindingKind.COMPACTED:
        return finding
    if is_harmless:
        return replace(finding, verdict=Verdict.OK)
    return replace(finding, reason=f"{finding.reason}; {_MAY_LACK_TOMBSTONES}")
