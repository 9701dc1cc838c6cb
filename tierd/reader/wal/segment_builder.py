"""Makes segments of the spooled files of one partition, continuing its archived state. Blocking."""

import hashlib
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

from tierd.base.errors import CorruptFile
from tierd.base.files import Disk
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import subtract, uncovered
from tierd.config.topic_settings import KIB, MIB
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import NO_LAYOUT
from tierd.reader.segments.producer_state import load_seed
from tierd.reader.segments.transactions import (
    OpenTransaction,
    TransactionOutcome,
    is_markerless,
    list_open,
    merge_entries,
    read_marker,
)
from tierd.reader.wal.converted import ConvertedPartition, ConvertedSegment
from tierd.reader.wal.plan import PartitionPlan
from tierd.reader.wal.spool import SpooledFile
from tierd.remote.crc import crc32c
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.segment.manifest import IndexFiles, join_indexes
from tierd.remote.format.views import EpochStart
from tierd.remote.stores.factory import Bucket
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.batch_header import TRANSACTIONAL, BatchHeader, parse_header
from tierd.storage.format.batch_walk import index_run
from tierd.storage.format.indexes import AbortedEntry, encode_txn_index
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs, parse_epochs
from tierd.storage.format.records import iter_records
from tierd.storage.format.segment_scan import Read, pread, read_header, scan_segment
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot
from tierd.storage.segment.sparse_index import IndexBuilder
from tierd.storage.state.producer_state import ProducerStateManager, aborted_entry, apply_batch
from tierd.storage.view import LogSeed


