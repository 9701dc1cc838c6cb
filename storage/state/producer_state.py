"""Per-partition producer state: duplicate detection, sequence checks, fencing and open transactions.

There is no I/O here. `check` validates a batch before it is written, and `update` records it afterwards. Recovery calls
only `update`, because the batches in the log were validated when they were appended.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.errors import CorruptFile
from tierd.base.files import Disk, write_atomically
from tierd.base.ids import TopicPartition
from tierd.storage.errors import CoordinatorFenced, DuplicateSequence, InTransaction, OutOfOrderSequence, ProducerFenced
from tierd.storage.format.batch import ControlType, parse_marker
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import snapshot_file
from tierd.storage.format.indexes import AbortedEntry
from tierd.storage.format.snapshot_file import ProducerEntry, encode_snapshot, parse_snapshot

if TYPE_CHECKING:
    from tierd.storage.state.quarantine import Quarantine

RETAINED_BATCHES = 5
"""The number of batches per producer kept for duplicate detection: a client's maximum of in-flight requests."""
_SEQUENCES = 2**31


@dataclass(slots=True)
class BatchMetadata:
    """The sequence numbers and offsets of an appended batch."""

    first_sequence: int
    last_sequence: int
    last_offset: int
    offset_delta: int
    timestamp_ms: int

    @property
    def first_offset(self) -> int:
        return self.last_offset - self.offset_delta


@dataclass(frozen=True, slots=True)
class CompletedTxn:
    """A transaction that a marker has just ended."""

    producer_id: int
    first_offset: int
    marker_offset: int
    aborted: bool
    last_stable: int
    """The last stable offset after the marker."""


class ProducerState:
    """The state of one producer id."""

    __slots__ = ("batches", "coordinator_epoch", "epoch", "producer_id", "seen_ms", "timestamp_ms", "txn_first_offset")

    def __init__(self, producer_id: int, epoch: int) -> None:
        self.producer_id = producer_id
        self.epoch = epoch
        self.batches: deque[BatchMetadata] = deque(maxlen=RETAINED_BATCHES)
        self.timestamp_ms = -1
        self.coordinator_epoch: int | None = None
        self.txn_first_offset: int | None = None
        self.seen_ms = 0
        """The wall clock time of its last activity. Record timestamps are not used, because they may be old."""

    def enter_epoch(self, epoch: int) -> None:
        """Switch to *epoch*. If it differs, forget the batches that are kept for duplicate detection."""
        if epoch != self.epoch:
            self.epoch = epoch
            self.batches.clear()

    def find(self, first_sequence: int, last_sequence: int) -> BatchMetadata | None:
        """Return the retained batch with these sequence numbers, or None if the batch is not a known duplicate."""
        for batch in self.batches:
            if batch.first_sequence == first_sequence and batch.last_sequence == last_sequence:
                return batch
        return None

    @property
    def next_sequence(self) -> int:
        return (self.batches[-1].last_sequence + 1) % _SEQUENCES if self.batches else 0

    def entry(self) -> ProducerEntry:
        last = self.batches[-1] if self.batches else None
        return ProducerEntry(
            producer_id=self.producer_id,
            epoch=self.epoch,
            last_sequence=last.last_sequence if last else None,
            last_offset=last.last_offset if last else None,
            offset_delta=last.offset_delta if last else 0,
            timestamp_ms=self.timestamp_ms,
            coordinator_epoch=self.coordinator_epoch,
            txn_first_offset=self.txn_first_offset,
        )


