"""Reads the selected records of a topic, one partition after another or merged by time. Blocking."""

from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial
from itertools import takewhile
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from tierd.base.offset_ranges import intersect
from tierd.base.text import counted
from tierd.query.records.batch_builder import BatchBuilder, BatchRules
from tierd.query.records.downloads import ReadAhead
from tierd.query.records.events import (
    UNREADABLE,
    Event,
    FieldDecoder,
    Formatter,
    MissingCause,
    MissingRecords,
    RecordBlock,
    explain,
)
from tierd.query.records.not_covered import (
    NotCovered,
    NotCoveredKind,
    describe_compacted_state,
    find_selected_end,
    may_lack_values,
)
from tierd.query.records.pieces import NewestRecords, PieceReader, report_gap
from tierd.query.records.plan import GapStep, PartitionLog, ReadPlan, SegmentRead, Step, may_match, plan_partition
from tierd.query.records.resume_epochs import ResumeEpoch, ResumeEpochs, StateBounds
from tierd.query.records.segment_reader import LOST_BEFORE_UPLOAD, SegmentReader
from tierd.query.records.selection import Selection
from tierd.query.records.time_order import PartitionEnd, Renderer, TimeMerge, TimeOrderedRead, continues
from tierd.query.records.transactions import (
    TransactionOutcomes,
    describe_partial_transactions,
    may_split_at_offset,
    may_split_transaction,
)
from tierd.reader.listing.reported_coverage import VANISHED
from tierd.remote.format.notices import UnverifiedRange
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.format.record_columns import RecordColumns

if TYPE_CHECKING:
    from tierd.query.records.where_filter import WhereFilter

_DELETED = "the data was deleted after an earlier run had stopped there; --include-deleted reads what still exists"
_AT_THE_END = (
    NotCoveredKind.ARCHIVE_END,
    NotCoveredKind.ARCHIVING_STOPPED,
    NotCoveredKind.OPEN_TRANSACTION,
)
_MAX_JOINED_OFFSETS = 10_000
"""Missing ranges that are further apart are not joined, so that a read reports an error soon after it occurs."""
_NOTABLE_BYTES = 256 * 1024 * 1024
_PLANS_IN_FLIGHT = 16


