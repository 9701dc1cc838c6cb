"""The producer state, aborted transactions and leader epochs of a partition while its write-ahead log is converted.

Segments need these for their index files, and the write-ahead log has only batches, so they are rebuilt by replaying
the batches in offset order. No I/O. `plan.py` explains the recovery.

After lost offsets, a COMMIT marker must not expose the surviving part of a transaction to read_committed consumers.
Readers already hide the batches of a transaction that is open where a gap begins. This module hides those after the
gap. It decides for each producer, at its first transactional batch or marker after the loss:

    That is                                                         The transaction
    a marker                                                        has no batches after the gap
    a batch with sequence number 0                                  is whole: the producer starts here in this epoch
    a batch that continues the producer's epoch and sequence        is whole: no batch of the producer is lost
    number, if it had no open transaction before the gap
    any other batch                                                 may be *partial*, and is hidden up to its marker

The producer's later transactions are whole. A partial one is hidden by a *markerless* entry in the index of aborted
transactions, which covers its batches in one segment and says that the outcome is unknown. If its marker is an ABORT in
the same segment, it gets an ordinary entry. The batches stay in the log in either case.

An ABORT marker that is the producer's first batch after the loss gets the index entry of the transaction that was open
at the gap, as in the log that wrote it. Readers need that entry once the head has an empty segment in place of the gap.

Only this partition is protected. The transaction's records in other partitions stay visible, so a recovery with a loss
warns that transactions may be incomplete.
"""

from dataclasses import replace
from typing import NamedTuple

from tierd.archive.segments.transaction_history import (
    OpenTransaction,
    TransactionOutcome,
    list_open,
    merge_entries,
    read_marker,
)
from tierd.remote.segment.epoch_start import EpochStart
from tierd.storage.format.batch_header import TRANSACTIONAL, BatchHeader
from tierd.storage.format.checkpoint_files import EpochEntry, encode_epochs, parse_epochs
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot
from tierd.storage.format.txn_index import AbortedEntry
from tierd.storage.state.producer_state import ProducerStateManager, aborted_entry, apply_batch
from tierd.storage.view import LogSeed


class _NextBatch(NamedTuple):
    """What a producer's next batch has if none is missing before it."""

    producer_epoch: int
    base_sequence: int


