"""Splits the downloaded ranges of a segment into checked batches. No I/O."""

import struct
from collections.abc import Iterator
from dataclasses import dataclass

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import (
    HEADER_BYTES,
    MAX_DECODED_BATCH_BYTES,
    BatchHeader,
    check_crc,
    parse_header,
)
from tierd.storage.format.legacy_messages import resolve_wrapper

_OFFSET = struct.Struct(">q")


@dataclass(frozen=True, slots=True)
class CorruptRange:
    """Replaces *length* bytes of a segment that do not decrypt or decompress, or that their object lacks."""

    length: int
    error: CorruptFile


class BatchSplitter:
    """Yields each batch as a buffer, its position in that buffer, and its header.

    Iteration raises CorruptFile at the first batch that is truncated, fails its CRC or is out of order. After
    `skip_to`, a new iteration continues with the same ranges.
    """

    def __init__(
        self, segment: RemoteSegment, ranges: Iterator[bytes | CorruptRange], position: int, floor: int
    ) -> None:
        """*ranges* has the segment's bytes from *position* on, where a batch at or after offset *floor* starts."""
        self._segment, self._ranges = segment, ranges
        self._buffer, self._buffer_start = b"", position
        self.position = position
        """Where in the segment the current batch starts."""
        self.floor = floor
        """The end offset of the batch before it."""
        self._next = position, floor

    @property
    def first_intact_position(self) -> int:
        """The first position at which a valid batch can start after an error."""
        return max(self.position + 1, self._buffer_start)

    def skip_to(self, position: int) -> None:
        """Continue with the batch at *position*, which must not be below `first_intact_position`."""
        self.position, self.floor = position, self._segment.base

    def pass_over(self, size_bytes: int, floor: int) -> None:
        """Leave out the buffered *size_bytes* after the current batch, which the caller has checked up to *floor*."""
        self._next = self._next[0] + size_bytes, floor

    def __iter__(self) -> Iterator[tuple[bytes, int, BatchHeader]]:
        data, at = self._buffer, self.position - self._buffer_start
        floor, end, size_bytes = self.floor, self._segment.next_base, self._segment.size_bytes
        while (left_bytes := size_bytes - self.position) > 0:
            if len(data) - at < min(HEADER_BYTES, left_bytes):
                data, at = self._fill_buffer(min(HEADER_BYTES, left_bytes)), 0
            try:
                header = parse_header(data, at)
            except CorruptFile as error:
                raise self.corruption(error.reason) from None
            if header.size_bytes > min(left_bytes, MAX_DECODED_BATCH_BYTES):
                raise self.corruption(f"a batch of {header.size_bytes} bytes is too large or truncated")
            # The CRC does not cover the offset, so after a jump it is compared with that of the next batch.
            peek_bytes = _OFFSET.size if header.base_offset > floor and left_bytes > header.size_bytes else 0
            if len(data) - at < header.size_bytes + peek_bytes:
                data, at = self._fill_buffer(header.size_bytes + peek_bytes), 0
            if not check_crc(data, at, header.size_bytes):
                raise self.corruption("the batch does not match its CRC")
            if header.is_wrapper:
                header = resolve_wrapper(memoryview(data)[at:], header, floor)
            ceiling = min(end, _OFFSET.unpack_from(data, at + header.size_bytes)[0]) if peek_bytes else end
            if not floor <= header.base_offset <= header.last_offset < ceiling:
                offsets = f"{header.base_offset} to {header.last_offset}"
                raise self.corruption(f"the batch has offsets {offsets}, expected {floor} to {ceiling - 1}")
            self._next = self.position + header.size_bytes, header.next_offset
            yield data, at, header
            self.position, self.floor = self._next
            at, floor = self.position - self._buffer_start, self.floor

    def corruption(self, reason: str) -> CorruptFile:
        """Return an error for the current batch."""
        return CorruptFile(self._segment.log_key, self.position, reason)

    def _fill_buffer(self, size_bytes: int) -> bytes:
        """Make the buffer start at `position` and have at least *size_bytes*, and return it."""
        pieces = [self._buffer[self.position - self._buffer_start :]]
        stop = self._buffer_start + len(self._buffer)
        while stop < self.position + size_bytes:
            piece = next(self._ranges, None)
            if isinstance(piece, bytes):
                pieces.append(piece[max(0, self.position - stop) :])
                stop += len(piece)
            elif piece is None:
                self._buffer, self._buffer_start = b"", self._segment.size_bytes
                raise self.corruption("the batch is truncated")
            elif (stop := stop + piece.length) > self.position:
                self._buffer, self._buffer_start = b"", stop
                raise piece.error
        self._buffer, self._buffer_start = b"".join(filter(None, pieces)), self.position
        return self._buffer
