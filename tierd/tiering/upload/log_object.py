"""Streams a segment file into its `.log` object, optionally compressed or encrypted.

Each part is read and validated while the previous two are in flight. Blocking.
"""

import os
from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.remote.crc import crc32c
from tierd.remote.segment.chunk_index import ChunkIndex, encrypted_chunks, plain_chunks, variable_chunks
from tierd.remote.segment.manifest import ManifestEncryption
from tierd.remote.segment.transform import ENCRYPTION_OVERHEAD_BYTES, Transform
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.segment.sparse_index import OffsetEntries
from tierd.storage.view import SegmentView
from tierd.tiering.upload.batch_validator import BatchValidator
from tierd.tiering.upload.multipart import ObjectUpload

SAMPLES = 256
"""The number of batches to sample, spread evenly over the segment's bytes."""
STEP_BYTES = 1024 * 1024
"""Bytes read at a time. They stay in the CPU cache for both the batch CRCs and the object CRC."""


@dataclass(frozen=True, slots=True)
class StorageEncoding:
    transform: Transform
    encryption: ManifestEncryption | None
    """The wrapped data key, for the manifest."""
    chunk_bytes: int


def is_worth_compressing(directory: Path, segment: SegmentView) -> bool:
    """Return whether at least half of the segment's bytes are in uncompressed batches. Raises OSError.

    Compressing batches that the producer has already compressed costs time and gains nothing.
    """
    with (directory / file_names.log_file(segment.base)).open("rb", buffering=0) as file:
        plain = [header.codec == 0 for header in _sample(file.fileno(), directory, segment)]
    return 2 * sum(plain) >= len(plain)


def _sample(fd: int, directory: Path, segment: SegmentView) -> Iterator[BatchHeader]:
    """Yield the batch headers at positions from the offset index, or the first ones if there is no index."""
    path = directory / file_names.index_file(segment.base)
    try:
        known = OffsetEntries.from_bytes(path.read_bytes(), segment.base, str(path), segment.size_bytes).positions
    except (FileNotFoundError, CorruptFile):
        known = array("I")
    for position in known[:: max(1, len(known) // SAMPLES)]:
        if (header := _header(fd, position)) is not None:
            yield header
    position = 0
    for _ in range(0 if known else SAMPLES):
        if (header := _header(fd, position)) is None:
            return
        position += header.size_bytes
        yield header


def _header(fd: int, position: int) -> BatchHeader | None:
    """Read the batch header at *position*; None if it is invalid. The upload itself reports corruption."""
    try:
        return parse_header(os.pread(fd, HEADER_BYTES, position))
    except CorruptFile:
        return None


@dataclass(slots=True)
class ValidatingLogReader:
    """Reads a closed segment sequentially and validates its batches. Not thread-safe."""

    path: Path
    size_bytes: int
    validator: BatchValidator

    def read(self, fd: int, into: memoryview, position: int) -> int:
        """Fill *into*, validate its batches and return its CRC-32C. Raises CorruptFile."""
        crc = 0
        for start in range(0, len(into), STEP_BYTES):
            step = into[start : start + STEP_BYTES]
            read_bytes = os.preadv(fd, [step], position + start)
            if read_bytes != len(step):
                raise CorruptFile(str(self.path), position + start + read_bytes, "unexpected end of file")
            self.validator.feed(step)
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
    reader.validator.finish()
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
    reader.validator.finish()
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