class RecordReader:
    """A planned read of one topic. The plan is fixed, so records that are archived later are not included."""

    def __init__(
        self,
        bucket: Bucket,
        logs: Sequence[PartitionLog],
        selection: Selection,
        resume_at: Mapping[int, int],
        topic_notices: Sequence[str] = (),
        topic_notes: Sequence[NotCovered] = (),
        unverified: Sequence[UnverifiedRange] = (),
        *,
        decoder: FieldDecoder | None = None,
        epochs: Mapping[int, ResumeEpoch] = MappingProxyType({}),
    ) -> None:
        """*resume_at* has, by partition, the `next_offset` of the last block that an earlier run has processed.

        That run has got *epochs* from `find_epochs`. The filters see the records through *decoder*.
        """
        self.bucket, self._resume_at = bucket, resume_at
        self.selection, self._topic_notices, self._topic_notes = selection, topic_notices, topic_notes
        self._unfinished = {log.partition for log in logs} if selection.limit == 0 else set()
        """The partitions whose end was not reached, because the limit or the caller has ended the read."""
        self.plans = [plan_partition(log, self._selection_of(log), resume_at.get(log.partition, 0)) for log in logs]
        self._epochs = ResumeEpochs(bucket, logs, selection.from_offset or 0, epochs)
        self._unverified = unverified
        self._limit_offsets = {number: resume_at.get(number, 0) for number in self._unfinished}
        """Where the limit has ended the partitions."""
        self._newest: NewestRecords | None = None
        self.done_bytes = 0
        self.open_segment: Callable[..., SegmentReader] = SegmentReader
        """Every segment is read through it, so `--thaw` replaces it to learn which ones are."""
        self.compacted_partitions: set[int] = set()
        """Those in which `events` has passed an offset whose record compaction has removed."""
        self.bounds: StateBounds | None = None
        """What a later run needs to resume a read of the latest records. It is complete after `prepare`."""
        self._where: WhereFilter | None = None
        if selection.where is not None and logs:
            from tierd.query.records import where_filter  # slow to import

            self._where = where_filter.WhereFilter(selection.where, logs[0].topic, decoder)

    @property
    def unevaluated(self) -> int:
        """The number of records so far that are left out because `where` could not be evaluated."""
        return 0 if self._where is None else self._where.unevaluated

    @property
    def has_doubts(self) -> bool:
        """Whether the records so far suggest a mistake in `where`."""
        return self._where is not None and self._where.has_doubts

    def find_epochs(self, positions: Mapping[int, int]) -> dict[int, ResumeEpoch]:
        """Return the leader epochs to store with *positions*. Thread-safe, without I/O."""
        ends = self.bounds.end_offsets if self.bounds else {}  # later records decide which ones are the latest
        return self._epochs.find_at({number: max(at, ends.get(number, 0)) for number, at in positions.items()})

    def stop_counting(self) -> None:
        """Neither count nor report further records that cannot be evaluated, because another read does."""
        if self._where is not None:
            self._where.stop_counting()

    def plan_scans(self) -> list[RecordReader]:
        """Return the reads that `prepare` performs. If there are any, they have every segment that this read needs."""
        return []

    def prepare(self, on_progress: Callable[[], None] = lambda: None) -> None:
        """Perform the scan that the selection needs before its first record is known. Most need none."""

    @cached_property
    def total_bytes(self) -> int:
        """The size of the segments to read."""
        with self.task_group() as group:
            return sum(group.imap(lambda plan: plan.size_bytes, self.plans, _PLANS_IN_FLIGHT))

    def keep_newest(self, count: int) -> None:
        """Search for the newest *count* records, and restrict the read to them. Call it before the read.

        Raises UsageError if they are too many, and RemoteUnavailable.
        """
        if not count:
            self.plans = [replace(plan, fixed_steps=()) for plan in self.plans]
            return
        with self.task_group() as group:
            self._newest = NewestRecords(self.bucket, group, self.plans, self.selection, count, self._open_segment)
            self.plans = self._newest.search()
        self.stop_counting()

    def events(
        self, *, skip_missing: bool = False, formatter: Formatter | None = None, rules: BatchRules | None = None
    ) -> Generator[Event]:
        """Yield the records and the missing ranges, in order. Close the generator to stop early.

        A missing range ends its partition unless it is accepted or *skip_missing* is set, so that a later run can
        resume there. With a limit it ends the read, because later partitions would use up the limit. The last block of
        a complete partition has the end of the plan as its `next_offset`. *formatter* prepares `RecordBlock.format`,
        and *rules* `RecordBlock.batches`. Raises RemoteUnavailable.
        """
        remaining = self.selection.limit
        if remaining == 0:
            return
        self._unfinished = {plan.log.partition for plan in self.plans}
        with self.task_group() as group:
            if remaining is None:
                self._load_first_steps(group)
            steps: deque[Iterator[Step]] = deque()  # each is dropped after its turn, with the segments that it holds
            reads: deque[Iterator[SegmentRead]] = deque()
            for plan in self.plans:
                own, ahead = plan.steps_with_lookahead()
                steps.append(own)
                reads.append(ahead)
            upcoming = (read for plan in self.plans for read in self._while_unfinished(plan, reads.popleft()))
            downloads = ReadAhead(self.bucket, group, upcoming, self.count_bytes)
            for plan in self.plans:
                transactions = TransactionOutcomes(self.bucket, group, plan.log)
                events = self.read_partition(
                    plan,
                    steps.popleft(),
                    transactions,
                    downloads,
                    skip_missing=skip_missing,
                    formatter=formatter,
                    rules=rules,
                )
                for event in filter(None, events):
                    if isinstance(event, RecordBlock) and remaining is not None:
                        if len(event.records) >= remaining:
                            last = _truncate(event, remaining, rules)
                            self._limit_offsets = {n: self._resume_at.get(n, 0) for n in self._unfinished}
                            self._limit_offsets[last.partition] = last.next_offset
                            yield last
                            return
                        remaining -= len(event.records)
                    yield event
                    if _is_blocking(event) and not skip_missing and remaining is not None:
                        self._unfinished.clear()
                        return

    def read_partition(
        self,
        plan: ReadPlan,
        steps: Iterator[Step | None],
        transactions: TransactionOutcomes,
        downloads: ReadAhead,
        *,
        skip_missing: bool,
        formatter: Formatter | None = None,
        rules: BatchRules | None = None,
    ) -> Iterator[Event | None]:
        """Yield the events of one plan, without the limit. A None in *steps* is passed on as a point to pause at."""
        self._unfinished.add(plan.log.partition)
        for event in _merge_missing(self._read_steps(plan, steps, transactions, downloads, formatter, rules)):
            yield event
            if _is_blocking(event) and not skip_missing:
                break
        self._unfinished.remove(plan.log.partition)

    def merge_by_time(self, render: Renderer) -> Generator[list[bytes] | MissingRecords]:
        """Yield the rendered records of all partitions by time, and each missing range where it may have had records.

        A list may be empty. Close the generator to stop early. Raises RemoteUnavailable.
        """
        remaining, partitions = self.selection.limit, [plan.log.partition for plan in self.plans]
        if remaining == 0:
            return
        self._unfinished = set(partitions)
        with self.task_group() as group:
            self._load_first_steps(group)
            pieces = PieceReader(self.bucket, group, self.plans, self.selection, open_segment=self._open_segment)
            merge = TimeMerge(partitions, render, self._select_unreported)
            for item in TimeOrderedRead(self.plans, pieces, merge, self._check_end, self._filter):
                if isinstance(item, PartitionEnd):
                    self._unfinished.remove(item.partition)
                    continue
                if isinstance(item, list) and remaining is not None:
                    if len(item) >= remaining:
                        yield item[:remaining]
                        return
                    remaining -= len(item)
                yield item

    def _select_unreported(self, missing: MissingRecords) -> Iterator[MissingRecords]:
        yield missing

    def gaps(self) -> Iterator[MissingRecords]:
        """Yield the missing ranges that are known without a download."""
        for plan in self.plans:
            log = plan.log
            for step in plan.steps:
                if isinstance(step, GapStep):
                    yield from report_gap(log, step.start, step.stop)
                    continue
                for span in intersect(log.losses.recorded, step.start, step.stop):
                    yield from log.report_missing(*span, MissingCause.GAP, LOST_BEFORE_UPLOAD)
            yield from _unknown_bounds(log, self.selection)

    def find_cutting_gaps(self, log: PartitionLog, offsets: Sequence[int]) -> dict[int, int | None]:
        """Return the start of the gap that hides the outcome of the transaction at each offset, if there is one.

        Only indexes are downloaded. Raises RemoteUnavailable.
        """
        found: dict[int, int | None] = {}
        with self.task_group() as group:
            transactions = TransactionOutcomes(self.bucket, group, log)
            for offset in offsets:
                for row in log.segments.rows(offset, offset + 1):
                    with suppress(*UNREADABLE):
                        found[offset] = transactions.in_segment(row.remote).find_gap(offset)
        return found

    def not_covered(self) -> list[NotCovered]:
        """Return what the result does not include by design. Call it after the read, which may have ended early."""
        found = [*self._topic_notes, *self._epochs.describe_replaced(self._resume_at)]
        for plan in self.plans:
            found += _describe_bounds(plan, self._requested_of(plan.log))
        if self._where is not None:
            found += self._where.not_covered()
        if compacted := sorted({*self._list_compacted(), *self._list_compacted_meanwhile()}):
            found.append(describe_compacted_state(self.plans[0].log.topic, compacted))
        found += self.describe_split_transactions()
        return [
            note for note in found if note.kind not in _AT_THE_END or not self._unfinished.issuperset(note.partitions)
        ]

    def describe_split_transactions(self) -> list[NotCovered]:
        """Return a note for each end of the selection that may be inside a transaction. It reads index objects."""
        to_offset, found = self.selection.to_offset, []
        if self.selection.until_ms is not None and (split := self._list_split(may_split_transaction)):
            found.append(describe_partial_transactions(self.plans[0].log.topic, split, is_at_offset=False))
        if to_offset is not None and (split := self._list_split(partial(may_split_at_offset, to_offset=to_offset))):
            found.append(describe_partial_transactions(self.plans[0].log.topic, split, is_at_offset=True))
        return found

    def _list_split(self, may_split: Callable[[Bucket, ReadPlan], bool]) -> Sequence[int]:
        finished = [plan for plan in self.plans if plan.log.partition not in self._unfinished]
        with self.task_group() as group:
            results = group.imap(partial(may_split, self.bucket), finished, _PLANS_IN_FLIGHT)
            return [plan.log.partition for plan, is_split in zip(finished, results, strict=True) if is_split]

    def _list_compacted(self) -> Sequence[int]:
        """Return the partitions in which a record after the selection may have replaced a selected one."""
        finished = (plan.log for plan in self.plans if plan.log.partition not in self._unfinished)
        return [log.partition for log in finished if self._may_lack_values(log)]

    def _list_compacted_meanwhile(self) -> Iterator[int]:
        """Yield the partitions in which a record that was archived during the read may have replaced a selected one."""
        for log in (plan.log for plan in self.plans if plan.log.compacted_below > plan.start):
            if log.segments.follower is not None and log.segments.follower.may_lack_values:
                yield log.partition

    def _may_lack_values(self, log: PartitionLog) -> bool:
        selection = self._selection_of(log)
        start = max(log.log_start, selection.from_offset or 0)
        if log.compacted_below <= start or (selection.to_offset is None and selection.until_ms is None):
            return False
        is_recent = partial(may_match, selection=Selection(since_ms=selection.since_ms))
        rows = log.segments.rows(start, log.log_end, is_recent)
        return may_lack_values(
            self.bucket,
            (row for row in rows if is_recent(row.remote)),
            log.losses,
            compacted_below=log.compacted_below,
            stop=selection.to_offset,
            until_ms=selection.until_ms,
            selected_to=find_selected_end(log, start, selection),
        )

    def unverified(self) -> list[UnverifiedRange]:
        """Return the unverified ranges that this read or the runs that it resumes have crossed. Call it afterwards."""
        plans = {(plan.log.topic, plan.log.partition): plan for plan in self.plans}
        ranges = ((item, plans.get((item.topic, item.partition))) for item in self._unverified)
        return [item for item, plan in ranges if plan is None or item.overlaps(*self._find_crossed(plan))]

    def _find_crossed(self, plan: ReadPlan) -> tuple[int, int | None]:
        start = plan.start if plan.fixed_steps is None else min((step.start for step in plan.steps), default=plan.stop)
        stop = self._limit_offsets.get(plan.log.partition, self._selection_of(plan.log).to_offset)
        return start if start > plan.start else 0, stop

    def notices(self) -> Iterator[str]:
        """Yield warnings about what the read may return or download needlessly."""
        yield from self._topic_notices
        if self.selection.until_ms is not None and self.selection.max_lateness_ms is None:
            segments = [size for plan in self.plans for size in _unbounded_sizes(plan, self.selection.until_ms)]
            if sum(segments) >= _NOTABLE_BYTES:
                yield (
                    f"reading {counted(len(segments), 'segment')} ({sum(segments) >> 20} MiB) after the end time, "
                    "because their smallest timestamps are not recorded; --max-lateness DURATION skips them"
                )

    def _requested_of(self, log: PartitionLog) -> Selection:
        """Return what the user has asked for of a partition, which decides about the notes."""
        return self._selection_of(log)

    def _load_first_steps(self, group: TaskGroup) -> None:
        """Make the first requests of all plans in parallel. The segment lists keep the results."""
        list(group.imap(lambda plan: next(plan.steps, None), self.plans, _PLANS_IN_FLIGHT))

    def _while_unfinished(self, plan: ReadPlan, reads: Iterator[SegmentRead]) -> Iterator[SegmentRead]:
        """Yield *reads* while their partition is unfinished.

        If the partition ends early, the rest of its plan is never loaded.
        """
        return takewhile(lambda _: plan.log.partition in self._unfinished, reads)

    def _open_segment(self, *arguments: Any) -> SegmentReader:
        return self.open_segment(*arguments, where=self._where and self._where.apply)

    def _filter(self, event: Event) -> Event:
        return event if self._newest is None else self._newest.filter(event)

    @contextmanager
    def task_group(self) -> Iterator[TaskGroup]:
        group = self.bucket.transfers.group(Priority.BULK)
        try:
            yield group
        finally:
            group.shutdown(wait=False, cancel_futures=True)

    def count_bytes(self, size_bytes: int) -> None:
        self.done_bytes += size_bytes

    def _read_steps(
        self,
        plan: ReadPlan,
        steps: Iterator[Step | None],
        transactions: TransactionOutcomes,
        downloads: ReadAhead,
        formatter: Formatter | None,
        rules: BatchRules | None,
    ) -> Iterator[Event | None]:
        log, selection = plan.log, self._selection_of(plan.log)
        if (resumed := self._resume_at.get(log.partition)) is not None:
            stop = log.log_start if selection.to_offset is None else min(log.log_start, selection.to_offset)
            if resumed == (selection.from_offset or 0):  # the earlier run may have preceded the first upload
                resumed = max(resumed, log.archived_from)
            if resumed < stop:
                yield MissingRecords(log.topic, log.partition, resumed, stop, MissingCause.DELETED, _DELETED)
        for step in steps:
            if step is None:
                yield None
            elif isinstance(step, GapStep):
                for missing in report_gap(log, step.start, step.stop):
                    yield RecordBlock(log.partition, RecordColumns(), missing.start)
                    yield missing
            elif (
                yield from self._read_segment(
                    self._open_segment(self.bucket, log, step, selection, transactions, formatter, rules),
                    step,
                    downloads,
                )
            ):
                break
        yield RecordBlock(log.partition, RecordColumns(), plan.stop)
        yield from self._check_end(plan, transactions)

    def _read_segment(
        self, reader: SegmentReader, read: SegmentRead, downloads: ReadAhead
    ) -> Generator[Event, None, bool]:
        """Return whether the partition ends here. Its buffers are freed on return, before the partition is paused."""
        done_bytes = self.done_bytes + (read.size_bytes if read.progress_bytes is None else read.progress_bytes)
        for event in reader.events(downloads):
            self.done_bytes = min(self.done_bytes, done_bytes)
            yield self._filter(event)
        self.done_bytes = done_bytes
        if reader.is_compacted:
            self.compacted_partitions.add(reader.partition)
        return reader.is_past_horizon

    def _selection_of(self, log: PartitionLog) -> Selection:
        """A cut at the known end of the log is no bound, so that an unknown end is still reported."""
        selection = self.selection
        stop = log.log_end if selection.to_offset is None else min(log.log_end, selection.to_offset)
        if log.cut is None or log.cut.stop >= stop:
            return selection
        return replace(selection, to_offset=max(log.cut.stop, selection.from_offset or 0))

    def _check_end(self, plan: ReadPlan, transactions: TransactionOutcomes) -> Iterator[Event]:
        yield from _check_unstable_end(plan, self._selection_of(plan.log), transactions)
        yield from _unknown_bounds(plan.log, self._selection_of(plan.log))


