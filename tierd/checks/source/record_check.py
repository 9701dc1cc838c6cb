"""Chooses the offsets whose records are compared, and reads them from both sides. Blocking."""

import re
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import groupby, islice
from typing import Any

from confluent_kafka import KafkaError

from tierd.base.clock import Clock
from tierd.base.ids import TopicPartition, Uuid
from tierd.base.offset_ranges import Span, covers, intersect
from tierd.base.text import counted
from tierd.checks.source.inputs import UNDECODABLE_HEADERS, SourceFinding, State
from tierd.checks.source.source_cluster import RangeCursor, SourceRange, SourceReader, SourceUnreadable, to_columns
from tierd.config.topic_settings import MIB
from tierd.kafka_client.admin import KafkaAdmin
from tierd.query.records.events import Event, MissingCause, MissingRecords
from tierd.query.records.packed_records import view_offsets
from tierd.query.records.plan import PartitionCut, PartitionLog
from tierd.query.records.reader import RecordReader
from tierd.query.records.selection import Selection
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.verify.checkpoint import Budget, Cost
from tierd.reader.verify.findings import Verdict, is_in_sample
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.record_columns import RecordColumns

# --- Finds the first difference between the committed records of the source and of the archive. No I/O.
_FIELDS = ("timestamp", "key", "value", "headers")
"""The columns after the offsets."""
_SURROGATE = re.compile("[\udc80-\udcff]")
_MAX_KEYS = 1_000_000
_MAX_BATCH_RECORDS = 100_000


@dataclass(slots=True)
class ArchiveOnlyRecords:
    """Tracks the records of a partition that only the archive has. Add them in offset order."""

    compacted_below: int
    """Below this offset, the source is known to remove records."""
    first_unexplained: int | None = None
    """The first offset from there on. The source has aborted its record, or has compacted the topic in the past."""
    last_values: dict[int, int] = field(default_factory=dict)
    """By the hash of the key, the offsets of those that have a value and no later record. At most `_MAX_KEYS`."""

    def add(self, offset: int, key: bytes | None, value: bytes | None) -> None:
        if offset >= self.compacted_below and self.first_unexplained is None:
            self.first_unexplained = offset
        self.supersede([key])
        if key is not None and value is not None and len(self.last_values) < _MAX_KEYS:
            self.last_values[hash(key)] = offset

    def supersede(self, keys: Iterable[bytes | None]) -> None:
        for key in keys if self.last_values else ():
            self.last_values.pop(hash(key), None)


