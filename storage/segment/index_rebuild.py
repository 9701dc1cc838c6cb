"""Rebuilds segment indexes. New files are staged in any thread and renamed into place on the event loop."""

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile
from tierd.base.files import path_exists
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import TMP, Suffix, segment_file
from tierd.storage.format.segment_scan import SegmentScan, pread, scan_segment
from tierd.storage.segment.aborted_transactions import AbortedTransactions
from tierd.storage.segment.load_progress import LoadProgressMeter
from tierd.storage.segment.segment import Segment, SegmentIndexes
from tierd.storage.segment.sparse_index import IndexBuilder

OnBatch = Callable[[int, int, BatchHeader], None]
"""Called with the file descriptor, position and header of each valid batch."""


@dataclass(frozen=True, slots=True)
class StagedFiles:
    """Temporary files that will replace files of a segment. Startup removes any that are left over."""

    segment: Segment
    directory: Path
    """The segment's directory when the files were written."""
    paths: tuple[Path, ...]
    """The final paths."""
    disk: Disk = field(repr=False)

    def put(self) -> bool:
        """Rename the files into place, or discard them and return False if the segment was removed or moved."""
        if self.segment.gone or self.segment.directory != self.directory:
            self.discard()
            return False
        for path in self.paths:
            self.disk.replace(_temporary_path(path), path)
        return True

    def discard(self) -> None:
        _discard(self.disk, self.paths)


@dataclass(frozen=True, slots=True)
class RebuiltIndexes:
    """The offset index and time index for the first `size_bytes` of a segment."""

    files: StagedFiles
    indexes: SegmentIndexes
    size_bytes: int
    next_offset: int


@dataclass(frozen=True, slots=True)
class RebuiltTxnIndex:
    """The aborted transactions found in a segment, and the staged `.txnindex` that holds them."""

    file: StagedFiles
    entries: AbortedTransactions

    def put(self) -> bool:
        """Like `StagedFiles.put`, but delete the `.txnindex` if there are no entries."""
        segment = self.file.segment
        if not self.file.put():
            return False
        if not len(self.entries) and path_exists(path := segment.path(Suffix.TXN_INDEX)):
            self.file.disk.unlink(path)
        segment.has_txn_index = bool(len(self.entries))
        return True


def walk_segment(
    segment: Segment,
    on_batch: OnBatch,
    stop: int | None = None,
    meter: LoadProgressMeter | None = None,
    size_bytes: int | None = None,
) -> SegmentScan:
    """Call *on_batch* for the valid batches of a segment, or of its first *size_bytes*. Safe in any thread.

    A batch that reaches *stop*, the next segment's base offset, is invalid. *meter* must already expect the segment.
    Raises UnknownFormat, so that no caller repairs such a batch.
    """
    size_bytes = segment.size_bytes if size_bytes is None else size_bytes
    with segment.handle.path.open("rb", buffering=0) as file:
        fd = file.fileno()
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_SEQUENTIAL)
        read = pread(fd) if meter is None else meter.counted(pread(fd))
        scan = scan_segment(read, size_bytes, segment.base, segment.where)
        end = segment.base
        for position, header in scan:
            if stop is not None and header.last_offset >= stop:
                scan.good_bytes = position
                scan.next_offset = header.base_offset if header.base_offset < stop else end
                scan.problem = CorruptFile(
                    segment.where, position, f"offset {header.last_offset} belongs to the next segment"
                )
                break
            end = header.next_offset
            on_batch(fd, position, header)
    if isinstance(scan.problem, UnknownFormat):
        raise scan.problem
    if meter is not None:
        meter.segment_done()
    return scan


def build_indexes(
    segment: Segment,
    interval_bytes: int,
    meter: LoadProgressMeter | None = None,
    stop: int | None = None,
    size_bytes: int | None = None,
) -> tuple[SegmentIndexes, int]:
    """Return the indexes of the valid batches below *stop*, and the offset after them. Safe in any thread."""
    builder = IndexBuilder(segment.base)

    def on_batch(_: int, position: int, header: BatchHeader) -> None:
        builder.note(position, header.size_bytes, header.last_offset, header.max_timestamp_ms, interval_bytes)

    scan = walk_segment(segment, on_batch, stop, meter, size_bytes)
    builder.note_time()
    return SegmentIndexes(builder.offsets, builder.times), scan.next_offset


def rebuild_indexes(
    segment: Segment, disk: Disk, interval_bytes: int, meter: LoadProgressMeter, stop: int | None
) -> None:
    """Build a closed segment's indexes and durably overwrite its index files."""
    indexes, _ = build_indexes(segment, interval_bytes, meter, stop)
    for suffix, raw in ((Suffix.INDEX, indexes.offsets.to_bytes()), (Suffix.TIME_INDEX, indexes.times.to_bytes())):
        disk.write_new(segment.path(suffix), raw)
        disk.fsync_file(segment.path(suffix))


def stage_rebuilt_indexes(disk: Disk, segment: Segment, interval_bytes: int, size_bytes: int) -> RebuiltIndexes:
    """Stage indexes for the valid batches in the first *size_bytes*, in any thread. Raises DiskFull, OSError."""
    indexes, next_offset = build_indexes(segment, interval_bytes, size_bytes=size_bytes)
    raw = {Suffix.INDEX: indexes.offsets.to_bytes(), Suffix.TIME_INDEX: indexes.times.to_bytes()}
    indexes.offsets.written, indexes.times.written = len(indexes.offsets), len(indexes.times)
    return RebuiltIndexes(stage_files(disk, segment, raw), indexes, size_bytes, next_offset)


def stage_files(disk: Disk, segment: Segment, contents: Mapping[Suffix, bytes]) -> StagedFiles:
    """Durably write *contents* to temporary files, in any thread. DiskFull and OSError leave none behind."""
    directory = segment.directory
    paths = {directory / segment_file(segment.base, suffix): raw for suffix, raw in contents.items()}
    try:
        for path, raw in paths.items():
            disk.write_new(_temporary_path(path), raw)
            disk.fsync_file(_temporary_path(path))
    except BaseException:
        _discard(disk, paths)
        raise
    return StagedFiles(segment, directory, tuple(paths), disk)


def _discard(disk: Disk, paths: Iterable[Path]) -> None:
    for path in paths:
        try:
            disk.unlink(_temporary_path(path))
        except FileNotFoundError:
            continue


def _temporary_path(path: Path) -> Path:
    return path.with_name(path.name + TMP)
