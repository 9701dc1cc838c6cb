"""A minimal HTTP/1.1 client connection, and a pool of them.

Unlike http.client, it receives a body into its final buffer with one system call, and lets one thread wait for two
responses. Failures raise OSError; a truncated or malformed response raises ConnectionError.
"""

import re
import select
import socket
import ssl
import struct
from collections import deque
from collections.abc import Buffer, Sequence
from contextlib import suppress
from dataclasses import dataclass

from tierd.base.clock import Clock
from tierd.base.tls_errors import clear_error_queue

_BLOCK_US = 100_000
"""The longest that one send or receive blocks on a cleartext socket. Longer waits use poll."""
_RECEIVE_BYTES = 64 * 1024
_MAX_HEAD_BYTES = 256 * 1024
_MAX_IDLE_MS = 60_000
"""An idle connection is not reused after this time, because a firewall may have dropped it silently."""
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
_END_OF_HEAD = re.compile(rb"\n\r?\n")
_STATUS_LINE = re.compile(r"HTTP/1\.([01]) +([1-9][0-9][0-9])\b")
_CHUNK_SIZE = re.compile(rb"([0-9a-fA-F]+)[ \t]*(;.*)?")


@dataclass(frozen=True, slots=True)
class ResponseHead:
    status: int
    headers: dict[str, str]
    """The names are lowercase."""
    keep_alive: bool
    length: int | None
    """The size of the body, or None if it is chunked or ends with the connection."""


def parse_head(raw: bytes) -> ResponseHead:
    """Parse a status line and its headers."""
    status_line, *lines = raw.decode("latin-1").split("\n")
    if (matched := _STATUS_LINE.match(status_line)) is None:
        raise ConnectionError(f"the response is not HTTP: {status_line[:40]!r}")
    headers: dict[str, str] = {}
    name = ""
    for line in lines:
        if name and line.startswith((" ", "\t")):
            headers[name] += f" {line.strip()}"
            continue
        name, _, value = line.partition(":")
        name, value = name.lower(), value.strip()
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    length = None if "transfer-encoding" in headers else headers.get("content-length")
    if length is not None and not length.isdecimal():
        raise ConnectionError(f"the response has an invalid Content-Length: {length[:40]!r}")
    keep_alive = matched[1] == "1" and "close" not in headers.get("connection", "").lower()
    return ResponseHead(int(matched[2]), headers, keep_alive, None if length is None else int(length))


class Connection:
    """One connection, used by one thread at a time. *timeout_s* limits each wait for progress."""

    def __init__(self, sock: socket.socket, timeout_s: float) -> None:
        self.sock = sock
        self.timeout_s = timeout_s
        self.head: ResponseHead | None = None
        """The final response to the current request, once its headers have arrived."""
        self.may_continue = False
        """Whether the server has answered the current request with `100 Continue`."""
        self.idle_since_ms = 0
        self._is_reusable = True
        self._buffer = b""
        self._is_tls = isinstance(sock, ssl.SSLSocket)
        # Python's own timeouts poll before each call and defeat MSG_WAITALL. OpenSSL would retry a kernel timeout.
        sock.setblocking(not self._is_tls)
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", 0, _BLOCK_US))

    @property
    def is_reusable(self) -> bool:
        """Whether another request may follow, given that the response body has been read."""
        return self._is_reusable and not self._buffer and self.head is not None and self.head.keep_alive

    def send(self, data: Buffer) -> None:
        """Send *data*. Return early if the server refuses the request meanwhile, which sets `head`."""
        view = memoryview(data)
        while view and self.head is None:
            try:
                view = view[self.sock.send(view) :]
            except _WOULD_BLOCK:
                if not poll_ready([self], self.timeout_s, select.POLLIN | select.POLLOUT):
                    raise TimeoutError("timed out while sending the request") from None
                self.receive_head()
            except OSError:
                with suppress(OSError):  # a server may close the connection right after its error response
                    while self.head is None and self._receive(socket.MSG_DONTWAIT):
                        self._parse_heads()
                if self.head is None:
                    raise
        if view:
            self._is_reusable = False
            if self.head is not None and self.head.status < 300:
                raise ConnectionError("the server reported success before it had received the request")

    def receive_head(self) -> ResponseHead | None:
        """Process the bytes that have arrived without waiting, and return `head`."""
        if self.head is None and self._receive(socket.MSG_DONTWAIT):
            self._parse_heads()
        return self.head

    def _parse_heads(self) -> None:
        while self.head is None and (end := _END_OF_HEAD.search(self._buffer)):
            head = parse_head(self._buffer[: end.start()])
            self._buffer = self._buffer[end.end() :]
            if head.status < 200:
                self.may_continue = True
            else:
                self.head = head
        if self.head is None and len(self._buffer) > _MAX_HEAD_BYTES:
            raise ConnectionError("the response headers are too long")

    def wait_for_head(self) -> ResponseHead:
        while self.head is None:
            self.wait_for_data()
            self.receive_head()
        return self.head

    def wait_for_data(self) -> None:
        if not poll_ready([self], self.timeout_s):
            raise TimeoutError("timed out while waiting for the response")

    def receive_into(self, view: memoryview) -> int:
        """Receive body bytes into *view*, and return their number. It is 0 if none arrive within a short time."""
        if self._buffer:
            taken = self._take(len(view))
            view[: len(taken)] = taken
            return len(taken)
        filled = 0
        try:
            while True:
                with view[filled:] as rest:  # a traceback must not keep the caller's buffer exported
                    count = self.sock.recv_into(rest, 0, 0 if self._is_tls else socket.MSG_WAITALL)
                if not count:
                    raise _ClosedError
                filled += count
                if not self._is_tls or filled == len(view):  # TLS returns one record per call
                    return filled
        except _WOULD_BLOCK:
            return filled

    def read_body(self, head: ResponseHead) -> bytes:
        """Read the complete body of a response that is not streamed."""
        if head.status in (204, 304):
            return b""
        if head.length is not None:
            return self._read_exactly(head.length)
        if "chunked" in head.headers.get("transfer-encoding", "").lower():
            return b"".join(iter(self._read_chunk, b""))
        self._is_reusable = False
        with suppress(_ClosedError):
            while True:
                self._receive_more()
        return self._take(len(self._buffer))

    def _read_chunk(self) -> bytes:
        if (size := _CHUNK_SIZE.fullmatch(self._read_line())) is None:
            raise ConnectionError("the response has an invalid chunk size")
        chunk = self._read_exactly(int(size[1], 16))
        while self._read_line():  # only the last chunk, which is empty, may have trailers
            if chunk:
                raise ConnectionError("a chunk of the response exceeds its size")
        return chunk

    def _read_line(self) -> bytes:
        while (end := self._buffer.find(b"\n")) < 0:
            if len(self._buffer) > _MAX_HEAD_BYTES:
                raise ConnectionError("a line of the response is too long")
            self._receive_more()
        return self._take(end + 1).rstrip(b"\r\n")

    def _read_exactly(self, size_bytes: int) -> bytes:
        pieces = []
        while size_bytes:
            if not self._buffer:
                self._receive_more()
            pieces.append(self._take(size_bytes))
            size_bytes -= len(pieces[-1])
        return b"".join(pieces)

    def _take(self, max_bytes: int) -> bytes:
        taken, self._buffer = self._buffer[:max_bytes], self._buffer[max_bytes:]
        return taken

    def _receive_more(self) -> None:
        while not self._receive(0):
            self.wait_for_data()

    def _receive(self, flags: int) -> bool:
        """Append received bytes to the buffer, and return whether there were any."""
        try:
            data = self.sock.recv(_RECEIVE_BYTES, 0 if self._is_tls else flags)
        except _WOULD_BLOCK:
            return False
        if not data:
            raise _ClosedError
        self._buffer += data
        return True