@dataclass(slots=True)
class RecordComparison:
    """Compares one range of offsets. Each predicate is called only after its side has been read past the offset."""

    archive_only: ArchiveOnlyRecords
    has_expired: Callable[[int], bool]
    """Whether the source's retention has passed the offset during the read."""
    archive_may_lack: Callable[[int], bool]
    """Whether the offset is already reported as unreadable, or a rewrite may have removed its record."""
    equal_records: int = 0
    partly_compared: SourceFinding | None = None
    shifted: SourceFinding | None = None
    """The first record whose timestamp the source's compaction may have changed."""
    _shift_ms: int = 0
    """By how much the timestamps of the last common record differ."""
    _removed_ms: deque[int] = field(default_factory=lambda: deque(maxlen=_MAX_BATCH_RECORDS))
    """The timestamps of the records since then that only the archive has."""

    def run(self, source: Iterator[RecordColumns], archive: Iterator[RecordColumns]) -> SourceFinding | None:
        """Consume both sides, which are in offset order, up to the first difference."""
        theirs = ours = RecordColumns()
        while True:
            theirs = theirs or next(filter(None, source), theirs)
            ours = ours or next(filter(None, archive), ours)
            if not theirs and not ours:
                return None
            last_offset = min(view_offsets(side)[-1] for side in (theirs, ours) if side)
            their_part, theirs = _split(theirs, last_offset)
            our_part, ours = _split(ours, last_offset)
            if (difference := self._compare(their_part, our_part)) is not None:
                return difference

    def _compare(self, source: RecordColumns, archive: RecordColumns) -> SourceFinding | None:
        if source.columns == archive.columns:
            self.equal_records += len(source)
            self.archive_only.supersede(source.keys)
            self._note_common_record(shift_ms=0)
            return None
        theirs = dict(zip(source.offsets, zip(*source.columns[1:], strict=True), strict=True))
        ours = dict(zip(archive.offsets, zip(*archive.columns[1:], strict=True), strict=True))
        for offset in sorted(theirs.keys() | ours.keys()):
            if offset not in ours:
                if not self.archive_may_lack(offset):
                    return _describe(State.MISSING, offset, "the source has a committed record that the archive lacks")
            elif offset not in theirs:
                self._removed_ms.append(ours[offset][0])
                if not self.has_expired(offset):
                    _, key, value, _ = ours[offset]
                    self.archive_only.add(offset, key, value)
            else:
                fields = self._list_differences(offset, theirs[offset], ours[offset])
                shift_ms = theirs[offset][0] - ours[offset][0] if fields == ["timestamp"] else 0
                if fields and not self._accept_shift(offset, ours[offset][0], shift_ms):
                    return _describe(State.DIFFERENT, offset, f"the records differ in: {', '.join(fields)}")
                self._note_common_record(shift_ms)
                self.equal_records += 1
                self.archive_only.supersede([theirs[offset][1]])
        return None

    def _note_common_record(self, shift_ms: int) -> None:
        self._shift_ms = shift_ms
        self._removed_ms.clear()

    def _accept_shift(self, offset: int, archived_ms: int, shift_ms: int) -> bool:
        """Each time that Redpanda removes the first records of a batch, it adds their time span to the others."""
        span_ms = max((abs(archived_ms - removed_ms) for removed_ms in self._removed_ms), default=0)
        is_explained = shift_ms == self._shift_ms or abs(shift_ms) <= len(self._removed_ms) * span_ms
        if not shift_ms or not is_explained or offset >= self.archive_only.compacted_below:
            return False
        detail = "only the timestamps differ, as after a compaction by Redpanda, first at this offset"
        self.shifted = self.shifted or SourceFinding(State.UNKNOWN, Verdict.WARNING, detail, offset, offset + 1)
        return True

    def _list_differences(self, offset: int, source: tuple[Any, ...], archive: tuple[Any, ...]) -> list[str]:
        """Compare the headers as far as confluent-kafka returns them."""
        *fields, headers = archive
        if source[-1] == UNDECODABLE_HEADERS and any(_SURROGATE.search(name) for name, _ in headers):
            visible = UNDECODABLE_HEADERS
        else:
            visible = tuple((name.partition("\0")[0], value) for name, value in headers)
        if visible != headers and self.partly_compared is None:
            detail = "headers are compared only in part if a name has a NUL or is not UTF-8, first at this offset"
            self.partly_compared = SourceFinding(State.UNKNOWN, Verdict.WARNING, detail, offset, offset + 1)
        return [name for name, theirs, ours in zip(_FIELDS, source, (*fields, visible), strict=True) if theirs != ours]


def _split(records: RecordColumns, last_offset: int) -> tuple[RecordColumns, RecordColumns]:
    """Return the records up to *last_offset*, and the others. Packed ones get Python objects only when compared."""
    count = bisect_right(view_offsets(records), last_offset)
    return (records, RecordColumns()) if count == len(records) else (records[:count], records[count:])


def _describe(state: State, offset: int, detail: str) -> SourceFinding:
    return SourceFinding(state, Verdict.FAILURE, f"{detail} (first difference)", offset, offset + 1)


# --- Plans the ranges of the sample, and compares them.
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
    thinned: Sequence[Span] = ()
    """The segments from which tierd has removed records that the source may still have."""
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

    def may_lack(offset: int) -> bool:
        is_thinned = covers(check.thinned, offset, offset + 1)
        return is_thinned or any(item.start <= offset < (item.stop or 0) for item in reversed(unreadable))

    comparison = RecordComparison(
        check.archive_only,
        has_expired=lambda offset: offset < cursor.expired_to,
        archive_may_lack=may_lack,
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
