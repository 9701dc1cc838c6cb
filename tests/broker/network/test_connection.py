"""Connections to the real server: response order, limits, backpressure and shutdown."""

import asyncio
import os
import resource
import socket
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from broker.serving import READERS, client, echo, framed, limited, read_response, run, serving
from kit.fakes.clock import FakeClock
from tierd.broker.network import server
from tierd.broker.network.connection import Connection, HandlerResult
from tierd.broker.network.sender import Reply
from tierd.broker.network.server import Server


def test_responses_are_ordered_however_requests_are_fragmented() -> None:
    async def scenario() -> None:
        async with serving(echo) as (_, host, port), client(host, port) as (reader, writer):
            bodies = [b"%d" % n * (n % 50) for n in range(300)]
            writer.write(b"".join(framed(body) for body in bodies))
            assert [await read_response(reader) for _ in bodies] == bodies
            for byte in framed(b"slowly"):
                writer.write(bytes([byte]))
                await writer.drain()
            assert await read_response(reader) == b"slowly"

    run(scenario())


def test_pending_request_blocks_later_requests() -> None:
    async def scenario() -> None:
        proceed = asyncio.Event()
        seen: list[bytes] = []

        async def later(body: bytes) -> Reply:
            await proceed.wait()
            return [framed(body)]

        def handler(frame: memoryview, connection: Connection) -> HandlerResult:
            body = bytes(frame)
            seen.append(body)
            return later(body) if body == b"wait" else [framed(body)]

        async with serving(handler) as (_, host, port), client(host, port) as (reader, writer):
            writer.write(framed(b"a") + framed(b"wait") + framed(b"b"))
            assert await read_response(reader) == b"a"
            writer.write(framed(b"c"))
            await asyncio.sleep(0)
            assert seen == [b"a", b"wait"]
            proceed.set()
            assert [await read_response(reader) for _ in range(3)] == [b"wait", b"b", b"c"]

    run(scenario())


def test_disconnect_cancels_the_pending_request() -> None:
    async def scenario() -> None:
        cancelled, started = asyncio.Event(), asyncio.Event()

        async def forever() -> Reply:
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()
            return []

        async with serving(lambda frame, connection: forever()) as (_, host, port):
            async with client(host, port) as (_, writer):
                writer.write(framed(b"x"))
                await started.wait()
            await cancelled.wait()

    run(scenario())


def test_externally_cancelled_request_closes_the_connection() -> None:
    async def scenario() -> None:
        reported: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))

        async def given_up() -> Reply:
            raise asyncio.CancelledError

        async with serving(lambda frame, connection: given_up()) as (_, host, port), client(host, port) as (reader, w):
            w.write(framed(b"x"))
            assert await reader.read() == b""
        assert ["request of" in context["message"] for context in reported] == [True]

    run(scenario())


def test_handler_may_send_no_response(tmp_path: Path) -> None:
    async def scenario() -> None:
        def handler(frame: memoryview, connection: Connection) -> HandlerResult:
            return None if bytes(frame) == b"quiet" else echo(frame, connection)

        async with serving(handler) as (_, host, port), client(host, port) as (reader, writer):
            writer.write(framed(b"quiet") + framed(b"loud"))
            assert await read_response(reader) == b"loud"

    run(scenario())


@pytest.mark.parametrize("first", [b"\xff\xff\xff\xff", b"\x7f\xff\xff\xff", b"GET / HTTP/1.1\r\n"])
def test_oversized_frame_closes_the_connection(first: bytes) -> None:
    async def scenario() -> None:
        async with serving(echo, max_frame_bytes=1000) as (served, host, port), client(host, port) as (reader, writer):
            writer.write(first)
            assert await reader.read() == b""
            assert served.connections == 0

    run(scenario())


def test_connection_above_the_limit_is_closed_and_counted() -> None:
    async def scenario() -> None:
        async with serving(echo, max_connections=1) as (served, host, port), client(host, port) as (reader, writer):
            writer.write(framed(b"here"))
            await read_response(reader)
            async with client(host, port) as (second, _):
                assert await second.read() == b""
            assert served.refused == 1
            writer.write(framed(b"still here"))
            assert await read_response(reader) == b"still here"

    run(scenario())


def test_large_requests_all_complete_within_the_memory_limit() -> None:
    async def scenario() -> None:
        body = b"x" * 3_000_000
        peak_bytes = 0

        def measured(frame: memoryview, connection: Connection) -> HandlerResult:
            nonlocal peak_bytes
            peak_bytes = max(peak_bytes, served.buffered_bytes)
            return [framed(b"%d" % len(frame))]

        limits = {"max_frame_bytes": 3_100_000, "max_in_flight_bytes": 5_000_000}
        async with serving(measured, **limits) as (served, host, port):

            async def one() -> None:
                async with client(host, port) as (reader, writer):
                    for _ in range(3):
                        writer.write(framed(body))
                        assert await read_response(reader) == b"3000000"

            await asyncio.gather(*(one() for _ in range(8)))
            while served.connections:
                await asyncio.sleep(0)
            assert served.buffered_bytes == 0
            assert peak_bytes <= served.memory_pool.bound_bytes <= 5_000_000

    run(scenario())


