"""Two RPC peers in one event loop: replies, errors, progress, cancellation and lost connections."""

import asyncio
import os
from collections.abc import Sequence

import pytest

from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.ipc.rpc import Call, CallFailed, Procedure, RpcPeer, cancel, pack, with_progress


@Procedure
def double(value: int, /) -> int: ...


@with_progress(int)
def count() -> str: ...


def connected_peers() -> tuple[RpcPeer, RpcPeer]:
    def to_server(body: bytes, fds: Sequence[int]) -> None:
        asyncio.get_running_loop().call_soon(server.receive, body, list(fds))

    def to_client(body: bytes, fds: Sequence[int]) -> None:
        asyncio.get_running_loop().call_soon(client.receive, body, list(fds))

    client = RpcPeer("the server", to_server, RemoteUnavailable)
    server = RpcPeer("the client", to_client, RemoteUnavailable)
    return client, server


def test_call_returns_the_reply_or_raises_the_handlers_error() -> None:
    def handle(value: int) -> int:
        if value < 0:
            raise DiskFull("no space")
        return 2 * value

    async def run() -> None:
        client, server = connected_peers()
        server.register(double.handled_by(handle))
        assert await asyncio.gather(client.call(double(1)), client.call(double(2))) == [2, 4]
        with pytest.raises(DiskFull, match="no space"):
            await client.call(double(-1))

    asyncio.run(run())


def test_request_fails_without_a_handler_and_after_stop_serving() -> None:
    async def run() -> None:
        client, server = connected_peers()
        server.register(double.handled_by(lambda value: 2 * value))
        with pytest.raises(CallFailed, match="count has no handler"):
            await client.call(count())
        server.stop_serving()
        with pytest.raises(CallFailed, match="double has no handler"):
            await client.call(double(1))

    asyncio.run(run())


def test_progress_callback_that_returns_false_cancels_the_call_and_still_gets_the_reply() -> None:
    received: list[int] = []

    def on_progress(number: int) -> bool:
        received.append(number)
        return number < 2

    async def handle(call: Call) -> str:
        number = 0
        while not call.cancelled:
            call.send_progress(number)
            number += 1
            await asyncio.sleep(0)
        return "cancelled"

    async def run() -> None:
        client, server = connected_peers()
        server.register(count.handled_with_call(handle))
        assert await client.stream(count(), on_progress) == "cancelled"

    asyncio.run(run())
    assert received == [0, 1, 2]


def test_reply_to_an_exited_process_is_not_delivered_to_its_successor() -> None:
    async def run() -> None:
        sent: list[bytes] = []
        release = asyncio.Event()

        async def handle(value: int) -> int:
            await release.wait()
            return 2 * value

        server = RpcPeer("the client", lambda body, fds: sent.append(body), RemoteUnavailable)
        server.register(double.handled_by(handle))
        server.receive(pack("double", 1, ((1,), {})), [])
        outgoing = asyncio.create_task(server.call(double(0)))
        await asyncio.sleep(0)
        server.connection_lost()
        with pytest.raises(RemoteUnavailable, match="the client exited"):
            await outgoing
        sent.clear()
        server.receive(pack("double", 1, ((5,), {})), [])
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
        call = asyncio.create_task(client.call_for_fds(double(1)))
        await asyncio.sleep(0)
        for event in order:  # both happen before the caller resumes
            if event == "reply":
                client.receive(pack("reply", 1, 2), [write_end])
            else:
                call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        assert sent[-1] == pack("cancel", 0, cancel(1)[1:])

    asyncio.run(run())
    with open(read_end, "rb", buffering=0) as pipe:
        assert pipe.read() == b"", "the write end is still open"
