"""Decides the outcome of the transactions that span archived segments."""

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.log_stream import remote_batches
from tierd.reader.segments.segment_objects import IndexKind, SegmentObjects
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import ControlType, parse_marker
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.indexes import AbortedEntry, parse_txn_index
from tierd.storage.format.snapshot_file import HEAD_BYTES, ProducerEntry, parse_snapshot
from tierd.storage.state.producer_state import ProducerStateManager
from tierd.storage.view import SegmentView


# --- Decides the outcome of a transaction whose records and marker were archived from different states of a log. No
# I/O.
#
# Kafka's cleaner removes a transaction in three passes: its aborted or superseded records, then its index entry, and
# `delete.retention.ms` later its marker. The archive may have the records from before, so it needs entries that Kafka
# has dropped. A producer's next marker ends the transaction only if no earlier one can have been removed. That is so
# if:
#
# - no offset is missing before the producer's next batch,
# - the transaction index has an entry for the transaction,
# - less than `delete.retention.ms` has passed since the records were written, or
# - the log that supplied the marker still has a batch of the transaction.
#
# Otherwise the outcome is unknown. remote/LAYOUT.md ("Transactions in compacted logs") describes what is stored.
class TransactionOutcome(Enum):
    COMMITTED = auto()
    ABORTED = auto()
    UNKNOWN = auto()


_MARKERLESS = {TransactionOutcome.UNKNOWN: -1, TransactionOutcome.ABORTED: -2}
"""The `last_stable` of an index entry that ends at the transaction's last record instead of its marker."""


class OpenTransaction(NamedTuple):
    """The first and the last offset of a transaction's batches so far."""

    producer_id: int
    first_offset: int
    last_offset: int

    def markerless_entry(self, outcome: TransactionOutcome) -> AbortedEntry:
        """Return the index entry that hides exactly these batches. The *outcome* is ABORTED or UNKNOWN."""
        return AbortedEntry(*self, _MARKERLESS[outcome])

    def find_entry(self, entries: Iterable[AbortedEntry]) -> AbortedEntry | None:
        """Return the one of *entries* that hides the last batch."""
        own = (entry for entry in entries if entry.producer_id == self.producer_id)
        return next((entry for entry in own if entry.first_offset <= self.last_offset <= entry.marker_offset), None)


def is_markerless(entry: AbortedEntry) -> bool:
    return entry.last_stable < 0


def outcome_of(entry: AbortedEntry) -> TransactionOutcome:
    return (
        TransactionOutcome.UNKNOWN
        if entry.last_stable == _MARKERLESS[TransactionOutcome.UNKNOWN]
        else TransactionOutcome.ABORTED
    )


@dataclass(slots=True)
class AbortSearch:
    """The search for the aborted transactions that overlap offsets [start, stop). The caller does the downloads.

    An abort is indexed in the segment of its marker, which may be many segments later. So the caller adds the later
    indexes too, in order, until an entry shows that no transaction from before `stop` was still open, as Kafka does.
    Where the indexes end, a producer snapshot shows which transactions are open. At a gap, their outcome is unknown.
    """

    start: int
    stop: int
    found: list[AbortedEntry] = field(default_factory=list)
    """An entry repeats if segments overlap, or if an index is added again."""

    def add_index(self, entries: Iterable[AbortedEntry]) -> bool:
        """Add the entries of the next segment, and return whether the search is complete."""
        for entry in entries:
            if entry.marker_offset >= self.start and entry.first_offset < self.stop:
                self.found.append(entry)
            if entry.last_stable >= self.stop:
                return True
        return False

    def ends_with(self, segment: RemoteSegment, open_from: Iterable[int]) -> bool:
        """Return whether no index after *segment* is needed, given the first offsets of its open transactions."""
        return segment.has_snapshot and all(first >= self.stop for first in open_from)


def list_open(producers: Iterable[ProducerEntry]) -> list[OpenTransaction]:
    """Return the open transactions of a producer snapshot."""
    return [
        OpenTransaction(entry.producer_id, entry.txn_first_offset, max(entry.last_offset or 0, entry.txn_first_offset))
        for entry in producers
        if entry.txn_first_offset is not None
    ]


