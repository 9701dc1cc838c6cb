"""Reads the data of an upload, which is a buffer or a `FileRange`, and verifies it against the caller's CRC-32C."""

import os
from collections.abc import Buffer, Iterator

from tierd.remote import crc
from tierd.remote.errors import SourceChanged
from tierd.remote.store import FileRange, UploadData

FILE_PIECE_BYTES = 256 * 1024
"""The size of one read from a file. Every upload in flight holds one such piece outside the memory budget."""


def size_of(data: UploadData) -> int:
    """Return the size of *data* in bytes."""
    return data.size_bytes if isinstance(data, FileRange) else memoryview(data).nbytes


def verified_pieces(key: str, data: UploadData, crc32c: int, piece_bytes: int = FILE_PIECE_BYTES) -> Iterator[Buffer]:
    """Yield *data* in pieces. A buffer is one piece.

    Raise SourceChanged in place of the last piece if the data does not match *crc32c*. A receiver therefore never gets
    a complete copy of wrong data.
    """
    if not isinstance(data, FileRange):
        _check_crc(key, crc.crc32c(data), crc32c)
        yield data
        return
    position, checksum = data.start, 0
    while True:
        piece = _read_piece(key, data, position, piece_bytes)
        position += len(piece)
        checksum = crc.crc32c(piece, checksum)
        if position == data.stop:
            break
        yield piece
    _check_crc(key, checksum, crc32c)
    yield piece


def _read_piece(key: str, data: FileRange, position: int, piece_bytes: int) -> bytes:
    try:
        piece = os.pread(data.fd, min(piece_bytes, data.stop - position), position)
    except OSError as error:
        raise SourceChanged(f"{key}: cannot read the file to upload: {error.strerror}") from error
    if not piece and position < data.stop:
        raise SourceChanged(f"{key}: the file to upload ends at byte {position} instead of {data.stop}")
    return piece


def _check_crc(key: str, actual: int, expected: int) -> None:
    if actual != expected:
        raise SourceChanged(f"{key}: the data to upload does not match its CRC-32C")
