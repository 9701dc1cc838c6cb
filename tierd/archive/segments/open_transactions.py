"""Follows the transactions that are open at the end of an archived segment through the segments after it. Blocking.

The functions raise CorruptFile, KeyMissing and the store's errors. The thread must hold no memory reservation.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.segments.remote_batches import remote_batches
from tierd.archive.segments.segment_objects import IndexKind, SegmentObjects
from tierd.archive.segments.transaction_history import (
    OpenTransaction,
    RangeTransactions,
    TransactionOutcome,
    list_open,
    outcome_of,
)
from tierd.remote.store_factory import Bucket
from tierd.storage.format.snapshot_file import HEAD_BYTES, ProducerEntry, parse_snapshot
from tierd.storage.format.txn_index import AbortedEntry, parse_txn_index
from tierd.storage.view import SegmentView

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
    if last is None or not pending or not last.layout.producer_snapshot.length:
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
    if found.first_hole is None or not segment.layout.producer_snapshot.length:  # old Aiven plugins stored none
        return unmarked
    return unmarked & {transaction.producer_id for transaction in list_open(read_producers(bucket, segment))}
