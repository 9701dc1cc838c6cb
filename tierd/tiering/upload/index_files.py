"""Collects the index files and the producer snapshot for a segment's `.indexes` object.

Local files are trimmed and checked. Missing or corrupt ones are rebuilt as storage/FORMAT.md describes.
"""

import os
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.remote.segment.index_bundle import IndexFiles
from tierd.remote.segment.manifest import EpochStart
from tierd.storage.format import file_names
from tierd.storage.format.batch import ControlType, parse_control
from tierd.storage.format.batch_header import HEADER_BYTES, NO_TIMESTAMP, parse_header
from tierd.storage.format.checkpoint_files import EpochEntry, encode_epochs, parse_epochs
from tierd.storage.format.offset_index import encode_entry
from tierd.storage.format.records import iter_records
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot
from tierd.storage.format.time_index import encode_time_entry
from tierd.storage.format.txn_index import ENTRY_BYTES, AbortedEntry, encode_txn_index, parse_txn_index
from tierd.storage.recovery.txn_index_rebuild import find_aborted
from tierd.storage.segment.aborted_transactions import AbortedTransactions
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries
from tierd.storage.state.producer_state import ProducerStateManager
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.upload.batch_validator import BatchValidator, PositionedBatch, validate_file
from tierd.tiering.upload.log_boundaries import open_log
from tierd.tiering.upload.segment_slice import SegmentSlice, locate_data

_READ_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class SegmentIndexes:
    files: IndexFiles
    epochs: tuple[EpochStart, ...]
    """The leader epochs in the segment, with start offsets clipped to its base."""


def load_indexes(view: PartitionView, segment: SegmentView, validator: BatchValidator) -> SegmentIndexes:
    """Load the indexes of a closed segment that *validator* has read. Blocking. Raises CorruptFile, OSError."""
    offset, timestamp = _offset_and_time_indexes(view, segment, validator)
    entries = _leader_epochs(view.directory, segment, validator, view.log_start)
    files = IndexFiles(
        offset=offset,
        timestamp=timestamp,
        producer_snapshot=snapshot_at(view.directory, view.closed, segment.next_base),
        leader_epoch=encode_epochs(entries),
        transaction=_transaction_index(view.directory, segment, validator),
    )
    return SegmentIndexes(files, _clip(entries, segment))


def build_slice_indexes(
    view: PartitionView, segment: SegmentSlice, validator: BatchValidator, entries: "IndexEntryBuilder"
) -> SegmentIndexes:
    """Build the indexes of a slice whose batches *validator* has passed to *entries*. Blocking. Raises OSError."""
    entries.close()
    epochs = _leader_epochs(view.directory, segment, validator, view.log_start)
    files = IndexFiles(
        offset=bytes(entries.offsets),
        timestamp=bytes(entries.times),
        producer_snapshot=segment.snapshot,
        leader_epoch=encode_epochs(epochs),
        transaction=encode_txn_index(list(segment.aborted)) or None,
    )
    return SegmentIndexes(files, _clip(epochs, segment))


def _read_file(path: Path) -> bytes:
    """Read a file with few system calls, because each one hands the GIL to another upload. Raises OSError."""
    fd = os.open(path, os.O_RDONLY)
    try:
        pieces = []
        while piece := os.read(fd, _READ_BYTES):
            pieces.append(piece)
        return b"".join(pieces)
    finally:
        os.close(fd)


def _offset_and_time_indexes(
    view: PartitionView, segment: SegmentView, validator: BatchValidator
) -> tuple[bytes, bytes]:
    """Return the offset and time indexes without padding. Rebuild both if either is missing or inconsistent."""
    directory, base = view.directory, segment.base
    index, time_index = (directory / name(base) for name in (file_names.index_file, file_names.time_index_file))
    try:
        offsets = OffsetEntries.from_bytes(_read_file(index), base, str(index), segment.size_bytes)
        times = TimeEntries.from_bytes(_read_file(time_index), base, str(time_index), segment.next_base)
    except (FileNotFoundError, CorruptFile):
        offset, timestamp = rebuild_indexes(directory, segment, view.settings.index_interval_bytes)
        return offset, timestamp + _entry_after_log(time_index, segment, validator)
    has_timestamps = validator.largest_ms is not None and validator.largest_ms >= 0
    if (len(offsets) and not _fits_log(offsets, directory, segment)) or (has_timestamps and not len(times)):
        return rebuild_indexes(directory, segment, view.settings.index_interval_bytes)
    return offsets.to_bytes(), times.to_bytes()