class ArchivedMarker(NamedTuple):
    offset: int
    outcome: TransactionOutcome
    """UNKNOWN if compaction has emptied it."""


def read_marker(header: BatchHeader, batch: bytes | memoryview) -> ArchivedMarker:
    try:
        marker = parse_marker(header, batch)
    except CorruptFile:
        marker = None
    if marker is None:
        return ArchivedMarker(header.base_offset, TransactionOutcome.UNKNOWN)
    outcome = TransactionOutcome.COMMITTED if marker.kind is ControlType.COMMIT else TransactionOutcome.ABORTED
    return ArchivedMarker(header.base_offset, outcome)


@dataclass(slots=True)
class RangeTransactions:
    """The transactions in the batches from `next_offset` on. Add the batches in order, and then call `skip_to`."""

    next_offset: int
    first_hole: int | None = None
    """The first offset that no batch covers."""
    first_batches: dict[int, int] = field(default_factory=dict)
    """By producer id, the offset of its first transactional batch or marker."""
    first_markers: dict[int, ArchivedMarker] = field(default_factory=dict)
    open: dict[int, OpenTransaction] = field(default_factory=dict)
    """By producer id, its records since its last marker."""
    last_headers: dict[int, BatchHeader] = field(default_factory=dict)
    """By producer id, its last transactional batch that has records."""
    aborted: list[AbortedEntry] = field(default_factory=list)
    """The aborted transactions that have records in the range. `merge_entries` corrects their last stable offsets."""
    delete_horizon_ms: int = 0
    """The latest delete horizon of a batch."""

    def skip_to(self, offset: int) -> None:
        if self.first_hole is None and self.next_offset < offset:
            self.first_hole = self.next_offset
        self.next_offset = max(self.next_offset, offset)

    def add(self, header: BatchHeader, batch: bytes | memoryview) -> None:
        """Update the transactions with the next batch.

        *batch* is read only for a control batch. A batch below `next_offset` is ignored.
        """
        if header.next_offset <= self.next_offset:
            return
        self.skip_to(header.base_offset)
        self.next_offset, producer_id = header.next_offset, header.producer_id
        if header.delete_horizon:
            self.delete_horizon_ms = max(self.delete_horizon_ms, header.base_timestamp_ms)
        if not header.transactional:
            return
        self.first_batches.setdefault(producer_id, header.base_offset)
        if header.control:
            marker, ended = read_marker(header, batch), self.open.pop(producer_id, None)
            self.first_markers.setdefault(producer_id, marker)
            if ended is not None and marker.outcome is TransactionOutcome.ABORTED:
                self.aborted.append(AbortedEntry(producer_id, ended.first_offset, marker.offset, header.next_offset))
        elif header.count:
            first = self.open[producer_id].first_offset if producer_id in self.open else header.base_offset
            self.open[producer_id] = OpenTransaction(producer_id, first, header.last_offset)
            self.last_headers[producer_id] = header

    def list_producers(self) -> list[ProducerEntry]:
        """Return snapshot entries for the producers that have an open transaction."""
        producers = ProducerStateManager()
        for producer_id in self.open:
            producers.update(self.last_headers[producer_id], 0)
        return producers.entries()

    def keeps_markers(self, since_ms: int, copied_ms: int, retention_ms: int | None) -> bool:
        """Return whether the batches, as of *copied_ms*, must include every marker that was written after *since_ms*.

        Without *retention_ms*, a delete horizon gives a lower bound, because the cleaner set it before *copied_ms*.
        """
        at_least_ms = self.delete_horizon_ms - copied_ms if retention_ms is None else retention_ms
        return abs(copied_ms - since_ms) < at_least_ms

    def decide(self, transaction: OpenTransaction, *, is_marker_kept: bool) -> TransactionOutcome | None:
        """Return the outcome of a *transaction* that was open before the range, or None if it is still open."""
        first_batch = self.first_batches.get(transaction.producer_id, self.next_offset)
        if not is_marker_kept and self.first_hole is not None and self.first_hole < first_batch:
            return TransactionOutcome.UNKNOWN
        marker = self.first_markers.get(transaction.producer_id)
        return None if marker is None else marker.outcome


