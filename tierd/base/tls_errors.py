"""Keeps the error of one TLS connection from failing the other connections of its thread.

Python leaves a socket's error in the thread's OpenSSL queue. Until the next handshake, every connection that would
block then fails with that error.
"""

import ssl
from contextlib import suppress
from functools import cache


@cache
def _create_spare_context() -> ssl.SSLContext:
    return ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)


def clear_error_queue() -> None:
    """Call this after an OSError of a TLS socket, before the thread uses another one."""
    with suppress(ssl.SSLError):
        _create_spare_context().set_ciphers("none")  # its failure clears the queue, for which `ssl` has no function
