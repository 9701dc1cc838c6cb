"""An error of one TLS connection does not reach another through OpenSSL's error queue."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from tierd.broker.network.tls.connection import TlsSocket


def connect():
    """Return both ends of a connection. An anonymous cipher needs no certificate."""
    contexts = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in contexts:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.set_ciphers("AECDH:@SECLEVEL=0")
    ends = socket.socketpair()
    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(contexts[1].wrap_socket, ends[1])
        server = contexts[0].wrap_socket(ends[0], server_side=True)
        server.setblocking(False)
        return server, client.result()


def test_broken_pipe_does_not_fail_a_slow_client():
    (broken, gone), (healthy, slow) = connect(), connect()
    with broken, healthy, slow:
        gone.close()
        with pytest.raises(OSError, match="Broken pipe"):
            TlsSocket(broken).send(b"x")
        assert 0 < TlsSocket(healthy).send(bytes(8 << 20)) < 8 << 20
