"""An error of one TLS connection does not reach another through OpenSSL's error queue."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest

from tierd.base.clock import SystemClock
from tierd.broker.network.tls import TlsSocket
from tierd.remote.stores.http.watchdog import WatchdogMixin
from tierd.remote.stores.s3.http_connection import Connection, ConnectionPool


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


def discard_from_pool(sock):
    pool = ConnectionPool(("127.0.0.1", 1), None, SystemClock(), timeout_s=1, max_idle=1)
    pool.discard(Connection(sock, 1))


def close_watched_connection(sock):
    class Watched(WatchdogMixin, HTTPConnection):
        pass

    connection = Watched("127.0.0.1", 1)
    connection.sock = sock
    connection.close()


@pytest.mark.parametrize("close", [discard_from_pool, close_watched_connection])
def test_broken_pipe_does_not_fail_the_retry_on_a_pooled_connection(close):
    (broken, gone), (pooled, server) = connect(), connect()
    with broken, pooled, server:
        gone.close()
        with pytest.raises(BrokenPipeError):
            broken.send(b"x")
        close(broken)
        with pytest.raises(ssl.SSLWantReadError):
            pooled.recv(1)
