"""Walk a `.log` of any size batch by batch in bounded memory, and say how far it is good.

Nobody trusts a segment further than such a walk: recovery cuts at its end, the dump shows what lies behind.
"""

import os
from collections.abc import Callable, Iterator

from typing_extensions import Buffer

from tierd.base.errors import CorruptFile
from tierd.storage.batch_check import BatchCheck
from tierd.storage.errors import UnknownFormat
from tierd.storage.header import (
    HEADER_BYTES,
    MAX_DECODED_BATCH_BYTES,
    BatchHeader,
    check_crc,
    parse_header,
    refuse_unknown_format,
)
from tierd.storage.index import MAX_RELATIVE
from tierd.storage.legacy import resolve_wrapper

WINDOW_BYTES = 1024 * 1024
"""Most bytes held at once; a larger batch is checked piece by piece, unless its records have to be decoded."""

Read = Callable[[int, int], Buffer]
"""(position, length) -> the bytes there, all of them unless the file ends."""


class SegmentScan:
    """Iterate for (position, header) of the good batches; then `good_bytes`, `next_offset`, `problem` tell the rest.

    A batch is good when it is whole, its CRC matches and its offsets go on from those before it. The scan ends at
    the first that is not: what follows cannot be trusted to begin where it seems to.
    """

    def __init__(self, read: Read, size_bytes: int, base: int, where: str = "", *, start: int = 0) -> None:
        """Scan [start, size_bytes) of a segment that begins at offset *base*; *start* must be where a batch begins."""
        self._read = read
        self._size_bytes = size_bytes
        self._base = base
        self._where = where
        self._window: memoryview = memoryview(b"")
        self._window_at = start
        self.good_bytes = start
        """Position after the last good batch so far."""
        self.next_offset = base
        """The offset after the last good batch so far."""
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

    def require_whole(self) -> None:
        """Raise the problem if there was one."""
        if self.problem is not None:
            raise self.problem

    def batch(self, header: BatchHeader) -> memoryview:
        """The bytes of the batch that iterating gave last, read again only where they are more than a window."""
        position = self.good_bytes - header.size_bytes
        at = position - self._window_at
        if at >= 0 and at + header.size_bytes <= self._window.nbytes:
            return self._window[at : at + header.size_bytes]
        return memoryview(self._read(position, header.size_bytes))

    def _next(self, position: int) -> BatchHeader:
        """The batch at *position*, all of it checked. Raises CorruptFile."""
        left = self._size_bytes - position
        self._need(position, min(HEADER_BYTES, left))
        try:
            header = parse_header(self._window, position - self._window_at)
        except CorruptFile:
            head = self._window[position - self._window_at :]
            refuse_unknown_format(head, self._where, position, left, self.next_offset)
            raise
        if header.size_bytes > left:
            raise self._bad(f"batch of {header.size_bytes} bytes, only {left} are there")
        if header.base_offset < self.next_offset or header.last_offset_delta < 0:
            last = header.last_offset
            raise self._bad(f"offsets {header.base_offset} to {last} where {self.next_offset} or later must follow")
        if header.last_offset - self._base > MAX_RELATIVE:
            raise self._bad(f"offset {header.last_offset} is too far from the segment's base {self._base}")
        checked = self._checked(position, header)
        if checked is None:
            raise self._bad("the CRC does not match")
        return checked

    def _checked(self, position: int, header: BatchHeader) -> BatchHeader | None:
        """Return the exact header, or None if the CRC does not match."""
        size_bytes = header.size_bytes
        if size_bytes <= WINDOW_BYTES or (
            (header.is_wrapper or header.lacks_max_timestamp) and size_bytes <= MAX_DECODED_BATCH_BYTES
        ):
            self._need(position, size_bytes)
            at = position - self._window_at
            if not check_crc(self._window, at, size_bytes):
                return None
            return resolve_wrapper(self._window[at:], header, self.next_offset) if header.is_wrapper else header
        check = BatchCheck(header)
        while check.missing_bytes:
            self._need(position, 1)
            position += check.feed(self._window[position - self._window_at :])
        return check.finish(self.next_offset)

    def _need(self, position: int, length: int) -> None:
        """Have [position, position + length) in the window, with as much behind it as fits."""
        if self._window_at <= position and position + length <= self._window_at + self._window.nbytes:
            return
        most = min(max(WINDOW_BYTES, length), self._size_bytes - position)
        self._window_at = position
        self._window = memoryview(self._read(position, most))
        if self._window.nbytes < min(length, most):
            raise self._bad(f"the file ends {position + self._window.nbytes} bytes from its start")

    def _bad(self, reason: str) -> CorruptFile:
        return CorruptFile(self._where, self.good_bytes, reason)


def scan_segment(source: Read | int, size_bytes: int, base: int, where: str = "", *, start: int = 0) -> SegmentScan:
    """Scan a descriptor (read with pread) or whatever *source* reads from; see SegmentScan."""
    return SegmentScan(pread(source) if isinstance(source, int) else source, size_bytes, base, where, start=start)


def read_header(source: Read | int, position: int, where: str = "") -> BatchHeader:
    """Read the exact header of the batch at *position*, without checking its CRC. Raises CorruptFile.

    This costs one small read, except for a v0 or v1 wrapper, which is read and decompressed.
    """
    read = pread(source) if isinstance(source, int) else source
    try:
        header = parse_header(read(position, HEADER_BYTES))
    except CorruptFile as error:
        raise CorruptFile(where, position, error.reason) from error
    if header.is_wrapper and header.size_bytes <= MAX_DECODED_BATCH_BYTES:
        return resolve_wrapper(read(position, header.size_bytes), header)
    return header


def pread(fd: int) -> Read:
    """Read a descriptor as a scan wants it."""

    def read(position: int, length: int) -> bytes:
        found = os.pread(fd, length, position)
        while len(found) < length and (more := os.pread(fd, length - len(found), position + len(found))):
            found += more
        return found

    return read