def _fits_log(offsets: OffsetEntries, directory: Path, segment: SegmentView) -> bool:
    """Check the last entry. The index may belong to an earlier file of this name, which compaction has replaced."""
    with open_log(directory, segment.base) as file:
        header = file.read_header(offsets.positions[-1])
    last_offset = segment.base + offsets.relatives[-1]
    return header is not None and segment.base <= header.base_offset <= last_offset < segment.next_base


def _entry_after_log(time_index: Path, segment: SegmentView, validator: BatchValidator) -> bytes:
    """The last entry of the original time index, if it refers to a record after the last batch.

    It proves that the log was truncated, so a rebuilt index keeps it for `verify`.
    """
    try:
        last = TimeEntries.from_bytes(_read_file(time_index), segment.base, "", segment.next_base).last
    except (FileNotFoundError, CorruptFile):
        return b""
    if last is None or last[1] < validator.next_offset or last[0] <= max(validator.largest_ms or 0, 0):
        return b""
    return encode_time_entry(*last, segment.base)


class IndexEntryBuilder:
    """Builds the same index entries as the log writer."""

    def __init__(self, base: int, interval_bytes: int) -> None:
        self._base = base
        self._interval = interval_bytes
        self._since = 0
        self._running: tuple[int, int] | None = None
        self._last_ms = NO_TIMESTAMP
        self.offsets = bytearray()
        self.times = bytearray()

    def add(self, batch: PositionedBatch) -> None:
        header = batch.header
        if self._running is None or header.max_timestamp_ms > self._running[0]:
            self._running = (header.max_timestamp_ms, header.last_offset)
        if self._since > self._interval:
            self.offsets += encode_entry(header.last_offset, batch.position, self._base)
            self.close()
            self._since = 0
        self._since += header.size_bytes

    def close(self) -> None:
        """Add the largest timestamp so far to the time index, unless it is already there."""
        if self._running is not None and self._running[0] > self._last_ms:
            self.times += encode_time_entry(*self._running, self._base)
            self._last_ms = self._running[0]


def rebuild_indexes(directory: Path, segment: SegmentView, interval_bytes: int) -> tuple[bytes, bytes]:
    """Build the offset and time indexes from the segment's batches."""
    path = directory / file_names.log_file(segment.base)
    builder = IndexEntryBuilder(segment.base, interval_bytes)
    validator = BatchValidator(segment.base, segment.next_base, str(path), builder.add)
    with path.open("rb", buffering=0) as file:
        validate_file(file.fileno(), segment.size_bytes, validator)
    builder.close()
    return bytes(builder.offsets), bytes(builder.times)


def _transaction_index(directory: Path, segment: SegmentView, validator: BatchValidator) -> bytes | None:
    """Return the transaction index. Rebuild it if it is corrupt or lacks an abort, which would expose aborted records.

    Raise CorruptFile if it cannot be rebuilt from the log.
    """
    known = _known_aborts(directory, segment)
    markers = {entry.marker_offset for entry in known or ()}
    if known is None or _has_unindexed_abort(directory, segment, validator, markers):
        found = find_aborted(directory, segment.base, segment.size_bytes)
        # Compaction can remove an aborted transaction's records and keep its marker. Only the file has such entries.
        merged = {entry.marker_offset: entry for entry in [*found, *(known or ())]}
        known = [merged[marker] for marker in sorted(merged)]
    return encode_txn_index(known) or None


def _known_aborts(directory: Path, segment: SegmentView) -> list[AbortedEntry] | None:
    """Read the transaction index. Return None if it is corrupt."""
    path = directory / file_names.txn_index_file(segment.base)
    try:
        entries = AbortedTransactions.from_bytes(_read_file(path), segment.base, str(path), segment.next_base)
    except FileNotFoundError:
        return []
    except CorruptFile:
        return None
    return list(entries.since(segment.base))


def read_source_aborts(directory: Path, segment: SegmentView) -> list[AbortedEntry]:
    """Return the segment's entries in Kafka's transaction index, which may be growing, missing or corrupt."""
    try:
        raw = _read_file(directory / file_names.txn_index_file(locate_data(segment)[0]))
        entries = parse_txn_index(raw[: len(raw) - len(raw) % ENTRY_BYTES])
    except (FileNotFoundError, CorruptFile):
        return []
    return [entry for entry in entries if segment.base <= entry.marker_offset < segment.next_base]


