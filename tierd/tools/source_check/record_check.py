"""Chooses the offsets whose records are compared, and reads them from both sides. Blocking."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import groupby, islice

from confluent_kafka import KafkaError

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.records.events import Event, MissingCause, MissingRecords
from tierd.archive.records.partition_log import PartitionCut, PartitionLog
from tierd.archive.records.reader import RecordReader
from tierd.archive.records.selection import Selection
from tierd.archive.verify.findings import Verdict, is_in_sample
from tierd.archive.verify.request_budget import Budget, Cost
from tierd.base.clock import Clock
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.offset_ranges import Span, intersect
from tierd.base.text import counted
from tierd.config.topic_settings import MIB
from tierd.kafka_client.admin import KafkaAdmin
from tierd.remote.store_factory import Bucket
from tierd.storage.format.record_columns import RecordColumns
from tierd.tools.source_check.record_comparison import ArchiveOnlyRecords, RecordComparison
from tierd.tools.source_check.results import SourceFinding, State
from tierd.tools.source_check.source_reader import (
    RangeCursor,
    SourceRange,
    SourceReader,
    SourceUnreadable,
    to_columns,
)

_RANGE_BYTES = 4 * MIB
_NOT_CHECKED = (MissingCause.GLACIER, MissingCause.KEY_MISSING)
"""As in a verification without the source, these are warnings."""


@dataclass(slots=True, kw_only=True)
class PartitionCheck:
    """The comparison of the records of one partition, and its result."""

    name: TopicPartition
    log: PartitionLog
    read_segments: Callable[[], Iterable[RemoteSegment]]
    """Returns the segments to choose from."""
    spans: Sequence[Span]
    """The offsets that both sides have."""
    archive_only: ArchiveOnlyRecords
    whole_to: int | None
    """The source's high watermark, if every record up to it is compared."""
    read_released_to: Callable[[], int]
    """Returns the offset below which the archive has removed records by now."""
    findings: list[SourceFinding] = field(default_factory=list)
    equal_records: int = 0
    has_difference: bool = False


@dataclass(frozen=True, slots=True)
class PlannedRange:
    check: PartitionCheck
    source: SourceRange


