"""Verifies a bucket one partition at a time, checking segments in parallel. It obeys a budget and can resume."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence, Set
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace

from tierd.base.clock import Clock
from tierd.base.errors import StartRefused
from tierd.base.ids import Uuid
from tierd.remote.store_factory import Bucket
from tierd.remote.wrappers.rate_limits import RequestPriority, set_thread_priority
from tierd.tiering.verify.checkpoint import Cursor, PartitionReport, VerifyCheckpoint
from tierd.tiering.verify.findings import NOT_CHECKED, Finding, Verdict, is_in_sample, range_verdicts, worst_verdict
from tierd.tiering.verify.listing import BucketListing, PartitionKey, list_bucket, list_partition
from tierd.tiering.verify.local_state import LocalState
from tierd.tiering.verify.missing_offsets import LossEvidence
from tierd.tiering.verify.partition_check import PartitionCheck, SegmentToVerify, check_partition, confirmed_findings
from tierd.tiering.verify.request_budget import Budget, Cost, CountedStore
from tierd.tiering.verify.segment_check import check_count, check_segment, estimate_cost
from tierd.tiering.verify.topic_file_check import check_topic_files

_SAVE_INTERVAL_MS = 5_000
"""The interval at which the checkpoint is saved while a partition is verified."""


class EmptyBucket(StartRefused):
    """The URL has no archive id and no segment, so it is probably wrong."""


@dataclass(frozen=True, slots=True)
class VerifyReport:
    """The results of a run, including those of the runs that it resumed."""

    checkpoint: VerifyCheckpoint
    problems: tuple[str, ...]
    """The errors of the bucket-level metadata objects that failed to parse."""
    archive_id: str | None
    warnings: tuple[str, ...] = ()
    """Topic files and heads that are missing or out of date."""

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
    """The number of segments in the partitions listed so far."""
    bytes_done: int
    detail: str


class Verifier:
    """Verifies a whole bucket. Blocking. Call `run` once."""

    def __init__(
        self,
        bucket: Bucket,
        clock: Clock,
        checkpoint: VerifyCheckpoint,
        *,
        budget: Budget,
        threads: int,
        save: Callable[[VerifyCheckpoint], None],
        report: Callable[[VerifyProgress], None],
        local: LocalState | None = None,
    ) -> None:
        """*save* is called to save the checkpoint. The bucket is also compared with *local*."""
        self._local = local or LocalState()
        self._missing_heads: dict[PartitionKey, str] = {}
        self._store = CountedStore(bucket.store)
        self._bucket = replace(bucket, store=self._store)
        self._clock = clock
        self._checkpoint = checkpoint
        self._spent = Cost(checkpoint.requests, checkpoint.bytes)
        self._budget = budget
        self._threads = threads
        self._save = save
        self._saved_ms = clock.monotonic_ms()
        self._report = report
        self._planned = Cost()
        self._admitted = 0
        self._done = self._total = 0

    def run(self) -> VerifyReport:
        """Verify the partitions until all are done or the budget runs out, and return the report.

        Raises EmptyBucket, RemoteUnavailable. The results so far are saved in the checkpoint even then.
        """
        self._save(self._checkpoint)  # fail early if the checkpoint cannot be written
        listing = self._local.with_committed_partitions(list_bucket(self._bucket))
        if listing.archive is None and not listing.partitions and not listing.problems:
            raise EmptyBucket(f"{self._bucket.url} contains no tierd archive and no segments; check the URL")
        try:
            with ThreadPoolExecutor(self._threads, "verify", set_thread_priority, (RequestPriority.LATER,)) as pool:
                self._verify_partitions(listing, pool)
        finally:
            self._save_checkpoint()
        archive_id = None if listing.archive is None else str(listing.archive.archive_id)
        warnings = (
            *check_topic_files(self._bucket.keys, listing, self._local.unwritten),
            *self._missing_heads.values(),
        )
        return VerifyReport(self._checkpoint, listing.problems, archive_id, warnings)

    def _verify_partitions(self, listing: BucketListing, pool: ThreadPoolExecutor) -> None:
        cursor = self._checkpoint.cursor
        at = None if cursor is None else PartitionKey(cursor.topic, cursor.topic_id, cursor.partition)
        for key in listing.partitions:
            if at is not None and key < at:
                continue
            if self._admitted and not self._budget.allows(self._store.cost.plus(Cost(1))):
                self._set_cursor(key, 0)
                return
            if not self._verify_partition(listing, key, pool, cursor if key == at else None):
                return
        self._ensure_sample(listing, pool)
        self._checkpoint = replace(self._checkpoint, cursor=None)

    def _ensure_sample(self, listing: BucketListing, pool: ThreadPoolExecutor) -> None:
        """Check one segment if the sample selected none. Successive passes choose different partitions or segments."""
        reports = self._checkpoint.reports
        if self._checkpoint.percent >= 100 or self._admitted or any(report.looked_into for report in reports):
            return
        keys = sorted({_key_of(report) for report in reports if report.segments} & set(listing.partitions))
        for number in range(len(keys)):
            turn, first = divmod(self._checkpoint.turn, len(keys))
            self._verify_partition(listing, keys[(first + number) % len(keys)], pool, None, forced_turn=turn)
            if self._admitted:
                return

    def _set_cursor(
        self, key: PartitionKey, offset: int, findings: Sequence[Finding] = (), looked_into: int = 0
    ) -> None:
        cursor = Cursor(
            topic=key.topic,
            topic_id=key.topic_id,
            partition=key.partition,
            offset=offset,
            looked_into=looked_into,
            findings=tuple(findings),
        )
        self._checkpoint = replace(self._checkpoint, cursor=cursor)

    def _verify_partition(
        self,
        listing: BucketListing,
        key: PartitionKey,
        pool: ThreadPoolExecutor,
        cursor: Cursor | None,
        forced_turn: int | None = None,
    ) -> bool:
        """Verify a partition; return False if the budget ran out. *forced_turn* selects one segment, not a sample."""
        partition = list_partition(self._bucket, key, listing.claims)
        check = check_partition(partition, self._local.committed.get(key))
        has_head = partition.head is not None or partition.head_problem is not None
        if listing.archive is not None and check.authoritative and not has_head:
            head_key = self._bucket.keys.head(key.topic, key.topic_id, key.partition)
            self._missing_heads[key] = f"{key}: {head_key} is missing; a loss at either end of the log may go unnoticed"
        file = listing.files.get(key.topic_id)
        evidence = LossEvidence.of(partition.head, {} if file is None else file.config)
        self._planned = self._store.cost
        offset = cursor.offset if cursor else 0
        findings = list(cursor.findings) if cursor else []
        looked_into = cursor.looked_into if cursor else 0
        todo = [item for item in check.authoritative if item.base >= offset]
        self._total += len(todo)
        self._set_cursor(key, offset, findings, looked_into)
        sample = self._sample(todo, forced_turn)
        crc_expected = listing.archive is not None  # only tierd records checksums
        is_complete = True
        for segment, result in self._check_segments(pool, todo, sample, evidence, crc_expected):
            if result is None:
                is_complete = False
                break
            findings += result
            was_skipped = any(finding.reason.startswith(NOT_CHECKED) for finding in result)
            looked_into += segment.name.segment_id in sample and not was_skipped
            offset = segment.next_base
            self._set_cursor(key, offset, findings, looked_into)
            self._record_progress(key)
        report = self._build_report(listing, key, check, findings, looked_into, None if is_complete else offset)
        others = tuple(item for item in self._checkpoint.reports if _key_of(item) != key)
        reports = (*others, report)
        if forced_turn is not None:
            reports = tuple(sorted(reports, key=_key_of))
        self._checkpoint = replace(self._checkpoint, reports=reports)
        return is_complete

    def _build_report(
        self,
        listing: BucketListing,
        key: PartitionKey,
        check: PartitionCheck,
        findings: Sequence[Finding],
        looked_into: int,
        below: int | None,
    ) -> PartitionReport:
        """Build the partition's report. A second listing confirms failures, because a writer may have been active."""
        structure = check.findings
        if any(item.verdict is Verdict.FAILURE for item in (*structure, *findings)):
            recheck = check_partition(list_partition(self._bucket, key, listing.claims), self._local.committed.get(key))
            structure = confirmed_findings(check, recheck)
            remaining_ids = {item.name.segment_id for item in recheck.authoritative}
            findings = [item for item in findings if item.segment_id in remaining_ids]
            check = recheck
        start = check.log_start or 0
        checked = [segment for segment in check.authoritative if below is None or segment.next_base <= below]
        checked_ranges = [(max(segment.base, start), segment.next_base) for segment in checked]
        return PartitionReport(
            topic=key.topic,
            topic_id=key.topic_id,
            partition=key.partition,
            log_start=check.log_start,
            copied_to=check.copied_to,
            segments=len(check.authoritative),
            looked_into=looked_into,
            ranges=tuple(range_verdicts(checked_ranges, [*structure, *findings], check.gaps)),
        )

    def _check_segments(
        self,
        pool: ThreadPoolExecutor,
        todo: Sequence[SegmentToVerify],
        sample: Set[Uuid],
        evidence: LossEvidence,
        crc_expected: bool,
    ) -> Iterator[tuple[SegmentToVerify, list[Finding] | None]]:
        """Yield results in order, checking a few segments ahead. The first segment over the budget yields None."""
        deep = self._checkpoint.deep
        ahead: deque[tuple[SegmentToVerify, Future[list[Finding]] | None]] = deque()

        def take() -> tuple[SegmentToVerify, list[Finding]]:
            segment, work = ahead.popleft()
            return segment, check_count(segment, evidence) if work is None else work.result()

        try:
            for segment in todo:
                if segment.name.segment_id not in sample:
                    ahead.append((segment, None))
                elif self._admit(estimate_cost(segment, deep=deep)):
                    work = pool.submit(
                        check_segment, self._bucket, segment, deep=deep, crc_expected=crc_expected, evidence=evidence
                    )
                    ahead.append((segment, work))
                else:
                    while ahead:
                        yield take()
                    yield segment, None
                    return
                if len(ahead) > 2 * self._threads:
                    yield take()
            while ahead:
                yield take()
        finally:
            for _, future in ahead:
                if future is not None:
                    future.cancel()

    def _sample(self, segments: Sequence[SegmentToVerify], forced_turn: int | None) -> Set[Uuid]:
        """The ids of the segments whose objects are to be checked."""
        complete = (segment for segment in segments if not segment.empty and segment.missing_object_reason() is None)
        ids = [segment.name.segment_id for segment in complete]
        if forced_turn is not None:
            return {ids[forced_turn % len(ids)]} if ids else set()
        percent, turn = self._checkpoint.percent, self._checkpoint.turn
        return {segment_id for segment_id in ids if is_in_sample(segment_id, percent, turn)}

    def _admit(self, cost: Cost) -> bool:
        """Reserve *cost* if the budget allows. The first segment is always admitted, so every run makes progress."""
        planned = self._planned.plus(cost)
        if self._admitted and not self._budget.allows(planned):
            return False
        self._planned = planned
        self._admitted += 1
        return True

    def _record_progress(self, key: PartitionKey) -> None:
        self._done += 1
        self._report(VerifyProgress(self._done, self._total, self._store.cost.bytes, str(key)))
        if self._clock.monotonic_ms() - self._saved_ms >= _SAVE_INTERVAL_MS:
            self._save_checkpoint()

    def _save_checkpoint(self) -> None:
        cost = self._spent.plus(self._store.cost)
        self._checkpoint = replace(self._checkpoint, requests=cost.requests, bytes=cost.bytes)
        self._save(self._checkpoint)
        self._saved_ms = self._clock.monotonic_ms()


def _key_of(report: PartitionReport) -> PartitionKey:
    return PartitionKey(report.topic, report.topic_id, report.partition)
