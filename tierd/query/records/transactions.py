"""Decides which transactional batches of a partition a read_committed consumer gets. Blocking.

It runs an `AbortSearch` for each segment. If a gap, an unreadable index or the end of the log comes first, the producer
snapshot before that shows which outcomes are unknown. Without a snapshot, the search continues after a gap, and an
unreadable index makes every outcome unknown. The segments after a window are loaded only if the search needs them.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise

from tierd.base.errors import TierdError
from tierd.query.records.events import UNREADABLE
from tierd.query.records.not_covered import NotCovered, NotCoveredKind, name_partitions
from tierd.query.records.plan import PartitionLog, ReadPlan, SegmentRead
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.inventory.segment_list import SegmentWindow, TimeBounds
from tierd.reader.key_index import ExcludedRanges
from tierd.reader.segments.replacements import is_replaced
from tierd.reader.segments.transactions import (
    AbortSearch,
    TransactionOutcome,
    list_open,
    outcome_of,
    read_aborted,
    read_producers,
)
from tierd.remote.errors import NotFound
from tierd.remote.format.heads import ALL_OFFSETS
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.format.indexes import AbortedEntry
from tierd.storage.format.snapshot_file import ProducerEntry, open_transactions

_INDEXES_AHEAD = 8


@dataclass(slots=True)
class SegmentOutcomes:
    """The outcomes of the transactions that have batches in one segment."""

    aborted: dict[int, list[AbortedEntry]] = field(default_factory=lambda: defaultdict(list))
    """By producer id, in marker order."""
    unknown_from: dict[int, int] = field(default_factory=dict)
    """By producer id, the first offset of a transaction whose end marker cannot be read."""
    gap_start: int | None = None
    """Set if those transactions are open at a gap, as opposed to an unreadable index or the end of the log."""
    error: TierdError | None = None
    """Set if an unreadable index makes every outcome unknown."""

    def of(self, producer_id: int, offset: int) -> TransactionOutcome:
        if self.error is not None:
            return TransactionOutcome.UNKNOWN
        entries = self.aborted.get(producer_id, ())
        at = bisect_left(entries, offset, key=lambda entry: entry.marker_offset)
        if at < len(entries) and entries[at].first_offset <= offset:
            return outcome_of(entries[at])
        return (
            TransactionOutcome.UNKNOWN
            if offset >= self.unknown_from.get(producer_id, offset + 1)
            else TransactionOutcome.COMMITTED
        )

    def find_gap(self, offset: int, producer_id: int | None = None) -> int | None:
        """Return the start of the gap that hides the outcome of the batch at *offset*, by default of any producer."""
        firsts = (first for producer, first in self.unknown_from.items() if producer_id in (None, producer))
        return self.gap_start if any(first <= offset for first in firsts) else None


class TransactionOutcomes:
    """Loads the outcomes for the segments of one partition, which are best requested in ascending order."""

    def __init__(self, bucket: Bucket, group: TaskGroup, log: PartitionLog) -> None:
        self._bucket, self._group, self._list = bucket, group, log.segments
        self._left_out = log.cut.left_out if log.cut else {}
        self._log_end = log.log_end
        self.is_used = False
        self._open: tuple[RemoteSegment, dict[int, int]] | None = None
        self._indexes: dict[int, Future[list[AbortedEntry]]]
        self._use(SegmentWindow(0, 0, ()), ())

    def in_segment(self, segment: RemoteSegment) -> SegmentOutcomes:
        """Raises an UNREADABLE error if no outcome is known, and RemoteUnavailable."""
        self.is_used = True
        if not self._has(segment):
            window = self._list.window_at(segment.base)
            self._use(window, window.rows)
            if not self._has(segment):  # it was deleted during the read
                raise NotFound(segment.indexes_key)
        search = AbortSearch(0, segment.next_base)
        while (outcomes := self._search(segment, search)) is None:
            end, indexes = self._window.stop, self._indexes
            window = self._list.window_at(end)
            self._use(window, [*self._rows, *(row for row in window.rows if row.remote.base >= end)])
            self._indexes = indexes
        for entry in search.found:
            known = outcomes.aborted[entry.producer_id]
            if not known or known[-1].marker_offset < entry.marker_offset:  # entries may repeat
                known.append(entry)
        for producer_id, first in self._left_out.items():
            earlier = [entry for entry in outcomes.aborted[producer_id] if entry.first_offset < first]
            outcomes.aborted[producer_id] = [*earlier, AbortedEntry(producer_id, first, ALL_OFFSETS, ALL_OFFSETS)]
        return outcomes

    def check_last_snapshot(self) -> None:
        """Raise an UNREADABLE error if the last stable offset may be too low, because an older snapshot supplied it."""
        if last := next((row.remote for row in reversed(self._list.tail.rows) if row.remote.size_bytes), None):
            try:
                self._open_after(last)
            except NotFound:
                if not is_replaced(self._bucket, last):  # otherwise the scan has read it before the rewrite
                    raise

    def _use(self, window: SegmentWindow, rows: Sequence[CatalogSegment]) -> None:
        """Search *rows*, which end with those of *window*."""
        self._window, self._rows = window, rows
        self._segments = [row.remote for row in rows if row.remote.size_bytes]
        self._with_aborts = [at for at, item in enumerate(self._segments) if item.layout.transaction is not None]
        gap_starts = [
            before.remote.next_base for before, after in pairwise(rows) if before.remote.next_base < after.remote.base
        ]
        if window is self._list.tail and rows and rows[-1].remote.next_base < self._log_end:
            gap_starts.append(rows[-1].remote.next_base)
        self._gap_starts = [start for start in gap_starts if self._follows_snapshot(start)]
        self._indexes = {}

    def _has(self, segment: RemoteSegment) -> bool:
        at = self._number_of(segment.base)
        return at < len(self._segments) and self._segments[at].segment_id == segment.segment_id

    def _search(self, segment: RemoteSegment, search: AbortSearch) -> SegmentOutcomes | None:
        """Add the loaded indexes to *search*, and return the unknown outcomes, or None if later segments are needed."""
        own = self._number_of(segment.base)
        gap = bisect_left(self._gap_starts, segment.next_base)
        gap_start = self._gap_starts[gap] if gap < len(self._gap_starts) else None
        end = len(self._segments) if gap_start is None else self._number_of(gap_start)
        self._indexes = {at: future for at, future in self._indexes.items() if at >= own}
        for number in range(bisect_left(self._with_aborts, own), bisect_left(self._with_aborts, end)):
            try:
                if search.add_index(self._aborted_in(number)):
                    return SegmentOutcomes()
            except UNREADABLE:
                end, gap_start = self._with_aborts[number], None
                if end == own or not self._segments[end - 1].has_snapshot:
                    raise
                break
        last = self._segments[end - 1]
        if end == len(self._segments) and self._window is not self._list.tail:
            with suppress(*UNREADABLE):
                if search.ends_with(last, self._open_after(last).values()):
                    return SegmentOutcomes()
            return None
        try:
            return SegmentOutcomes(unknown_from=self._open_after(last), gap_start=gap_start)
        except UNREADABLE:
            return SegmentOutcomes(unknown_from=self._open_after(segment))

    def _follows_snapshot(self, offset: int) -> bool:
        count = self._number_of(offset)
        return count > 0 and self._segments[count - 1].has_snapshot

    def _number_of(self, base: int) -> int:
        """Return the number of segments that start below *base*."""
        return bisect_right(self._segments, base - 1, key=lambda segment: segment.base)

    def _aborted_in(self, number: int) -> list[AbortedEntry]:
        """Return the entries of the *number*th transaction index. Later ones are requested once several were used."""
        ahead = self._with_aborts[number : number + min(len(self._indexes) + 1, _INDEXES_AHEAD)]
        for at in ahead:
            if at not in self._indexes:
                self._indexes[at] = self._group.submit(read_aborted, self._bucket, self._segments[at])
        return self._indexes[ahead[0]].result()

    def _open_after(self, segment: RemoteSegment) -> dict[int, int]:
        """Return the first offset of each transaction that is open at the end of *segment*, by producer id."""
        if self._open is None or self._open[0] is not segment:
            producers = read_producers(self._bucket, segment)
            self._open = segment, {producer_id: first for first, producer_id in open_transactions(producers)}
        return self._open[1]


# --- Decides whether a read that ends at a time or an offset may return a part of a transaction. Blocking.
# A read selects each record by its own timestamp, so it includes the earlier records of a transaction that was
# committed after the end time. `tierd restore` and `--consistent` end before such a transaction instead.
#
# The producer snapshots at the end time decide. They have only each producer's last batch, so a transaction counts as
# in progress if a segment has both selected records and later transactional batches. If a wrong clock may have dated a
# producer's last batch, any batch of that producer in the segment counts.
#
# At an end offset inside a segment, a transaction counts as in progress if it is open at the end of that segment, or if
# a producer that has ended one may have a later batch in the segment. An exact result would need the whole segment.
def may_split_transaction(bucket: Bucket, plan: ReadPlan) -> bool:
    """Return whether a transaction may have selected records, but no marker before the end time.

    Reads with a key or without isolation never promise whole transactions. Raises RemoteUnavailable.
    """
    selection = plan.selection
    until_ms = selection.until_ms
    if until_ms is None or selection.key is not None or not selection.read_committed:
        return False

    def has_transaction_in_progress(segment: RemoteSegment) -> bool:
        producers = _read_snapshot(bucket, segment)
        if any(_is_in_progress(producer, until_ms, plan.stop) for producer in producers):
            return True
        misdated = [producer for producer in producers if _may_be_misdated(producer, segment, until_ms)]
        return _has_written_in(bucket, plan, segment, misdated)

    return any(map(has_transaction_in_progress, _iter_boundary_segments(plan, until_ms)))


def may_split_at_offset(bucket: Bucket, plan: ReadPlan, to_offset: int) -> bool:
    """Like `may_split_transaction`, for a read whose caller has chosen *to_offset*."""
    selection, log = plan.selection, plan.log
    if selection.key is not None or not selection.read_committed or (log.cut is not None and log.cut.stop <= to_offset):
        return False
    if not max(log.log_start, selection.from_offset or 0) < to_offset < log.last_stable:
        return False
    for segment in (row.remote for row in log.segments.rows(to_offset - 1, to_offset)):
        producers = _read_snapshot(bucket, segment)
        if any(transaction.first_offset < to_offset for transaction in list_open(producers)):
            return True
        # A marker that bumps the epoch erases the offset of the producer's last batch.
        later = [
            producer
            for producer in producers
            if producer.coordinator_epoch is not None
            and (producer.last_offset is None or producer.last_offset >= to_offset)
        ]
        if to_offset < segment.next_base and _has_written_in(bucket, plan, segment, later):
            return True
    return False


def _has_written_in(bucket: Bucket, plan: ReadPlan, segment: RemoteSegment, producers: Sequence[ProducerEntry]) -> bool:
    """Return whether any of *producers*, which are from the snapshot of *segment*, has changed in that segment."""
    if not producers:
        return False
    previous = plan.log.segments.rows(segment.base - 1, segment.base)
    unchanged = [producer for row in previous for producer in _read_snapshot(bucket, row.remote)]
    return any(producer not in unchanged for producer in producers)


def _iter_boundary_segments(plan: ReadPlan, until_ms: int) -> Iterator[RemoteSegment]:
    """Yield the segments in which, or at whose end, selected records meet records of *until_ms* or later.

    Producers choose the timestamps, so there may be many such places.
    """

    def is_late(segment: RemoteSegment | TimeBounds) -> bool:
        return (segment.largest_timestamp_ms or 0) >= until_ms

    def find_late(start: int, stop: int) -> RemoteSegment | None:
        rows = plan.log.segments.rows(max(start, first_offset), min(stop, plan.stop), is_late)
        return next(filter(is_late, (row.remote for row in rows)), None)

    first_offset = max(plan.log.log_start, plan.selection.from_offset or 0)
    if (first_late := find_late(first_offset, plan.stop)) is None:
        return
    unfiltered = replace(plan.log, excluded=ExcludedRanges(), latest=None)
    remainder = replace(plan, log=unfiltered, start=max(first_offset, first_late.base - 1), fixed_steps=None)
    for selected in (step.row.remote for step in remainder.steps if isinstance(step, SegmentRead)):
        if (previous := find_late(selected.base - 1, selected.base)) is not None:
            yield previous
        if find_late(selected.base, selected.next_base + 1) is not None:
            yield selected


def _read_snapshot(bucket: Bucket, segment: RemoteSegment) -> list[ProducerEntry]:
    try:
        return read_producers(bucket, segment)
    except UNREADABLE:  # the read reports the transactional records as missing
        return []


def _is_in_progress(producer: ProducerEntry, until_ms: int, stop: int) -> bool:
    """Return whether a transaction is open at the snapshot, or one may have had a late record before it."""
    if producer.txn_first_offset is not None and producer.txn_first_offset < stop:
        return True
    return producer.coordinator_epoch is not None and producer.timestamp_ms >= until_ms


def _may_be_misdated(producer: ProducerEntry, segment: RemoteSegment, until_ms: int) -> bool:
    """Return whether the producer's marker, if it is in *segment*, may follow late records in spite of its time."""
    has_late_records = (segment.largest_timestamp_ms or 0) >= until_ms
    is_dated_ahead = segment.append_ms < until_ms
    precedes_all_records = producer.timestamp_ms < (segment.smallest_timestamp_ms or 0)
    return producer.coordinator_epoch is not None and has_late_records and (is_dated_ahead or precedes_all_records)


def describe_partial_transactions(topic: str, partitions: Sequence[int], *, is_at_offset: bool) -> NotCovered:
    end, advice = ("offset", "") if is_at_offset else ("time", "; `tierd restore --until` keeps transactions whole")
    message = (
        f"{name_partitions(topic, partitions)}: a transaction may have been in progress at the end {end}, and only "
        f"its earlier records are included{advice}"
    )
    kind = NotCoveredKind.PARTIAL_TRANSACTION
    return NotCovered(kind=kind, topic=topic, partitions=tuple(partitions), message=message)
