"""Applies the batches of a log to its producer state."""

from tierd.base.errors import CorruptFile
from tierd.storage.batch import BatchHeader, parse_control
from tierd.storage.producers import CompletedTxn, ProducerStateManager
from tierd.storage.records import iter_records
from tierd.storage.txnindex import AbortedEntry


def apply_batch(
    producers: ProducerStateManager, header: BatchHeader, batch: bytes | memoryview, seen_ms: int
) -> CompletedTxn | None:
    """Apply a stored batch to *producers*, and return the transaction that it ends, if any. *batch* is read only for
    control batches. One with a valid CRC but an undecodable record is ignored."""
    if not header.has_producer:
        return None
    if not header.control:
        producers.update(header, seen_ms)
        return None
    try:
        kind, coordinator_epoch = parse_control(next(iter_records(batch, header)))
    except (CorruptFile, StopIteration):
        return None
    if kind not in (0, 1):
        return None  # not a transaction marker
    return producers.end_txn(header, kind, coordinator_epoch, seen_ms)


def aborted_entry(txn: CompletedTxn | None) -> AbortedEntry | None:
    """Return the `.txnindex` entry for *txn*, or None unless it was aborted."""
    if txn is None or not txn.aborted:
        return None
    return AbortedEntry(txn.producer_id, txn.first_offset, txn.marker_offset, txn.last_stable)
