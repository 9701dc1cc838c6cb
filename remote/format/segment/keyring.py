"""The key ring: the RSA keys that wrap each segment's data key (LAYOUT.md, "Compression and encryption").

A wrapped data key has the form `<key id>:<base64>`. A key's id is its file name without the extension. Key material is
never printed; `repr` shows only ids.
"""

import base64
import binascii
import hashlib
import hmac
import os
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.errors import CorruptFile
from tierd.config.bucket import NO_KEY, Encryption
from tierd.remote.errors import KeyMismatch, KeyMissing
from tierd.remote.format.segment.chunk_index import ChunkIndex, find_chunks
from tierd.remote.format.segment.manifest import Manifest, ManifestEncryption
from tierd.remote.format.segment.transform import AAD_BYTES, DATA_KEY_BYTES, Bytes, SegmentCipher, Transform
from tierd.remote.store import ByteRange

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey, RSAPrivateNumbers, RSAPublicNumbers

# --- Data key wrapping: RSA-OAEP with SHA3-512 as the hash and in MGF1, and an empty label.
# Aiven's plugin uses this scheme. It is implemented here because `cryptography` does not support OAEP with this hash.
HASH_BYTES = 64
_NO_LABEL = hashlib.sha3_512(b"").digest()


def wrap(key: RSAPublicNumbers, message: bytes) -> bytes:
    """Encrypt *message* with RSA-OAEP. Raise ValueError if the modulus is too small for it."""
    size = _size(key)
    padding = size - 2 * HASH_BYTES - 2 - len(message)
    if padding < 0:
        raise ValueError(f"an RSA key of {key.n.bit_length()} bits is too small for {len(message)} bytes")
    data = _NO_LABEL + bytes(padding) + b"\x01" + message
    seed = os.urandom(HASH_BYTES)
    masked = _xor(data, _mask(seed, len(data)))
    block = b"\x00" + _xor(seed, _mask(masked, HASH_BYTES)) + masked
    return pow(int.from_bytes(block, "big"), key.e, key.n).to_bytes(size, "big")


def unwrap(key: RSAPrivateNumbers, wrapped: bytes) -> bytes:
    """Decrypt *wrapped* with RSA-OAEP. Raise ValueError on failure, always with the same message, so that it cannot
    serve as a padding oracle."""
    size = _size(key.public_numbers)
    number = int.from_bytes(wrapped, "big")
    if len(wrapped) != size or number >= key.public_numbers.n:
        raise ValueError("cannot be unwrapped with this key")
    block = _power(key, number).to_bytes(size, "big")
    seed = _xor(block[1 : 1 + HASH_BYTES], _mask(block[1 + HASH_BYTES :], HASH_BYTES))
    data = _xor(block[1 + HASH_BYTES :], _mask(seed, size - 1 - HASH_BYTES))
    padded = data[HASH_BYTES:].lstrip(b"\x00")
    same_label = hmac.compare_digest(data[:HASH_BYTES], _NO_LABEL)
    if block[0] or not same_label or padded[:1] != b"\x01":
        raise ValueError("cannot be unwrapped with this key")
    return padded[1:]


def _power(key: RSAPrivateNumbers, number: int) -> int:
    """Compute number ** d mod n with the Chinese remainder theorem, blinded so that timing does not reveal the key."""
    n, e = key.public_numbers.n, key.public_numbers.e
    blind = secrets.randbelow(n - 2) + 2
    hidden = number * pow(blind, e, n) % n
    of_p, of_q = pow(hidden, key.dmp1, key.p), pow(hidden, key.dmq1, key.q)
    joined = of_q + key.q * ((of_p - of_q) * key.iqmp % key.p)
    return joined * pow(blind, -1, n) % n


