"""Reads and checks the local batches of a cut. Blocking.

The broker may delete, compact or move a file after the cut. The range is then unreadable, or has other offsets.
"""

import os
from collections.abc import Iterable, Iterator

from tierd.base.errors import CorruptFile, TierdError
from tierd.remote.wal.chunks import CHUNK_BYTES
from tierd.remote.wal.cut import LocalRange
from tierd.storage.format.file_names import Mark
from tierd.tiering.upload.batch_validator import BatchValidator


class UnreadableRange(TierdError):
    """A local file does not have the intact batches that a cut names."""


def read_chunks(ranges: Iterable[LocalRange], chunk_bytes: int = CHUNK_BYTES) -> Iterator[memoryview]:
    """Yield the bytes of *ranges* in chunks, each of which overwrites the previous one. Raise UnreadableRange."""
    buffer, filled = memoryview(bytearray(chunk_bytes)), 0
    for item in ranges:
        validator = BatchValidator(item.start, item.stop, item.path)
        position, end = item.position, item.position + item.size_bytes
        while position < end:
            piece = buffer[filled : filled + end - position]
            _read_piece(item, position, piece, validator)
            position += len(piece)
            filled += len(piece)
            if filled == chunk_bytes:
                yield buffer
                filled = 0
    if filled:
        yield buffer[:filled]


def scan_range(item: LocalRange, *, scan_timestamps: bool) -> int | None:
    """Check the batches of *item*, and return `BatchValidator.smallest_ms`. Raise UnreadableRange."""
    validator = BatchValidator(item.start, item.stop, item.path, scan_timestamps=scan_timestamps)
    buffer, end = memoryview(bytearray(min(item.size_bytes, CHUNK_BYTES))), item.position + item.size_bytes
    for position in range(item.position, end, CHUNK_BYTES):
        _read_piece(item, position, buffer[: end - position], validator)
    return validator.smallest_ms


def find_read_error(ranges: Iterable[LocalRange]) -> str | None:
    try:
        for item in ranges:
            scan_range(item, scan_timestamps=False)
    except UnreadableRange as error:
        return str(error)
    return None


def _open_segment(path: str) -> int:
    try:
        return os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return os.open(path + Mark.DELETED, os.O_RDONLY)  # an evicted file is kept for file.delete.delay.ms


def _read_piece(item: LocalRange, position: int, piece: memoryview, validator: BatchValidator) -> None:
    try:
        fd = _open_segment(item.path)
        try:
            size_bytes = os.preadv(fd, [piece], position)
        finally:
            os.close(fd)
        if size_bytes < len(piece):
            raise CorruptFile(item.path, position + size_bytes, "unexpected end of file")
        validator.feed(piece)
        if position + size_bytes == item.position + item.size_bytes:
            validator.finish()
    except (CorruptFile, OSError) as error:
        reason = error.reason if isinstance(error, CorruptFile) else error.strerror
        offsets = f"offsets {item.start} to {item.stop - 1}"
        raise UnreadableRange(f"cannot read {offsets} from {item.path}: {reason}") from error
