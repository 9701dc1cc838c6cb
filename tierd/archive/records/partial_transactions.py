"""Decides whether a read that ends at a time or an offset may return a part of a transaction. Blocking.

A read selects each record by its own timestamp, so it includes the earlier records of a transaction that was committed
after the end time. `tierd restore` and `--consistent` end before such a transaction instead.

The producer snapshots at the end time decide. They have only each producer's last batch, so a transaction counts as in
progress if a segment has both selected records and later transactional batches. If a wrong clock may have dated a
producer's last batch, any batch of that producer in the segment counts.

At an end offset inside a segment, a transaction counts as in progress if it is open at the end of that segment, or if a
producer that has ended one may have a later batch in the segment. An exact result would need the whole segment.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.inventory.segment_list import TimeBounds
from tierd.archive.key_index.excluded_ranges import ExcludedRanges
from tierd.archive.records.events import UNREADABLE
from tierd.archive.records.not_covered import NotCovered, NotCoveredKind, name_partitions
from tierd.archive.records.plan import ReadPlan, SegmentRead
from tierd.archive.segments.open_transactions import read_producers
from tierd.archive.segments.transaction_history import list_open
from tierd.remote.store_factory import Bucket
from tierd.storage.format.snapshot_file import ProducerEntry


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