def continue_history(
    found: RangeTransactions,
    before: Sequence[OpenTransaction],
    indexed: Collection[AbortedEntry],
    kept: Collection[OpenTransaction],
    open_in_source: Collection[int],
) -> tuple[list[AbortedEntry], dict[int, OpenTransaction]]:
    """Return the transaction index of a range in the archive, and the transactions that are open after it.

    *before* are open at the end of the archive, and the markers of *kept* are known not to have been removed. *indexed*
    are Kafka's own entries; one that was rebuilt from compacted batches could join two transactions. A transaction that
    would stay open although its producer is not in *open_in_source* may never get a marker, so its outcome is unknown.
    """
    entries = {entry.marker_offset: entry for entry in (*found.aborted, *indexed)}
    after = dict(found.open)
    for transaction in before:
        producer_id, first, last = transaction
        entry, marker = transaction.find_entry(indexed), found.first_markers.get(producer_id)
        outcome = outcome_of(entry) if entry else found.decide(transaction, is_marker_kept=transaction in kept)
        if outcome is None and (producer_id in open_in_source or producer_id in found.open):
            after[producer_id] = OpenTransaction(producer_id, first, after.get(producer_id, transaction).last_offset)
        elif entry is not None:
            entries[entry.marker_offset] = replace(entry, first_offset=min(first, entry.first_offset))
        elif outcome is TransactionOutcome.ABORTED and marker is not None:
            entries[marker.offset] = AbortedEntry(producer_id, first, marker.offset, marker.offset + 1)
        elif outcome is not TransactionOutcome.COMMITTED:
            entries[last] = transaction.markerless_entry(TransactionOutcome.UNKNOWN)
    return merge_entries(entries.values(), after.values()), after


def merge_entries(entries: Iterable[AbortedEntry], still_open: Iterable[OpenTransaction] = ()) -> list[AbortedEntry]:
    """Sort *entries*, and lower their last stable offsets so that no reader stops before an entry that it needs."""
    merged, limit = [], min((transaction.first_offset for transaction in still_open), default=2**63)
    for entry in sorted(entries, key=lambda entry: entry.marker_offset, reverse=True):
        merged.append(replace(entry, last_stable=min(entry.last_stable, limit)))
        limit = min(limit, entry.first_offset, limit if is_markerless(entry) else entry.last_stable)
    return merged[::-1]


def with_open(producers: Iterable[ProducerEntry], still_open: Mapping[int, OpenTransaction]) -> list[ProducerEntry]:
    """Return a snapshot in which exactly the transactions *still_open* are open. Of two entries for one producer, the
    one with the later batch is used, or else the second."""
    latest = {entry.producer_id: entry for entry in sorted(producers, key=lambda entry: entry.last_offset or 0)}
    return [
        replace(entry, txn_first_offset=still_open[producer_id].first_offset if producer_id in still_open else None)
        for producer_id, entry in latest.items()
    ]


# --- Follows the transactions that are open at the end of an archived segment through the segments after it. Blocking.
# The functions raise CorruptFile, KeyMissing and the store's errors. The thread must hold no memory reservation.
SegmentLookup = Callable[[int], RemoteSegment | None]
"""Returns the archived segment that covers an offset."""


class Decision(NamedTuple):
    outcome: TransactionOutcome
    is_indexed: bool
    """Whether readers already arrive at this outcome."""


def look_up_in(segments: Sequence[RemoteSegment]) -> SegmentLookup:
    """Return the lookup for ascending *segments*."""

    def covering(offset: int) -> RemoteSegment | None:
        at = bisect_right(segments, offset, key=lambda segment: segment.base)
        return segments[at - 1] if at and offset < segments[at - 1].next_base else None

    return covering


def read_producers(bucket: Bucket, segment: RemoteSegment) -> list[ProducerEntry]:
    """Return the producer snapshot at the end of *segment*. An empty one costs no request."""
    if segment.layout.producer_snapshot.length <= HEAD_BYTES:
        return []
    objects = SegmentObjects(bucket, segment)
    return objects.index(IndexKind.PRODUCERS, lambda raw: parse_snapshot(raw, segment.indexes_key) if raw else [])


