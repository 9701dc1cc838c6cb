"""The control socket protocol, over real sockets."""

import asyncio
import json
import stat
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from tierd import __version__
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.daemon.control_socket import MAX_REQUEST_BYTES, ControlServer, Handler, Progress, Request, Response


def request(fields, version=__version__):
    return f'{{"version":"{version}",{fields}}}\n'.encode()


@asynccontextmanager
async def serving(path: Path, **handlers: Handler) -> AsyncIterator[ControlServer]:
    server = ControlServer(path, handlers)
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


async def send(path: Path, raw: bytes) -> list[dict[str, Any]]:
    reader, writer = await asyncio.open_unix_connection(str(path))
    writer.write(raw)
    lines = [json.loads(line) async for line in reader]
    writer.close()
    await writer.wait_closed()
    return lines


async def echo(request: Request, progress: Progress) -> Response:
    progress({"step": 1})
    return Response({"said": request["text"]}, 3)


def test_progress_comes_before_the_result(tmp_path: Path) -> None:
    async def run() -> None:
        async with serving(tmp_path / "c.sock", echo=echo):
            lines = await send(tmp_path / "c.sock", request('"command":"echo","text":"hi"'))
        assert lines == [{"progress": {"step": 1}}, {"result": {"said": "hi"}, "exit": 3}]

    asyncio.run(run())


def test_slow_request_gets_each_new_note_once(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("tierd.daemon.control_socket._NOTE_INTERVAL_S", 0)
    notes = ["2 left", "2 left", "1 left", None]

    async def wait(request: Request, progress: Progress) -> Response:
        while notes:
            await asyncio.sleep(0)
        return Response(None)

    async def run() -> list[dict[str, Any]]:
        server = ControlServer(tmp_path / "c.sock", {"wait": wait}, lambda: notes.pop(0) if notes else None)
        await server.start()
        try:
            return await send(tmp_path / "c.sock", request('"command":"wait"'))
        finally:
            await server.stop()

    assert asyncio.run(run()) == [{"note": "2 left"}, {"note": "1 left"}, {"result": None, "exit": 0}]


@pytest.mark.parametrize(("error", "code"), [(RemoteUnavailable("away"), 5), (StartRefused("locked"), 4)])
def test_error_becomes_a_response_with_its_exit_code(tmp_path: Path, error: Exception, code: int) -> None:
    async def fail(_request: Request, _progress: Progress) -> Response:
        raise error

    async def run() -> None:
        async with serving(tmp_path / "c.sock", fail=fail):
            assert await send(tmp_path / "c.sock", request('"command":"fail"')) == [{"error": str(error), "exit": code}]

    asyncio.run(run())


@pytest.mark.parametrize(
    "raw",
    [
        b"\n",
        b"{}\n",
        request('"command":"unknown"'),
        b"[1]\n",
        request('"command":[]'),
        b"\xff\n",
        pytest.param(b"x" * (MAX_REQUEST_BYTES + 1), id="too long"),
    ],
)
def test_malformed_request_gets_a_usage_error(tmp_path: Path, raw: bytes) -> None:
    async def run() -> None:
        async with serving(tmp_path / "c.sock", echo=echo):
            (response,) = await send(tmp_path / "c.sock", raw)
            assert response["exit"] == 2
            assert (await send(tmp_path / "c.sock", request('"command":"echo","text":""')))[-1]["exit"] == 3

    asyncio.run(run())


def test_command_of_another_release_is_not_run(tmp_path: Path) -> None:
    async def run():
        async with serving(tmp_path / "c.sock", echo=echo):
            return await send(tmp_path / "c.sock", request('"command":"echo","text":""', version="9.0.0"))

    difference = f"the daemon runs tierd {__version__}, but this command is from 9.0.0"
    assert asyncio.run(run()) == [{"error": f"{difference}; after an upgrade, restart the daemon", "exit": 2}]


def test_disconnect_cancels_the_request(tmp_path: Path) -> None:
    async def run() -> None:
        started, cancelled = asyncio.Event(), asyncio.Event()

        async def long(_request: Request, _progress: Progress) -> Response:
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()
            return Response(None)

        async with serving(tmp_path / "c.sock", long=long):
            _, writer = await asyncio.open_unix_connection(str(tmp_path / "c.sock"))
            writer.write(request('"command":"long"'))
            await asyncio.wait_for(started.wait(), 60)
            writer.close()
            await asyncio.wait_for(cancelled.wait(), 60)

    asyncio.run(run())


def test_stop_cancels_requests_and_removes_the_socket(tmp_path: Path) -> None:
    path = tmp_path / "c.sock"

    async def run() -> None:
        started = asyncio.Event()

        async def long(_request: Request, _progress: Progress) -> Response:
            started.set()
            await asyncio.Event().wait()
            return Response(None)

        async with serving(path, long=long):
            pending = asyncio.create_task(send(path, request('"command":"long"')))
            await asyncio.wait_for(started.wait(), 60)
        assert await asyncio.wait_for(pending, 60) == []

    asyncio.run(run())
    assert not path.exists()


def test_stale_socket_at_a_long_path_is_replaced_with_mode_0600(tmp_path: Path) -> None:
    directory = tmp_path / ("long" * 40)
    directory.mkdir()
    path = directory / "control.sock"
    path.touch()

    async def run() -> None:
        async with serving(path, echo=echo):
            assert stat.S_ISSOCK(path.stat().st_mode)
            assert stat.S_IMODE(path.stat().st_mode) == 0o600

    asyncio.run(run())
