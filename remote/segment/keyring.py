"""The key ring: the RSA keys that wrap each segment's data key (LAYOUT.md, "Compression and encryption").

A wrapped data key has the form `<key id>:<base64>`. A key's id is its file name without the extension. Key material is
never printed; `repr` shows only ids.
"""

import base64
import binascii
import hmac
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from tierd.base.errors import CorruptFile
from tierd.config.encryption import NO_KEY, Encryption
from tierd.remote.errors import KeyMismatch, KeyMissing
from tierd.remote.segment import oaep
from tierd.remote.segment.manifest import ManifestEncryption
from tierd.remote.segment.transform import AAD_BYTES, DATA_KEY_BYTES, SegmentCipher

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey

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
        wrapped = oaep.wrap(self._keys[key_id].public_numbers, key)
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
            key = oaep.unwrap(self._keys[key_id], wrapped)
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
    from tierd.remote.segment.ciphers import read_private_key  # slow to import

    keys = {path.stem: read_private_key(path, _MIN_BITS) for path in files}
    return KeyRing(keys, active, is_turned_off=is_turned_off)


def load_writer_key_ring(encryption: Encryption) -> KeyRing:
    """Like `load_key_ring`, for a process that uploads."""
    return load_key_ring(encryption.key_files, encryption.writer_key, is_turned_off=encryption.is_turned_off)