def read_aborted(bucket: Bucket, segment: RemoteSegment) -> list[AbortedEntry]:
    objects = SegmentObjects(bucket, segment)
    return objects.index(IndexKind.TRANSACTION, lambda raw: parse_txn_index(raw, segment.indexes_key))


def written_by_ms(segment: SegmentView) -> int:
    """Return a time by which the segment was written. The file of a new replica is younger than its records."""
    return min(segment.append_ms, segment.largest_timestamp_ms or segment.append_ms)


def follow_transactions(
    bucket: Bucket,
    segment: SegmentView,
    transactions: Collection[OpenTransaction],
    covering: SegmentLookup,
    *,
    retention_ms: int | None = None,
    trusts_commits: bool = False,
) -> dict[OpenTransaction, Decision]:
    """Decide the *transactions* that are open after *segment*. Omit those still open at a gap or the archive's end.

    Those are unknown instead if the last segment's snapshot lacks them, because no later upload will index them.
    *retention_ms* is the topic's `delete.retention.ms`. With *trusts_commits*, a COMMIT marker counts even if
    compaction may have removed an earlier marker, which only the uploader could rule out.
    """
    found, copied_ms, decisions = RangeTransactions(segment.next_base), 0, dict[OpenTransaction, Decision]()
    scanned = None
    while len(decisions) < len(transactions) and (later := covering(found.next_offset)) is not None:
        if not later.size_bytes:
            found.skip_to(later.next_base)
            continue
        entries = read_aborted(bucket, later)
        for transaction in transactions:
            if transaction not in decisions and (entry := transaction.find_entry(entries)) is not None:
                is_covered = entry.first_offset <= max(transaction.first_offset, segment.base)
                decisions[transaction] = Decision(outcome_of(entry), is_covered)
        if not (pending := [transaction for transaction in transactions if transaction not in decisions]):
            break
        scanned, continuing = later, _scan(bucket, later, found, {transaction.producer_id for transaction in pending})
        if found.first_hole is not None:
            copied_ms = max(copied_ms, SegmentObjects(bucket, later).manifest().written_ms)
        is_kept = found.keeps_markers(written_by_ms(segment), copied_ms, retention_ms)
        for transaction in pending:
            if transaction.producer_id not in continuing:
                marker = found.first_markers.get(transaction.producer_id)
                is_trusted = trusts_commits and marker is not None and marker.outcome is TransactionOutcome.COMMITTED
                outcome = found.decide(transaction, is_marker_kept=is_kept or is_trusted) or TransactionOutcome.UNKNOWN
                decisions[transaction] = Decision(outcome, outcome is TransactionOutcome.COMMITTED)
    pending = [transaction for transaction in transactions if transaction not in decisions]
    return decisions | dict.fromkeys(
        _find_forgotten(bucket, scanned, pending), Decision(TransactionOutcome.UNKNOWN, False)
    )


def _find_forgotten(
    bucket: Bucket, last: RemoteSegment | None, pending: list[OpenTransaction]
) -> list[OpenTransaction]:
    """Return the *pending* transactions that the producer snapshot of the *last* segment does not have as open."""
    if last is None or not pending or not last.has_snapshot:
        return []
    first_offsets = {item.producer_id: item.first_offset for item in list_open(read_producers(bucket, last))}
    return [item for item in pending if first_offsets.get(item.producer_id, last.next_base) > item.last_offset]


def _scan(bucket: Bucket, segment: RemoteSegment, found: RangeTransactions, producer_ids: set[int]) -> set[int]:
    """Add batches to *found* until each producer has a marker. Return those whose transaction outlasts the segment."""
    with remote_batches(bucket, segment) as batches:
        for _, header, batch in batches:
            found.add(header, batch)
            if header.control and producer_ids <= found.first_markers.keys():
                return set()
    found.skip_to(segment.next_base)
    unmarked = producer_ids - found.first_markers.keys()
    # Only compaction can have removed a marker, and the snapshot may be from a replica that began within a transaction.
    if found.first_hole is None or not segment.has_snapshot:
        return unmarked
    return unmarked & {transaction.producer_id for transaction in list_open(read_producers(bucket, segment))}
