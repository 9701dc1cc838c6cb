"""One GET request, which is sent again (hedged) if its response does not begin or stalls. It uses no extra thread."""

import io
import re
import threading
from collections import deque
from collections.abc import Buffer, Callable
from contextlib import suppress

from tierd.base.clock import Clock
from tierd.remote.stores.http.watchdog import register_socket
from tierd.remote.stores.s3.http_connection import Connection, ConnectionPool, ResponseHead, poll_ready
from tierd.remote.transfer.priority import Priority
from tierd.remote.wrappers.rate_limits import RateLimits

SendHedge = Callable[[str | None], Connection | None]
"""Sends the request again, with another Range header if one is given. Returns None if no hedge was sent."""

_MIN_BODY_STALL_S = 0.25
"""A shorter pause within a body may be a single TCP retransmission."""
_CONTENT_RANGE = re.compile(r"bytes ([0-9]+)-")


class HedgedGet(io.RawIOBase):
    """The response to a GET that has been sent on *connection*. After `wait_for_head`, it is a file over the body.

    It owns its connections, and returns the one that it used to *pool* when the body has been read.
    """

    def __init__(self, pool: ConnectionPool, connection: Connection, delay_s: float, send_hedge: SendHedge) -> None:
        self._pool = pool
        self._connections = [connection]
        self._delay_s = delay_s
        self._send_hedge = send_hedge
        self._etag: str | None = None
        self._position = 0
        """The position in the object of the next byte."""
        self._remaining = 0

    def wait_for_head(self) -> ResponseHead:
        """Return the response headers that arrive first. A failed connection is ignored while another remains."""
        timeout_s = self._connections[0].timeout_s
        head = self._race(min(self._delay_s, timeout_s))
        if head is None and self._delay_s < timeout_s:
            if (hedge := self._send_hedge(None)) is not None:
                self._connections.append(hedge)
            head = self._race(timeout_s - self._delay_s)
        if head is None:
            raise TimeoutError("timed out while waiting for the response")
        self._etag = head.headers.get("etag", "").strip('"') or None
        self._position, self._remaining = _first_byte(head), head.length or 0
        return head

    def _race(self, timeout_s: float) -> ResponseHead | None:
        """Return the first complete headers, or None if nothing arrives for *timeout_s*."""
        while ready := poll_ready(self._connections, timeout_s):
            connection = ready[0]
            try:
                head = connection.receive_head()
            except OSError:
                if len(self._connections) == 1:
                    raise
                self._keep_only(next(other for other in self._connections if other is not connection))
                continue
            if head is not None:
                self._keep_only(connection)
                return head
        return None

    def _keep_only(self, winner: Connection) -> None:
        if winner is not self._connections[0]:
            register_socket(winner.sock)
        for connection in self._connections:
            if connection is not winner:
                self._pool.discard(connection)
        self._connections = [winner]

    def read_error_body(self, head: ResponseHead) -> bytes:
        body = self._connections[0].read_body(head)
        self._pool.release(self._connections.pop())
        return body

    def readable(self) -> bool:
        return True

    def read(self, size: int | None = -1) -> bytes:
        """Return exactly *size* bytes, or the rest of the body if that is less."""
        size = self._remaining if size is None or size < 0 else min(size, self._remaining)
        result = io.BytesIO(bytes(size))  # `getvalue` returns this buffer without copying it
        with result.getbuffer() as view:
            self.readinto(view)
        return result.getvalue()

    def readinto(self, buffer: Buffer) -> int:
        size = min(memoryview(buffer).nbytes, self._remaining)
        if size and not self._connections:
            raise ValueError("the response body is closed")
        filled = 0
        while filled < size:
            # Release the view even on an error: CPython 3.12 can crash when it collects a traceback that refers to a
            # view of a BytesIO (python/cpython#111049).
            with memoryview(buffer).cast("B")[filled:size] as view:
                count = self._connections[0].receive_into(view)
            filled += count
            self._position += count
            self._remaining -= count
            if not count:
                self._wait_for_body()
        if not self._remaining and self._connections:
            self._pool.release(self._connections.pop())
        return size

    def _wait_for_body(self) -> None:
        """Wait for more bytes. After a stall, request the rest again, and use that response if it arrives first."""
        first = self._connections[0]
        stall_s = max(self._delay_s, _MIN_BODY_STALL_S)
        if self._etag is not None and stall_s < first.timeout_s:
            if poll_ready([first], stall_s):
                return
            hedge = self._send_hedge(f"bytes={self._position}-{self._position + self._remaining - 1}")
            if hedge is not None:
                self._connections.append(hedge)
                has_won = self._race_for_rest(first, hedge)
                self._keep_only(hedge if has_won else first)
                self._etag = None  # a body is hedged at most once
                if has_won:
                    return
        first.wait_for_data()

    def _race_for_rest(self, first: Connection, hedge: Connection) -> bool:
        """Return whether *hedge* responds with the rest of the same object before *first* continues."""
        while ready := poll_ready([first, hedge], first.timeout_s):
            head = None
            with suppress(OSError):
                if first not in ready and (head := hedge.receive_head()) is None:
                    continue
            return (
                head is not None
                and (head.status, _first_byte(head), head.length) == (206, self._position, self._remaining)
                and head.headers.get("etag", "").strip('"') == self._etag
            )
        raise TimeoutError("timed out while waiting for the response")

    def close(self) -> None:
        while self._connections:
            self._pool.discard(self._connections.pop())
        super().close()