class ProducerStateManager:
    """The state of all producers of one partition. Event loop thread only."""

    def __init__(self) -> None:
        self._producers: dict[int, ProducerState] = {}
        self._open: dict[int, int] = {}
        """The first offset of each producer's open transaction. Insertion order is offset order."""
        self._resuming: dict[int, tuple[int, int] | None] = {}
        """The producers whose last batches may be lost, each with the epoch and sequence of its first batch since."""

    def __len__(self) -> int:
        return len(self._producers)

    @property
    def producers(self) -> Iterable[ProducerState]:
        return self._producers.values()

    @property
    def first_open(self) -> tuple[int, int] | None:
        """(first offset, producer id) of the oldest open transaction, or None."""
        for producer_id, first_offset in self._open.items():
            return first_offset, producer_id
        return None

    @property
    def largest_id(self) -> int | None:
        return max(self._producers, default=None)

    def check(self, header: BatchHeader) -> BatchMetadata | None:
        """Return the stored batch if *header* is a duplicate, or None if it is new and may be appended. Raises
        ProducerFenced, OutOfOrderSequence, InTransaction."""
        producer = self._producers.get(header.producer_id)
        if producer is None:
            return None  # its state may have expired, so any sequence number is accepted
        first = header.base_sequence
        duplicate = None
        _check_epoch(producer, header.producer_epoch)
        is_resuming = header.producer_id in self._resuming
        follows_loss = is_resuming and self._follows_lost_batches(producer, header)
        if header.producer_epoch > producer.epoch:
            if first != 0 and not follows_loss:
                raise OutOfOrderSequence(
                    f"producer {header.producer_id} started epoch {header.producer_epoch} at sequence {first}, not 0"
                )
        elif first != producer.next_sequence or is_resuming:
            duplicate = producer.find(first, last_sequence(header))
            if duplicate is None and is_resuming and _precedes(last_sequence(header), producer.next_sequence):
                raise DuplicateSequence(f"producer {header.producer_id} has already written sequence {first}")
            if duplicate is None and first != producer.next_sequence and not follows_loss:
                raise OutOfOrderSequence(
                    f"producer {header.producer_id} sent sequence {first}, expected {producer.next_sequence}"
                )
        if producer.txn_first_offset is not None and duplicate is None and not header.transactional:
            raise InTransaction(
                f"producer {header.producer_id} sent a non-transactional batch, but has had a transaction open since "
                f"offset {producer.txn_first_offset}"
            )
        return duplicate

    def allow_sequence_gaps(self, lost_from: int) -> None:
        """Let each idempotent producer without a batch at or after offset *lost_from* skip sequence numbers once."""
        for producer in self._producers.values():
            is_transactional = producer.txn_first_offset is not None or producer.coordinator_epoch is not None
            if not is_transactional and producer.batches and producer.batches[-1].last_offset < lost_from:
                self._resuming[producer.producer_id] = None

    @property
    def allows_sequence_gaps(self) -> bool:
        return bool(self._resuming)

    def _follows_lost_batches(self, producer: ProducerState, header: BatchHeader) -> bool:
        """Return whether a batch may skip sequence numbers, because the batches before it were lost.

        Only the first batch that arrives qualifies. If its append fails, the next one must not overtake it.
        """
        position = header.producer_epoch, header.base_sequence
        first_position = self._resuming[producer.producer_id] or position
        self._resuming[producer.producer_id] = first_position
        is_ahead = header.producer_epoch > producer.epoch or _precedes(producer.next_sequence, header.base_sequence)
        return is_ahead and position == first_position

    def knows(self, producer_id: int) -> bool:
        return producer_id in self._producers

    def in_transaction(self, producer_id: int, epoch: int) -> bool:
        """Return whether the producer has an open transaction in exactly this epoch."""
        producer = self._producers.get(producer_id)
        return producer is not None and producer.txn_first_offset is not None and producer.epoch == epoch

    def coordinator_epoch(self, producer_id: int) -> int:
        """Return the coordinator epoch of the producer's last marker, or -1 if it is unknown."""
        producer = self._producers.get(producer_id)
        return -1 if producer is None or producer.coordinator_epoch is None else producer.coordinator_epoch

    def check_epoch(self, header: BatchHeader) -> None:
        """Check only the producer epoch, as for the broker's own batches. Raises ProducerFenced."""
        producer = self._producers.get(header.producer_id)
        if producer is not None:
            _check_epoch(producer, header.producer_epoch)

    def check_marker(self, producer_id: int, epoch: int, coordinator_epoch: int, *, raised: bool) -> bool:
        """Return whether the marker must be written, or False if it is a duplicate.

        *raised* means that every marker bumps the epoch (transaction protocol v2), so an open transaction must have an
        older epoch than its marker. Raises ProducerFenced, CoordinatorFenced.
        """
        producer = self._producers.get(producer_id)
        if producer is None:
            return True
        is_open = producer.txn_first_offset is not None
        _check_epoch(producer, epoch, rise=int(raised and is_open))
        known = producer.coordinator_epoch
        if known is not None and known > coordinator_epoch:
            raise CoordinatorFenced(
                f"producer {producer_id}: coordinator epoch {coordinator_epoch} is fenced by epoch {known}"
            )
        return is_open or producer.epoch != epoch or known != coordinator_epoch

    def update(self, header: BatchHeader, seen_ms: int) -> None:
        """Record an appended data batch that has a producer id."""
        producer = self._get_or_create(header.producer_id, header.producer_epoch, seen_ms)
        producer.batches.append(_batch_metadata(header))
        if self._resuming:
            self._resuming.pop(header.producer_id, None)
        producer.timestamp_ms = header.max_timestamp_ms
        if header.transactional and producer.txn_first_offset is None:
            producer.txn_first_offset = header.base_offset
            self._open[header.producer_id] = header.base_offset

    def end_txn(self, header: BatchHeader, kind: int, coordinator_epoch: int, seen_ms: int) -> CompletedTxn | None:
        """Record a transaction marker. Return the transaction that it ends, or None if none was open."""
        producer = self._get_or_create(header.producer_id, header.producer_epoch, seen_ms)
        producer.timestamp_ms = header.max_timestamp_ms
        producer.coordinator_epoch = coordinator_epoch
        first_offset, producer.txn_first_offset = producer.txn_first_offset, None
        self._open.pop(header.producer_id, None)
        if first_offset is None:
            return None
        oldest = self.first_open
        return CompletedTxn(
            producer_id=header.producer_id,
            first_offset=first_offset,
            marker_offset=header.base_offset,
            aborted=kind == ControlType.ABORT,
            last_stable=oldest[0] if oldest else header.base_offset + 1,
        )

    def recall(self, earlier: Iterable[BatchHeader]) -> None:
        """Add older data batches, oldest first, for duplicate detection. Unknown producers and epochs are ignored."""
        by_producer: dict[int, list[BatchMetadata]] = {}
        for header in earlier:
            producer = self._producers.get(header.producer_id)
            if (
                producer is not None
                and producer.batches
                and producer.epoch == header.producer_epoch
                and header.last_offset < producer.batches[0].first_offset
            ):
                by_producer.setdefault(header.producer_id, []).append(_batch_metadata(header))
        for producer_id, batches in by_producer.items():
            producer = self._producers[producer_id]
            free_slots = RETAINED_BATCHES - len(producer.batches)
            producer.batches.extendleft(reversed(batches[-free_slots:] if free_slots else []))

    def _get_or_create(self, producer_id: int, epoch: int, seen_ms: int) -> ProducerState:
        producer = self._producers.get(producer_id)
        if producer is None:
            producer = self._producers[producer_id] = ProducerState(producer_id, epoch)
        else:
            producer.enter_epoch(epoch)
        producer.seen_ms = seen_ms
        return producer

    def expire(self, now_ms: int, after_ms: int) -> int:
        """Remove producers without an open transaction that were idle for *after_ms*, and return their number."""
        expired = [
            producer.producer_id
            for producer in self._producers.values()
            if producer.txn_first_offset is None and now_ms - producer.seen_ms > after_ms
        ]
        for producer_id in expired:
            del self._producers[producer_id]
            self._resuming.pop(producer_id, None)
        return len(expired)

    def entries(self) -> list[ProducerEntry]:
        """Return the entries for a snapshot, which holds only the last batch of each producer."""
        return [producer.entry() for producer in self._producers.values()]

    @classmethod
    def from_entries(cls, entries: Iterable[ProducerEntry], seen_ms: int) -> ProducerStateManager:
        """Load a snapshot, treating all producers as active at *seen_ms*. Kafka instead drops producers whose record
        timestamps are old, and so accepts their retries as new. Keeping them is safer, and `expire` bounds it."""
        self = cls()
        for entry in entries:
            producer = self._producers[entry.producer_id] = ProducerState(entry.producer_id, entry.epoch)
            producer.timestamp_ms = entry.timestamp_ms
            producer.coordinator_epoch = entry.coordinator_epoch
            producer.txn_first_offset = entry.txn_first_offset
            producer.seen_ms = seen_ms
            if entry.last_offset is not None and entry.last_sequence is not None:
                producer.batches.append(
                    BatchMetadata(
                        (entry.last_sequence - entry.offset_delta) % _SEQUENCES,
                        entry.last_sequence,
                        entry.last_offset,
                        entry.offset_delta,
                        entry.timestamp_ms,
                    )
                )
        in_txn = [p for p in self._producers.values() if p.txn_first_offset is not None]
        for producer in sorted(in_txn, key=attrgetter("txn_first_offset")):
            assert producer.txn_first_offset is not None
            self._open[producer.producer_id] = producer.txn_first_offset
        return self