class SegmentBuilder:
    """Methods raise DiskFull, OSError, UnknownFormat, RemoteUnavailable and ObjectArchived."""

    def __init__(
        self, bucket: Bucket, disk: Disk, plan: PartitionPlan, on_segment: Callable[[ConvertedSegment], None]
    ) -> None:
        self._bucket = bucket
        self._disk = disk
        self._plan = plan
        self._on_segment = on_segment
        self._history: LogHistory | None = None
        self._segments: list[ConvertedSegment] = []
        self.damage: list[str] = []

    @property
    def needs_history(self) -> bool:
        return self._history is None and bool(self._plan.stored.segments) and not self._plan.holes

    def load_history(self) -> None:
        """Download what the first `add` needs. It may run in another thread before that."""
        self._history = self._find_history(self._plan.stored.end)

    def add(self, file: SpooledFile) -> None:
        """Add the next file. An invalid batch splits it."""
        rest: SpooledFile | None = file
        while rest is not None:
            rest = self._add_valid_prefix(rest)

    def finish(self) -> ConvertedPartition:
        self._history = None
        spans = [(segment.entry.base, segment.entry.next_base) for segment in self._segments]
        return ConvertedPartition(plan=self._plan, segments=self._segments, lost=subtract(self._plan.added, spans))

    def _add_valid_prefix(self, file: SpooledFile) -> SpooledFile | None:
        history = self._continue_at(file.base)
        if not file.size_bytes:
            history.close_segment(file.stop)
            self._publish(self._describe_range(file, 0))
            return None
        rest = None
        with closing(self._disk.open(file.path)) as handle:
            read = pread(handle.fd)
            indexer = SegmentIndexer(read, file.base, file.stop, history, str(file.path))
            if (error := indexer.run(file.size_bytes)) is not None:
                where = f"offset {indexer.next_offset} of {self._plan.key}"
                self.damage.append(f"the write-ahead log has an invalid batch at {where}: {error.reason}")
                rest = self._copy_rest(file, read, indexer)
                handle.truncate(indexer.size_bytes)
                file = replace(file, stop=indexer.next_offset, size_bytes=indexer.size_bytes)
            segment = self._write_indexes(file, indexer, history) if file.size_bytes else None
        if segment is None:
            self._disk.unlink(file.path)
        else:
            self._publish(segment)
        return rest

    def _copy_rest(self, file: SpooledFile, read: Read, indexer: SegmentIndexer) -> SpooledFile | None:
        """Copy the batches after the invalid one, if its length leads to them."""
        try:
            start = indexer.size_bytes + read_header(read, indexer.size_bytes).size_bytes
            base = read_header(read, start).base_offset
        except CorruptFile:
            return None
        if not indexer.next_offset < base < file.stop:
            return None
        rest = replace(file, base=base, size_bytes=0)
        for position in range(start, file.size_bytes, MIB):
            rest.append(self._disk, memoryview(read(position, MIB)))
        return rest

    def _continue_at(self, base: int) -> LogHistory:
        history = self._history = self._find_history(base)
        if history.next_offset < base:
            purged = [(gap.start, gap.stop) for gap in self._plan.stored.gaps if gap.purged_by is not None]
            first_undeleted = max(history.next_offset, self._plan.log_start)
            lost = uncovered(purged, first_undeleted, base)
            history.skip_gap(is_loss=bool(lost))
        return history

    def _find_history(self, offset: int) -> LogHistory:
        """Return the state after the last converted or archived segment below *offset*."""
        earlier: list[RemoteSegment] = []
        for row in self._plan.stored.segments:
            if row.remote.next_base <= offset:
                is_contiguous = bool(earlier) and earlier[-1].next_base == row.remote.base
                earlier = [*earlier, row.remote] if is_contiguous else [row.remote]
        end = earlier[-1].next_base if earlier else 0
        if self._history is not None and self._history.next_offset >= end:
            return self._history
        return LogHistory(end, load_seed(self._bucket, earlier) if earlier else None)

    def _write_indexes(self, file: SpooledFile, indexer: SegmentIndexer, history: LogHistory) -> ConvertedSegment:
        seed, aborted = history.close_segment(file.stop)
        builder = indexer.builder
        files = IndexFiles(
            offset=builder.offsets.to_bytes(),
            timestamp=builder.times.to_bytes(),
            producer_snapshot=seed.snapshot,
            leader_epoch=seed.leader_epochs,
            transaction=encode_txn_index(aborted) or None,
        )
        body, layout = join_indexes(files)
        segment = self._describe_range(file, indexer.crc)
        self._disk.write_new(segment.indexes_path, body)
        entry = replace(
            segment.entry,
            index_sizes=tuple(part.length for part in layout.parts()),
            largest_timestamp_ms=None if builder.max_timestamp_ms < 0 else builder.max_timestamp_ms,
            largest_timestamp_offset=indexer.find_largest_timestamp_offset(),
            records=indexer.records,
            indexes_crc=crc32c(body),
            epochs=history.list_epochs_from(file.base),
        )
        hidden = tuple((item.first_offset, item.marker_offset + 1) for item in aborted if is_markerless(item))
        return replace(segment, entry=entry, layout=layout, hidden=hidden)

    def _describe_range(self, file: SpooledFile, crc: int) -> ConvertedSegment:
        part = self._plan.part
        content = f"{part.topic_id} {part.partition} {file.base} {file.stop} {file.size_bytes} {crc}"
        entry = HeadEntry(
            base=file.base,
            next_base=file.stop,
            segment_id=Uuid(hashlib.sha256(content.encode()).digest()[:16]),
            size_bytes=file.size_bytes,
            index_sizes=(),
            append_ms=file.append_ms,
            log_crc=crc,
        )
        return ConvertedSegment(part=part, topic=self._plan.topic, entry=entry, layout=NO_LAYOUT, log_path=file.path)

    def _publish(self, segment: ConvertedSegment) -> None:
        self._segments.append(segment)
        self._on_segment(segment)


# --- Checks and indexes the batches of a spooled file in one pass. Blocking.
_INDEX_INTERVAL_BYTES = 4 * KIB
_BLOCK_BYTES = 2 * MIB


