"""TLS on loopback: handshakes, requests and responses of all sizes, and slow or misbehaving peers."""

import asyncio
import os
import socket
import ssl
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random

import pytest

from broker.network.tls.harness import logged_reasons, serving, tls_client, tls_config
from broker.serving import READERS, client, echo, framed, limited, read_response, run, until
from kit.builders.certificates import CertificateAuthority, IssuedCertificate
from kit.fakes.clock import FakeClock
from tierd.broker.network import server
from tierd.broker.network.connection import Connection, HandlerResult
from tierd.broker.network.sender import Reply
from tierd.broker.network.server import Server
from tierd.broker.network.tls import HANDSHAKE_TIMEOUT_MS
from tierd.storage.view import FileSpan, LogSlice

MIB = 1024 * 1024


def test_requests_and_responses_of_all_sizes(
    authority: CertificateAuthority, server_certificate: IssuedCertificate
) -> None:
    async def scenario() -> None:
        async with (
            serving(echo, tls_config(server_certificate)) as (served, _, port),
            tls_client(port, authority.client()) as (reader, writer),
        ):
            for size in (0, 1, 100, 16_383, 16_384, 16_385, 70_000, 3 * MIB, 5):
                body = os.urandom(size)
                writer.write(framed(body))
                assert await read_response(reader) == body
            writer.write(b"".join(framed(bytes([n]) * (n * 300)) for n in range(200)))
            for n in range(200):
                assert await read_response(reader) == bytes([n]) * (n * 300)
            assert served.connections == 1

    run(scenario())


def test_large_response_is_sent_from_a_file(
    authority: CertificateAuthority, server_certificate: IssuedCertificate, tmp_path: Path
) -> None:
    data = os.urandom(9 * MIB)
    (tmp_path / "log").write_bytes(data)
    released: list[bool] = []

    async def scenario() -> None:
        with (tmp_path / "log").open("rb") as file:

            def handler(frame: memoryview, connection: Connection) -> HandlerResult:
                spans = (FileSpan(file.fileno(), 10, 5 * MIB), FileSpan(file.fileno(), 6 * MIB, 3 * MIB))
                slice_ = LogSlice(spans, 8 * MIB, (), on_release=lambda: released.append(True))
                reply: Reply = [(4 + 8 * MIB).to_bytes(4, "big"), slice_, b"tail"]
                return reply

            async with (
                serving(handler, tls_config(server_certificate)) as (_, _, port),
                tls_client(port, authority.client()) as (reader, writer),
            ):
                for _ in range(2):
                    writer.write(framed(b"?") * 2)
                    for _ in range(2):
                        assert (
                            await read_response(reader) == data[10 : 10 + 5 * MIB] + data[6 * MIB : 9 * MIB] + b"tail"
                        )

    run(scenario())
    assert len(released) == 4