def _check_epoch(producer: ProducerState, epoch: int, *, rise: int = 0) -> None:
    if epoch < producer.epoch + rise:
        raise ProducerFenced(f"producer {producer.producer_id}: epoch {epoch} is fenced; the log has {producer.epoch}")


def _precedes(sequence: int, other: int) -> bool:
    """Sequence numbers wrap, so the shorter distance decides."""
    return 0 < (other - sequence) % _SEQUENCES < _SEQUENCES // 2


def _batch_metadata(header: BatchHeader) -> BatchMetadata:
    return BatchMetadata(
        header.base_sequence,
        last_sequence(header),
        header.last_offset,
        header.last_offset_delta,
        header.max_timestamp_ms,
    )


def last_sequence(header: BatchHeader) -> int:
    """Return the sequence number of the batch's last record. Sequence numbers wrap from 2^31-1 to 0."""
    return (header.base_sequence + header.last_offset_delta) % _SEQUENCES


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
        marker = parse_marker(header, batch)
    except CorruptFile:
        return None
    if marker is None:
        return None
    return producers.end_txn(header, marker.kind, marker.coordinator_epoch, seen_ms)


def aborted_entry(txn: CompletedTxn | None) -> AbortedEntry | None:
    """Return the `.txnindex` entry for *txn*, or None unless it was aborted."""
    if txn is None or not txn.aborted:
        return None
    return AbortedEntry(txn.producer_id, txn.first_offset, txn.marker_offset, txn.last_stable)