def test_idle_connections_are_closed_and_busy_ones_are_not() -> None:
    async def scenario() -> None:
        clock = FakeClock()
        proceed, started = asyncio.Event(), asyncio.Event()

        async def later() -> Reply:
            started.set()
            await proceed.wait()
            return [framed(b"done")]

        served = Server(lambda frame, connection: later(), limited(idle_ms=1000), clock, READERS)
        at = served.listen("127.0.0.1", 0)
        async with client(*at) as (idle, idle_writer), client(*at) as (busy, writer):
            writer.write(framed(b"x"))
            await started.wait()
            assert served.accepted == 2
            served._sweep()
            clock.advance(1001)
            served._sweep()
            assert await idle.read() == b""
            proceed.set()
            assert await read_response(busy) == b"done"
            idle_writer.close()
        await served.stop(0)

    run(scenario())


def test_stalled_large_request_is_closed_when_others_need_memory() -> None:
    async def scenario() -> None:
        clock = FakeClock()
        limits = limited(max_in_flight_bytes=200_000)
        served = Server(echo, limits, clock, READERS)
        at = served.listen("127.0.0.1", 0)
        async with client(*at) as (first, stuck), client(*at) as (reader, writer):
            stuck.write((1_000_000).to_bytes(4, "big") + b"x" * 300_000)
            while served.buffered_bytes < 200_000:
                await asyncio.sleep(0)
            writer.write(framed(b"y" * 500_000))
            await asyncio.sleep(0)
            for _ in range(3):
                served._sweep()
                clock.advance(server.STALLED_MS + 1)
                await asyncio.sleep(0)
            assert await first.read() == b""
            assert await read_response(reader) == b"y" * 500_000
        await served.stop(0)

    run(scenario())


def test_stop_sends_pending_responses_and_accepts_no_more_requests() -> None:
    async def scenario() -> None:
        proceed, started = asyncio.Event(), asyncio.Event()

        async def later() -> Reply:
            started.set()
            await proceed.wait()
            return [framed(b"last words")]

        served = Server(lambda frame, connection: later(), limited(), FakeClock(), READERS)
        at = served.listen("127.0.0.1", 0)
        async with client(*at) as (idle, idle_writer), client(*at) as (reader, writer):
            writer.write(framed(b"x") + framed(b"y"))
            await started.wait()
            stopping = asyncio.create_task(served.stop(10))
            assert await idle.read() == b""
            idle_writer.close()
            proceed.set()
            assert await read_response(reader) == b"last words"
            assert await reader.read() == b""
            await stopping
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(at, 1)

    run(scenario())


def test_handler_bug_closes_the_connection_and_is_reported() -> None:
    async def scenario() -> None:
        reported: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: reported.append(context))

        def handler(frame: memoryview, connection: Connection) -> HandlerResult:
            raise ZeroDivisionError("bug")

        async def soon() -> Reply:
            raise ZeroDivisionError("bug")

        for faulty in (handler, lambda frame, connection: soon()):
            async with serving(faulty) as (_, host, port), client(host, port) as (reader, writer):
                writer.write(framed(b"x"))
                assert await reader.read() == b""
        assert [type(context["exception"]) for context in reported] == [ZeroDivisionError] * 2

    run(scenario())


def test_sweep_interval_is_below_the_stall_timeout() -> None:
    assert server.SWEEP_S * 1000 < server.STALLED_MS


def take_all_descriptors(stack: ExitStack) -> None:
    while True:
        stack.callback(os.close, os.open("/dev/null", os.O_RDONLY))


def test_acceptor_pauses_while_out_of_file_descriptors(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        async with serving(echo) as (served, host, port):
            with ExitStack() as stack:
                socks = [stack.enter_context(socket.socket()) for _ in range(5)]
                stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
                highest = max(map(int, os.listdir("/proc/self/fd")))
                resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1, hard))
                with pytest.raises(OSError, match="Too many open files"):
                    take_all_descriptors(stack)
                for sock in socks:
                    sock.connect((host, port))
                for _ in range(50):
                    await asyncio.sleep(0)
                assert served.accepted == 0
                assert len([record for record in caplog.records if record.message == "cannot accept connections"]) == 1
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
                while served.accepted < 5:
                    await asyncio.sleep(0)

    run(scenario())
