"""Two RPC peers in one event loop: replies, errors, progress, cancellation and lost connections."""

import asyncio
import os
from collections.abc import Sequence
from dataclasses import dataclass

import pytest

from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.ipc.rpc import Call, CallFailed, Cancel, Request, RpcPeer, StreamingRequest, pack


@dataclass(frozen=True)
class Double(Request[int]):
    value: int


@dataclass(frozen=True)
class Count(StreamingRequest[str, int]):
    pass


def connected_peers() -> tuple[RpcPeer, RpcPeer]:
    def to_server(body: bytes, fds: Sequence[int]) -> None:
        asyncio.get_running_loop().call_soon(server.receive, body, list(fds))

    def to_client(body: bytes, fds: Sequence[int]) -> None:
        asyncio.get_running_loop().call_soon(client.receive, body, list(fds))

    client = RpcPeer("the server", to_server, RemoteUnavailable)
    server = RpcPeer("the client", to_client, RemoteUnavailable)
    return client, server


def test_call_returns_the_reply_or_raises_the_handlers_error() -> None:
    def double(request: Double, _: Call) -> int:
        if request.value < 0:
            raise DiskFull("no space")
        return 2 * request.value

    async def run() -> None:
        client, server = connected_peers()
        server.register(Double.handled_by(double))
        assert await asyncio.gather(client.call(Double(1)), client.call(Double(2))) == [2, 4]
        with pytest.raises(DiskFull, match="no space"):
            await client.call(Double(-1))

    asyncio.run(run())


def test_request_fails_without_a_handler_and_after_stop_serving() -> None:
    async def run() -> None:
        client, server = connected_peers()
        server.register(Double.handled_by(lambda request, _: 2 * request.value))
        with pytest.raises(CallFailed, match="Count has no handler"):
            await client.call(Count())
        server.stop_serving()
        with pytest.raises(CallFailed, match="Double has no handler"):
            await client.call(Double(1))

    asyncio.run(run())


def test_progress_callback_that_returns_false_cancels_the_call_and_still_gets_the_reply() -> None:
    received: list[int] = []

    def on_progress(number: int) -> bool:
        received.append(number)
        return number < 2

    async def count(request: Count, call: Call) -> str:
        number = 0
        while not call.cancelled:
            call.send_progress(number)
            number += 1
            await asyncio.sleep(0)
        return "cancelled"

    async def run() -> None:
        client, server = connected_peers()
        server.register(Count.handled_by(count))
        assert await client.stream(Count(), on_progress) == "cancelled"

    asyncio.run(run())
    assert received == [0, 1, 2]


def test_reply_to_an_exited_process_is_not_delivered_to_its_successor() -> None:
    async def run() -> None:
        sent: list[bytes] = []
        release = asyncio.Event()

        async def double(request: Double, _: Call) -> int:
            await release.wait()
            return 2 * request.value

        server = RpcPeer("the client", lambda body, fds: sent.append(body), RemoteUnavailable)
        server.register(Double.handled_by(double))
        server.receive(pack("Double", 1, Double(1)), [])
        outgoing = asyncio.create_task(server.call(Double(0)))
        await asyncio.sleep(0)
        server.connection_lost()
        with pytest.raises(RemoteUnavailable, match="the client exited"):
            await outgoing
        sent.clear()
        server.receive(b'["Double",1,{"value":5}]', [])
        release.set()
        await asyncio.gather(*server._tasks)
        assert sent == [pack("reply", 1, 10)]

    asyncio.run(run())


@pytest.mark.parametrize("order", [("reply", "cancel"), ("cancel", "reply")], ids="-then-".join)
def test_cancelled_call_closes_the_descriptors_of_its_reply(order: tuple[str, str]) -> None:
    read_end, write_end = os.pipe2(os.O_NONBLOCK)

    async def run() -> None:
        sent: list[bytes] = []
        client = RpcPeer("the server", lambda body, fds: sent.append(body), RemoteUnavailable)
        call = asyncio.create_task(client.call_for_fds(Double(1)))
        await asyncio.sleep(0)
        for event in order:  # both happen before the caller resumes
            if event == "reply":
                client.receive(pack("reply", 1, 2), [write_end])
            else:
                call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        assert sent[-1] == pack("Cancel", 0, Cancel(1))

    asyncio.run(run())
    with open(read_end, "rb", buffering=0) as pipe:
        assert pipe.read() == b"", "the write end is still open"