# --- Loads, writes and deletes the producer snapshot files of one partition.
class ProducerSnapshots:
    """The producer snapshot files of one partition.

    `<offset>.snapshot` holds the producer state of all batches below that offset. Event loop thread only.
    """

    def __init__(self, directory: Path, disk: Disk, offsets: Iterable[int]) -> None:
        self._directory = directory
        self._disk = disk
        self._offsets = set(offsets)
        self.has_written = False
        """Whether any snapshot was written since the log was opened."""

    def rehome(self, directory: Path, disk: Disk) -> None:
        """Switch to the copy of the files in *directory*."""
        self._directory, self._disk = directory, disk

    def __contains__(self, offset: int) -> bool:
        return offset in self._offsets

    def path(self, offset: int) -> Path:
        return self._directory / snapshot_file(offset)

    def newest(
        self, limit: int, seen_ms: int, name: TopicPartition, set_aside: Quarantine
    ) -> tuple[int, ProducerStateManager] | None:
        """Return the offset and state of the newest valid snapshot at or below *limit*. Quarantine corrupt ones."""
        for offset in sorted((o for o in self._offsets if o <= limit), reverse=True):
            if (producers := self.at(offset, seen_ms)) is not None:
                return offset, producers
            set_aside.move(name, self.path(offset))
            self._offsets.discard(offset)
        return None

    def at(self, offset: int, seen_ms: int) -> ProducerStateManager | None:
        """Return the state in the snapshot at exactly *offset*, or None if it is missing or corrupt."""
        if offset not in self._offsets:
            return None
        path = self.path(offset)
        try:
            return ProducerStateManager.from_entries(parse_snapshot(path.read_bytes(), str(path)), seen_ms)
        except CorruptFile:
            return None

    def write(self, offset: int, producers: ProducerStateManager) -> None:
        """Write a snapshot without fsync. A torn one fails its CRC, and the segment's flush makes it durable."""
        self._disk.write_new(self.path(offset), encode_snapshot(producers.entries()))
        self._offsets.add(offset)
        self.has_written = True

    def write_durably(self, offset: int, producers: ProducerStateManager) -> None:
        """Write a snapshot that may be below the flushed offset. No flush covers it, and eviction relies on it."""
        write_atomically(self._disk, self.path(offset), encode_snapshot(producers.entries()))
        self._offsets.add(offset)
        self.has_written = True

    def forget(self, offset: int) -> None:
        """Forget a snapshot whose file has been renamed."""
        self._offsets.discard(offset)

    def sweep(self, keep: set[int]) -> None:
        """Delete all snapshots except those at the offsets in *keep*."""
        for offset in [o for o in self._offsets if o not in keep]:
            self._disk.unlink(self.path(offset))
            self._offsets.discard(offset)
