"""A loopback HTTP server whose responses a test writes byte by byte."""

import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import BinaryIO

WAIT_S = 30


@dataclass(slots=True)
class Exchange:
    """A request whose body has not been read yet, and its connection."""

    method: str
    target: str
    headers: dict[str, str]
    """The names are lowercase."""
    sock: socket.socket
    stream: BinaryIO
    body: bytes = b""

    def read_body(self) -> bytes:
        if "expect" in self.headers:
            self.sock.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
        self.body = self.stream.read(int(self.headers.get("content-length", 0)))
        return self.body

    def respond(self, status: int = 200, body: bytes = b"", *, sent_bytes: int | None = None, **headers: str) -> None:
        """Send a response with the first *sent_bytes* of *body*. An underscore in a header name stands for a hyphen."""
        fields = {"Content-Length": len(body), "ETag": '"e"', "Last-Modified": "Sun, 06 Nov 1994 08:49:37 GMT"}
        lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in (fields | headers).items())
        content = b"" if self.method == "HEAD" else body[:sent_bytes]
        self.sock.sendall(f"HTTP/1.1 {status} X\r\n{lines}\r\n".encode() + content)

    def refuse(self, status: int, code: str, **headers: str) -> None:
        self.respond(status, f"<Error><Code>{code}</Code><Message>refused</Message></Error>".encode(), **headers)

    def stall(self) -> None:
        """Send nothing more until the client disconnects."""
        self.stream.read()

    def hang_up(self) -> None:
        """Close the connection, which resets it if request bytes are unread."""
        self.stream.close()
        self.sock.close()


Handler = Callable[[Exchange], object]


def accept(exchange: Exchange) -> None:
    exchange.read_body()
    exchange.respond()


class ScriptedServer:
    """Passes each request to the next handler in `script`, or to `default` once that is empty."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self.script: list[Handler] = []
        self.default: Handler = accept
        self.exchanges: list[Exchange] = []
        self.connections: list[socket.socket] = []
        self._tls = tls
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=256)
        self.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{self._listener.getsockname()[1]}"
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                sock, _ = self._listener.accept()
                sock.settimeout(WAIT_S)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self._tls is not None:
                    sock = self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
                self.connections.append(sock)
                self._threads.append(threading.Thread(target=self._serve, args=(sock,)))
                self._threads[-1].start()

    def _serve(self, sock: socket.socket) -> None:
        with suppress(OSError, ValueError), sock, sock.makefile("rb") as stream:
            while not stream.closed and (line := stream.readline().decode()):
                headers = {}
                while field := stream.readline().decode().strip():
                    name, _, value = field.partition(":")
                    headers[name.lower()] = value.strip()
                method, target, _ = line.split()
                self.exchanges.append(exchange := Exchange(method, target, headers, sock, stream))
                (self.script.pop(0) if self.script else self.default)(exchange)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        self._listener.close()
        for sock in self.connections:
            with suppress(OSError):
                socket.socket.shutdown(sock, socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()


@contextmanager
def scripted_server(tls: ssl.SSLContext | None = None) -> Iterator[ScriptedServer]:
    server = ScriptedServer(tls)
    try:
        yield server
    finally:
        server.close()