def test_slow_reader_receives_the_whole_response(
    authority: CertificateAuthority, server_certificate: IssuedCertificate, tmp_path: Path
) -> None:
    data = os.urandom(4 * MIB)
    (tmp_path / "log").write_bytes(data)

    async def scenario() -> None:
        with (tmp_path / "log").open("rb") as file:

            def handler(frame: memoryview, connection: Connection) -> HandlerResult:
                slice_ = LogSlice((FileSpan(file.fileno(), 0, len(data)),), len(data), ())
                return [len(data).to_bytes(4, "big"), slice_]

            async with serving(handler, tls_config(server_certificate)) as (_, _, port):
                sock = socket.socket()
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                sock.setblocking(False)
                await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", port))
                limit = 64 * 1024
                reader, writer = await asyncio.open_connection(
                    sock=sock, ssl=authority.client(), server_hostname="localhost", limit=limit
                )
                writer.write(framed(b"?"))
                got = await reader.readexactly(4)
                while len(got) < len(data) + 4:
                    got += await reader.read(10_000)
                    await asyncio.sleep(0)
                assert got[4:] == data
                writer.transport.abort()

    run(scenario())


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "sent HTTP to a TLS port"),
        (bytes.fromhex("0000001a0012000400000001000474657374000474657374000431"), "does not use TLS"),
        (b"\x16\x03\x01\x00\x10" + b"\xff" * 16, ""),
        (os.urandom(2000), ""),
    ],
)
def test_non_tls_data_fails_the_handshake(
    server_certificate: IssuedCertificate, sent: bytes, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        async with (
            serving(echo, tls_config(server_certificate)) as (served, host, port),
            client(host, port) as (reader, writer),
        ):
            writer.write(sent)
            writer.write_eof()
            with suppress(ConnectionResetError):
                await reader.read()
            await until(lambda: served.counters.handshakes_failed == 1)
            assert served.connections == 0

    run(scenario())
    assert reason in logged_reasons(caplog)


def test_tls_on_a_plaintext_port_is_diagnosed(
    authority: CertificateAuthority, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        served = Server(echo, limited(), FakeClock(), READERS)
        _, port = served.listen("127.0.0.1", 0)
        with pytest.raises((ssl.SSLError, ConnectionError)):
            async with tls_client(port, authority.client()):
                pass
        await served.stop(0)

    run(scenario())
    assert "is the client using HTTP or TLS on a plaintext Kafka port?" in logged_reasons(caplog)


def test_old_tls_versions_are_rejected(
    authority: CertificateAuthority, server_certificate: IssuedCertificate, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        context = authority.client()
        with pytest.warns(DeprecationWarning, match="TLSv1"):
            context.minimum_version = ssl.TLSVersion.TLSv1
        with pytest.warns(DeprecationWarning, match="TLSv1_1"):
            context.maximum_version = ssl.TLSVersion.TLSv1_1
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
        async with serving(echo, tls_config(server_certificate)) as (served, _, port):
            with pytest.raises((ssl.SSLError, ConnectionError)):
                async with tls_client(port, context):
                    pass
            await until(lambda: served.counters.handshakes_failed == 1)

    run(scenario())
    assert "does not support TLS 1.2" in logged_reasons(caplog)


def test_unfinished_handshake_times_out(
    server_certificate: IssuedCertificate, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        clock = FakeClock()
        async with serving(echo, tls_config(server_certificate), clock, max_connections=3) as (served, host, port):
            async with client(host, port) as (silent, _), client(host, port) as (half, writer):
                writer.write(bytes.fromhex("160301020001"))
                await until(lambda: served.accepted == 2)
                served._sweep()
                async with client(host, port) as (third, _), client(host, port) as (fourth, _):
                    assert await fourth.read() == b""  # handshakes count against the connection limit
                    clock.advance(HANDSHAKE_TIMEOUT_MS + 1)
                    served._sweep()
                    for reader in (silent, half, third):
                        assert await reader.read() == b""
            assert served.counters.handshakes_failed == 3

    run(scenario())
    assert logged_reasons(caplog).count("timed out after 10 s") == 2  # repeats are logged at each doubling: 1, 2, 4


def test_request_memory_limit_applies_to_tls(
    authority: CertificateAuthority, server_certificate: IssuedCertificate
) -> None:
    async def scenario() -> None:
        most = 0

        def measured(frame: memoryview, connection: Connection) -> HandlerResult:
            nonlocal most
            most = max(most, served.buffered_bytes)
            return framed(bytes(frame[:1]))

        limits = {"max_in_flight_bytes": 2 * MIB, "max_frame_bytes": MIB}
        async with serving(measured, tls_config(server_certificate), **limits) as (served, _, port):

            async def one(number: int) -> None:
                async with tls_client(port, authority.client()) as (reader, writer):
                    for size in (30_000, 900_000, 10, 60_000, 700_000):
                        body = bytes([number]) * size
                        writer.write(framed(body))
                        await writer.drain()
                        assert await read_response(reader) == bytes([number])

            await asyncio.gather(*map(one, range(12)))
            assert most <= served.memory_pool.bound_bytes
            assert served.memory_pool.waiting == 0

    run(scenario())


def test_stalled_request_is_closed_and_releases_memory(
    authority: CertificateAuthority, server_certificate: IssuedCertificate
) -> None:
    async def scenario() -> None:
        clock = FakeClock()
        async with serving(echo, tls_config(server_certificate), clock) as (served, _, port):
            async with tls_client(port, authority.client()) as (reader, writer):
                writer.write((90 * MIB).to_bytes(4, "big") + bytes(40_000))
                await until(lambda: served.buffered_bytes > 0)
                served._sweep()
                clock.advance(server.MIN_RECEIVE_BYTES_S * 1000)
                served._sweep()
                assert await reader.read() == b""
            await until(lambda: served.connections == 0)
            assert served.buffered_bytes == 0

    run(scenario())


def test_disconnect_cancels_the_running_handler(
    authority: CertificateAuthority, server_certificate: IssuedCertificate
) -> None:
    async def scenario() -> None:
        begun = asyncio.Event()
        gone = asyncio.Event()

        async def forever() -> Reply:
            begun.set()
            try:
                await asyncio.Event().wait()
            finally:
                gone.set()
            return b""

        async with serving(lambda *_: forever(), tls_config(server_certificate)) as (served, _, port):
            async with tls_client(port, authority.client()) as (_, writer):
                writer.write(framed(b""))
                await begun.wait()
            await until(lambda: served._sweep() or gone.is_set())

    run(scenario())


def test_requests_buffered_in_openssl_are_served(
    authority: CertificateAuthority, server_certificate: IssuedCertificate
) -> None:
    """One TLS record holds many requests with asynchronous handlers, so the rest waits in OpenSSL's buffer."""

    async def scenario() -> None:
        async def later(body: bytes) -> Reply:
            await asyncio.sleep(0)
            return framed(body)

        context = authority.client()
        serve = serving(lambda frame, _: later(bytes(frame)), tls_config(server_certificate))
        async with serve as (_, _, port), tls_client(port, context) as (reader, writer):
            for _ in range(2):
                writer.write(b"".join(framed(b"%05d" % n) for n in range(1500)))
                for n in range(1500):
                    assert await read_response(reader) == b"%05d" % n

    run(scenario())


def test_shutdown_closes_tls_connections_cleanly(
    authority: CertificateAuthority, server_certificate: IssuedCertificate
) -> None:
    async def scenario() -> None:
        async with (
            serving(echo, tls_config(server_certificate)) as (served, _, port),
            tls_client(port, authority.client()) as (reader, writer),
        ):
            writer.write(framed(b"a"))
            assert await read_response(reader) == b"a"
            await served.stop(0)
            assert await reader.read() == b""

    run(scenario())


def test_mutated_client_hellos_do_not_break_the_listener(
    authority: CertificateAuthority, server_certificate: IssuedCertificate
) -> None:
    hello = ssl.MemoryBIO()
    side_of_client = authority.client().wrap_bio(ssl.MemoryBIO(), hello, server_hostname="localhost")
    with suppress(ssl.SSLWantReadError):
        side_of_client.do_handshake()
    good = hello.read()
    random = Random(7)

    def broken() -> bytes:
        raw = bytearray(good)
        for _ in range(random.randrange(1, 4)):
            raw[random.randrange(len(raw))] = random.randrange(256)
        return bytes(raw[: random.randrange(len(raw) + 1)]) + random.randbytes(random.choice([0, 0, 5, 20_000]))

    async def scenario() -> None:
        clock = FakeClock()
        async with serving(echo, tls_config(server_certificate), clock) as (served, host, port):
            for _ in range(20):
                async with AsyncExitStack() as stack:
                    for _ in range(20):
                        _, writer = await stack.enter_async_context(client(host, port))
                        writer.write(broken())
            await until(lambda: served.accepted == 400)
            clock.advance(HANDSHAKE_TIMEOUT_MS + 1)
            served._sweep()
            async with tls_client(port, authority.client()) as (reader, writer):
                writer.write(framed(b"well"))
                assert await read_response(reader) == b"well"
            assert served.counters.handshakes_failed == 400

    run(scenario())


def test_one_byte_records_do_not_starve_other_clients(
    authority: CertificateAuthority, server_certificate: IssuedCertificate
) -> None:
    async def scenario() -> None:
        context = authority.client()
        async with (
            serving(echo, tls_config(server_certificate)) as (_, _, port),
            tls_client(port, context) as (slow, crumbs),
        ):
            body = os.urandom(20_000)
            for byte in framed(body):
                crumbs.write(bytes([byte]))
            async with tls_client(port, context) as (reader, writer):
                for _ in range(20):
                    writer.write(framed(b"x"))
                    assert await read_response(reader) == b"x"
            assert await read_response(slow) == body

    run(scenario())