class LogHistory:
    """Call `add` for each batch, `close_segment` at the end of each segment, and `skip_gap` at missing offsets."""

    def __init__(self, offset: int, seed: LogSeed | None) -> None:
        """*seed* is the state at *offset*, from the last archived segment."""
        self.next_offset = offset
        """The end of the last segment."""
        self._producers = ProducerStateManager.from_entries(parse_snapshot(seed.snapshot) if seed else (), 0)
        self._epochs = list(parse_epochs(seed.leader_epochs)) if seed else []
        self._aborted: list[AbortedEntry] = []
        """The index entries of the current segment."""
        self._follows_loss = False
        self._expected: dict[int, _NextBatch] = {}
        """By producer id, for those that had no open transaction before the last loss."""
        self._is_partial: dict[int, bool] = {}
        """For each producer that has appeared since the loss, whether its current transaction may lack batches."""
        self._hidden: dict[int, OpenTransaction] = {}
        """By producer id, the batches of partial transactions in the current segment."""
        self._interrupted: dict[int, OpenTransaction] = {}
        """By producer id, the transactions that were open at a loss, until their producer appears again."""

    @property
    def leader_epoch(self) -> int:
        return self._epochs[-1].epoch if self._epochs else -1

    def skip_gap(self, *, is_loss: bool) -> None:
        """Forget the producers, whose sequence numbers are out of date. Deleted and purged offsets are no loss."""
        if is_loss:
            self._follows_loss = True
            self._expected = self._list_next_batches()
            self._is_partial = {}
            self._interrupted |= {item.producer_id: item for item in list_open(self._producers.entries())}
        self._producers = ProducerStateManager()

    def _list_next_batches(self) -> dict[int, _NextBatch]:
        """Leave out the producers that are in a transaction, including one that an earlier loss has hidden."""
        next_batches = {}
        for producer in self._producers.producers:
            is_in_transaction = producer.txn_first_offset is not None or self._is_partial.get(producer.producer_id)
            if not is_in_transaction:
                next_batches[producer.producer_id] = _NextBatch(producer.epoch, producer.next_sequence)
        return next_batches

    def add(self, header: BatchHeader, batch: bytes | memoryview) -> None:
        """Apply the next batch. *batch* is read only for a control batch."""
        if header.leader_epoch > self.leader_epoch:
            self._epochs = [entry for entry in self._epochs if entry.start_offset < header.base_offset]
            self._epochs.append(EpochEntry(header.leader_epoch, header.base_offset))
        if not header.has_producer:
            return
        interrupted = self._interrupted.pop(header.producer_id, None)
        if self._follows_loss and header.transactional:
            if header.control:
                self._is_partial[header.producer_id] = False  # Its next transaction begins after the gap.
            elif self._is_in_partial_transaction(header):
                self._hide(header)
                # The producer state must not treat it as open, because its own index entry ends it.
                header = replace(header, attributes=header.attributes & ~TRANSACTIONAL)
        ended = apply_batch(self._producers, header, batch, 0)
        if header.control:
            index_entry = self._end_hidden(header, batch)
            if interrupted is not None and _is_abort(header, batch):
                index_entry = self._build_abort_entry(interrupted, header)
            if index_entry is None:
                index_entry = aborted_entry(ended)
            if index_entry is not None:
                self._aborted.append(index_entry)

    def close_segment(self, stop: int) -> tuple[LogSeed, list[AbortedEntry]]:
        """Return the state at *stop*, and the transaction index of the batches since the last call."""
        aborted = self._aborted
        if self._follows_loss:
            hidden = [transaction.markerless_entry(TransactionOutcome.UNKNOWN) for transaction in self._hidden.values()]
            aborted = merge_entries([*aborted, *hidden])
        self.next_offset = stop
        self._aborted = []
        self._hidden = {}
        return LogSeed(encode_snapshot(self._producers.entries()), encode_epochs(self._epochs)), aborted

    def list_epochs_from(self, base: int) -> tuple[EpochStart, ...]:
        """Return the leader epochs of the offsets from *base* on."""
        by_start = {max(base, entry.start_offset): entry.epoch for entry in self._epochs}
        return tuple(EpochStart(epoch, start) for start, epoch in by_start.items())

    def _is_in_partial_transaction(self, header: BatchHeader) -> bool:
        """Apply the table in the module's docstring to a producer's first batch, and remember the result."""
        producer_id = header.producer_id
        if producer_id not in self._is_partial:
            is_first_of_epoch = header.base_sequence == 0
            is_next_batch = self._expected.get(producer_id) == _NextBatch(header.producer_epoch, header.base_sequence)
            self._is_partial[producer_id] = not is_first_of_epoch and not is_next_batch
        return self._is_partial[producer_id]

    def _hide(self, header: BatchHeader) -> None:
        earlier = self._hidden.get(header.producer_id)
        first_offset = header.base_offset if earlier is None else earlier.first_offset
        self._hidden[header.producer_id] = OpenTransaction(header.producer_id, first_offset, header.last_offset)

    def _end_hidden(self, marker: BatchHeader, batch: bytes | memoryview) -> AbortedEntry | None:
        """Return the index entry of the hidden batches that *marker* ends, or None if this segment has none."""
        transaction = self._hidden.pop(marker.producer_id, None)
        if transaction is None:
            return None
        if not _is_abort(marker, batch):
            return transaction.markerless_entry(TransactionOutcome.UNKNOWN)
        return self._build_abort_entry(transaction, marker)

    def _build_abort_entry(self, transaction: OpenTransaction, marker: BatchHeader) -> AbortedEntry:
        oldest_open = self._producers.first_open
        last_stable = marker.next_offset if oldest_open is None else oldest_open[0]
        return AbortedEntry(marker.producer_id, transaction.first_offset, marker.base_offset, last_stable)


def _is_abort(marker: BatchHeader, batch: bytes | memoryview) -> bool:
    return read_marker(marker, batch).outcome is TransactionOutcome.ABORTED