def _is_blocking(event: Event | None) -> bool:
    return isinstance(event, MissingRecords) and not event.is_accepted


def _truncate(block: RecordBlock, count: int, rules: BatchRules | None) -> RecordBlock:
    records = block.records.first(count)
    batches = () if rules is None else BatchBuilder(block.partition, rules).truncate(block.batches, count)
    return RecordBlock(block.partition, records, records.offsets[-1] + 1, batches=batches)


def _check_unstable_end(plan: ReadPlan, selection: Selection, transactions: TransactionOutcomes) -> Iterator[Event]:
    """Report the selected offsets after the last stable offset, unless a transaction is known to be open there."""
    log = plan.log
    stop = log.log_end if selection.to_offset is None else min(log.log_end, selection.to_offset)
    if plan.stop < stop:
        try:
            transactions.check_last_snapshot()
        except UNREADABLE as error:
            yield MissingRecords(log.topic, log.partition, plan.stop, stop, *explain(error))
            yield RecordBlock(log.partition, RecordColumns(), stop)


def _unknown_bounds(log: PartitionLog, selection: Selection) -> Iterator[MissingRecords]:
    """Report lost metadata if the selection may extend past the known start or end of the partition."""
    is_end_inside = selection.to_offset is not None and selection.to_offset <= log.log_end
    is_start_inside = (selection.from_offset or 0) >= log.log_start
    if log.has_vanished and not is_end_inside:
        yield MissingRecords(log.topic, log.partition, log.log_end, None, MissingCause.GAP, VANISHED)
    if log.unknown_end is not None and not is_end_inside:
        yield MissingRecords(log.topic, log.partition, log.log_end, None, log.unknown_end.cause, log.unknown_end.detail)
    if log.corrupt_head is not None and not (is_start_inside and is_end_inside):
        detail = f"{log.corrupt_head} is corrupt, so the partition's bounds and gaps are unknown; run `tierd verify`"
    elif log.corrupt_manifest is not None and not is_end_inside:
        detail = f"{log.corrupt_manifest} is corrupt, so the end of the partition is unknown; run `tierd verify`"
    else:
        return
    yield MissingRecords(log.topic, log.partition, log.log_end, None, MissingCause.CORRUPT, detail)


