"""Decides which transactional batches of a partition a read_committed consumer gets. Blocking.

An abort is recorded in the transaction index of the segment that has its marker, which may be many segments later.
Later indexes are therefore read until an entry shows that no earlier transaction was still open, as Kafka does. If a
gap, an unreadable index or the end of the log comes first, a producer snapshot shows which outcomes are unknown.
The segments after a window are loaded only if the snapshot at its end has such a transaction open.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import pairwise

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.inventory.segment_list import SegmentWindow
from tierd.archive.records.events import UNREADABLE
from tierd.archive.records.partition_log import PartitionLog
from tierd.archive.segments.open_transactions import read_aborted, read_producers
from tierd.archive.segments.transaction_history import TransactionOutcome, outcome_of, select_aborts
from tierd.base.errors import TierdError
from tierd.remote.errors import NotFound
from tierd.remote.metadata.heads import ALL_OFFSETS
from tierd.remote.store_factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.format.snapshot_file import open_transactions
from tierd.storage.format.txn_index import AbortedEntry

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
    """Set if the segment's own indexes cannot be read, which makes every outcome unknown."""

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

    def add(self, entries: Iterable[AbortedEntry], stop: int) -> bool:
        """Add the next segment's aborts that began below *stop*. Return True if no later one can have."""
        found, is_complete = select_aborts(entries, 0, stop)
        for entry in found:
            known = self.aborted[entry.producer_id]
            if not known or known[-1].marker_offset < entry.marker_offset:  # segments may overlap
                known.append(entry)
        return is_complete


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
        """Raises an UNREADABLE error if the segment's own indexes cannot be read, and RemoteUnavailable."""
        self.is_used = True
        if not self._has(segment):
            window = self._list.window_at(segment.base)
            self._use(window, window.rows)
            if not self._has(segment):  # it was deleted during the read
                raise NotFound(segment.indexes_key)
        while (outcomes := self._search(segment)) is None:
            end, indexes = self._window.stop, self._indexes
            window = self._list.window_at(end)
            self._use(window, [*self._rows, *(row for row in window.rows if row.remote.base >= end)])
            self._indexes = indexes
        for producer_id, first in self._left_out.items():
            earlier = [entry for entry in outcomes.aborted[producer_id] if entry.first_offset < first]
            outcomes.aborted[producer_id] = [*earlier, AbortedEntry(producer_id, first, ALL_OFFSETS, ALL_OFFSETS)]
        return outcomes

    def check_last_snapshot(self) -> None:
        """Raise an UNREADABLE error if the last stable offset may be too low, because an older snapshot supplied it."""
        if last := next((row.remote for row in reversed(self._list.tail.rows) if row.remote.size_bytes), None):
            self._open_after(last)

    def _use(self, window: SegmentWindow, rows: Sequence[CatalogSegment]) -> None:
        """Search *rows*, which end with those of *window*."""
        self._window, self._rows = window, rows
        self._segments = [row.remote for row in rows if row.remote.size_bytes]
        self._with_aborts = [at for at, item in enumerate(self._segments) if item.layout.transaction is not None]
        self._gap_starts = [
            before.remote.next_base for before, after in pairwise(rows) if before.remote.next_base < after.remote.base
        ]
        if window is self._list.tail and rows and rows[-1].remote.next_base < self._log_end:
            self._gap_starts.append(rows[-1].remote.next_base)
        self._indexes = {}

    def _has(self, segment: RemoteSegment) -> bool:
        at = self._number_of(segment.base)
        return at < len(self._segments) and self._segments[at].segment_id == segment.segment_id

    def _search(self, segment: RemoteSegment) -> SegmentOutcomes | None:
        """Return None if later segments are needed."""
        own, outcomes = self._number_of(segment.base), SegmentOutcomes()
        gap = bisect_left(self._gap_starts, segment.next_base)
        gap_start = self._gap_starts[gap] if gap < len(self._gap_starts) else None
        end = len(self._segments) if gap_start is None else self._number_of(gap_start)
        self._indexes = {at: future for at, future in self._indexes.items() if at >= own}
        for number in range(bisect_left(self._with_aborts, own), bisect_left(self._with_aborts, end)):
            try:
                if outcomes.add(self._aborted_in(number), segment.next_base):
                    return outcomes
            except UNREADABLE:
                end = self._with_aborts[number]
                if end == own:
                    raise
                gap_start = None
                break
        if end == len(self._segments) and self._window is not self._list.tail:
            return outcomes if self._is_decided(segment) else None
        try:
            outcomes.unknown_from = self._open_after(self._segments[end - 1])
            outcomes.gap_start = gap_start
        except UNREADABLE:
            outcomes.unknown_from = self._open_after(segment)
        return outcomes

    def _is_decided(self, segment: RemoteSegment) -> bool:
        """Return whether the last loaded segment shows that all transactions of *segment* have ended."""
        last = self._segments[-1]
        try:
            is_open = any(first < segment.next_base for first in self._open_after(last).values())
        except UNREADABLE:
            return False
        return last.layout.producer_snapshot.length > 0 and not is_open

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
