"""Decodes Java's JKS stores, and the certificates of JCEKS stores. All functions raise ValueError.

The format is small and frozen. Its usual library, pyjks, has had no release since 2020.
"""

import io
from hashlib import sha1
from typing import Final, NamedTuple

from tierd.kafka_client.der import split_sequence

MAGICS: Final = (b"\xfe\xed\xfe\xed", b"\xce\xce\xce\xce")
_KEY_ENTRY, _CERTIFICATE_ENTRY = 1, 2
_DIGEST_BYTES = 20
_DIGEST_SALT = b"Mighty Aphrodite"
_KEY_PROTECTOR = bytes.fromhex("060a2b060104012a02110101")
"""The object identifier of JKS's key encryption, 1.3.6.1.4.1.42.2.17.1.1."""
_JCEKS_REMEDY = "keys in JCEKS are not supported; convert it with `keytool -importkeystore -deststoretype PKCS12`"


class JksEntry(NamedTuple):
    encrypted_key: bytes | None
    chain: list[bytes]
    """Certificates in DER. An entry without a key has one."""


class _Reader:
    def __init__(self, raw: bytes) -> None:
        self.stream = io.BytesIO(raw)

    def read(self, size_bytes: int) -> bytes:
        raw = self.stream.read(size_bytes)
        if len(raw) < size_bytes:
            raise ValueError("the JKS store is truncated")
        return raw

    def read_number(self, size_bytes: int = 4) -> int:
        return int.from_bytes(self.read(size_bytes))

    def read_prefixed(self, prefix_bytes: int = 4) -> bytes:
        return self.read(self.read_number(prefix_bytes))


def decode_jks(raw: bytes, password: str | None) -> list[JksEntry]:
    """As in Java, the password only checks the store's integrity, and is optional."""
    reader = _Reader(raw)
    _magic, version, count = (reader.read_number() for _ in range(3))
    entries = [_read_entry(reader, version) for _ in range(count)]
    signed = raw[: reader.stream.tell()]
    digest = reader.read(_DIGEST_BYTES)
    if password and digest != _hash(password, _DIGEST_SALT + signed):
        raise ValueError("the store's password is wrong, or the store is corrupt")
    return entries


def _read_entry(reader: _Reader, version: int) -> JksEntry:
    kind = reader.read_number()
    reader.read_prefixed(2)  # the alias
    reader.read(8)  # the creation time
    if kind == _CERTIFICATE_ENTRY:
        return JksEntry(None, [_read_certificate(reader, version)])
    if kind != _KEY_ENTRY:
        raise ValueError(f"the store is corrupt or has secret keys; {_JCEKS_REMEDY}")
    key = reader.read_prefixed()
    return JksEntry(key, [_read_certificate(reader, version) for _ in range(reader.read_number())])


def _read_certificate(reader: _Reader, version: int) -> bytes:
    if version > 1:
        reader.read_prefixed(2)  # the type, X.509
    return reader.read_prefixed()


def decrypt_key(encrypted_key: bytes, password: str) -> bytes:
    """Return the key in PKCS8. It is stored as a salt, its XOR with a chain of digests, and its own digest."""
    algorithm, stored = (field.content for field in split_sequence(encrypted_key))
    if not algorithm.startswith(_KEY_PROTECTOR):
        raise ValueError(_JCEKS_REMEDY)
    digest, masked = stored[:_DIGEST_BYTES], stored[_DIGEST_BYTES:-_DIGEST_BYTES]
    mask = bytearray()
    while len(mask) < len(masked):
        digest = _hash(password, digest)
        mask += digest
    key = bytes(left ^ right for left, right in zip(masked, mask, strict=False))
    if _hash(password, key) != stored[-_DIGEST_BYTES:]:
        raise ValueError("ssl.key.password is wrong or missing")
    return key


def _hash(password: str, raw: bytes) -> bytes:
    return sha1(password.encode("utf-16-be") + raw).digest()  # noqa: S324 (the format prescribes it)
