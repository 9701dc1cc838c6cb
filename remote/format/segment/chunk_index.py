"""The chunk index of a manifest, which maps positions in a segment to positions in its `.log` object (see LAYOUT.md).

A segment is divided into chunks of equal size, except that the last may be shorter. In a `fixed` index the stored
chunks also have equal size. A `variable` index, used with compression, lists each stored size. Without compression and
encryption, the object is identical to the segment file.
"""

import base64
import binascii
import struct
from dataclasses import dataclass, replace
from itertools import accumulate

import zstandard

from tierd.base.errors import CorruptFile
from tierd.remote.store import ByteRange

DEFAULT_CHUNK_BYTES = 4 * 1024 * 1024
MAX_CHUNKS = 1 << 20
"""Enough for 2 GiB in chunks of 2 KiB. It limits the memory that a malicious manifest can consume."""

_INT = struct.Struct(">i")


@dataclass(frozen=True, slots=True)
class Chunk:
    """A chunk's byte range in the segment (*original*) and in the `.log` object (*stored*)."""

    original: ByteRange
    stored: ByteRange


@dataclass(frozen=True, slots=True, kw_only=True)
class FixedChunks:
    """The chunk index of an uncompressed segment. With a single chunk, only the final size is meaningful."""

    original_chunk_bytes: int
    original_file_bytes: int
    transformed_chunk_bytes: int
    final_transformed_bytes: int

    @property
    def count(self) -> int:
        return -(-self.original_file_bytes // self.original_chunk_bytes)

    @property
    def stored_bytes(self) -> int:
        """The size of the `.log` object."""
        return max(0, self.count - 1) * self.transformed_chunk_bytes + self.final_transformed_bytes

    def chunk(self, number: int) -> Chunk:
        start, stored = number * self.original_chunk_bytes, number * self.transformed_chunk_bytes
        last = number == self.count - 1
        size = self.final_transformed_bytes if last else self.transformed_chunk_bytes
        stop = min(start + self.original_chunk_bytes, self.original_file_bytes)
        return Chunk(ByteRange(start, stop), ByteRange(stored, stored + size))


@dataclass(frozen=True, slots=True, kw_only=True)
class VariableChunks:
    """The chunk index of a compressed segment."""

    original_chunk_bytes: int
    original_file_bytes: int
    stored_ends: tuple[int, ...]
    """The end position of each stored chunk, which is the running sum of the stored sizes."""

    @property
    def count(self) -> int:
        return len(self.stored_ends)

    @property
    def stored_bytes(self) -> int:
        return self.stored_ends[-1] if self.stored_ends else 0

    @property
    def sizes(self) -> tuple[int, ...]:
        starts = (0, *self.stored_ends)
        return tuple(stop - start for start, stop in zip(starts, self.stored_ends, strict=False))

    def chunk(self, number: int) -> Chunk:
        start = number * self.original_chunk_bytes
        stop = min(start + self.original_chunk_bytes, self.original_file_bytes)
        stored = self.stored_ends[number - 1] if number else 0
        return Chunk(ByteRange(start, stop), ByteRange(stored, self.stored_ends[number]))


ChunkIndex = FixedChunks | VariableChunks


def plain_chunks(file_bytes: int, chunk_bytes: int = DEFAULT_CHUNK_BYTES) -> FixedChunks:
    """Return the chunk index of a segment that is neither compressed nor encrypted."""
    full_chunks_bytes = max(0, -(-file_bytes // chunk_bytes) - 1) * chunk_bytes
    return FixedChunks(
        original_chunk_bytes=chunk_bytes,
        original_file_bytes=file_bytes,
        transformed_chunk_bytes=chunk_bytes,
        final_transformed_bytes=file_bytes - full_chunks_bytes,
    )


def encrypted_chunks(file_bytes: int, chunk_bytes: int, more_bytes: int) -> FixedChunks:
    """Return the chunk index of an encrypted, uncompressed segment. Encryption adds *more_bytes* to each chunk."""
    plain = plain_chunks(file_bytes, chunk_bytes)
    return replace(
        plain,
        transformed_chunk_bytes=plain.transformed_chunk_bytes + more_bytes,
        final_transformed_bytes=plain.final_transformed_bytes + more_bytes,
    )


def variable_chunks(file_bytes: int, chunk_bytes: int, sizes: tuple[int, ...]) -> VariableChunks:
    return VariableChunks(
        original_chunk_bytes=chunk_bytes, original_file_bytes=file_bytes, stored_ends=tuple(accumulate(sizes))
    )


def find_chunks(index: ChunkIndex, start: int, stop: int) -> list[Chunk]:
    """Return the chunks that contain segment bytes [start, stop), in order. *stop* may be beyond the segment's end."""
    stop = min(stop, index.original_file_bytes)
    if start >= stop:
        return []
    first, last = start // index.original_chunk_bytes, (stop - 1) // index.original_chunk_bytes
    return [index.chunk(number) for number in range(first, last + 1)]


def encode_sizes(sizes: tuple[int, ...]) -> str:
    """Encode stored sizes as the manifest's `transformedChunks`, which is the padded base64 of one zstd frame.

    The content is big-endian and starts with the count (i32). A single size follows as i32. For several sizes, there
    follow the minimum of all but the last (i32), a width (u8), each size but the last minus that minimum (*width* bytes
    each), and the last size (i32).
    """
    packed = _INT.pack(len(sizes))
    if len(sizes) == 1:
        packed += _INT.pack(sizes[0])
    elif sizes:
        base = min(sizes[:-1])
        width = max(1, -(-max(size - base for size in sizes[:-1]).bit_length() // 8))
        packed += _INT.pack(base) + bytes([width])
        packed += b"".join((size - base).to_bytes(width, "big") for size in sizes[:-1])
        packed += _INT.pack(sizes[-1])
    return base64.b64encode(zstandard.ZstdCompressor().compress(packed)).decode("ascii")


def decode_sizes(text: str, where: str) -> tuple[int, ...]:
    """Reverse `encode_sizes`. Raise CorruptFile. The decompressed size is limited by MAX_CHUNKS."""
    try:
        frame = base64.b64decode(text, validate=True)
        if not 0 <= zstandard.frame_content_size(frame) <= 4 * MAX_CHUNKS + 16:
            raise CorruptFile(where, 0, "transformedChunks: the zstd frame's content size is missing or too large")
        packed = zstandard.ZstdDecompressor().decompress(frame)
        sizes = _unpack_sizes(packed)
    except (binascii.Error, zstandard.ZstdError, struct.error, ValueError) as error:
        raise CorruptFile(where, 0, f"transformedChunks: {error}") from error
    if any(size < 0 for size in sizes):
        raise CorruptFile(where, 0, "transformedChunks: negative chunk size")
    return sizes


def _unpack_sizes(packed: bytes) -> tuple[int, ...]:
    """Unpack the stored chunk sizes. Raise struct.error or ValueError unless *packed* is exactly one list of them."""
    (count,) = _INT.unpack_from(packed, 0)
    if count < 2:
        if count < 0 or len(packed) != 4 + 4 * count:
            raise ValueError(f"{len(packed)} bytes for {count} sizes")
        return tuple(_INT.unpack_from(packed, 4)) if count else ()
    (base,) = _INT.unpack_from(packed, 4)
    width = packed[8] if len(packed) > 8 else 0
    if not 1 <= width <= 4 or len(packed) != 13 + (count - 1) * width:
        raise ValueError(f"{len(packed)} bytes for {count} sizes of width {width}")
    body = packed[9:-4]
    sizes = [base + int.from_bytes(body[at : at + width], "big") for at in range(0, len(body), width)]
    return (*sizes, _INT.unpack_from(packed, len(packed) - 4)[0])