class _ClosedError(ConnectionError):
    def __init__(self) -> None:
        super().__init__("the connection closed before the end of the response")


def poll_ready(connections: Sequence[Connection], timeout_s: float, events: int = select.POLLIN) -> list[Connection]:
    """Return those of *connections* that are ready or have failed, waiting up to *timeout_s* for the first."""
    poller = select.poll()
    for connection in connections:
        poller.register(connection.sock, events)
    ready = dict(poller.poll(timeout_s * 1000))
    return [connection for connection in connections if connection.sock.fileno() in ready]


class ConnectionPool:
    """The connections to one server. Thread-safe without a lock, so that a finalizer may return a connection."""

    def __init__(
        self, address: tuple[str, int], tls: ssl.SSLContext | None, clock: Clock, *, timeout_s: float, max_idle: int
    ) -> None:
        self._address = address
        self._tls = tls
        self._clock = clock
        self._timeout_s = timeout_s
        self._max_idle = max_idle
        self._idle: deque[Connection] = deque()
        self._busy: set[Connection] = set()

    def acquire(self, connect_timeout_s: float) -> Connection:
        """Return the most recently used live connection, or a new one. Pass it to `release` or `discard` later."""
        connection = self._take_idle() or self._connect(connect_timeout_s)
        connection.head, connection.may_continue = None, False
        self._busy.add(connection)
        return connection

    def _take_idle(self) -> Connection | None:
        with suppress(IndexError):
            while True:
                connection = self._idle.pop()
                is_recent = self._clock.monotonic_ms() - connection.idle_since_ms < _MAX_IDLE_MS
                if is_recent and not poll_ready([connection], 0):  # it is readable if the server has closed it
                    return connection
                connection.sock.close()
        return None

    def _connect(self, timeout_s: float) -> Connection:
        sock = socket.create_connection(self._address, timeout_s)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if self._tls is not None:
                sock = self._tls.wrap_socket(sock, server_hostname=self._address[0].rstrip("."))
            return Connection(sock, self._timeout_s)
        except BaseException:
            sock.close()
            raise

    def release(self, connection: Connection) -> None:
        """Return a connection whose response has been read completely."""
        if not connection.is_reusable:
            self.discard(connection)
            return
        self._busy.discard(connection)
        connection.idle_since_ms = now_ms = self._clock.monotonic_ms()
        self._idle.append(connection)
        with suppress(IndexError):
            while len(self._idle) > self._max_idle or now_ms - self._idle[0].idle_since_ms >= _MAX_IDLE_MS:
                self._idle.popleft().sock.close()

    def discard(self, connection: Connection) -> None:
        self._busy.discard(connection)
        connection.sock.close()
        clear_error_queue()

    def drain(self) -> None:
        """Close the idle connections now, and the others when their requests end."""
        self._max_idle = 0
        with suppress(IndexError):
            while True:
                self._idle.pop().sock.close()

    def close(self) -> None:
        """Drain the pool, and make the requests in flight fail."""
        self.drain()
        for connection in self._busy.copy():
            with suppress(OSError):  # bypass SSLSocket.shutdown, which is not safe while another thread reads
                socket.socket.shutdown(connection.sock, socket.SHUT_RDWR)
