"""A TLS listener on loopback, and clients for it."""

import asyncio
import logging
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from broker.serving import READERS, Handler, limited
from kit.builders.certificates import IssuedCertificate
from kit.fakes.clock import FakeClock
from tierd.broker.network.acceptor import ListenerSecurity
from tierd.broker.network.server import Server
from tierd.broker.network.tls import TlsListenerConfig
from tierd.config.listeners import Tls

logging.getLogger("asyncio").setLevel(logging.CRITICAL)  # silence its messages about aborted clients


def tls_config(server_certificate: IssuedCertificate, **more: object) -> TlsListenerConfig:
    return TlsListenerConfig(Tls(certificate=server_certificate.certificate, key=server_certificate.key, **more))  # type: ignore[arg-type]


@asynccontextmanager
async def serving(
    handler: Handler, tls: TlsListenerConfig, clock: FakeClock | None = None, **limits: int
) -> AsyncIterator[tuple[Server, str, int]]:
    served = Server(handler, limited(**limits), clock or FakeClock(), READERS)
    host, port = served.listen("127.0.0.1", 0, ListenerSecurity("SSL", tls))
    try:
        yield served, host, port
    finally:
        await served.stop(0)


@asynccontextmanager
async def tls_client(
    port: int, context: ssl.SSLContext
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    reader, writer = await asyncio.open_connection("localhost", port, ssl=context, family=socket.AF_INET)
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


def logged_reasons(caplog: pytest.LogCaptureFixture) -> str:
    return "\n".join(str(getattr(record, "why", "")) for record in caplog.records)