def _mask(seed: bytes, length: int) -> bytes:
    """The mask generation function MGF1."""
    blocks = -(-length // HASH_BYTES)
    return b"".join(hashlib.sha3_512(seed + number.to_bytes(4, "big")).digest() for number in range(blocks))[:length]


def _xor(left: bytes, right: bytes) -> bytes:
    return (int.from_bytes(left, "big") ^ int.from_bytes(right, "big")).to_bytes(len(left), "big")


def _size(key: RSAPublicNumbers) -> int:
    return (key.n.bit_length() + 7) // 8


# --- The keys, and loading them from their files.
_MIN_BITS = 2048
_USUAL_BITS = range(_MIN_BITS, 16_385, 256)


class KeyRing:
    """RSA private keys by id. Thread-safe."""

    def __init__(
        self, keys: Mapping[str, RSAPrivateKey], active: str | None = None, *, is_turned_off: bool = False
    ) -> None:
        """*active* is the id of the key for new segments. If it is None, they are not encrypted."""
        self._keys = {key_id: key.private_numbers() for key_id, key in keys.items()}
        self.active = active
        self._is_turned_off = is_turned_off
        self.list_archive_keys: Callable[[], Collection[str]] = tuple
        """Returns the ids that the archive uses. Set it if other writers may start to encrypt at any time."""

    def __repr__(self) -> str:
        return f"KeyRing({', '.join(sorted(self._keys))})"

    @property
    def ids(self) -> frozenset[str]:
        return frozenset(self._keys)

    def open(self, encryption: ManifestEncryption, where: str) -> SegmentCipher:
        """Return a segment's cipher. Raise KeyMissing, or CorruptFile if the manifest *where* has an invalid data
        key."""
        try:
            aad = base64.b64decode(encryption.aad, validate=True)
        except binascii.Error as error:
            raise CorruptFile(where, 0, f"encryption.aad: {error}") from error
        return SegmentCipher(self._unwrap(encryption.data_key, where), aad)

    def can_unwrap(self, data_key: str, key_id: str) -> bool:
        """Return whether the key *key_id* decrypts *data_key*, whichever id that names."""
        try:
            self._unwrap(f"{key_id}:{data_key.partition(':')[2]}", key_id)
        except KeyMissing, CorruptFile:
            return False
        return True

    def rewrap(self, data_key: str, key_id: str, where: str) -> str:
        """Return *data_key* wrapped with the key *key_id* instead. Raise the same errors as `open`."""
        return self._wrap(self._unwrap(data_key, where), key_id)

    def new_secret(self) -> tuple[SegmentCipher, ManifestEncryption] | None:
        """Return a cipher and its manifest entry for a new segment, or None if no key is active.

        Raise KeyMissing if that would add plain text to an encrypted archive by accident.
        """
        if self.active is None:
            if reason := self.explain_unintended_plain_text(self.list_archive_keys()):
                raise KeyMissing(reason)
            return None
        secret = SegmentCipher(os.urandom(DATA_KEY_BYTES), os.urandom(AAD_BYTES))
        aad = base64.b64encode(secret.aad).decode("ascii")
        return secret, ManifestEncryption(self._wrap(secret.key, self.active), aad)

    def explain_unintended_plain_text(self, used_ids: Collection[str]) -> str | None:
        """Return why this writer must not add to an archive that is encrypted with *used_ids*, or None if it may."""
        if self._keys or self._is_turned_off or not used_ids:
            return None
        return (
            f"the archive is encrypted with {', '.join(map(repr, sorted(used_ids)))}, but new data would be uploaded "
            f"in plain text: set remote.encryption.key.files, or remote.encryption.key.active={NO_KEY} if that is meant"
        )

    def derive(self, key_id: str, purpose: bytes) -> bytes:
        """Return 32 bytes that only a holder of the private key can compute. Raise KeyMissing."""
        if (key := self._keys.get(key_id)) is None:
            raise KeyMissing(f"the encryption key {key_id!r} is needed; add it to remote.encryption.key.files")
        prime = min(key.p, key.q)
        return hmac.digest(prime.to_bytes((prime.bit_length() + 7) // 8, "big"), purpose, "sha256")

    def _wrap(self, key: bytes, key_id: str) -> str:
        wrapped = wrap(self._keys[key_id].public_numbers, key)
        return f"{key_id}:{base64.b64encode(wrapped).decode('ascii')}"

    def _unwrap(self, data_key: str, where: str) -> bytes:
        key_id, colon, text = data_key.partition(":")
        if not colon:
            raise CorruptFile(where, 0, "encryption.dataKey does not have the form KEY_ID:BASE64")
        if key_id not in self._keys:
            raise KeyMissing(f"{where} is encrypted with key {key_id!r}; add that key to remote.encryption.key.files")
        wrapped = b""
        try:
            wrapped = base64.b64decode(text, validate=True)
            key = unwrap(self._keys[key_id], wrapped)
        except ValueError as error:  # includes binascii.Error
            if len(wrapped) * 8 in _USUAL_BITS:  # the length is plausible, so the key may be at fault
                raise KeyMismatch(
                    f"{where} cannot be decrypted: it is damaged, or the configured key {key_id!r} is not the one that "
                    "it was encrypted with; list the original key in remote.encryption.key.files"
                ) from error
            raise CorruptFile(where, 0, f"encryption.dataKey (key {key_id!r}): {error}") from error
        if len(key) != DATA_KEY_BYTES:
            raise CorruptFile(where, 0, f"encryption.dataKey has {len(key)} bytes, expected {DATA_KEY_BYTES}")
        return key


NO_KEYS = KeyRing({})


def load_key_ring(files: Sequence[Path], active: str | None = None, *, is_turned_off: bool = False) -> KeyRing:
    """Load private keys from PEM files. Raise StartRefused with the name of an unusable file."""
    if not files:
        return KeyRing({}, active, is_turned_off=is_turned_off)
    from tierd.remote.format.segment.ciphers import read_private_key  # slow to import

    keys = {path.stem: read_private_key(path, _MIN_BITS) for path in files}
    return KeyRing(keys, active, is_turned_off=is_turned_off)


def load_writer_key_ring(encryption: Encryption) -> KeyRing:
    """Like `load_key_ring`, for a process that uploads."""
    return load_key_ring(encryption.key_files, encryption.writer_key, is_turned_off=encryption.is_turned_off)


# --- Reads a byte range of a segment from its compressed or encrypted `.log` object.
@dataclass(frozen=True, slots=True)
class ChunkDecoder:
    """Maps segment byte ranges to stored chunks and decodes them. See `create_chunk_decoder`."""

    chunks: ChunkIndex
    transform: Transform

    def stored_range(self, part: ByteRange) -> ByteRange:
        """Return the range of the `.log` object whose chunks contain the non-empty segment range *part*."""
        chunks = find_chunks(self.chunks, part.start, part.stop)
        return ByteRange(chunks[0].stored.start, chunks[-1].stored.stop)

    def restore(self, raw: Bytes, part: ByteRange, where: str) -> bytearray:
        """Decode the segment range *part* from *raw*, the bytes of its `stored_range`. Raise CorruptFile."""
        view, result = memoryview(raw), bytearray(part.length)
        chunks = find_chunks(self.chunks, part.start, part.stop)
        begin = chunks[0].stored.start
        for chunk in chunks:
            original, stored = chunk.original, chunk.stored
            decoded = self.transform.restore(
                view[stored.start - begin : stored.stop - begin], original.length, where, stored.start
            )
            first, stop = max(part.start, original.start), min(part.stop, original.stop)
            result[first - part.start : stop - part.start] = memoryview(decoded)[
                first - original.start : stop - original.start
            ]
        return result


def create_chunk_decoder(manifest: Manifest, ring: KeyRing, where: str) -> ChunkDecoder:
    """Return the decoder for a segment's compressed or encrypted `.log` object. *where* is the manifest's key. Raise
    KeyMissing, or CorruptFile if the data key cannot be unwrapped."""
    secret = None if manifest.encryption is None else ring.open(manifest.encryption, where)
    return ChunkDecoder(manifest.chunks, Transform(manifest.compressed, secret))