def _merge_missing(events: Iterator[Event | None]) -> Iterator[Event | None]:
    """Join consecutive missing ranges that have the same cause. The result has the detail of the first.

    The result does not depend on where empty blocks end.
    """
    pending: MissingRecords | None = None
    empty: RecordBlock | None = None
    for event in events:
        if pending is not None and event is not None:
            if isinstance(event, RecordBlock):
                if not event.records and _may_continue_at(pending, event.next_offset):
                    empty = event
                    continue
            elif continues(pending, event) and _may_continue_at(pending, event.start):
                pending, empty = replace(pending, stop=event.stop), None
                continue
            yield from filter(None, (pending, empty))
            pending = empty = None
        if isinstance(event, MissingRecords):
            pending = event
        else:
            yield event
    yield from filter(None, (pending, empty))


def _may_continue_at(missing: MissingRecords, offset: int) -> bool:
    distance = 0 if missing.cause is MissingCause.GAP else _MAX_JOINED_OFFSETS
    return missing.stop is not None and offset <= missing.stop + distance


def _describe_bounds(plan: ReadPlan, selection: Selection) -> Iterator[NotCovered]:
    log = plan.log

    def note(kind: NotCoveredKind, text: str, offset: int | None = None) -> NotCovered:
        message = f"{log.topic}-{log.partition}: {text}"
        return NotCovered(kind=kind, topic=log.topic, partitions=(log.partition,), offset=offset, message=message)

    if selection.from_offset is not None and selection.from_offset < log.log_start:
        yield note(
            NotCoveredKind.ARCHIVE_START, f"the archive starts at offset {log.log_start}, not {selection.from_offset}"
        )
    stop = log.log_end if selection.to_offset is None else min(log.log_end, selection.to_offset)
    if selection.read_committed and log.last_stable < stop:
        yield note(
            NotCoveredKind.OPEN_TRANSACTION,
            f"offsets {log.last_stable} to {log.log_end - 1} are left out, because the transaction at offset "
            f"{log.last_stable} has no end marker in the archive yet; --isolation read_uncommitted returns them",
            log.last_stable,
        )


