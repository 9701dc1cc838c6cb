"""Limits the cost of deriving keys from a password, which a store or an encrypted key chooses itself.

OpenSSL has no limit, and cannot be interrupted. The limits do not cover a key inside an encrypted section of a PKCS12
store, whose cost cannot be read without the password. All functions raise ValueError.
"""

from collections.abc import Sequence
from typing import Final

from tierd.kafka_client.der import Element, split_sequence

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