def _first_byte(head: ResponseHead) -> int:
    """Return the position in the object at which the body starts."""
    matched = _CONTENT_RANGE.match(head.headers.get("content-range", ""))
    return 0 if matched is None else int(matched[1])


# --- Decides when a slow GET is hedged, that is, sent a second time on another connection.
INITIAL_DELAY_MS = 300
"""The delay until there are enough samples."""
LOCAL_DELAY_MS = 1_000
"""The minimum delay for a server that can respond at once. If it is slow it is busy, and a hedge adds load."""
HEDGES_PER_GET = 0.06
INITIAL_HEDGES = 2
THROTTLED_PAUSE_MS = 10_000

_SAMPLES = 48
_MIN_SAMPLES = 4
_LOCAL_LATENCY_MS = 5
_MIN_DELAY_MS = 25
_MAX_SAVED_HEDGES = 10
_URGENT = (Priority.CONSUMER, Priority.METADATA)
_PATIENCE_FACTOR = 3
"""Multiplies the delay of other requests, which keeps the budget for the urgent ones."""


class HedgePolicy:
    """Derives the hedge delay from recent latencies, and limits hedges to a fraction of the GETs. Thread-safe."""

    def __init__(self, clock: Clock, limits: RateLimits) -> None:
        self._clock = clock
        self._limits = limits
        self._lock = threading.Lock()
        self._latencies_ms: deque[int] = deque(maxlen=_SAMPLES)
        self._budget: float = INITIAL_HEDGES
        self._paused_until_ms: int | None = None

    def record_latency(self, latency_ms: int) -> None:
        """Record the time from sending a GET to its response headers. Each GET earns a fraction of a hedge."""
        with self._lock:
            self._latencies_ms.append(latency_ms)
            self._budget = min(self._budget + HEDGES_PER_GET, _MAX_SAVED_HEDGES)

    def record_throttling(self) -> None:
        self._paused_until_ms = self._clock.monotonic_ms() + THROTTLED_PAUSE_MS

    def delay_ms(self, priority: Priority) -> float:
        """Return how long a GET waits for a response before it is hedged."""
        with self._lock:
            latencies_ms = sorted(self._latencies_ms)
        count = len(latencies_ms)
        if count < _MIN_SAMPLES:
            delay_ms: float = INITIAL_DELAY_MS
        else:
            floor_ms = LOCAL_DELAY_MS if latencies_ms[count // 16] < _LOCAL_LATENCY_MS else _MIN_DELAY_MS
            delay_ms = max(floor_ms, 2 * latencies_ms[count // 2], 1.5 * latencies_ms[(count - 1) * 9 // 10])
        if priority not in _URGENT:
            return _PATIENCE_FACTOR * delay_ms
        return delay_ms if self._budget >= 2 else 1.5 * delay_ms  # the last hedge is kept for a clear stall

    def try_hedge(self) -> bool:
        """Take one hedge from the budget. Return False if there is none, or if reads are throttled or rate-limited."""
        with self._lock:
            is_paused = self._paused_until_ms is not None and self._clock.monotonic_ms() < self._paused_until_ms
            if is_paused or self._limits.reads_limited or self._budget < 1:
                return False
            self._budget -= 1
            return True
