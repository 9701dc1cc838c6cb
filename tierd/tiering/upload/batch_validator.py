"""Validates a segment's batches as it is streamed in pieces of any size, so that a corrupt one is never committed.

It checks headers, CRCs, and that offsets increase within [base, next_base). It buffers at most one header or one
compressed v0 or v1 message, and for a timestamp scan one batch. A batch within one piece is checked without creating a
header object.
"""

import os
import struct
import threading
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.remote.format.views import EpochStart
from tierd.storage.format import file_names
from tierd.storage.format.batch import batch_size_at
from tierd.storage.format.batch_header import (
    CONTROL,
    DELETE_HORIZON,
    HEADER_BYTES,
    MAGIC,
    MAGIC_AT,
    TRANSACTIONAL,
    BatchHeader,
    actual_crc,
    parse_header,
)
from tierd.storage.format.batch_walk import summarize_batches, walk_headers
from tierd.storage.format.file_names import Mark
from tierd.storage.format.record_walk import IS_COMPILED
from tierd.storage.format.segment_scan import BatchStream
from tierd.storage.format.timestamps import MAX_BATCH_BYTES, SmallestTimestampScan
from tierd.storage.segment.segment_list import find_earliest_ms
from tierd.storage.view import SegmentView
from tierd.tiering.upload.segment_slice import LogBoundary

_TRANSACTION_FLAGS = TRANSACTIONAL | CONTROL
_SCAN_LOCK = threading.Lock()
"""Without compiled modules, one thread at a time scans timestamps. More would make reads wait for the GIL."""


class MisnumberedBatch(CorruptFile):
    """A batch has offsets that overlap its predecessor's or are outside its segment."""


class BatchValidator:
    """Checks the headers, CRCs and offset order of a segment's batches as the segment is streamed.

    Call `feed` with the segment's bytes in order, then `finish`. Both raise CorruptFile. *on_batch* receives the
    position and header of each batch.
    """

    def __init__(
        self,
        base: int,
        next_base: int,
        where: str,
        on_batch: Callable[[int, BatchHeader], None] | None = None,
        *,
        scan_timestamps: bool = False,
    ) -> None:
        self._scan = SmallestTimestampScan() if scan_timestamps else None
        self._split_batch = bytearray()
        """For the scan, the bytes so far of a batch that spans pieces."""
        self._on_batch = on_batch
        self._next = base
        self._end = next_base
        self._where = where
        self._position = 0
        """The byte position of the next batch."""
        self._stream = BatchStream(where, next_base)
        self.records = 0
        self.batches = 0
        self.largest_ms: int | None = None
        """The largest timestamp in any batch header, or -1 if no batch has one."""
        self.largest_at = 0
        """The byte position of the first batch with that timestamp."""
        self.epochs: list[EpochStart] = []
        """The leader epochs of the batches. Formats v0 and v1 have none."""
        self.controls = array("q")
        """The offset and the position of each control batch, interleaved."""
        self.has_transactions = False
        self.has_cleaned_marker = False
        """Whether a marker has a delete horizon, which means that compaction has removed its transaction's records."""

    @property
    def next_offset(self) -> int:
        """The offset after the last batch so far."""
        return self._next

    @property
    def smallest_ms(self) -> int | None:
        """The value for `RemoteSegment.smallest_timestamp_ms`. It is None without *scan_timestamps*."""
        return None if self._scan is None else self._scan.result(self.largest_ms)

    def feed(self, part: memoryview) -> None:
        with _SCAN_LOCK if self._scan is not None and not IS_COMPILED else nullcontext():
            self._feed(part)

    def _feed(self, part: memoryview) -> None:
        at = 0
        while at < len(part):
            if not self._stream.in_batch:
                before, at = at, self._add_complete_batch(part, at + self._add_run(part[at:]))
                if at > before:
                    continue
            taken, header = self._stream.feed(part[at:], self._position, self._next)
            if self._scan is not None:
                self._scan_split_batch(self._scan, part[at : at + taken], header)
            at += taken
            if header is not None:
                self._add(header)

    def finish(self) -> None:
        if self._stream.in_batch:
            raise CorruptFile(self._where, self._position, "the last batch is truncated")

    def _scan_split_batch(self, scan: SmallestTimestampScan, piece: memoryview, header: BatchHeader | None) -> None:
        """Collect the next *piece* of a batch. *header* is set if it is the last."""
        if len(self._split_batch) < MAX_BATCH_BYTES:
            self._split_batch += piece[: MAX_BATCH_BYTES - len(self._split_batch)]
        if header is not None:
            batch, self._split_batch = self._split_batch, bytearray()
            scan.add_batch(header, memoryview(batch), self._position)

    def _add_run(self, part: memoryview) -> int:
        """Check the leading data batches of the current leader epoch, and return their size."""
        start, bounds = self._position, (self._next, self._end, self.epochs[-1].epoch if self.epochs else -1)
        scan = self._scan
        run = summarize_batches(part, *bounds, None) if scan is None else scan._add_run(part, start, *bounds)
        if run is None:
            return 0
        if self._on_batch is not None:
            for header in walk_headers(part[: run.size_bytes], self._next, self._end):
                self._on_batch(self._position, header)
                self._position += header.size_bytes
        if self.largest_ms is None or run.largest_ms > self.largest_ms:
            self.largest_ms, self.largest_at = run.largest_ms, start + run.largest_at
        self._next, self._position = run.next_offset, start + run.size_bytes
        self.records += run.records
        self.batches += run.batches
        self.has_transactions |= bool(run.attributes & TRANSACTIONAL)
        return run.size_bytes

    def _add_complete_batch(self, part: memoryview, at: int) -> int:
        """Check the batch at which a run has stopped, if it is a complete v2 batch. Return the position after it."""
        if len(part) - at < HEADER_BYTES or part[at + MAGIC_AT] != MAGIC:
            return at
        stop = at + batch_size_at(part, at)
        if not at + HEADER_BYTES <= stop <= len(part):
            return at
        header, position = parse_header(part, at), self._position
        if actual_crc(part, at, header.size_bytes) != header.crc:
            raise CorruptFile(self._where, position, f"CRC mismatch in the batch at offset {header.base_offset}")
        self._add(header)
        if self._scan is not None:
            self._scan.add_batch(header, part[at:stop], position)
        return stop

    def _add(self, header: BatchHeader) -> None:
        base, delta = header.base_offset, header.last_offset_delta
        if not self._next <= base <= base + delta < self._end:
            raise self._offset_error(self._position, base, delta, self._next)
        self._next = base + delta + 1
        if header.leader_epoch > (self.epochs[-1].epoch if self.epochs else -1):
            self.epochs.append(EpochStart(header.leader_epoch, base))
        if self.largest_ms is None or header.max_timestamp_ms > self.largest_ms:
            self.largest_ms, self.largest_at = header.max_timestamp_ms, self._position
        self.records += header.count
        self.batches += 1
        if header.attributes & _TRANSACTION_FLAGS:
            self._add_transactional(header.attributes, base, self._position)
        if self._on_batch is not None:
            self._on_batch(self._position, header)
        self._position += header.size_bytes

    def _add_transactional(self, attributes: int, base: int, position: int) -> None:
        self.has_transactions = True
        if attributes & CONTROL:
            self.controls.extend((base, position))
            self.has_cleaned_marker |= bool(attributes & DELETE_HORIZON)

    def _offset_error(self, position: int, base: int, delta: int, next_offset: int) -> MisnumberedBatch:
        found, expected = f"[{base}, {base + delta + 1})", f"[{next_offset}, {self._end})"
        reason = f"batch offsets {found} are outside the expected range {expected}"
        return MisnumberedBatch(self._where, position, reason)


