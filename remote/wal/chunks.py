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
        if (crc32c(stored, crc32c(header[_CRC.size :])),) != _CRC.unpack_from(header):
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
