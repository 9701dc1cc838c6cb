"""Sends and receives the bodies of requests in pieces, and aborts the requests that stall."""

import base64
import hashlib
import http.client
import io
import socket
import struct
import threading
from collections.abc import Buffer, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

from tierd.base.clock import Clock
from tierd.base.tls_errors import clear_error_queue
from tierd.config.topic_settings import MIB
from tierd.remote.errors import RequestRefused, RequestTimedOut, TransferCorrupted
from tierd.remote.store import FILE_PIECE_BYTES, PIECE_BYTES, FileRange, UploadData, verified_pieces
from tierd.remote.transfer.concurrency import ConcurrencyLimiter
from tierd.remote.wrappers.rate_limits import RateLimits

# --- Aborts stalled requests. One that makes too little progress or takes too long has its socket shut down.
# A socket timeout applies only between two bytes, so it never fires for a server that trickles data. Progress is read
# from the kernel's counters (TCP_INFO), so watching adds no cost to a request.
MIN_PROGRESS_BYTES = 64 * 1024
"""A request must transfer this much within STALL_TIMEOUTS request timeouts, unless it finishes first."""
STALL_TIMEOUTS = 2
MAX_ATTEMPT_TIMEOUTS = 6
"""The request timeouts that one attempt may take, plus one per MiB so that parts get through a slow link. For a small
body, this plus RETRY_WINDOW_TIMEOUTS must stay below what `TiererOptions.settle_ms` assumes."""
RETRY_WINDOW_TIMEOUTS = 3
"""A retry may start up to this many request timeouts after the first attempt, so a stalled attempt gets one."""

_CHECKS_PER_TIMEOUT = 4
_MAX_CHECK_INTERVAL_S = 5.0
_COUNTS = struct.Struct("=QQ")
_COUNTS_OFFSET = 120
"""The offset of tcpi_bytes_acked and tcpi_bytes_received in Linux's `struct tcp_info` (since 4.1)."""


@dataclass(slots=True, eq=False)
class WatchedRequest:
    """One request, or the read of one piece of a response. Times are monotonic."""

    begun_ms: int
    may_be_quiet: bool
    """Whether the request is exempt from the progress check."""
    connection: socket.socket | None = None
    size_bytes: int = 0
    """The size of the request body or of the piece."""
    since_ms: int = 0
    """The time at which the counter was *moved*. Less than MIN_PROGRESS_BYTES has been transferred since then."""
    moved: int = 0
    hung: str | None = None
    """The reason why the request was aborted."""


class _ThreadState(threading.local):
    """The current request and socket of a thread."""

    request: WatchedRequest | None = None
    connection: socket.socket | None = None


_THREAD = _ThreadState()


def find_stall_reason(one: WatchedRequest, moved: int | None, now_ms: int, timeout_ms: int) -> str | None:
    """Return why the request *one* must be aborted, or None. *moved* is its socket's byte count, if available."""
    if now_ms - one.begun_ms > (MAX_ATTEMPT_TIMEOUTS + one.size_bytes // MIB) * timeout_ms:
        return f"not finished after {now_ms - one.begun_ms} ms"
    quiet_ms = now_ms - one.since_ms
    if moved is None or one.may_be_quiet or quiet_ms <= STALL_TIMEOUTS * timeout_ms:
        return None
    return f"only {moved - one.moved} bytes transferred in {quiet_ms} ms"


@dataclass(slots=True)
class Watchdog:
    """Watches the requests of one store. Its thread runs only while requests are in flight."""

    clock: Clock
    timeout_ms: int
    _changed: threading.Condition = field(default_factory=threading.Condition)
    _watched: set[WatchedRequest] = field(default_factory=set)
    _thread: threading.Thread | None = None
    _closed: bool = False

    def request(self, size_bytes: int, *, may_be_quiet: bool = False) -> AbstractContextManager[None]:
        """Watch this thread's request, whose body has *size_bytes*. Raise RequestTimedOut if it is aborted.

        *may_be_quiet* exempts it from the progress check, for operations during which the server sends only whitespace.
        """
        _THREAD.connection = None
        return self._watch(size_bytes, may_be_quiet=may_be_quiet)

    def reading(self, size_bytes: int) -> AbstractContextManager[None]:
        """Like `request`, for reading *size_bytes* of the response to this thread's last request."""
        return self._watch(size_bytes, may_be_quiet=False)

    @contextmanager
    def _watch(self, size_bytes: int, *, may_be_quiet: bool) -> Iterator[None]:
        now_ms = self.clock.monotonic_ms()
        request = WatchedRequest(
            now_ms, may_be_quiet, _THREAD.connection, size_bytes, now_ms, _bytes_transferred(_THREAD.connection) or 0
        )
        outer, _THREAD.request = _THREAD.request, request  # signing a request may send one to a token service
        self._add(request)
        try:
            yield
        except Exception as error:
            if request.hung is not None:
                raise RequestTimedOut(f"the request to the bucket stalled: {request.hung}") from error
            raise
        finally:
            _THREAD.request = outer
            if outer is not None:
                _THREAD.connection = outer.connection
            with self._changed:
                self._watched.discard(request)

    def _add(self, request: WatchedRequest) -> None:
        with self._changed:
            self._watched.add(request)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="watchdog", daemon=True)
                self._thread.start()

    def _run(self) -> None:
        """Poll periodically. Requests do not wake this thread, which would cost a context switch per piece."""
        pause_s = min(self.timeout_ms / _CHECKS_PER_TIMEOUT / 1000, _MAX_CHECK_INTERVAL_S)
        with self._changed:
            while not self._closed:
                self._changed.wait(pause_s)
                if not self._watched:
                    break
                for request in self._watched:
                    self.look(request)
            self._thread = None

    def look(self, one: WatchedRequest) -> None:
        """Abort the request *one* if it has stalled."""
        now_ms, moved = self.clock.monotonic_ms(), _bytes_transferred(one.connection)
        if moved is not None and moved - one.moved >= MIN_PROGRESS_BYTES:
            one.since_ms, one.moved = now_ms, moved
        one.hung = one.hung or find_stall_reason(one, moved, now_ms, self.timeout_ms)
        if one.hung is not None and one.connection is not None:
            with suppress(OSError):  # bypass SSLSocket.shutdown, so that the reader sees EOF and no other error
                socket.socket.shutdown(one.connection, socket.SHUT_RDWR)

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify()


