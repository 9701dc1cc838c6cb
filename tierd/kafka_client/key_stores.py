"""Reads the keys and certificates of JKS and PKCS12 stores. The content determines the type, as in Java.

Functions raise ValueError with a text that has no secret. This module is slow to import.
"""

import io
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha1
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InternalError, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_der_private_key,
    pkcs12,
)

from tierd.kafka_client.pem import Element, split_sequence

_UNREADABLE = (ValueError, TypeError, UnsupportedAlgorithm, InternalError, x509.InvalidVersion)
_INVALID_STORE = "the store's password is wrong or missing, or it is not a complete JKS, PKCS12 or PEM file"

# Java accepts stores in BER, and its `cacerts` has roots with the serial number 0.
warnings.filterwarnings("ignore", module=__name__)


@dataclass(frozen=True, slots=True, repr=False)
class KeyEntry:
    key: bytes
    """Unencrypted PKCS8."""
    chain: Sequence[bytes]
    """Certificates in DER, starting with that of the key."""


def read_trusted_certificates(raw: bytes, password: str | None) -> list[bytes]:
    """Return the certificates of a truststore in DER."""
    if raw.startswith(MAGICS):
        return [entry.chain[0] for entry in decode_jks(raw, password) if entry.chain]
    _, certificates = _load_pkcs12(raw, password)
    return [certificate.public_bytes(Encoding.DER) for certificate in certificates]


def read_key_entries(raw: bytes, password: str | None, key_password: str | None) -> list[KeyEntry]:
    """Return the keys that have a certificate, in the store's order."""
    if raw.startswith(MAGICS):
        return [
            KeyEntry(decrypt_key(entry.encrypted_key, key_password or password or ""), entry.chain)
            for entry in decode_jks(raw, password)
            if entry.encrypted_key and entry.chain
        ]
    first_key, certificates = _load_pkcs12(raw, password)
    keys = [] if first_key is None else [first_key]
    with suppress(*_UNREADABLE):  # `cryptography` returns only the first key, and may refuse others in BER
        further = read_outline(raw).encrypted_keys[1:]
        keys += [load_der_private_key(key, (password or "").encode()) for key in further]
    return [
        KeyEntry(_encode_key(key), _build_chain(certificate, certificates))
        for key in keys
        for certificate in certificates
        if _is_certificate_of(key, certificate)
    ]


def decrypt_pkcs8(encrypted_key: bytes, password: str) -> bytes | None:
    """Return None if the password or the cipher does not fit. Raise if the key is malformed or exceeds a limit.

    This knows the older ciphers, which Java accepts and OpenSSL 3 has disabled.
    """
    try:
        iterations = count_key_iterations(encrypted_key)
    except ValueError:
        raise ValueError("the encrypted key is malformed") from None
    check_iterations([iterations])
    with suppress(*_UNREADABLE):
        return _encode_key(load_der_private_key(encrypted_key, password.encode()))
    return None


def load_certificate(raw: bytes) -> x509.Certificate:
    try:
        return x509.load_der_x509_certificate(raw)
    except _UNREADABLE:
        raise ValueError("a certificate is malformed") from None


def is_authority(certificate: x509.Certificate) -> bool:
    return any(isinstance(item.value, x509.BasicConstraints) and item.value.ca for item in certificate.extensions)


def _load_pkcs12(raw: bytes, password: str | None) -> tuple[PrivateKeyTypes | None, list[x509.Certificate]]:
    try:
        iterations = read_outline(raw).iterations
    except ValueError:
        raise ValueError(_INVALID_STORE) from None
    check_iterations(iterations)
    # Java accepts any password for a store without one, such as `cacerts` since Java 18.
    for candidate in (password.encode(), None) if password else (None,):
        with suppress(*_UNREADABLE):
            key, first, others = pkcs12.load_key_and_certificates(raw, candidate)
            return key, list(dict.fromkeys(filter(None, (first, *others))))
    raise ValueError(_INVALID_STORE)


def _is_certificate_of(key: PrivateKeyTypes, certificate: x509.Certificate) -> bool:
    with suppress(*_UNREADABLE):
        return certificate.public_key() == key.public_key()
    return False


def _build_chain(leaf: x509.Certificate, certificates: Sequence[x509.Certificate]) -> list[bytes]:
    chain = [leaf]
    for certificate in chain:  # includes the issuers that it adds
        chain += [other for other in certificates if other.subject == certificate.issuer and other not in chain]
    return [certificate.public_bytes(Encoding.DER) for certificate in chain]


def _encode_key(key: PrivateKeyTypes) -> bytes:
    return key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())


# --- Decodes Java's JKS stores, and the certificates of JCEKS stores. All functions raise ValueError.
# The format is small and frozen. Its usual library, pyjks, has had no release since 2020.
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


# --- Reads the parts of a PKCS12 store (RFC 7292) that need no password, which `cryptography` does not return.
_PLAIN_SECTION = bytes.fromhex("2a864886f70d010701")
_ENCRYPTED_SECTION = bytes.fromhex("2a864886f70d010706")
_ENCRYPTED_KEY_BAG = bytes.fromhex("2a864886f70d010c0a0102")
_NESTED_BAGS = bytes.fromhex("2a864886f70d010c0a0106")
_MAX_BAG_NESTING = 3