class SegmentIndexer:
    """Describes the leading valid batches of a segment with offsets [base, stop), and adds them to *history*."""

    def __init__(self, read: Read, base: int, stop: int, history: LogHistory, where: str) -> None:
        self._read = read
        self._base = base
        self._stop = stop
        self._history = history
        self._where = where
        self._largest_at = -1
        self.builder = IndexBuilder(base)
        self.next_offset = base
        self.size_bytes = self.records = self.crc = 0

    def run(self, size_bytes: int) -> CorruptFile | None:
        """Return the error of the first invalid batch. Raise UnknownFormat or OSError."""
        try:
            while self.size_bytes < size_bytes:
                if not self._add_run(size_bytes):
                    self._add_singly(size_bytes)
        except UnknownFormat:
            raise
        except CorruptFile as error:
            return error
        finally:
            self.builder.note_time()
        return None

    def find_largest_timestamp_offset(self) -> int | None:
        if self._largest_at < 0:
            return None
        header = read_header(self._read, self._largest_at)
        try:
            records = iter_records(self._read(self._largest_at, header.size_bytes), header)
            return next((item.offset for item in records if item.timestamp_ms == header.max_timestamp_ms), None)
        except CorruptFile:
            return None

    def _add_singly(self, size_bytes: int) -> None:
        """Index or report the batches that no run takes. Stop after the first one of the current format."""
        scan = scan_segment(self._read, size_bytes, self._base, self._where, start=self.size_bytes)
        scan.next_offset = self.next_offset
        for position, header in scan:
            if header.next_offset > self._stop:
                raise CorruptFile(self._where, position, f"a batch ends after offset {self._stop}")
            batch, largest_ms = scan.batch(header), header.max_timestamp_ms
            if largest_ms > self.builder.max_timestamp_ms:
                self._largest_at = position
            self.builder.note(position, header.size_bytes, header.last_offset, largest_ms, _INDEX_INTERVAL_BYTES)
            self._history.add(header, batch)
            self._advance(batch, header.next_offset, header.count)
            if not header.is_legacy:
                return
        scan.require_whole()

    def _add_run(self, size_bytes: int) -> bool:
        block = memoryview(self._read(self.size_bytes, min(_BLOCK_BYTES, size_bytes - self.size_bytes)))
        run = index_run(
            block,
            self.builder.state,
            floor=self.next_offset,
            ceiling=self._stop,
            position=self.size_bytes,
            epoch=self._history.leader_epoch,
            interval_bytes=_INDEX_INTERVAL_BYTES,
        )
        if not run.size_bytes:
            return False
        self.builder.note_run(run)
        for at in run.producer_batches:
            header = parse_header(block, at)
            self._history.add(header, block[at : at + header.size_bytes])
        self._largest_at = max(self._largest_at, run.largest_at)
        self._advance(block[: run.size_bytes], run.next_offset, run.records)
        return True

    def _advance(self, batches: memoryview, next_offset: int, records: int) -> None:
        self.crc = crc32c(batches, self.crc)
        self.size_bytes += len(batches)
        self.next_offset = next_offset
        self.records += records


# --- The producer state, aborted transactions and leader epochs of a partition while its write-ahead log is converted.
# Segments need these for their index files, and the write-ahead log has only batches, so they are rebuilt by replaying
# the batches in offset order. No I/O. `plan.py` explains the recovery.
#
# After lost offsets, a COMMIT marker must not expose the surviving part of a transaction to read_committed consumers.
# Readers already hide the batches of a transaction that is open where a gap begins. `LogHistory` hides those after the
# gap. It decides for each producer, at its first transactional batch or marker after the loss:
#
#     That is                                                         The transaction
#     a marker                                                        has no batches after the gap
#     a batch with sequence number 0                                  is whole: the producer starts here in this epoch
#     a batch that continues the producer's epoch and sequence        is whole: no batch of the producer is lost
#     number, if it had no open transaction before the gap
#     any other batch                                                 may be *partial*, and is hidden up to its marker
#
# The producer's later transactions are whole. A partial one is hidden by a *markerless* entry in the index of aborted
# transactions, which covers its batches in one segment and says that the outcome is unknown. If its marker is an ABORT
# in the same segment, it gets an ordinary entry. The batches stay in the log in either case.
#
# An ABORT marker that is the producer's first batch after the loss gets the index entry of the transaction that was
# open at the gap, as in the log that wrote it. Readers need that entry once the head has an empty segment in place of
# the gap.
#
# Only this partition is protected. The transaction's records in other partitions stay visible, so a recovery with a
# loss warns that transactions may be incomplete.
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
