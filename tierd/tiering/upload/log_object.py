"""Streams a segment file into its `.log` object, optionally compressed or encrypted.

Each part is validated while earlier ones are in flight. A plain part is then sent from the file, with the CRC-32C of
the validated bytes. Blocking.
"""

import os
from array import array
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.remote.crc import crc32c
from tierd.remote.segment.chunk_index import ChunkIndex, encrypted_chunks, plain_chunks, variable_chunks
from tierd.remote.segment.manifest import ManifestEncryption
from tierd.remote.segment.transform import ENCRYPTION_OVERHEAD_BYTES, Transform
from tierd.remote.store import FileRange
from tierd.remote.transfer.memory import MemoryBudget
from tierd.storage.format import file_names
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.segment.sparse_index import OffsetEntries
from tierd.storage.view import SegmentView
from tierd.tiering.upload.batch_validator import BatchValidator
from tierd.tiering.upload.encoded_parts import ChunkEncoder
from tierd.tiering.upload.multipart import ObjectUpload, Part, even_part_bytes
from tierd.tiering.upload.segment_slice import SegmentSlice, locate_data

SAMPLES = 256
"""The number of batches to sample, spread evenly over the segment's bytes."""
STEP_BYTES = 512 * 1024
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
    with (directory / file_names.log_file(locate_data(segment)[0])).open("rb", buffering=0) as file:
        plain = [header.codec == 0 for header in _sample(file.fileno(), directory, segment)]
    return 2 * sum(plain) >= len(plain)


def _sample(fd: int, directory: Path, segment: SegmentView) -> Iterator[BatchHeader]:
    """Yield the batch headers at positions from the offset index, or the first ones if there is no index."""
    path, known = directory / file_names.index_file(segment.base), array("I")
    if not isinstance(segment, SegmentSlice):
        with suppress(FileNotFoundError, CorruptFile):
            known = OffsetEntries.from_bytes(path.read_bytes(), segment.base, str(path), segment.size_bytes).positions
    for position in known[:: max(1, len(known) // SAMPLES)]:
        if (header := _header(fd, position)) is not None:
            yield header
    _, position = locate_data(segment)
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
    """Reads a segment sequentially and validates its batches. Not thread-safe. Methods raise CorruptFile."""

    path: Path
    fd: int
    size_bytes: int
    validator: BatchValidator
    file_position: int = 0
    """Where the segment starts in the file. The positions that methods take are relative to it."""

    def read(self, position: int, size_bytes: int) -> memoryview:
        """Return the next *size_bytes*, which begin at *position*."""
        data = memoryview(os.pread(self.fd, size_bytes, self.file_position + position))
        self._validate(data, position, size_bytes)
        return data

    def scan(self, start: int, stop: int) -> Part:
        """Validate the next bytes, [start, stop), and return them as a part. Only a small part is held in memory."""
        if stop - start <= STEP_BYTES:
            data = self.read(start, stop - start)
            return Part(data, len(data), crc32c(data))
        crc, buffer = 0, memoryview(bytearray(STEP_BYTES))
        for position in range(start, stop, STEP_BYTES):
            wanted = buffer[: stop - position]
            step = wanted[: os.preadv(self.fd, [wanted], self.file_position + position)]
            self._validate(step, position, len(wanted))
            crc = crc32c(step, crc)
        return Part(FileRange(self.fd, self.file_position + start, self.file_position + stop), stop - start, crc)

    def _validate(self, data: memoryview, position: int, expected_bytes: int) -> None:
        if len(data) != expected_bytes:
            raise CorruptFile(str(self.path), position + len(data), "unexpected end of file")
        self.validator.feed(data)
        if position + len(data) == self.size_bytes:
            self.validator.finish()


def send_log(
    reader: ValidatingLogReader, upload: ObjectUpload, encoding: StorageEncoding, memory: MemoryBudget
) -> ChunkIndex:
    """Add the whole segment to *upload*. The file must stay open until the upload has ended. Raises CorruptFile."""
    size_bytes, chunk_bytes = reader.size_bytes, encoding.chunk_bytes
    if encoding.transform.nothing:
        _send_plain(reader, upload)
        return plain_chunks(size_bytes)
    stored_sizes = ChunkEncoder(reader.read, size_bytes, encoding.transform, chunk_bytes).send(upload, memory)
    if encoding.transform.compressed:
        return variable_chunks(size_bytes, chunk_bytes, stored_sizes)
    return encrypted_chunks(size_bytes, chunk_bytes, ENCRYPTION_OVERHEAD_BYTES)


def _send_plain(reader: ValidatingLogReader, upload: ObjectUpload) -> None:
    size_bytes = reader.size_bytes
    part_bytes = upload.part_bytes = even_part_bytes(size_bytes, upload.part_bytes)
    for start in range(0, size_bytes, part_bytes):
        upload.wait_for_window()
        stop = min(start + part_bytes, size_bytes)
        upload.add_part(reader.scan(start, stop), last=stop == size_bytes)