class Pkcs12Outline(NamedTuple):
    encrypted_keys: list[bytes]
    """The keys outside the encrypted sections, in PKCS8."""
    iterations: list[int]
    """The cost of each key derivation: for the MAC, the encrypted sections and those keys."""


def read_outline(raw: bytes) -> Pkcs12Outline:
    """Raises ValueError if the store is malformed."""
    _version, container, *macs = split_sequence(raw)
    keys: list[bytes] = []
    iterations = [count_mac_iterations(mac) for mac in macs]
    for section in _split_plain_section(container):
        section_type, *_ = section.split()
        if section_type.content == _PLAIN_SECTION:
            keys += _find_encrypted_keys(_split_plain_section(section))
        elif section_type.content == _ENCRYPTED_SECTION:
            iterations.append(count_iterations(_read_algorithm(section)))
    return Pkcs12Outline(keys, [*iterations, *map(count_key_iterations, keys)])


def _split_plain_section(section: Element) -> list[Element]:
    _type, wrapper = section.split()
    (octets,) = wrapper.split()
    return split_sequence(octets.read_octets())


def _read_algorithm(encrypted_section: Element) -> Element:
    _type, wrapper = encrypted_section.split()
    _version, encrypted, *_attributes = split_sequence(wrapper.content)
    _content_type, algorithm, *_ciphertext = encrypted.split()
    return algorithm


def _find_encrypted_keys(bags: Sequence[Element], depth: int = 0) -> Iterator[bytes]:
    if depth > _MAX_BAG_NESTING:
        raise ValueError("the bags are nested too deeply")
    for bag in bags:
        bag_type, value, *_attributes = bag.split()
        if bag_type.content == _ENCRYPTED_KEY_BAG:
            yield value.content
        elif bag_type.content == _NESTED_BAGS:
            yield from _find_encrypted_keys(split_sequence(value.content), depth + 1)


# --- Limits the cost of deriving keys from a password, which a store or an encrypted key chooses itself.
# OpenSSL has no limit, and cannot be interrupted. The limits do not cover a key inside an encrypted section of a PKCS12
# store, whose cost cannot be read without the password. All functions raise ValueError.
MAX_ITERATIONS: Final = 5_000_000
"""The limit of Java's PKCS12 stores."""
MAX_TOTAL_ITERATIONS: Final = 3 * MAX_ITERATIONS
"""Enough for a MAC, the certificates and one key at that limit, or for 1,000 keys with Java's default."""
_PBES2 = bytes.fromhex("2a864886f70d01050d")
_PBMAC1 = bytes.fromhex("2a864886f70d01050e")
_SCRYPT = bytes.fromhex("2b06010401da47040b")
_SCRYPT_ROUNDS_PER_BLOCK = 4
"""scrypt hashes each block of 128 bytes four times. The limit therefore also keeps its memory below 160 MB."""


def check_iterations(iterations: Sequence[int]) -> None:
    """Refuse the key derivations of one file if they exceed a limit."""
    if max(iterations, default=0) > MAX_ITERATIONS:
        excess = f"a key derivation exceeds the limit of {MAX_ITERATIONS:,} iterations"
    elif sum(iterations) > MAX_TOTAL_ITERATIONS:
        excess = f"its key derivations together exceed the limit of {MAX_TOTAL_ITERATIONS:,} iterations"
    else:
        return
    raise ValueError(f"{excess}; export it again with the defaults of keytool or openssl")


def count_iterations(algorithm: Element) -> int:
    """Return the cost of a password-based AlgorithmIdentifier."""
    identifier, parameters = algorithm.split()
    if identifier.content in (_PBES2, _PBMAC1):
        derivation, _scheme = parameters.split()
        identifier, parameters = derivation.split()
    if identifier.content == _SCRYPT:
        _salt, cost, block_size, parallelism, *_key_length = parameters.split()
        return _SCRYPT_ROUNDS_PER_BLOCK * _read_count(cost) * _read_count(block_size) * _read_count(parallelism)
    _salt, iterations, *_ = parameters.split()  # PBKDF2, and the older schemes of PKCS5 and PKCS12
    return _read_count(iterations)


def count_key_iterations(encrypted_key: bytes) -> int:
    """Return the cost of decrypting a key in PKCS8."""
    algorithm, _ciphertext = split_sequence(encrypted_key)
    return count_iterations(algorithm)


def count_mac_iterations(mac: Element) -> int:
    """Return the cost of checking the MAC of a PKCS12 store."""
    digest, _salt, *iterations = mac.split()
    algorithm, _value = digest.split()
    identifier, *_ = algorithm.split()
    declared = max(map(_read_count, iterations), default=1)
    # PBMAC1 has its own count, but a library that does not know it may use the other.
    return max(declared, count_iterations(algorithm)) if identifier.content == _PBMAC1 else declared


def _read_count(integer: Element) -> int:
    """Return at most one more than the limit, so that products stay small. A negative number is read as unsigned."""
    return min(int.from_bytes(integer.content), MAX_ITERATIONS + 1)
