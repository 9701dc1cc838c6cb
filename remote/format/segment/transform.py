"""Compression (zstd) and encryption (AES-256-GCM) of a segment's chunks, applied in that order (see LAYOUT.md)."""

import os
from dataclasses import dataclass, field

import zstandard

from tierd.base.errors import CorruptFile

ZSTD_LEVEL = 1
DATA_KEY_BYTES = 32
AAD_BYTES = 32
_NONCE_BYTES = 12
_TAG_BYTES = 16
Bytes = bytes | bytearray | memoryview
ENCRYPTION_OVERHEAD_BYTES = _NONCE_BYTES + _TAG_BYTES
"""The size that encryption adds: a leading nonce and a trailing tag."""


@dataclass(frozen=True, slots=True)
class SegmentCipher:
    """Encrypts and decrypts the objects of one segment. Its key is never printed."""

    key: bytes = field(repr=False)
    aad: bytes = field(repr=False)

    def seal(self, plain: Bytes) -> bytes:
        """Encrypt *plain* with AES-GCM and prepend the random nonce."""
        from tierd.remote.format.segment.ciphers import encrypt  # loaded with the key ring

        nonce = os.urandom(_NONCE_BYTES)
        return nonce + encrypt(self.key, nonce, plain, self.aad)

    def unseal(self, sealed: Bytes, where: str, at: int) -> bytes:
        """Decrypt *sealed*. Raise CorruptFile for position *at* of *where* if the data or the key is wrong."""
        from tierd.remote.format.segment.ciphers import decrypt  # loaded with the key ring

        view = memoryview(sealed)
        plain = decrypt(self.key, view[:_NONCE_BYTES], view[_NONCE_BYTES:], self.aad)
        if plain is None:
            raise CorruptFile(where, at, f"cannot decrypt {len(view)} bytes")
        return plain


@dataclass(frozen=True, slots=True)
class Transform:
    """The transformations of one segment. With neither, its objects are identical to the local files."""

    compressed: bool = False
    secret: SegmentCipher | None = None

    @property
    def nothing(self) -> bool:
        """Whether the segment is stored unchanged."""
        return not self.compressed and self.secret is None

    def store(self, chunk: Bytes) -> bytes:
        """Encode a chunk of `.log`. As in Aiven's plugin, the zstd frame has a content size and no checksum."""
        stored = zstandard.ZstdCompressor(level=ZSTD_LEVEL).compress(chunk) if self.compressed else bytes(chunk)
        return stored if self.secret is None else self.secret.seal(stored)

    def restore(self, stored: Bytes, length: int, where: str, at: int) -> bytes:
        """Decode a chunk of *length* original bytes. Raise CorruptFile for position *at* of the object *where*."""
        plain: Bytes = stored if self.secret is None else self.secret.unseal(stored, where, at)
        if self.compressed:
            plain = _decompress(plain, length, where, at)
        if len(memoryview(plain)) != length:
            raise CorruptFile(
                where, at, f"the chunk has {len(memoryview(plain))} bytes, but the manifest specifies {length}"
            )
        return bytes(plain)

    def store_index(self, part: bytes) -> bytes:
        """Encode one file of `.indexes`. It is never compressed, and an empty file stays empty."""
        return part if self.secret is None or not part else self.secret.seal(part)

    def restore_index(self, stored: bytes, where: str, at: int) -> bytes:
        """Decrypt a stored index if necessary. Indexes are never compressed."""
        return stored if self.secret is None or not stored else self.secret.unseal(stored, where, at)


def _decompress(frame: Bytes, length: int, where: str, at: int) -> bytes:
    """Decompress at most *length* bytes, whatever size the frame declares."""
    try:
        stated = zstandard.frame_content_size(frame)
        if stated not in (-1, length):
            raise CorruptFile(where, at, f"the zstd frame declares {stated} bytes, but the manifest specifies {length}")
        return zstandard.ZstdDecompressor().decompress(frame, max_output_size=length, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise CorruptFile(where, at, f"cannot decompress the chunk: {error}") from error
