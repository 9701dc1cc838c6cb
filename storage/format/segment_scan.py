"""Scans and validates a `.log` of any size in bounded memory. The scan defines where a segment's valid data ends."""

import os
import zlib
from collections.abc import Buffer, Callable, Iterator

from crc32c import crc32c

from tierd.base.errors import CorruptFile
from tierd.storage.errors import UnknownFormat
from tierd.storage.format.batch import batch_size_at
from tierd.storage.format.batch_header import (
    CRC_START,
    HEADER_BYTES,
    LEGACY_CRC_START,
    MAGIC,
    MAGIC_AT,
    MAX_DECODED_BATCH_BYTES,
    MIN_BATCH_BYTES,
    BatchHeader,
    check_crc,
    parse_header,
    refuse_unknown_format,
)
from tierd.storage.format.batch_walk import walk_headers
from tierd.storage.format.indexes import MAX_RELATIVE
from tierd.storage.format.legacy_messages import resolve_wrapper

WINDOW_BYTES = 1024 * 1024
"""The read buffer size. A larger batch is checked in chunks, unless its records have to be decoded."""

_OFFSET_BYTES = 8

Read = Callable[[int, int], Buffer]
"""Returns the bytes at (position, length), and fewer only at the end of the file."""


class SegmentScan:
    """Yields the position and header of each valid batch, then reports `good_bytes`, `next_offset` and `problem`.

    A batch is valid if it is complete, its CRC matches and its offsets ascend. The scan ends at the first invalid
    batch, because the boundaries of later ones cannot be trusted.
    """

    def __init__(self, read: Read, size_bytes: int, base: int, where: str = "", *, start: int = 0) -> None:
        """Scan bytes [start, size_bytes) of the segment with base offset *base*. *start* must be a batch boundary."""
        self._read = read
        self._size_bytes = size_bytes
        self._base = base
        self._where = where
        self._window: memoryview = memoryview(b"")
        self._window_at = start
        self.good_bytes = start
        """The position after the last valid batch so far."""
        self.next_offset = base
        """The offset after the last valid batch so far."""
        self.problem: CorruptFile | None = None
        """What ended the scan before `size_bytes`; its position is `good_bytes`. UnknownFormat is not corruption."""

    def __iter__(self) -> Iterator[tuple[int, BatchHeader]]:
        while self.problem is None and self.good_bytes < self._size_bytes:
            position = self.good_bytes
            try:
                header = self._next(position)
            except UnknownFormat as error:
                self.problem = error
                return
            except CorruptFile as error:
                self.problem = CorruptFile(self._where, position, error.reason)
                return
            self.good_bytes = position + header.size_bytes
            self.next_offset = header.next_offset
            yield position, header
            yield from self._walk_window()

    def _walk_window(self) -> Iterator[tuple[int, BatchHeader]]:
        """Yield the following valid v2 batches that are completely inside the buffer."""
        rest = self._window[self.good_bytes - self._window_at : self._size_bytes - self._window_at]
        for header in walk_headers(rest, self.next_offset, self._base + MAX_RELATIVE + 1):
            position = self.good_bytes
            if header.base_offset != self.next_offset and self._is_misnumbered(position, header):
                return  # `_next` reports it
            self.good_bytes, self.next_offset = position + header.size_bytes, header.next_offset
            yield position, header

    def require_whole(self) -> None:
        """Raise `problem` if the scan ended early."""
        if self.problem is not None:
            raise self.problem

    def batch(self, header: BatchHeader) -> memoryview:
        """Return the bytes of the batch yielded last, from the buffer if possible."""
        position = self.good_bytes - header.size_bytes
        at = position - self._window_at
        if at >= 0 and at + header.size_bytes <= self._window.nbytes:
            return self._window[at : at + header.size_bytes]
        return memoryview(self._read(position, header.size_bytes))

    def _next(self, position: int) -> BatchHeader:
        """Validate the batch at *position* and return its header. Raises CorruptFile."""
        left = self._size_bytes - position
        self._fill(position, min(HEADER_BYTES, left))
        try:
            header = parse_header(self._window, position - self._window_at)
        except CorruptFile:
            head = self._window[position - self._window_at :]
            refuse_unknown_format(head, self._where, position, left, self.next_offset)
            raise
        if header.size_bytes > left:
            raise self._corruption(f"truncated batch: {left} of {header.size_bytes} bytes")
        if header.base_offset < self.next_offset or header.last_offset_delta < 0:
            last = header.last_offset
            raise self._corruption(
                f"batch has offsets {header.base_offset} to {last}, expected {self.next_offset} or later"
            )
        if header.last_offset - self._base > MAX_RELATIVE:
            raise self._corruption(f"offset {header.last_offset} is too far from the segment's base {self._base}")
        if header.base_offset != self.next_offset and self._is_misnumbered(position, header):
            raise self._corruption(f"batch has base offset {header.base_offset}, expected {self.next_offset}")
        checked = self._checked(position, header)
        if checked is None:
            raise self._corruption("the CRC does not match")
        return checked

    def _is_misnumbered(self, position: int, header: BatchHeader) -> bool:
        """Return whether the next batch continues as if this one had not skipped offsets. No CRC covers the base
        offset, so this tells a corrupt one from a hole that compaction has left."""
        following = position + header.size_bytes
        is_first_of_range = position > 0 and self.next_offset == self._base
        if header.magic != MAGIC or is_first_of_range or following + HEADER_BYTES > self._size_bytes:
            return False
        at = following - self._window_at
        raw = self._window[at : at + _OFFSET_BYTES]
        if len(raw) < _OFFSET_BYTES:
            raw = memoryview(self._read(following, _OFFSET_BYTES))
        return int.from_bytes(raw) == self.next_offset + header.last_offset_delta + 1

    def _checked(self, position: int, header: BatchHeader) -> BatchHeader | None:
        """Return the exact header, or None if the CRC does not match."""
        size_bytes = header.size_bytes
        if size_bytes <= WINDOW_BYTES or (
            (header.is_wrapper or header.lacks_max_timestamp) and size_bytes <= MAX_DECODED_BATCH_BYTES
        ):
            self._fill(position, size_bytes)
            at = position - self._window_at
            if not check_crc(self._window, at, size_bytes):
                return None
            return resolve_wrapper(self._window[at:], header, self.next_offset) if header.is_wrapper else header
        check = IncrementalBatchCheck(header)
        while check.missing_bytes:
            self._fill(position, 1)
            position += check.feed(self._window[position - self._window_at :])
        return check.finish(self.next_offset)

    def _fill(self, position: int, length: int) -> None:
        """Ensure that the buffer holds [position, position + length), reading ahead as far as it allows."""
        if self._window_at <= position and position + length <= self._window_at + self._window.nbytes:
            return
        read_bytes = min(max(WINDOW_BYTES, length), self._size_bytes - position)
        self._window_at = position
        self._window = memoryview(self._read(position, read_bytes))
        if self._window.nbytes < min(length, read_bytes):
            raise self._corruption(f"unexpected end of file at byte {position + self._window.nbytes}")

    def _corruption(self, reason: str) -> CorruptFile:
        return CorruptFile(self._where, self.good_bytes, reason)


