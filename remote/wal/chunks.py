"""The chunks in which a WAL object stores its batches. No I/O."""

import struct
from dataclasses import dataclass, replace

from tierd.base.errors import CorruptFile
from tierd.remote.crc import crc32c
from tierd.remote.object_keys import WalPosition
from tierd.remote.segment.transform import Bytes, SegmentCipher, Transform

CHUNK_BYTES = 1024 * 1024
"""The original size of every chunk but the last."""

_CRC = struct.Struct("<I")
_FIELDS = struct.Struct("<II?")
CHUNK_HEADER_BYTES = _CRC.size + _FIELDS.size
_MAX_STORED_BYTES = 2 * CHUNK_BYTES
MAX_ENCODED_BYTES = CHUNK_HEADER_BYTES + _MAX_STORED_BYTES
_ORIGINAL_SIZE_AT = 8


@dataclass(frozen=True, slots=True)
class ChunkCodec:
    """Encodes and decodes the chunks of one object, which are numbered from 0. Thread-safe."""

    position: WalPosition
    cipher: SegmentCipher | None = None

    def encode(self, number: int, plain: Bytes, *, compresses: bool) -> tuple[bytes, Bytes]:
        """Return the chunk's header and its stored bytes, which may be *plain* itself."""
        transform = self._build_transform(number, compresses)
        stored = plain if transform.nothing else transform.store(plain)
        fields = _FIELDS.pack(len(stored), len(plain), compresses)
        return _CRC.pack(crc32c(stored, crc32c(fields))) + fields, stored

    def decode(self, number: int, header: Bytes, stored: Bytes, where: str, at: int) -> Bytes:
        """Return the original bytes, which may be *stored* itself. Raise CorruptFile for position *at* of *where*."""
        if not _has_valid_crc(header, stored):
            raise CorruptFile(where, at, f"chunk {number} is truncated or has a wrong checksum")
        _, original_bytes, is_compressed = _FIELDS.unpack_from(header, _CRC.size)
        transform = self._build_transform(number, is_compressed)
        return stored if transform.nothing else transform.restore(stored, min(original_bytes, CHUNK_BYTES), where, at)

    def _build_transform(self, number: int, is_compressed: bool) -> Transform:
        if self.cipher is None:
            return Transform(is_compressed)
        aad = self.cipher.aad + f"{self.position}-{number}".encode()
        return Transform(is_compressed, replace(self.cipher, aad=aad))


def parse_stored_bytes(header: Bytes, where: str, at: int) -> int:
    """Return the number of bytes that follow a chunk's *header*. Raise CorruptFile."""
    if len(header) < CHUNK_HEADER_BYTES:
        raise CorruptFile(where, at, "the object is truncated")
    stored_bytes: int = _FIELDS.unpack_from(header, _CRC.size)[0]
    if stored_bytes > _MAX_STORED_BYTES:
        raise CorruptFile(where, at, f"a chunk declares {stored_bytes} bytes")
    return stored_bytes


def find_intact_chunk(raw: bytes, data_bytes: int) -> int | None:
    """Return the position of the first intact chunk in *raw*, which is a part of an object with *data_bytes*."""
    view = memoryview(raw)
    for original_bytes in (CHUNK_BYTES, data_bytes % CHUNK_BYTES or CHUNK_BYTES):
        field, found = original_bytes.to_bytes(4, "little"), _ORIGINAL_SIZE_AT - 1
        while (found := raw.find(field, found + 1, -1)) >= 0:
            at = found - _ORIGINAL_SIZE_AT
            header, rest = view[at : at + CHUNK_HEADER_BYTES], view[at + CHUNK_HEADER_BYTES :]
            stored_bytes = _FIELDS.unpack_from(header, _CRC.size)[0]
            if stored_bytes <= len(rest) and _has_valid_crc(header, rest[:stored_bytes]):
                return at
    return None


def _has_valid_crc(header: Bytes, stored: Bytes) -> bool:
    return (crc32c(stored, crc32c(header[_CRC.size :])),) == _CRC.unpack_from(header)
