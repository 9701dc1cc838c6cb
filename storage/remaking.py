"""Index files of a segment made again: beside the wrong ones in any thread, put in their place on the loop."""

import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import CorruptFile
from tierd.storage.aborted import AbortedEntries
from tierd.storage.batch import BatchHeader
from tierd.storage.errors import UnknownFormat
from tierd.storage.indexing import IndexBuilder
from tierd.storage.names import TMP, Suffix, segment_file
from tierd.storage.progress import Meter
from tierd.storage.scan import SegmentScan, pread, scan_segment
from tierd.storage.segment import Indexes, Segment

OnBatch = Callable[[int, int, BatchHeader], None]
"""(descriptor, position, header) of each good batch."""


@dataclass(frozen=True, slots=True)
class Remade:
    """Files that wait beside those they are to replace; a start removes them."""

    segment: Segment
    directory: Path
    """Where the segment lay then."""
    paths: tuple[Path, ...]
    """The names that they are to get."""
    disk: Disk = field(repr=False)

    def put(self) -> bool:
        """Put them in place; False, and they are removed, when the segment is gone or has moved. Raises OSError."""
        if self.segment.gone or self.segment.directory != self.directory:
            self.discard()
            return False
        for path in self.paths:
            self.disk.replace(_beside(path), path)
        return True

    def discard(self) -> None:
        """Remove them. Raises OSError."""
        _discard(self.disk, self.paths)


@dataclass(frozen=True, slots=True)
class RemadeIndexes:
    """Both indexes of what a segment held when they were made."""

    files: Remade
    indexes: Indexes
    size_bytes: int
    """How much of the log was read for them."""
    next_offset: int


@dataclass(frozen=True, slots=True)
class RemadeAborted:
    """What the log tells, in a file beside the `.txnindex` that it is to replace."""

    file: Remade
    entries: AbortedEntries

    def put(self) -> bool:
        """As `Remade.put`; without entries there is no file from then on."""
        segment = self.file.segment
        if not self.file.put():
            return False
        if not len(self.entries) and (path := segment.path(Suffix.TXN_INDEX)).exists():
            self.file.disk.unlink(path)
        segment.has_txn_index = bool(len(self.entries))
        return True


def walk_segment(
    segment: Segment,
    on_batch: OnBatch,
    stop: int | None = None,
    meter: Meter | None = None,
    size_bytes: int | None = None,
) -> SegmentScan:
    """Walk the good batches of a segment, or of its first *size_bytes*; those at or above *stop*, the next segment's
    base, are not good.

    Any thread: the descriptor is its own. *meter* already expects the segment. Raises UnknownFormat, so that no
    caller repairs such a batch.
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
                    segment.where, position, f"offset {header.last_offset} is the next segment's"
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
    meter: Meter | None = None,
    stop: int | None = None,
    size_bytes: int | None = None,
) -> tuple[Indexes, int]:
    """Both indexes of a closed segment from its log, as far as that is good and below *stop*, and the offset after
    it. Any thread."""
    builder = IndexBuilder(segment.base)

    def on_batch(_: int, position: int, header: BatchHeader) -> None:
        builder.note(position, header.size_bytes, header.last_offset, header.max_timestamp_ms, interval_bytes)

    scan = walk_segment(segment, on_batch, stop, meter, size_bytes)
    builder.note_time()
    return Indexes(builder.offsets, builder.times), scan.next_offset


def rebuild_indexes(segment: Segment, disk: Disk, interval_bytes: int, meter: Meter, stop: int | None) -> None:
    """Write the indexes that `build_indexes` makes."""
    indexes, _ = build_indexes(segment, interval_bytes, meter, stop)
    for suffix, raw in ((Suffix.INDEX, indexes.offsets.to_bytes()), (Suffix.TIME_INDEX, indexes.times.to_bytes())):
        disk.write_new(segment.path(suffix), raw)
        disk.fsync_file(segment.path(suffix))


def remake(disk: Disk, segment: Segment, interval_bytes: int, size_bytes: int) -> RemadeIndexes:
    """The indexes of the first *size_bytes* of the log, as far as that is good. Any thread. Raises DiskFull,
    OSError."""
    indexes, next_offset = build_indexes(segment, interval_bytes, size_bytes=size_bytes)
    raw = {Suffix.INDEX: indexes.offsets.to_bytes(), Suffix.TIME_INDEX: indexes.times.to_bytes()}
    indexes.offsets.written, indexes.times.written = len(indexes.offsets), len(indexes.times)
    return RemadeIndexes(write_beside(disk, segment, raw), indexes, size_bytes, next_offset)


def write_beside(disk: Disk, segment: Segment, contents: Mapping[Suffix, bytes]) -> Remade:
    """Durable under names that mean nothing yet. Any thread. Raises DiskFull, OSError: then nothing is left."""
    directory = segment.directory
    paths = {directory / segment_file(segment.base, suffix): raw for suffix, raw in contents.items()}
    try:
        for path, raw in paths.items():
            disk.write_new(_beside(path), raw)
            disk.fsync_file(_beside(path))
    except BaseException:
        _discard(disk, paths)
        raise
    return Remade(segment, directory, tuple(paths), disk)


def _discard(disk: Disk, paths: Iterable[Path]) -> None:
    for path in paths:
        try:
            disk.unlink(_beside(path))
        except FileNotFoundError:
            continue


def _beside(path: Path) -> Path:
    return path.with_name(path.name + TMP)