def scan_segment(source: Read | int, size_bytes: int, base: int, where: str = "", *, start: int = 0) -> SegmentScan:
    """Return a SegmentScan of *source*, which is a file descriptor or a read function."""
    return SegmentScan(pread(source) if isinstance(source, int) else source, size_bytes, base, where, start=start)


def read_header(source: Read | int, position: int, where: str = "") -> BatchHeader:
    """Read the exact header of the batch at *position*, without checking its CRC. This costs one small read, except for
    a v0 or v1 wrapper, which is read and decompressed. Raises CorruptFile."""
    read = pread(source) if isinstance(source, int) else source
    try:
        header = parse_header(read(position, HEADER_BYTES))
    except CorruptFile as error:
        raise CorruptFile(where, position, error.reason) from error
    if header.is_wrapper and header.size_bytes <= MAX_DECODED_BATCH_BYTES:
        return resolve_wrapper(read(position, header.size_bytes), header)
    return header


def pread(fd: int) -> Read:
    """Return a read function for *fd* that retries short reads."""

    def read(position: int, length: int) -> bytes:
        data = os.pread(fd, length, position)
        while len(data) < length and (more := os.pread(fd, length - len(data), position + len(data))):
            data += more
        return data

    return read


# --- Incremental validation of batches of any format whose bytes arrive in chunks.
class IncrementalBatchCheck:
    """Checks the CRC of one batch. Call `feed` until `missing_bytes` is 0, then `finish`. Only a v0 or v1 wrapper is
    buffered, because its first offset and record count are in its compressed value."""

    def __init__(self, header: BatchHeader) -> None:
        self.header = header
        self.missing_bytes = header.size_bytes
        self._uncovered_bytes = LEGACY_CRC_START if header.is_legacy else CRC_START
        self._crc = 0
        self._wrapper = bytearray() if header.is_wrapper and header.size_bytes <= MAX_DECODED_BATCH_BYTES else None

    def feed(self, piece: Buffer) -> int:
        """Consume the part of *piece* that belongs to the batch and return its length."""
        taken = memoryview(piece)[: self.missing_bytes]
        covered = taken[self._uncovered_bytes :]
        self._uncovered_bytes = max(self._uncovered_bytes - taken.nbytes, 0)
        self._crc = zlib.crc32(covered, self._crc) if self.header.is_legacy else crc32c(covered, self._crc)
        if self._wrapper is not None:
            self._wrapper += taken
        self.missing_bytes -= taken.nbytes
        return taken.nbytes

    def finish(self, floor: int = 0) -> BatchHeader | None:
        """Return the exact header, or None if the CRC does not match. For *floor* see `resolve_wrapper`."""
        if self.missing_bytes or self._crc != self.header.crc:
            return None
        return self.header if self._wrapper is None else resolve_wrapper(self._wrapper, self.header, floor)


