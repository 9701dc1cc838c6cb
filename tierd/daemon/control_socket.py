"""Server of the control socket, `<state>/control.sock`. Each connection carries one JSON request.

The request is `{"version": RELEASE, "command": NAME, ...}`, and only the daemon's own release is served. The response
is a series of JSON lines: any number of `{"progress": {...}}` and `{"note": "..."}`, then one
`{"result": ..., "exit": N}` or `{"error": "...", "exit": N}`. Only the owner of the state directory may connect.
"""

import asyncio
import contextlib
import json
import logging
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tierd import __version__
from tierd.base.errors import Exit, TierdError, exit_code_for
from tierd.ipc.socket_address import socket_address

log = logging.getLogger(__name__)

MAX_REQUEST_BYTES = 8 * 1024 * 1024
"""The largest request has the keys of `tierd erase --keys-file`."""
_MAX_BUFFERED_BYTES = 256 * 1024
"""Progress messages are dropped above this buffer size, so that a client that does not read cannot use up memory."""
_NOTE_INTERVAL_S = 3.0

Request = Mapping[str, Any]
Progress = Callable[[Mapping[str, object]], None]


@dataclass(frozen=True, slots=True)
class Response:
    """The result of a request: a JSON value and the command's exit code."""

    result: object
    exit: int = Exit.DONE


Handler = Callable[[Request, Progress], Awaitable[Response]]
"""A handler is cancelled when the client disconnects. A TierdError is sent as an error response with its exit code."""


class ControlServer:
    """The Unix socket server through which `tierd` commands reach the running daemon. Event loop thread only.

    `start` replaces a stale socket, so the caller must hold the state directory's lock. *describe_wait* returns
    what a slow request may be waiting for, and the client gets each new text as a note.
    """

    def __init__(
        self, path: Path, handlers: Mapping[str, Handler], describe_wait: Callable[[], str | None] = lambda: None
    ) -> None:
        self._describe_wait = describe_wait
        self._path = path
        self._handlers = handlers
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.StreamWriter] = set()

    async def start(self) -> None:
        self._path.unlink(missing_ok=True)  # the socket need not be durable, so this bypasses Disk
        self._server = await asyncio.start_unix_server(self._serve, sock=_bind(self._path), limit=MAX_REQUEST_BYTES)

    async def stop(self) -> None:
        """Close the socket and every connection, cancelling the requests in progress."""
        if self._server is None:
            return
        self._server.close()
        for writer in self._connections:
            writer.transport.abort()
        await self._server.wait_closed()
        self._server = None
        self._path.unlink(missing_ok=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.add(writer)
        try:
            response = await self._handle_request(reader, writer)
            if response is not None:
                _write(writer, response)
                await writer.drain()
        except ConnectionError:
            log.debug("control client disconnected")
        finally:
            self._connections.discard(writer)
            writer.close()

    async def _handle_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> dict[str, object] | None:
        try:
            line = await reader.readuntil(b"\n")
            request = json.loads(line)
            if (version := request["version"]) != __version__:
                difference = f"the daemon runs tierd {__version__}, but this command is from {version}"
                return _error(f"{difference}; after an upgrade, restart the daemon", Exit.USAGE)
            handler = self._handlers[request["command"]]
        except asyncio.IncompleteReadError:
            return None
        except asyncio.LimitOverrunError, ValueError, KeyError, TypeError:
            return _error("unknown request: check that the command and the daemon have the same version", Exit.USAGE)

        def progress(fields: Mapping[str, object]) -> None:
            if writer.transport.get_write_buffer_size() < _MAX_BUFFERED_BYTES:
                _write(writer, {"progress": fields})

        notes = asyncio.create_task(self._send_notes(writer))
        try:
            return await _run_handler(handler(request, progress), reader)
        finally:
            notes.cancel()

    async def _send_notes(self, writer: asyncio.StreamWriter) -> None:
        sent = None
        while True:
            await asyncio.sleep(_NOTE_INTERVAL_S)
            if (note := self._describe_wait()) not in (None, sent):
                _write(writer, {"note": (sent := note)})


async def _run_handler(work: Awaitable[Response], reader: asyncio.StreamReader) -> dict[str, object] | None:
    """Run the handler and return its response, or None if the client disconnects first."""
    task = asyncio.ensure_future(work)
    disconnected = asyncio.ensure_future(reader.read(1))
    try:
        await asyncio.wait({task, disconnected}, return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            return None
        try:
            outcome = task.result()
        except TierdError as error:
            return _error(str(error), exit_code_for(error))
        return {"result": outcome.result, "exit": int(outcome.exit)}
    finally:
        for future in (task, disconnected):
            future.cancel()
            with contextlib.suppress(asyncio.CancelledError, TierdError, OSError):
                await future


def _error(text: str, code: Exit) -> dict[str, object]:
    return {"error": text, "exit": int(code)}


def _write(writer: asyncio.StreamWriter, message: Mapping[str, object]) -> None:
    writer.write(json.dumps(message, separators=(",", ":")).encode() + b"\n")


def _bind(path: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with socket_address(path) as address:
            listener.bind(address)
            os.chmod(address, 0o600)
        listener.listen(16)
    except OSError:
        listener.close()
        raise
    listener.setblocking(False)
    return listener