def _bytes_transferred(connection: socket.socket | None) -> int | None:
    """Return the bytes received plus the bytes acknowledged on *connection*, or None if they are not available."""
    if connection is None:
        return None
    try:
        raw = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _COUNTS_OFFSET + _COUNTS.size)
    except OSError:
        return None
    return sum(_COUNTS.unpack_from(raw, _COUNTS_OFFSET)) if len(raw) == _COUNTS_OFFSET + _COUNTS.size else None


def extend_deadline(pause_ms: int) -> None:
    """Exclude *pause_ms*, which this thread spent waiting for a rate limit, from its request's duration."""
    if (request := _THREAD.request) is not None:
        request.begun_ms += pause_ms
        request.since_ms += pause_ms


def register_socket(connection: socket.socket | None) -> None:
    """Record the socket of this thread's request. *connection* is None if it is not connected yet."""
    if connection is None:
        return
    _THREAD.connection = connection
    if (request := _THREAD.request) is not None:
        request.moved, request.connection = _bytes_transferred(connection) or 0, connection


# --- A mixin for urllib3's connections that lets `watchdog` abort stalled requests, and rejects truncated headers.
# http.client treats the end of the stream as the end of the headers. A response cut off there would look like a success
# without an ETag, or like an empty listing.
_BLANK_LINES = (b"\r\n", b"\n")


class _LastLineReader:
    """Wraps the stream that http.client reads headers from, and remembers the last line."""

    def __init__(self, plain: Any) -> None:
        self.plain = plain
        self.last = b""

    def readline(self, limit: int = -1) -> bytes:
        line: bytes = self.plain.readline(limit)
        self.last = line
        return line

    def close(self) -> None:
        self.plain.close()


class CompleteHeadersResponse(http.client.HTTPResponse):
    """An HTTP response that raises RemoteDisconnected if its headers are truncated."""

    def begin(self) -> None:
        lines = _LastLineReader(self.fp)
        self.fp: Any = lines
        try:
            super().begin()
        finally:
            if self.fp is lines:
                self.fp = lines.plain
        if lines.last not in _BLANK_LINES:
            self.close()
            raise http.client.RemoteDisconnected("the connection closed before the end of the response headers")


class WatchdogMixin:
    """A mixin that registers the socket of this thread's request with the watchdog."""

    sock: Any
    response_class: type[http.client.HTTPResponse] = CompleteHeadersResponse

    def connect(self) -> None:
        super().connect()  # type: ignore[misc]
        register_socket(self.sock)

    def request(self, *args: Any, **kwargs: Any) -> None:
        register_socket(self.sock)
        super().request(*args, **kwargs)  # type: ignore[misc]

    def close(self) -> None:
        super().close()  # type: ignore[misc]
        clear_error_queue()


