"""Validates a segment's batches as it is streamed in pieces of any size, so that a corrupt one is never committed.

It checks headers, CRCs, and that offsets increase within [base, next_base). It buffers at most one header or one
compressed v0 or v1 message, and for a timestamp scan one batch. A batch within one piece is checked without creating a
header object.
"""

import os
import threading
from array import array
from collections.abc import Callable
from contextlib import nullcontext

from tierd.base.errors import CorruptFile
from tierd.remote.segment.epoch_start import EpochStart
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
from tierd.storage.format.batch_stream import BatchStream
from tierd.storage.format.batch_walk import summarize_batches, walk_headers
from tierd.storage.format.record_walk import IS_COMPILED
from tierd.storage.format.smallest_timestamp import MAX_BATCH_BYTES, SmallestTimestampScan
from tierd.storage.view import SegmentView
from tierd.tiering.upload.log_boundaries import LogFile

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
