"""Streams a segment file into its `.log` object."""

import os
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.remote.chunks import ChunkIndex, encrypted_chunks, plain_chunks, variable_chunks
from tierd.remote.crc import crc32c
from tierd.remote.transform import ENCRYPTION_OVERHEAD_BYTES
from tierd.tiering.object_upload import ObjectUpload
from tierd.tiering.storing import StorageEncoding
from tierd.tiering.walk import BatchValidator

STEP_BYTES = 1024 * 1024
"""Bytes read at a time. They stay in the CPU cache for both the batch CRCs and the object CRC."""


@dataclass(slots=True)
class ValidatingLogReader:
    """Reads a closed segment sequentially and validates its batches. Not thread-safe."""

    path: Path
    size_bytes: int
    walker: BatchValidator

    def read(self, fd: int, into: memoryview, position: int) -> int:
        """Fill *into*, validate its batches and return its CRC-32C. Raises CorruptFile."""
        crc = 0
        for start in range(0, len(into), STEP_BYTES):
            step = into[start : start + STEP_BYTES]
            read_bytes = os.preadv(fd, [step], position + start)
            if read_bytes != len(step):
                raise CorruptFile(str(self.path), position + start + read_bytes, "unexpected end of file")
            self.walker.feed(step)
            crc = crc32c(step, crc)
        return crc


def send_log(fd: int, reader: ValidatingLogReader, upload: ObjectUpload, encoding: StorageEncoding) -> ChunkIndex:
    """Read the whole file into *upload*, which the caller then finishes. Raises CorruptFile."""
    if encoding.transform.nothing:
        return _send_plain(fd, reader, upload)
    return _send_chunks(fd, reader, upload, encoding)


def _send_plain(fd: int, reader: ValidatingLogReader, upload: ObjectUpload) -> ChunkIndex:
    part_bytes = upload.buffers.part_bytes
    if reader.size_bytes > part_bytes:
        upload.begin()
    for position in range(0, reader.size_bytes, part_bytes):
        upload.check_cancelled()
        buffer = upload.buffers.acquire()
        length = min(part_bytes, reader.size_bytes - position)
        upload.add_part(buffer, length, reader.read(fd, buffer[:length], position))
    reader.walker.finish()
    upload.close()
    return plain_chunks(reader.size_bytes)


def _send_chunks(fd: int, reader: ValidatingLogReader, upload: ObjectUpload, encoding: StorageEncoding) -> ChunkIndex:
    """Compress or encrypt chunk by chunk. Chunk boundaries are independent of part boundaries."""
    size_bytes, chunk_bytes = reader.size_bytes, encoding.chunk_bytes
    chunk = memoryview(bytearray(min(chunk_bytes, size_bytes)))
    writer = _PartWriter(upload)
    sizes = []
    for position in range(0, size_bytes, chunk_bytes):
        upload.check_cancelled()
        piece = chunk[: size_bytes - position]
        reader.read(fd, piece, position)
        stored = encoding.transform.store(piece)
        sizes.append(len(stored))
        writer.add(memoryview(stored))
    reader.walker.finish()
    writer.flush()
    upload.close()
    if encoding.transform.compressed:
        return variable_chunks(size_bytes, chunk_bytes, tuple(sizes))
    return encrypted_chunks(size_bytes, chunk_bytes, ENCRYPTION_OVERHEAD_BYTES)


class _PartWriter:
    """Splits a byte stream into upload parts."""

    def __init__(self, upload: ObjectUpload) -> None:
        self._upload = upload
        self._part_bytes = upload.buffers.part_bytes
        self._buffer: memoryview | None = None
        self._filled = 0

    def add(self, data: memoryview) -> None:
        while data:
            if self._buffer is None:
                self._buffer = self._upload.buffers.acquire()
            fits = data[: self._part_bytes - self._filled]
            self._buffer[self._filled : self._filled + len(fits)] = fits
            self._filled += len(fits)
            data = data[len(fits) :]
            if self._filled == self._part_bytes:
                self.flush()

    def flush(self) -> None:
        if self._buffer is not None:
            buffer, length = self._buffer, self._filled
            self._buffer, self._filled = None, 0
            self._upload.add_part(buffer, length, crc32c(buffer[:length]))
