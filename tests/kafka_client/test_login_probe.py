"""Which failures of a new connection concern the login. e2e/test_mirror_security.py has them on a real Kafka."""

import asyncio
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from kit.builders.certificates import CertificateAuthority
from kit.builders.client_files import java_oidc
from kit.fakes.scripted_http import scripted_server
from tierd.kafka_client.client_properties import load_connection_properties
from tierd.kafka_client.cluster_connections import LoginProbe
from tierd.kafka_client.source_cluster import AuthenticationFailed, RequestFailed


def attempt_with_certificate(folder, days, version=ssl.TLSVersion.TLSv1_3):
    """Connect to a server that requires a client certificate, and closes the connection after the handshake."""
    authority = CertificateAuthority(folder)
    server, client = authority.sign("server"), authority.sign("client", days=days)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(server.certificate, server.key)
    context.load_verify_locations(authority.file)
    context.verify_mode, context.maximum_version = ssl.CERT_REQUIRED, version

    def serve():
        with listener.accept()[0] as accepted, suppress(OSError):
            with suppress(ssl.SSLError):
                context.wrap_socket(accepted.dup(), server_side=True).close()
            accepted.shutdown(socket.SHUT_WR)
            while accepted.recv(4096):  # unread data would reset the connection, which discards the alert
                pass

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(30)
        pool.submit(serve)
        properties = {
            "bootstrap.servers": "{}:{}".format(*listener.getsockname()),
            "security.protocol": "SSL",
            "ssl.ca.location": str(authority.file),
            "ssl.certificate.location": str(client.certificate),
            "ssl.key.location": str(client.key),
        }
        return asyncio.run(LoginProbe(properties).attempt())


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_expired_client_certificate_fails_the_login(tmp_path, version):
    failure = attempt_with_certificate(tmp_path, -1, version)
    assert isinstance(failure, AuthenticationFailed)
    assert "has not expired" in str(failure)


def test_closed_connection_says_nothing_about_the_login(tmp_path):
    assert type(attempt_with_certificate(tmp_path, 2)) is RequestFailed


def test_missing_token_fails_the_login(tmp_path):
    with scripted_server() as issuer:
        issuer.default = lambda exchange: (exchange.read_body(), exchange.respond(401, b'{"error": "invalid_client"}'))
        (tmp_path / "file").write_text(java_oidc(issuer.endpoint, CertificateAuthority(tmp_path).file))
        properties = load_connection_properties(tmp_path / "file", {"bootstrap.servers": "127.0.0.1:1"})
        assert isinstance(asyncio.run(LoginProbe(properties).attempt()), AuthenticationFailed)
