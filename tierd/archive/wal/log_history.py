"""The producer state, transactions and leader epochs of a partition while its WAL is converted. No I/O.

Readers already hide a transaction that is open where a gap begins. Its batches after the gap, and those of one that may
have begun in the gap, get markerless index entries, so that a COMMIT marker cannot expose a part of a transaction.
"""

from dataclasses import replace

from tierd.archive.segments.transaction_history import OpenTransaction, TransactionOutcome, merge_entries, read_marker
from tierd.remote.segment.epoch_start import EpochStart
from tierd.storage.format.batch_header import TRANSACTIONAL, BatchHeader
from tierd.storage.format.checkpoint_files import EpochEntry, encode_epochs, parse_epochs
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot
from tierd.storage.format.txn_index import AbortedEntry
from tierd.storage.state.producer_state import ProducerStateManager, aborted_entry, apply_batch
from tierd.storage.view import LogSeed


class LogHistory:
    def __init__(self, offset: int, seed: LogSeed | None) -> None:
        self.next_offset = offset
        """The end of the last segment."""
        self._producers = ProducerStateManager.from_entries(parse_snapshot(seed.snapshot) if seed else (), 0)
        self._epochs = list(parse_epochs(seed.leader_epochs)) if seed else []
        self._aborted: list[AbortedEntry] = []
        self._expected: dict[int, tuple[int, int]] | None = None
        """After a loss, the epoch and sequence number with which a producer proves that none of its batches is lost."""
        self._is_partial: dict[int, bool] = {}
        """For each producer that has appeared since the loss, whether its current transaction may lack batches."""
        self._hidden: dict[int, OpenTransaction] = {}

    @property
    def leader_epoch(self) -> int:
        return self._epochs[-1].epoch if self._epochs else -1

    def skip_gap(self, *, is_loss: bool) -> None:
        """Forget the producers, whose sequence numbers are out of date."""
        if is_loss:
            idle = (item for item in self._producers.producers if item.txn_first_offset is None)
            whole = (item for item in idle if not self._is_partial.get(item.producer_id))
            self._expected = {item.producer_id: (item.epoch, item.next_sequence) for item in whole}
            self._is_partial = {}
        self._producers = ProducerStateManager()

    def add(self, header: BatchHeader, batch: bytes | memoryview) -> None:
        """*batch* is read only for a control batch."""
        if header.leader_epoch > self.leader_epoch:
            self._epochs = [entry for entry in self._epochs if entry.start_offset < header.base_offset]
            self._epochs.append(EpochEntry(header.leader_epoch, header.base_offset))
        if not header.has_producer:
            return
        if self._expected is not None and header.transactional and self._hide_if_partial(header, self._expected):
            header = replace(header, attributes=header.attributes & ~TRANSACTIONAL)  # it must not stay open
        ended = apply_batch(self._producers, header, batch, 0)
        if header.control and (entry := self._end_hidden(header, batch) or aborted_entry(ended)):
            self._aborted.append(entry)

    def close_segment(self, stop: int) -> tuple[LogSeed, list[AbortedEntry]]:
        """Return the state at *stop*, and the transaction index of the batches since the last call."""
        hidden = [transaction.markerless_entry(TransactionOutcome.UNKNOWN) for transaction in self._hidden.values()]
        aborted = self._aborted if self._expected is None else merge_entries([*self._aborted, *hidden])
        self.next_offset, self._aborted, self._hidden = stop, [], {}
        return LogSeed(encode_snapshot(self._producers.entries()), encode_epochs(self._epochs)), aborted

    def list_epochs_from(self, base: int) -> tuple[EpochStart, ...]:
        by_start = {max(base, entry.start_offset): entry.epoch for entry in self._epochs}
        return tuple(EpochStart(epoch, start) for start, epoch in by_start.items())

    def _hide_if_partial(self, header: BatchHeader, expected: dict[int, tuple[int, int]]) -> bool:
        producer_id = header.producer_id
        if header.control:
            self._is_partial[producer_id] = False
            return False
        continues = expected.get(producer_id) == (header.producer_epoch, header.base_sequence)
        if not self._is_partial.setdefault(producer_id, header.base_sequence != 0 and not continues):
            return False
        first = self._hidden[producer_id].first_offset if producer_id in self._hidden else header.base_offset
        self._hidden[producer_id] = OpenTransaction(producer_id, first, header.last_offset)
        return True

    def _end_hidden(self, marker: BatchHeader, batch: bytes | memoryview) -> AbortedEntry | None:
        if (transaction := self._hidden.pop(marker.producer_id, None)) is None:
            return None
        if read_marker(marker, batch).outcome is not TransactionOutcome.ABORTED:
            return transaction.markerless_entry(TransactionOutcome.UNKNOWN)
        oldest = self._producers.first_open
        last_stable = marker.next_offset if oldest is None else oldest[0]
        return AbortedEntry(marker.producer_id, transaction.first_offset, marker.base_offset, last_stable)