class BatchStream:
    """Splits a byte stream into checked batches, one at a time. The slow path of uploads and remote reads."""

    def __init__(self, where: str, ceiling: int) -> None:
        """Start a stream whose offsets must all be below *ceiling*. *where* names its source in errors."""
        self._ceiling = ceiling
        self._where = where
        self._head = bytearray()
        self._check: IncrementalBatchCheck | None = None

    @property
    def in_batch(self) -> bool:
        """Whether a batch has begun and is not complete."""
        return bool(self._head)

    def feed(self, piece: memoryview, position: int, floor: int) -> tuple[int, BatchHeader | None]:
        """Consume *piece* up to the end of the current batch, which starts at byte *position* and offset >= *floor*.
        Return the number of bytes consumed, and the exact header once the batch is complete. Raises CorruptFile."""
        taken = 0
        while self._check is None:
            missing_bytes = self._header_bytes() - len(self._head)
            if not missing_bytes:
                self._check = self._begin(position, floor)
            elif taken == len(piece):
                return taken, None
            else:
                more = piece[taken : taken + missing_bytes]
                self._head += more
                taken += len(more)
        check = self._check
        taken += check.feed(piece[taken:])
        if check.missing_bytes:
            return taken, None
        header = check.finish(floor)
        if header is None:
            raise CorruptFile(self._where, position, f"CRC of the batch at offset {check.header.base_offset} is wrong")
        self._check = None
        self._head.clear()
        return taken, header

    def _header_bytes(self) -> int:
        """Return how many bytes `parse_header` needs, judging by those collected so far."""
        if len(self._head) < MIN_BATCH_BYTES:
            return MIN_BATCH_BYTES
        if self._head[MAGIC_AT] == MAGIC:
            return HEADER_BYTES
        return min(max(batch_size_at(self._head), MIN_BATCH_BYTES), HEADER_BYTES)

    def _begin(self, position: int, floor: int) -> IncrementalBatchCheck:
        head = bytes(self._head)
        try:
            check = IncrementalBatchCheck(parse_header(head))
        except CorruptFile as error:
            refuse_unknown_format(head, self._where, position, MAX_RELATIVE, floor)
            raise CorruptFile(self._where, position, error.reason) from error
        base, stop = check.header.base_offset, check.header.next_offset
        if not floor <= base < stop <= self._ceiling:
            reason = f"batch over offsets [{base}, {stop}), expected inside [{floor}, {self._ceiling})"
            raise CorruptFile(self._where, position, reason)
        check.feed(head)
        return check
