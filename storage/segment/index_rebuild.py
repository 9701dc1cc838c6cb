"""Rebuilds segment indexes. New files are staged in any thread and renamed into place on the event loop."""

import os
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.files import Disk, path_exists
from tierd.storage.errors import RepairInProgress, UnknownFormat
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.file_names import TMP, Suffix, segment_file
from tierd.storage.format.segment_scan import Read, SegmentScan, pread, scan_segment
from tierd.storage.segment.segment import AbortedTransactions, Segment, SegmentIndexes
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
        with suppress(FileNotFoundError):
            disk.unlink(_temporary_path(path))


def _temporary_path(path: Path) -> Path:
    return path.with_name(path.name + TMP)


# --- Runs segment repairs in a background thread, or inline if there is none.
# The thread does not touch the log's in-memory state, and stages any file that could be replaced concurrently. The
# event loop applies the result unless the segment has been removed, and the failed read is retried. Meanwhile the log
# can be appended to, rolled, compacted or deleted as usual.
RepairWork = Callable[[], Callable[[], None]]
"""Runs in any thread and returns the step for the event loop. Both raise CorruptFile, DiskFull, OSError."""


@dataclass(frozen=True, slots=True, eq=False)
class RepairTask:
    """A segment repair to run in the background.

    The receiver runs `work` in a thread and the function that it returns on the event loop, then calls
    `RepairQueue.end`.
    """

    segment: Segment
    work: RepairWork


class RepairQueue:
    """The repairs of one data directory, at most one per segment. Event loop thread only."""

    def __init__(self) -> None:
        self.hand_over: Callable[[RepairTask], None] | None = None
        """Passes a task to a thread. If None, repairs run inline."""
        self.ended = 0
        """The number of finished background repairs."""
        self._in_progress: set[Segment] = set()
        self._failed: dict[Segment, TierdError | OSError] = {}

    def do(self, segment: Segment, work: RepairWork) -> None:
        """Run *work* inline, or start it in the background and raise RepairInProgress. If the segment's previous
        background repair failed, raise its error once instead."""
        if self.hand_over is None:
            work()()
            return
        if (error := self._failed.pop(segment, None)) is not None:
            raise error
        if segment not in self._in_progress:
            self._in_progress.add(segment)
            self.hand_over(RepairTask(segment, work))
        self.check(segment)

    def check(self, segment: Segment) -> None:
        """Raise RepairInProgress if *segment* is being repaired."""
        if segment in self._in_progress:
            raise RepairInProgress(f"{segment.where} is being repaired")

    def end(self, repair: RepairTask, error: TierdError | OSError | None = None) -> None:
        """Finish *repair*. The next `do` for the segment raises *error*, and the one after that retries."""
        self.ended += 1
        self._in_progress.discard(repair.segment)
        if error is not None and not repair.segment.gone:
            self._failed[repair.segment] = error

    def busy(self, directory: Path) -> bool:
        """Return whether a segment in the partition directory *directory* is being repaired."""
        return any(segment.directory == directory for segment in self._in_progress)


# --- Progress reporting and cancellation for loading the logs of a data directory.
class LoadCancelled(TierdError):
    """Loading was cancelled. The next startup continues from the current state of the files."""


REPORT_BYTES = 8 * 1024 * 1024
"""Progress within a large segment is reported at this interval."""


@dataclass(frozen=True, slots=True)
class LoadProgress:
    """The remaining work in one data directory."""

    directory: Path
    logs: int
    logs_left: int
    segments_left: int
    """The segments that still have to be scanned for recovery."""
    bytes_left: int


OnProgress = Callable[[LoadProgress], None]
"""Called by the loading threads, one call at a time. It may raise LoadCancelled to stop them."""


def no_progress(_: LoadProgress) -> None:
    return


class LoadProgressMeter:
    """Counts the recovery work of one data directory. Thread-safe."""

    def __init__(self, directory: Path, logs: int, on_progress: OnProgress = no_progress) -> None:
        self._directory = directory
        self._on_progress = on_progress
        self._lock = threading.Lock()
        self._logs = self._logs_left = logs
        self._segments_left = 0
        self._bytes_left = 0
        self._unreported_bytes = 0
        self._stopped = False
        self.segments_read = 0
        self.bytes_read = 0

    def stop(self) -> None:
        """Make the next counted read raise LoadCancelled."""
        self._stopped = True

    def expect(self, segments: int, size_bytes: int) -> None:
        """Add to the remaining work."""
        with self._lock:
            self._segments_left += segments
            self._bytes_left += size_bytes

    def counted(self, read: Read) -> Read:
        """Wrap *read* so that it counts the bytes read, and raises LoadCancelled after `stop`."""

        def counted_read(position: int, length: int) -> memoryview:
            data = memoryview(read(position, length))
            self._read(data.nbytes)
            return data

        return counted_read

    def _read(self, size_bytes: int) -> None:
        with self._lock:
            if self._stopped:
                raise LoadCancelled
            self._bytes_left = max(0, self._bytes_left - size_bytes)
            self.bytes_read += size_bytes
            self._unreported_bytes += size_bytes
            if self._unreported_bytes >= REPORT_BYTES:
                self._report()

    def begin(self) -> None:
        """Report the initial estimate."""
        with self._lock:
            self._report()

    def segment_done(self) -> None:
        with self._lock:
            self.segments_read += 1
            self._segments_left = max(0, self._segments_left - 1)
            self._report()

    def log_done(self) -> None:
        with self._lock:
            self._logs_left -= 1
            self._report()

    def _report(self) -> None:
        self._unreported_bytes = 0
        self._on_progress(
            LoadProgress(self._directory, self._logs, self._logs_left, self._segments_left, self._bytes_left)
        )
