"""Collects the index files and the producer snapshot for a segment's `.indexes` object.

Local files are trimmed and checked. Missing or corrupt ones are rebuilt as storage/FORMAT.md describes.
"""

import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from zlib import crc32

from tierd.base.errors import CorruptFile
from tierd.reader.segments.local_files import read_file, read_snapshot, read_valid_txn_index
from tierd.reader.segments.producer_state import find_snapshot, select_aborts
from tierd.reader.segments.transactions import TransactionOutcome, read_marker
from tierd.remote.format.segment.manifest import IndexFiles
from tierd.remote.format.views import EpochStart
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.indexes import (
    TXN_ENTRY_BYTES,
    AbortedEntry,
    encode_time_entry,
    encode_txn_index,
    parse_txn_index,
)
from tierd.storage.format.metadata_files import EpochEntry, encode_epochs, parse_epochs
from tierd.storage.format.segment_scan import read_header
from tierd.storage.format.snapshot_file import encode_snapshot, parse_snapshot
from tierd.storage.recovery.segment_recovery import find_aborted
from tierd.storage.segment.sparse_index import IndexBuilder, OffsetEntries, TimeEntries
from tierd.storage.state.producer_state import ProducerStateManager, apply_batch
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.upload.batch_validator import BatchValidator, open_log, validate_file
from tierd.tiering.upload.segment_slice import SegmentSlice, locate_data


@dataclass(frozen=True, slots=True)
class SegmentIndexes:
    files: IndexFiles
    epochs: tuple[EpochStart, ...]
    """The leader epochs in the segment, with start offsets clipped to its base."""


@dataclass(frozen=True, slots=True, kw_only=True)
class IndexedSegment(SegmentView):
    """A segment whose indexes are uploaded as they are."""

    load_indexes: Callable[[], SegmentIndexes]


def load_indexes(
    view: PartitionView,
    segment: SegmentView,
    validator: BatchValidator,
    builder: IndexBuilder,
    read_archived: Callable[[int], bytes | None] = lambda _: None,
) -> SegmentIndexes:
    """Return the indexes of a segment that *validator* has read. Blocking. Raises TierdError, OSError.

    A slice has no files of its own, so *builder* must have received its batches. See `snapshot_at` for *read_archived*.
    """
    if isinstance(segment, IndexedSegment):
        return segment.load_indexes()
    directory = view.directory
    if isinstance(segment, SegmentSlice):
        (offset, timestamp), snapshot, aborted = _finish(builder), segment.snapshot, list(segment.aborted)
    else:
        offset, timestamp = _offset_and_time_indexes(view, segment, validator)
        snapshot = snapshot_at(directory, view.closed, segment.next_base, read_archived=read_archived)
        aborted = _aborted_transactions(view, segment, validator)
    epochs = _leader_epochs(directory, segment, validator, view.log_start)
    files = IndexFiles(
        offset=offset,
        timestamp=timestamp,
        producer_snapshot=snapshot,
        leader_epoch=encode_epochs(epochs),
        transaction=encode_txn_index(aborted) or None,
    )
    return SegmentIndexes(files, _clip(epochs, segment))


def _offset_and_time_indexes(
    view: PartitionView, segment: SegmentView, validator: BatchValidator
) -> tuple[bytes, bytes]:
    """Return the offset and time indexes without padding. Rebuild both if either is missing or inconsistent."""
    directory, base = view.directory, segment.base
    index, time_index = (directory / name(base) for name in (file_names.index_file, file_names.time_index_file))
    try:
        offsets = OffsetEntries.from_bytes(read_file(index), base, str(index), segment.size_bytes)
        times = TimeEntries.from_bytes(read_file(time_index), base, str(time_index), segment.next_base)
    except FileNotFoundError, CorruptFile:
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
        last = TimeEntries.from_bytes(read_file(time_index), segment.base, "", segment.next_base).last
    except FileNotFoundError, CorruptFile:
        return b""
    if last is None or last[1] < validator.next_offset or last[0] <= max(validator.largest_ms or 0, 0):
        return b""
    return encode_time_entry(*last, segment.base)


def index_batches(builder: IndexBuilder, interval_bytes: int) -> Callable[[int, BatchHeader], None]:
    """Return the `on_batch` of a BatchValidator that adds each batch to *builder*, as the log writer does."""
    return lambda position, header: builder.note(
        position, header.size_bytes, header.last_offset, header.max_timestamp_ms, interval_bytes
    )


def rebuild_indexes(directory: Path, segment: SegmentView, interval_bytes: int) -> tuple[bytes, bytes]:
    """Build the offset and time indexes from the segment's batches."""
    builder = IndexBuilder(segment.base)
    with open_log(directory, segment.base) as file:
        validate_file(file, segment, index_batches(builder, interval_bytes))
    return _finish(builder)