def _has_unindexed_abort(directory: Path, segment: SegmentView, validator: BatchValidator, known: set[int]) -> bool:
    """Return whether the segment has an abort marker that is not in *known*, possibly of an empty transaction."""
    if not validator.controls:
        return False
    path = directory / file_names.log_file(segment.base)
    with path.open("rb", buffering=0) as file:
        for offset, position in zip(validator.controls[::2], validator.controls[1::2], strict=True):
            if offset in known:
                continue
            header = parse_header(os.pread(file.fileno(), HEADER_BYTES, position), 0, str(path))
            batch = os.pread(file.fileno(), header.size_bytes, position)
            try:
                kind, _ = parse_control(next(iter_records(batch, header, str(path))))
            except (CorruptFile, StopIteration):
                continue  # an unparsable control batch is ignored, as in log recovery
            if kind == ControlType.ABORT:
                return True
    return False


def _leader_epochs(
    directory: Path, segment: SegmentView, validator: BatchValidator, log_start: int
) -> list[EpochEntry]:
    """Return the checkpoint's epochs that start before the segment ends, completed from the batches if necessary."""
    path = directory / file_names.LEADER_EPOCH_CHECKPOINT
    try:
        stored = parse_epochs(_read_file(path), path.name)
        entries = [entry for entry in stored if entry.start_offset < segment.next_base]
    except (FileNotFoundError, CorruptFile):
        entries = []
    known = {entry.epoch: entry.start_offset for entry in entries}
    # Kafka drops the epochs below its own log start offset, which can be higher than the archive's.
    if all(seen.epoch in known and known[seen.epoch] <= max(seen.start, log_start) for seen in validator.epochs):
        return entries
    before = [entry for entry in entries if entry.epoch < validator.epochs[0].epoch]
    return before + [EpochEntry(seen.epoch, seen.start) for seen in validator.epochs]


def _clip(entries: list[EpochEntry], segment: SegmentView) -> tuple[EpochStart, ...]:
    """Return the epochs that overlap the segment, with start offsets clipped to its base."""
    if not entries:
        return ()
    ends = [entry.start_offset for entry in entries[1:]] + [segment.next_base]
    return tuple(
        EpochStart(entry.epoch, max(entry.start_offset, segment.base))
        for entry, end in zip(entries, ends, strict=True)
        if max(entry.start_offset, segment.base) < min(end, segment.next_base)
    )


def snapshot_at(directory: Path, closed: Iterable[SegmentView], offset: int) -> bytes:
    """Return the producer snapshot at *offset*, the end of a *closed* segment.

    If its file is missing, replay the batches since the previous snapshot. Raise CorruptFile if that fails.
    """
    stored = read_snapshot(directory, offset)
    if stored is not None:
        return stored
    below = [segment for segment in sorted(closed, key=lambda candidate: candidate.base) if segment.next_base <= offset]
    replayed: list[SegmentView] = []
    producers = ProducerStateManager()
    while below:
        if isinstance(last := below.pop(), SegmentSlice):
            before: bytes | None = last.snapshot
        else:
            replayed.insert(0, last)
            before = read_snapshot(directory, last.base)
        if before is not None:
            producers = ProducerStateManager.from_entries(parse_snapshot(before), seen_ms=0)
            break
    for segment in replayed:
        replay(directory, segment, producers)
    return encode_snapshot(producers.entries())


def replay(directory: Path, segment: SegmentView, producers: ProducerStateManager) -> None:
    """Apply the segment's batches to *producers*."""
    path = directory / file_names.log_file(segment.base)
    with path.open("rb", buffering=0) as file:
        on_batch = partial(_apply_batch, producers, file.fileno(), str(path))
        validator = BatchValidator(segment.base, segment.next_base, str(path), on_batch)
        validate_file(file.fileno(), segment.size_bytes, validator)


def read_snapshot(directory: Path, offset: int) -> bytes | None:
    """Return the snapshot file's content, or None if it is missing or corrupt."""
    path = directory / file_names.snapshot_file(offset)
    try:
        raw = _read_file(path)
        parse_snapshot(raw, str(path))
    except (FileNotFoundError, CorruptFile):
        return None
    return raw


def _apply_batch(producers: ProducerStateManager, fd: int, where: str, batch: PositionedBatch) -> None:
    header = batch.header
    if not header.has_producer:
        return
    if not header.control:
        producers.update(header, header.max_timestamp_ms)
        return
    raw = os.pread(fd, header.size_bytes, batch.position)
    kind, coordinator_epoch = parse_control(next(iter_records(raw, header, where)))
    producers.end_txn(header, kind, coordinator_epoch, header.max_timestamp_ms)