# --- The request body of a PUT: a buffer or a file range, sent in large pieces.
# urllib3 reads a body 16 KiB at a time, which is 65,536 calls per GiB. It accepts more, so `read` returns more.
SENT_PIECE_BYTES = 1024 * 1024
"""The size of one send call. The request timeout applies to the whole call, so it must suit a slow link."""
SMALL_BYTES = 256 * 1024
"""Bodies up to this size are sent without `Expect: 100-continue`, whose round trip would cost more."""


class S3Body:
    """A read-only, rate-limited file over *data*, which must not change until the request has finished."""

    def __init__(self, data: Buffer, limits: RateLimits | None = None) -> None:
        self._limits = limits
        self._piece_bytes = SENT_PIECE_BYTES if limits is None else limits.upload_piece(SENT_PIECE_BYTES)
        self._view = memoryview(data).cast("B")
        self.size_bytes = len(self._view)
        self._position = 0

    def read(self, size: int = -1) -> memoryview | bytes:
        """Return the next piece regardless of *size*, or b"" at the end."""
        piece = self._next_piece()
        if self._limits is not None:
            self._limits.upload(len(piece))
        self._position += len(piece)
        return piece or b""

    def _next_piece(self) -> memoryview:
        return self._view[self._position : self._position + self._piece_bytes]

    def tell(self) -> int:
        return self._position

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move the read position. botocore seeks to find the length, and to rewind for a retry."""
        start = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self.size_bytes}[whence]
        self._position = start + offset
        return self._position


class S3FileBody(S3Body):
    """The body for a file range. It is read from its start, and is verified as in `verified_pieces`."""

    def __init__(self, key: str, source: FileRange, crc32c: int, limits: RateLimits | None = None) -> None:
        super().__init__(b"", limits)
        self.key = key
        self.source = source
        self._crc32c = crc32c
        self.size_bytes = source.size_bytes
        self._pieces: Iterator[Buffer] = iter(())

    def _next_piece(self) -> memoryview:
        if self._position == 0:
            piece_bytes = min(self._piece_bytes, FILE_PIECE_BYTES)
            self._pieces = verified_pieces(self.key, self.source, self._crc32c, piece_bytes)
        return memoryview(next(self._pieces, b""))


def create_upload_body(key: str, data: UploadData, crc32c: int, limits: RateLimits) -> S3Body | bytearray:
    """Like `create_body`, also for a file range. Raise SourceChanged."""
    if not isinstance(data, FileRange):
        return create_body(data, limits)
    if data.size_bytes <= SMALL_BYTES:
        return bytearray().join(verified_pieces(key, data, crc32c))
    return S3FileBody(key, data, crc32c, limits)


def create_body(data: Buffer, limits: RateLimits | None = None) -> S3Body | bytearray:
    """Return the body of a request. A small body is sent at once, so the sender must apply its rate limit."""
    view = memoryview(data)
    return bytearray(view) if view.nbytes <= SMALL_BYTES else S3Body(view, limits)


def verified_md5(key: str, data: UploadData, crc32c: int) -> str:
    """Return the Content-MD5 header for *data*. Raise SourceChanged unless the same bytes match *crc32c*."""
    digest = hashlib.md5(usedforsecurity=False)
    for piece in verified_pieces(key, data, crc32c):
        digest.update(piece)
    return base64.b64encode(digest.digest()).decode("ascii")


def body_size(body: S3Body | bytearray | None) -> int:
    """Return the size of a `create_body` result, or 0 for a request without a body."""
    if body is None:
        return 0
    return body.size_bytes if isinstance(body, S3Body) else len(body)


# --- Reads the body of a download within the rate limit and the watchdog's deadlines.
def stream_body(
    key: str,
    read: Callable[[int], bytes],
    length: int,
    limits: RateLimits,
    watchdog: Watchdog,
    limiter: ConcurrencyLimiter,
) -> Iterator[bytes]:
    """Yield *length* bytes from *read* in pieces. Raise TransferCorrupted if the body ends early."""
    remaining, piece_bytes = length, limits.download_piece(PIECE_BYTES)
    while remaining:
        size = min(piece_bytes, remaining)
        limits.download(size)
        with watchdog.reading(size):
            piece = read(size)
        if not piece:
            raise TransferCorrupted(f"{key}: received {length - remaining} of {length} bytes")
        remaining -= len(piece)
        limiter.record_bytes(len(piece))
        yield piece


def range_ignored_error(key: str) -> RequestRefused:
    error = RequestRefused(key, "NoRange", "the server ignores Range headers, which tierd needs to read segments")
    error.is_server_wide = True
    return error
