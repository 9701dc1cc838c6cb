"""The use of the `cryptography` package for segments. It is slow to import, so it is loaded with the first key."""

from pathlib import Path

from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from tierd.base.errors import StartRefused
from tierd.config.input_files import MAX_CREDENTIAL_BYTES, read_input_file


def read_private_key(path: Path, min_bits: int) -> RSAPrivateKey:
    """Read a PEM file. Raise StartRefused if it is unusable."""
    try:
        key = load_pem_private_key(read_input_file(path, MAX_CREDENTIAL_BYTES), None)
    except OSError as error:
        raise StartRefused(f"{path}: cannot read the key: {error.strerror}") from error
    except ValueError, TypeError, UnsupportedAlgorithm:  # not chained, because the message may quote the file
        raise StartRefused(f"{path}: not an unencrypted PEM private key") from None
    if not isinstance(key, RSAPrivateKey) or key.key_size < min_bits:
        raise StartRefused(f"{path}: not an RSA key of at least {min_bits} bits")
    return key


def encrypt(key: bytes, nonce: bytes, plain: bytes | bytearray | memoryview, aad: bytes) -> bytes:
    return AESGCM(key).encrypt(nonce, plain, aad)


def decrypt(key: bytes, nonce: memoryview, encrypted: memoryview, aad: bytes) -> bytes | None:
    """Return None if the data or the key is wrong."""
    try:
        return AESGCM(key).decrypt(nonce, encrypted, aad)
    except InvalidTag, ValueError:  # ValueError means that the nonce is too short
        return None
