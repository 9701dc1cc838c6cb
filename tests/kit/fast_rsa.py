"""Shortens the RSA operations, which otherwise take most of the time of a test with an encrypted archive.

The results are the same. A tierd that starts in a new interpreter is not affected.
"""

import ctypes
import functools
from contextlib import ExitStack, suppress
from ctypes import c_char_p, c_int, c_void_p

from tierd.remote.format.segment import ciphers, keyring

_SIGNATURES = {
    "BN_CTX_new": (c_void_p, []),
    "BN_CTX_free": (None, [c_void_p]),
    "BN_bin2bn": (c_void_p, [c_char_p, c_int, c_void_p]),
    "BN_bn2binpad": (c_int, [c_void_p, c_char_p, c_int]),
    "BN_free": (None, [c_void_p]),
    "BN_mod_exp": (c_int, [c_void_p] * 5),
}


def speed_up_rsa() -> None:
    """Validate each private key only once, and compute modular powers with OpenSSL if it is installed."""
    ciphers.load_pem_private_key = functools.cache(ciphers.load_pem_private_key)
    with suppress(OSError):
        keyring.pow = functools.partial(_compute_power, _load_openssl())


def _load_openssl() -> ctypes.CDLL:
    openssl = ctypes.CDLL("libcrypto.so.3")
    for name, signature in _SIGNATURES.items():
        function = getattr(openssl, name)
        function.restype, function.argtypes = signature
    return openssl


def _compute_power(openssl: ctypes.CDLL, base: int, exponent: int, modulus: int) -> int:
    if exponent < 0:
        return pow(base, exponent, modulus)
    size_bytes = max(base, exponent, modulus).bit_length() // 8 + 1
    with ExitStack() as stack:

        def convert(value: int) -> int:
            number = openssl.BN_bin2bn(value.to_bytes(size_bytes), size_bytes, None)
            stack.callback(openssl.BN_free, number)
            return number

        context = openssl.BN_CTX_new()
        stack.callback(openssl.BN_CTX_free, context)
        result = convert(0)
        succeeded = openssl.BN_mod_exp(result, convert(base), convert(exponent), convert(modulus), context)
        assert succeeded
        output = ctypes.create_string_buffer(size_bytes)
        openssl.BN_bn2binpad(result, output, size_bytes)
    return int.from_bytes(output.raw)