def _finish(builder: IndexBuilder) -> tuple[bytes, bytes]:
    builder.note_time()
    return builder.offsets.to_bytes(), builder.times.to_bytes()


def _aborted_transactions(view: PartitionView, segment: SegmentView, validator: BatchValidator) -> list[AbortedEntry]:
    """Return the transaction index. Rebuild it if it is corrupt or lacks an abort, which would expose aborted records.

    Raise CorruptFile if it cannot be rebuilt from the log.
    """
    directory = view.directory
    known = read_valid_txn_index(directory / file_names.txn_index_file(segment.base), segment.base, segment.next_base)
    flushed_crc = dict(view.txn_index_crcs).get(segment.base)
    if known and flushed_crc is not None and flushed_crc != crc32(encode_txn_index(known)):
        known = [entry for entry in known if entry.marker_offset >= validator.next_offset]  # those in a gap stay
    markers = {entry.marker_offset for entry in known or ()}
    if known is None or _has_unindexed_abort(directory, segment, validator, markers):
        found = find_aborted(directory, segment.base, segment.size_bytes)
        return select_aborts([*found, *(known or ())], segment.base, segment.next_base)
    return known


def read_source_aborts(directory: Path, segment: SegmentView) -> list[AbortedEntry]:
    """Return the segment's entries in Kafka's transaction index, which may be growing, missing or corrupt."""
    try:
        raw = read_file(directory / file_names.txn_index_file(locate_data(segment)[0]))
        entries = parse_txn_index(raw[: len(raw) - len(raw) % TXN_ENTRY_BYTES])
    except FileNotFoundError, CorruptFile:
        return []
    return select_aborts(entries, segment.base, segment.next_base)


def _has_unindexed_abort(directory: Path, segment: SegmentView, validator: BatchValidator, known: set[int]) -> bool:
    """Return whether the segment has an abort marker that is not in *known*, possibly of an empty transaction."""
    if not validator.controls:
        return False
    with open_log(directory, segment.base) as file:
        for offset, position in zip(validator.controls[::2], validator.controls[1::2], strict=True):
            if offset not in known:
                header = read_header(file.fd, position, file.where)
                if (
                    read_marker(header, os.pread(file.fd, header.size_bytes, position)).outcome
                    is TransactionOutcome.ABORTED
                ):
                    return True
    return False


def _leader_epochs(
    directory: Path, segment: SegmentView, validator: BatchValidator, log_start: int
) -> list[EpochEntry]:
    """Return the checkpoint's epochs that start before the segment ends, completed from the batches if necessary."""
    path = directory / file_names.LEADER_EPOCH_CHECKPOINT
    try:
        stored = parse_epochs(read_file(path), path.name)
        entries = [entry for entry in stored if entry.start_offset < segment.next_base]
    except FileNotFoundError, CorruptFile:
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


# --- Finds the producer snapshot at the end of a local segment, and rebuilds it if its file is missing. Blocking.
def snapshot_at(
    directory: Path,
    closed: Iterable[SegmentView],
    offset: int,
    keep: Callable[[int, bytes], None] = lambda *_: None,
    read_archived: Callable[[int], bytes | None] = lambda _: None,
) -> bytes:
    """Return the producer snapshot at *offset*, the end of a *closed* segment.

    If its file is missing or corrupt, replay the segments since the previous snapshot. *keep* receives the offset and
    the content of each snapshot that is rebuilt. If the directory has no earlier one, *read_archived* returns the
    bucket's snapshot at the first local offset. Raises TierdError, OSError.
    """
    if (stored := read_snapshot(directory, offset)) is not None:
        return stored
    below = sorted((segment for segment in closed if segment.next_base <= offset), key=lambda segment: segment.base)
    if not below:
        keep(offset, empty := encode_snapshot([]))
        return empty
    ends = dict(zip(below, [*(segment.base for segment in below[1:]), offset], strict=True))

    def read(segment: SegmentView) -> bytes | None:
        return read_snapshot(directory, ends[segment]) or (
            segment.snapshot if isinstance(segment, SegmentSlice) else None
        )

    found, later = find_snapshot(reversed(below), read)
    start = below[0].base
    snapshot = found or read_snapshot(directory, start) or read_archived(start) or encode_snapshot([])
    for segment in later:
        snapshot = _replay(directory, segment, snapshot)
        keep(ends[segment], snapshot)
    return snapshot


def _replay(directory: Path, segment: SegmentView, before: bytes) -> bytes:
    """Return the snapshot after *segment*, given the one *before* it."""
    producers = ProducerStateManager.from_entries(parse_snapshot(before), seen_ms=0)
    with open_log(directory, segment.base) as file:

        def apply(position: int, header: BatchHeader) -> None:
            apply_batch(producers, header, os.pread(file.fd, header.size_bytes, position) if header.control else b"", 0)

        validate_file(file, segment, apply)
    return encode_snapshot(producers.entries())