STEP_BYTES = 4 * 1024 * 1024


def validate_file(file: LogFile, segment: SegmentView, on_batch: Callable[[int, BatchHeader], None]) -> None:
    """Validate the whole *segment* in *file*. Raises CorruptFile, also if the file shrinks meanwhile."""
    validator, size_bytes = BatchValidator(segment.base, segment.next_base, file.where, on_batch), segment.size_bytes
    for position in range(0, size_bytes, STEP_BYTES):
        validator.feed(memoryview(os.pread(file.fd, min(STEP_BYTES, size_bytes - position), position)))
    validator.finish()


# --- Finds batch boundaries in a log file that Kafka may be appending to or truncating. Blocking.
# Only a few index entries and batch headers are read. The offset index is a hint, because it may be preallocated, half
# written, or belong to an earlier state of the log.
_INDEX_ENTRY = struct.Struct(">ii")
_INDEX_PAGE_BYTES = 4096
_CHUNK_BYTES = 8192
"""Small batches and index entries are read together, because each system call passes the GIL to another thread."""


class LogFile:
    """An open `.log` file. Its methods raise OSError."""

    def __init__(self, fd: int, path: Path, base: int, index_path: Path) -> None:
        self.fd = fd
        self.where = str(path)
        self._base = base
        self._index_path = index_path

    def find_boundary(self, offset: int = file_names.MAX_OFFSET, hint: LogBoundary | None = None) -> LogBoundary | None:
        """Return the end of the last complete batch below *offset*, or None. *hint* is an earlier result."""
        known = hint if hint is not None and hint.offset <= offset and hint.is_in(self.fd) else None
        size_bytes = os.fstat(self.fd).st_size
        indexed = self._search_index(size_bytes, offset)
        if known is None or (indexed is not None and indexed.position > known.position):
            known = indexed
        for position, header in self._iter_headers(0 if known is None else known.position):
            start = self._base if known is None else known.offset
            is_in_range = start <= header.base_offset <= header.last_offset < offset
            if not is_in_range or position + header.size_bytes > size_bytes:
                break
            known = LogBoundary.after(position, header)
        return known

    def find_position(self, offset: int) -> int:
        """Return the position of the first batch that has offsets from *offset* on."""
        boundary = self.find_boundary(offset) if offset > self._base else None
        return 0 if boundary is None else boundary.position

    def iter_epoch_starts(self, stop: int = file_names.MAX_OFFSET) -> Iterator[BatchHeader]:
        """Yield the first batch of each leader epoch, up to the epoch of the last batch below offset *stop*."""
        last = self.find_boundary(stop)
        position, epoch = 0, -1
        while last is not None and epoch < last.leader_epoch:
            if epoch >= 0 and (indexed := self._search_index(last.position, stop, epoch)) is not None:
                position = max(position, indexed.position)
            if (found := self._find_epoch_after(epoch, position)) is None:
                return
            position, header = found
            epoch = header.leader_epoch
            yield header

    def read_timestamp_ms(self, position: int, modified_ms: int) -> int:
        """Estimate when the batch at *position* was appended. Without a plausible timestamp, that is *modified_ms*."""
        return find_earliest_ms(self.fd, position, 0, modified_ms) or modified_ms

    def read_header(self, position: int) -> BatchHeader | None:
        try:
            return parse_header(os.pread(self.fd, HEADER_BYTES, position))
        except CorruptFile:
            return None

    def _find_epoch_after(self, epoch: int, position: int) -> tuple[int, BatchHeader] | None:
        return next(((at, header) for at, header in self._iter_headers(position) if header.leader_epoch > epoch), None)

    def _iter_headers(self, position: int) -> Iterator[tuple[int, BatchHeader]]:
        """Yield the batches from *position* on, up to an invalid header."""
        chunk, chunk_position = b"", position
        while True:
            if position + HEADER_BYTES > chunk_position + len(chunk):
                chunk, chunk_position = os.pread(self.fd, _CHUNK_BYTES, position), position
            try:
                header = parse_header(chunk, position - chunk_position)
            except CorruptFile:
                return
            yield position, header
            position += header.size_bytes

    def _search_index(self, size_bytes: int, offset: int, epoch: int | None = None) -> LogBoundary | None:
        """Return the end of the last batch below *offset* that the index points to, or the last one of that *epoch*.

        Only as many entries are searched as there can be batches in *size_bytes* of the log.
        """
        try:
            index = os.open(self._index_path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None

        pages: dict[int, bytes] = {}

        def read_entry(number: int) -> tuple[int, int]:
            page, at = divmod(number * _INDEX_ENTRY.size, _INDEX_PAGE_BYTES)
            if page not in pages:
                pages[page] = os.pread(index, _INDEX_PAGE_BYTES, page * _INDEX_PAGE_BYTES)
            raw = pages[page][at : at + _INDEX_ENTRY.size]
            return _INDEX_ENTRY.unpack(raw) if len(raw) == _INDEX_ENTRY.size else (0, 0)

        def is_beyond(number: int) -> bool:
            relative, position = read_entry(number)
            if position <= 0 or self._base + relative >= offset:
                return True
            return epoch is not None and ((header := self.read_header(position)) is None or header.leader_epoch > epoch)

        try:
            count = bisect_left(range(size_bytes // HEADER_BYTES), True, key=is_beyond)
            entries = [read_entry(number) for number in reversed(range(max(0, count - 2), count))]
        finally:
            os.close(index)
        for relative, position in entries:  # the newest entry may be half written
            header = self.read_header(position) if position > 0 else None
            if header is not None and self._base <= header.base_offset <= header.last_offset <= self._base + relative:
                boundary = LogBoundary.after(position, header)
                if boundary.offset <= offset and epoch in (None, header.leader_epoch) and boundary.is_in(self.fd):
                    return boundary
        return None


@contextmanager
def open_log(
    directory: Path, base: int, index_directory: Path | None = None, *, mark: Mark = Mark.NONE
) -> Iterator[LogFile]:
    """Open a segment's log. Its index is in *index_directory*, or else in the same directory. Raises OSError."""
    path = directory / f"{file_names.log_file(base)}{mark}"
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield LogFile(fd, path, base, (index_directory or directory) / file_names.index_file(base))
    finally:
        os.close(fd)


def read_log_end(directory: Path, base: int) -> int:
    """Return the offset after the last complete batch of a segment, or *base* if it has none. Raises OSError."""
    with open_log(directory, base) as file:
        boundary = file.find_boundary()
    return base if boundary is None else boundary.offset
