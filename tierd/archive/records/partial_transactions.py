"""Decides whether a read that ends at a time may return a part of a transaction. Blocking.

A read selects each record by its own timestamp, so it includes the earlier records of a transaction that was committed
after the end time. `tierd restore` and `--consistent` end before such a transaction instead.

The producer snapshots at the end time decide. They have only each producer's last batch, so a transaction counts as in
progress if a segment has both selected records and later transactional batches.
"""

from collections.abc import Sequence
from itertools import chain

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.inventory.segment_list import TimeBounds
from tierd.archive.records.events import UNREADABLE
from tierd.archive.records.not_covered import NotCovered, NotCoveredKind, name_partitions
from tierd.archive.records.plan import ReadPlan, may_match
from tierd.archive.segments.open_transactions import read_producers
from tierd.remote.store_factory import Bucket
from tierd.storage.format.snapshot_file import ProducerEntry


def may_split_transaction(bucket: Bucket, plan: ReadPlan) -> bool:
    """Return whether a transaction may have selected records, but no marker before the end time.

    Reads with a key or without isolation never promise whole transactions. Raises RemoteUnavailable.
    """
    log, selection = plan.log, plan.selection
    until_ms = selection.until_ms
    if until_ms is None or selection.key is not None or not selection.read_committed:
        return False

    def reaches_end_time(segment: RemoteSegment | TimeBounds) -> bool:
        return (segment.largest_timestamp_ms or 0) >= until_ms

    def is_in_progress(producer: ProducerEntry) -> bool:
        if producer.txn_first_offset is not None:
            return producer.txn_first_offset < plan.stop
        return producer.coordinator_epoch is not None and producer.timestamp_ms >= until_ms

    def has_transaction_in_progress(segment: RemoteSegment) -> bool:
        try:
            return any(map(is_in_progress, read_producers(bucket, segment)))
        except UNREADABLE:  # the read reports the transactional records as missing
            return False

    start = max(log.log_start, selection.from_offset or 0)
    for late in filter(reaches_end_time, (row.remote for row in log.segments.rows(start, plan.stop, reaches_end_time))):
        previous = (row.remote for row in log.segments.rows(max(start, late.base - 1), late.base))
        last_selected = next((segment for segment in chain([late], previous) if may_match(segment, selection)), None)
        if last_selected is not None and has_transaction_in_progress(last_selected):
            return True
        if late.append_ms >= until_ms:  # otherwise, it has only a timestamp in the future
            break
    return False


def describe_partial_transactions(topic: str, partitions: Sequence[int]) -> NotCovered:
    message = (
        f"{name_partitions(topic, partitions)}: a transaction may have been in progress at the end time, and only its "
        "earlier records are included; `tierd restore --until` keeps transactions whole"
    )
    kind = NotCoveredKind.PARTIAL_TRANSACTION
    return NotCovered(kind=kind, topic=topic, partitions=tuple(partitions), message=message)
