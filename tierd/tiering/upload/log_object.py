"""Streams a segment file into its `.log` object, optionally compressed or encrypted.

Each part is validated while earlier ones are in flight. A plain part is then sent from the file, with the CRC-32C of
the validated bytes. Blocking.
"""

import os
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import Span
from tierd.remote.crc import crc32c
from tierd.remote.segment.chunk_index import ChunkIndex, encrypted_chunks, plain_chunks, variable_chunks
from tierd.remote.segment.manifest import ManifestEncryption
from tierd.remote.segment.transform import ENCRYPTION_OVERHEAD_BYTES, Transform
from tierd.remote.store import FileRange
from tierd.remote.transfer.memory import MemoryBudget
from tierd.storage.format import file_names
from tierd.storage.view import SegmentView
from tierd.tiering.upload.batch_validator import BatchValidator
from tierd.tiering.upload.encoded_parts import ChunkEncoder
from tierd.tiering.upload.multipart import ObjectUpload, Part, even_part_bytes
from tierd.tiering.upload.segment_slice import locate_data

_SAMPLE_PIECES = 8
_MIN_PIECE_BYTES, _MAX_PIECE_BYTES = 2 * 1024, 128 * 1024
_SEGMENT_BYTES_PER_PIECE_BYTE = 512
MIN_SAVING = 0.1
"""Compression doubles the CPU time of an upload, and readers need the manifest too."""
STEP_BYTES = 512 * 1024
"""Bytes read at a time. They stay in the CPU cache for both the batch CRCs and the object CRC."""


@dataclass(frozen=True, slots=True)
class StorageEncoding:
    transform: Transform
    encryption: ManifestEncryption | None
    """The wrapped data key, for the manifest."""
    chunk_bytes: int


def is_worth_compressing(directory: Path, segment: SegmentView) -> bool:
    """Return whether a sample of the segment shrinks enough. Raises OSError.

    The codec does not tell: small batches have much in common even if the producer has compressed each.
    """
    file_base, start = locate_data(segment)
    with (directory / file_names.log_file(file_base)).open("rb", buffering=0) as file:
        pieces = _choose_sample(segment.size_bytes)
        sample = b"".join(os.pread(file.fileno(), stop - at, start + at) for at, stop in pieces)
    return len(Transform(compressed=True).store(sample)) <= (1 - MIN_SAVING) * len(sample)


def _choose_sample(size_bytes: int) -> list[Span]:
    """Return byte ranges that are spread evenly over a segment, or all of a small one."""
    piece_bytes = min(max(size_bytes // _SEGMENT_BYTES_PER_PIECE_BYTE, _MIN_PIECE_BYTES), _MAX_PIECE_BYTES)
    stride_bytes = size_bytes // _SAMPLE_PIECES
    if stride_bytes <= piece_bytes:
        return [(0, size_bytes)]
    starts = (number * stride_bytes + (stride_bytes - piece_bytes) // 2 for number in range(_SAMPLE_PIECES))
    return [(start, start + piece_bytes) for start in starts]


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
