"""Aborts stalled requests. One that makes too little progress or takes too long has its socket shut down.

A socket timeout applies only between two bytes, so it never fires for a server that trickles data. Progress is read
from the kernel's counters (TCP_INFO), so watching adds no cost to a request.
"""

import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from tierd.base.clock import Clock
from tierd.config.topic_settings import MIB
from tierd.remote.errors import RequestTimedOut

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

    @contextmanager
    def request(self, size_bytes: int, *, may_be_quiet: bool = False) -> Iterator[None]:
        """Watch this thread's request, whose body has *size_bytes*. Raise RequestTimedOut if it is aborted.

        *may_be_quiet* exempts it from the progress check, for operations during which the server sends only whitespace.
        """
        _THREAD.connection = None
        with self._watch(size_bytes, may_be_quiet=may_be_quiet):
            yield

    @contextmanager
    def reading(self, size_bytes: int) -> Iterator[None]:
        """Like `request`, for reading *size_bytes* of the response to this thread's last request."""
        with self._watch(size_bytes, may_be_quiet=False):
            yield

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