def _unbounded_sizes(plan: ReadPlan, until_ms: int) -> Iterator[int]:
    """Yield the sizes of the segments after the end time that are read only because they might have late records."""
    is_past, bounds = False, plan.log.segments.time_bounds(plan.start, plan.stop)
    for segment, size_bytes in (
        plan.measure() if any(item.smallest_timestamp_ms in (None, -1) for item in bounds) else ()
    ):
        if is_past and segment.smallest_timestamp_ms is None:
            yield size_bytes
        is_past |= (segment.largest_timestamp_ms or 0) >= until_ms


# --- Brings up to date the missing ranges that an earlier run of an export or a replay has passed. Blocking.
# Such a range may have been accepted since, or filled by a watch mode node.
_FILLED = "the gap has been filled since; only a new target can include its records"


def reassess_skipped(
    reader: RecordReader, plans: Iterable[ReadPlan], skipped: Sequence[MissingRecords]
) -> Iterator[MissingRecords]:
    """Yield *skipped* with the current state of the partitions in *plans*. Raises RemoteUnavailable."""
    logs = {plan.log.partition: plan.log for plan in plans}
    unknown: dict[int, list[int]] = defaultdict(list)
    for item in skipped:
        if item.cause is MissingCause.TRANSACTION_UNKNOWN and item.partition in logs:
            unknown[item.partition].append(max(item.start, logs[item.partition].log_start))
    gaps = {number: reader.find_cutting_gaps(logs[number], offsets) for number, offsets in unknown.items()}
    for item in skipped:
        yield from _reassess(item, logs.get(item.partition), gaps.get(item.partition, {}))


def _reassess(
    skipped: MissingRecords, log: PartitionLog | None, cutting_gaps: Mapping[int, int | None]
) -> Iterator[MissingRecords]:
    if log is None or skipped.stop is None:
        yield skipped
        return
    start = max(skipped.start, log.log_start)
    gap_start = cutting_gaps.get(start) if skipped.cause is MissingCause.TRANSACTION_UNKNOWN else None
    if not skipped.is_accepted:
        yield from log.report_missing(skipped.start, skipped.stop, skipped.cause, skipped.detail, gap_start)
    elif skipped.stop <= log.log_start or log.corrupt_head is not None:
        yield skipped
    else:
        yield from log.report_missing(start, skipped.stop, skipped.cause, _FILLED, gap_start)
