"""Incremental validation of batches of any format whose bytes arrive in chunks."""

import zlib
from collections.abc import Buffer

from crc32c import crc32c

from tierd.base.errors import CorruptFile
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
    parse_header,
    refuse_unknown_format,
)
from tierd.storage.format.legacy_messages import resolve_wrapper
from tierd.storage.format.offset_index import MAX_RELATIVE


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