def plan_ranges(
    checks: Sequence[PartitionCheck], percent: float, turn: int, budget: Budget, spent: Cost
) -> tuple[list[PlannedRange], bool]:
    """Return the ranges of the sample that fit the budget, and whether all do. The others get a finding.

    At least one segment is chosen. It sends no request.
    """

    def list_pieces() -> Iterator[tuple[Uuid, tuple[PartitionCheck, int, Span]]]:
        for check in checks:
            for segment in check.read_segments():
                for span in intersect(check.spans, segment.base, segment.next_base):
                    yield segment.segment_id, (check, segment.size_bytes, span)

    sample = [piece for segment_id, piece in list_pieces() if is_in_sample(segment_id, percent, turn)]
    if not sample and (count := sum(1 for _ in list_pieces())):
        sample = [next(islice(list_pieces(), turn % count, None))[1]]
    planned: list[PlannedRange] = []
    for index, (check, size_bytes, (start, stop)) in enumerate(sample):
        spent = spent.plus(Cost(2 + size_bytes // _RANGE_BYTES, size_bytes))
        if planned and not budget.allows(spent):
            for _, rest in groupby(sample[index:], lambda piece: piece[0].name):
                omitted = list(rest)
                span = omitted[0][2][0], omitted[-1][2][1]
                detail = "the records were not compared, because the budget ran out"
                omitted[0][0].findings.append(SourceFinding(State.UNKNOWN, Verdict.WARNING, detail, *span))
            return planned, False
        if planned and planned[-1].check is check and planned[-1].source.stop == start:
            previous = planned.pop().source
            start = previous.start
            size_bytes += previous.size_bytes
        planned.append(PlannedRange(check, SourceRange(check.name, start, stop, size_bytes)))
    return planned, True


def compare_ranges(
    bucket: Bucket,
    admin: KafkaAdmin,
    clock: Clock,
    ranges: Sequence[PlannedRange],
    report_progress: Callable[[int, int], None],
) -> None:
    """Add the results to the checks. *report_progress* receives the archive's bytes that are read, and their total.

    Raises RemoteUnavailable and ClusterUnavailable.
    """
    # Each range is numbered like a partition, so that one reader downloads ahead across all topics.
    logs = [
        replace(item.check.log, partition=number).with_cut(PartitionCut(item.source.stop, {}))
        for number, item in enumerate(ranges)
    ]
    starts = {number: item.source.start for number, item in enumerate(ranges)}
    reader = RecordReader(bucket, logs, Selection(), starts)
    last_ranges = {item.check.name: item for item in ranges}
    total_bytes = sum(item.source.size_bytes for item in ranges)
    with (
        closing(reader.events(skip_missing=True)) as events,
        closing(SourceReader(admin, clock, (item.source for item in ranges), first_only=False)) as source,
    ):
        archived = groupby(events, lambda event: event.partition)  # every range has at least one event
        for item, cursor, (_, own) in zip(ranges, source, archived, strict=True):
            if not item.check.has_difference:
                _compare_range(item.check, source, cursor, own, lambda: report_progress(reader.done_bytes, total_bytes))
            if item is last_ranges[item.check.name]:
                _report_deleted_keys(admin, item.check)
    _check_aborted(admin, clock, [item.check for item in last_ranges.values()])


def _report_deleted_keys(admin: KafkaAdmin, check: PartitionCheck) -> None:
    """Report the keys whose last value only the archive has, unless a record that was not read may supersede it."""
    offsets = check.archive_only.last_values.values()
    if offsets and not check.findings and check.whole_to is not None:
        end = admin.list_offsets([check.name])[check.name]
        if isinstance(end, KafkaError) or end.offset == check.whole_to:
            detail = (
                f"the source has no record left of {counted(len(offsets), 'key')} with a value in the archive, first "
                "at this offset; if tombstones were removed before they were archived, a recovery brings the keys back "
                "(in mirror mode, `tierd refetch` corrects that)"
            )
            check.findings.append(SourceFinding(State.UNKNOWN, Verdict.WARNING, detail, min(offsets), min(offsets) + 1))
    check.archive_only.last_values.clear()


def _check_aborted(admin: KafkaAdmin, clock: Clock, checks: Sequence[PartitionCheck]) -> None:
    """A record that only the archive has is a difference if the source has an aborted one there.

    Otherwise the offset has no record, which shows that the topic has been compacted, whatever its policy is now.
    """
    firsts = [(check, offset) for check in checks if (offset := check.archive_only.first_unexplained) is not None]
    ranges = [SourceRange(check.name, offset, offset + 1) for check, offset in firsts]
    with closing(SourceReader(admin, clock, ranges, first_only=True, with_aborted=True)) as source:
        for (check, offset), cursor in zip(firsts, source, strict=True):
            try:
                if next(source.read(cursor), None) is not None:
                    detail = "the record is committed in the archive, but aborted in the source"
                    check.findings.append(SourceFinding(State.DIFFERENT, Verdict.FAILURE, detail, offset, offset + 1))
            except SourceUnreadable as error:
                detail = f"only the archive has a committed record, and the source cannot be read again: {error}"
                check.findings.append(SourceFinding(State.UNKNOWN, Verdict.FAILURE, detail, offset, offset + 1))


def _compare_range(
    check: PartitionCheck,
    source: SourceReader,
    cursor: RangeCursor,
    events: Iterator[Event],
    report_progress: Callable[[], None],
) -> None:
    unreadable: list[MissingRecords] = []

    def read_archive() -> Iterator[RecordColumns]:
        for event in events:
            if isinstance(event, MissingRecords):
                unreadable.append(event)
            else:
                report_progress()
                yield event.records

    comparison = RecordComparison(
        check.archive_only,
        has_expired=lambda offset: offset < cursor.expired_to,
        archive_may_lack=lambda offset: any(item.start <= offset < (item.stop or 0) for item in reversed(unreadable)),
    )
    try:
        difference = comparison.run(map(to_columns, source.read(cursor)), read_archive())
    except SourceUnreadable as error:
        detail = f"the records were not compared, because the source cannot be read: {error}"
        check.findings.append(SourceFinding(State.UNKNOWN, Verdict.FAILURE, detail, cursor.position, cursor.range.stop))
    else:
        check.has_difference = difference is not None
        check.findings += filter(None, [difference])
    check.findings += filter(None, [comparison.partly_compared, comparison.shifted])
    check.equal_records += comparison.equal_records
    released_to = check.read_released_to() if unreadable else 0
    check.findings += (_describe_unreadable(item, released_to) for item in unreadable)


def _describe_unreadable(missing: MissingRecords, released_to: int) -> SourceFinding:
    if missing.stop is not None and missing.stop <= released_to:
        return SourceFinding(State.REMOVED, Verdict.OK, "removed during the comparison", missing.start, missing.stop)
    if missing.cause in _NOT_CHECKED:
        detail = f"the records were not compared: {missing.detail}"
        return SourceFinding(State.UNKNOWN, Verdict.WARNING, detail, missing.start, missing.stop)
    state = State.UNKNOWN if missing.cause is MissingCause.REFUSED else State.MISSING
    return SourceFinding(
        state, Verdict.FAILURE, f"cannot read the archive: {missing.detail}", missing.start, missing.stop
    )
