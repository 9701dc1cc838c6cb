"""CRC-32C: computation, combination of parts, and the S3 header encoding.

The CRC is linear over GF(2), so that of a concatenation follows from the CRCs and lengths of its parts: crc(a + b) =
(crc(a) * x^(8*len(b)) mod P) xor crc(b). This does not read the data.
"""

import base64
import binascii
from collections.abc import Buffer, Iterable

import crc32c as _native

POLYNOMIAL = 0x82F63B78
"""The Castagnoli polynomial in reversed bit order: the highest bit is the lowest power of x."""
_ONE = 1 << 31
CRC_BYTES = 4


def crc32c(data: Buffer, start: int = 0) -> int:
    """Return the CRC-32C of *data*. *start* is the CRC of the preceding bytes."""
    return int(_native.crc32c(data, start))


def combine(crc_a: int, crc_b: int, length_b: int) -> int:
    """Return the CRC-32C of a + b, given the CRC of each and the length of b in bytes."""
    return _multiply(_x_power(8 * length_b), crc_a) ^ crc_b


def combine_all(parts: Iterable[tuple[int, int]]) -> int:
    """Return the CRC-32C of the concatenation of (crc, length) parts, or 0 if there are none."""
    combined = 0
    for crc, length in parts:
        combined = combine(combined, crc, length)
    return combined


def to_header(crc: int) -> str:
    """Encode *crc* for the `x-amz-checksum-crc32c` header: base64 of four big-endian bytes."""
    return base64.b64encode(crc.to_bytes(CRC_BYTES, "big")).decode("ascii")


def from_header(text: str | None) -> int | None:
    """Decode a full-object CRC. Return None if it is absent, invalid or composite (`<base64>-<parts>`)."""
    if not text or "-" in text:
        return None
    try:
        raw = base64.b64decode(text, validate=True)
    except binascii.Error:
        return None
    return int.from_bytes(raw, "big") if len(raw) == CRC_BYTES else None


def _multiply(a: int, b: int) -> int:
    """Multiply two polynomials modulo P, both in reversed bit order."""
    product = 0
    mask = _ONE
    while mask:
        if a & mask:
            product ^= b
        b = (b >> 1) ^ POLYNOMIAL if b & 1 else b >> 1
        mask >>= 1
    return product


def _squares() -> list[int]:
    powers = [_ONE >> 1]  # x^1
    for _ in range(63):
        powers.append(_multiply(powers[-1], powers[-1]))
    return powers


_X_SQUARES = _squares()


def _x_power(exponent: int) -> int:
    result = _ONE  # x^0
    bit = 0
    while exponent:
        if exponent & 1:
            result = _multiply(_X_SQUARES[bit], result)
        exponent >>= 1
        bit += 1
    return result
