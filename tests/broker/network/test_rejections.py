"""Per-address connection limits, the limit on unsent responses, and rate-limited logging."""

import asyncio
import logging
import socket

import pytest

from broker.serving import READERS, client, echo, framed, limited, read_response, run, serving, until
from kit.fakes.clock import FakeClock
from tierd.broker.network.connection import Connection, HandlerResult
from tierd.broker.network.rejections import ConnectionsPerIp, RejectionLog
from tierd.broker.network.server import Server

LINES = 600
"""Per minute."""


def test_connection_limit_applies_per_address() -> None:
    addresses = ConnectionsPerIp(2)
    assert [addresses.try_add("a") for _ in range(3)] == [True, True, False]
    assert addresses.try_add("b")
    addresses.remove("a")
    assert addresses.try_add("a")
    assert not addresses.try_add("a")


def test_connection_above_the_per_ip_limit_is_closed_and_counted() -> None:
    async def scenario() -> None:
        async with (
            serving(echo, max_connections_per_ip=1) as (served, host, port),
            client(host, port) as (first, writer),
        ):
            writer.write(framed(b"here"))
            assert await read_response(first) == b"here"
            async with client(host, port) as (second, _):
                assert await second.read() == b""
            assert served.refused == 1
            other_reader, other_writer = await asyncio.open_connection(host, port, local_addr=("127.0.0.2", 0))
            other_writer.write(framed(b"me too"))
            assert await read_response(other_reader) == b"me too"
            other_writer.transport.abort()
            writer.transport.abort()
            await until(lambda: not served.connections)
            async with client(host, port) as (again, writer):
                writer.write(framed(b"again"))
                assert await read_response(again) == b"again"

    run(scenario())


def test_bad_requests_are_all_counted_but_logged_up_to_a_limit(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        clock = FakeClock()
        served = Server(echo, limited(max_frame_bytes=1000), clock, READERS)
        at = served.listen("127.0.0.1", 0)
        try:
            for _ in range(LINES + 50):
                async with client(*at) as (reader, writer):
                    writer.write(b"GET / HTTP/1.1\r\n")
                    assert await reader.read() == b""
        finally:
            await served.stop(0)
        assert served.counters.bad_requests == LINES + 50

    caplog.set_level(logging.INFO, "tierd.broker")
    run(scenario())
    lines = [record for record in caplog.records if "bad request" in record.message]
    assert len(lines) == LINES
    assert all("frame" in record.why for record in lines)  # type: ignore[attr-defined]


def test_suppressed_lines_are_summarized(caplog: pytest.LogCaptureFixture) -> None:
    clock = FakeClock()
    rejections = RejectionLog(clock)
    for _ in range(LINES + 7):
        rejections.log(logging.WARNING, "refused", peer="x")
    rejections.log_suppressed()
    rejections.log_suppressed()
    assert [record.left_out for record in caplog.records if hasattr(record, "left_out")] == [7]
    clock.advance(60_000)
    rejections.log(logging.WARNING, "refused", peer="y")
    assert caplog.records[-1].peer == "y"  # type: ignore[attr-defined]


def test_unsent_responses_are_bounded_by_closing_the_largest_holder() -> None:
    async def scenario() -> None:
        def answers(frame: memoryview, connection: Connection) -> HandlerResult:
            return framed(bytes(int(bytes(frame)) << 20))

        limits = {"max_in_flight_bytes": 80 << 20, "max_frame_bytes": 1 << 20}
        async with serving(answers, **limits) as (served, host, port):
            socks = [socket.create_connection((host, port)) for _ in range(3)]
            try:
                for sock, mib in zip(socks, (30, 40, 30), strict=True):
                    sock.sendall(framed(b"%d" % mib))
                await until(lambda: sum(peer.outgoing.held_bytes > 0 for peer in served._connections) == 3)
                served._sweep()
                assert served.connections == 2
                served._sweep()
                assert served.connections == 2, "the rest is below the limit"
                assert sum(peer.outgoing.held_bytes for peer in served._connections) < 70 << 20
            finally:
                for sock in socks:
                    sock.close()

    run(scenario())
