"""Rate limits for the bucket: upload bytes, download bytes and requests per second. Thread-safe.

A transfer waits before it sends, so even its first bytes respect the limit, and idle time allows almost no burst.
Waiting transfers take turns in small pieces, which gives each an equal share.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import IntEnum

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable

_CREDIT_MS = 100
"""Unused capacity carries over for this long, so a thread that wakes up late loses nothing."""
_PIECES_PER_SECOND = 8
_REPORT_INTERVAL_MS = 1000
_MIN_PIECE_BYTES = 4096
_OLDEST_EVERY = 4
"""Every fourth request is the oldest waiting one regardless of priority, which prevents starvation."""


class RequestPriority(IntEnum):
    """The order in which rate-limited requests are sent. Lower values go first."""

    CLIENT = 0
    """A client is waiting for the result."""
    OWN = 1
    LATER = 2
    """Background work such as a sweep."""


_thread_state = threading.local()


@contextmanager
def request_priority(urgency: RequestPriority) -> Iterator[None]:
    """Set the priority of this thread's requests within the block."""
    before: RequestPriority = getattr(_thread_state, "urgency", RequestPriority.OWN)
    _thread_state.urgency = urgency
    try:
        yield
    finally:
        _thread_state.urgency = before


class Pacer:
    """Computes when an amount may be sent at a rate of *per_second*. Not thread-safe."""

    def __init__(self, per_second: int) -> None:
        self.per_second = per_second
        self._reserved_until_ms: float | None = None

    def take(self, now_ms: int, amount: int) -> float:
        """Reserve *amount* after all earlier reservations, and return the time at which it may be sent."""
        begin_ms = now_ms if self._reserved_until_ms is None else max(now_ms - _CREDIT_MS, self._reserved_until_ms)
        self._reserved_until_ms = begin_ms + amount * 1000 / self.per_second
        return self._reserved_until_ms

    def free_ms(self, now_ms: int) -> float:
        """Return the time until all reservations have elapsed, or 0 if they have."""
        return 0.0 if self._reserved_until_ms is None else max(0.0, self._reserved_until_ms - now_ms)


class ByteRateLimit:
    """The byte rate limit for one direction."""

    def __init__(self, per_second: int, clock: Clock, closing: threading.Event) -> None:
        self._rate = Pacer(per_second)
        self._clock = clock
        self._closing = closing
        self._lock = threading.Lock()
        self.piece_bytes = max(_MIN_PIECE_BYTES, per_second // _PIECES_PER_SECOND)
        self.per_second = per_second
        self.over = False
        """Set when a new limit replaces this one. Waiting threads then proceed."""

    @property
    def is_holding(self) -> bool:
        """Whether the limit is delaying transfers right now."""
        return self._rate.free_ms(self._clock.monotonic_ms()) > 0

    def wait(self, size_bytes: int, waited: Callable[[int], None]) -> None:
        """Block until *size_bytes* may be sent, reporting delays to *waited*. Raise RemoteUnavailable on close."""
        while size_bytes > 0:
            piece = min(size_bytes, self.piece_bytes)
            size_bytes -= piece
            with self._lock:
                now_ms = self._clock.monotonic_ms()
                left_ms = self._rate.take(now_ms, piece) - now_ms
            while left_ms > 0 and not self.over:
                pause_ms = min(left_ms, _REPORT_INTERVAL_MS)
                if self._closing.wait(pause_ms / 1000):
                    raise RemoteUnavailable("the store is closed")
                left_ms -= pause_ms
                waited(int(pause_ms))
            waited(0)
            if self.over:
                return


class RequestRateLimit:
    """The rate limit for requests of all types, which are served by priority."""

    def __init__(self, per_second: int, clock: Clock, closing: threading.Event) -> None:
        self._rate = Pacer(per_second)
        self._clock = clock
        self._closing = closing
        self._changed = threading.Condition()
        self._waiting: dict[RequestPriority, deque[int]] = {urgency: deque() for urgency in RequestPriority}
        self._granted = 0
        self._last_ticket = 0
        self.per_second = per_second
        self.over = False
        """See `ByteRateLimit.over`."""

    @property
    def is_holding(self) -> bool:
        """Whether any request is waiting for its turn."""
        return any(self._waiting.values())

    def wait(self, waited: Callable[[int], None]) -> None:
        """Block until a request may be sent, calling *waited* periodically. Raise RemoteUnavailable on close."""
        queue = self._waiting[getattr(_thread_state, "urgency", RequestPriority.OWN)]
        with self._changed:
            self._last_ticket += 1
            ticket = self._last_ticket
            queue.append(ticket)
            try:
                while not self.over and (left_ms := self._left_ms(ticket)) != 0:
                    if self._closing.is_set():
                        raise RemoteUnavailable("the store is closed")
                    self._changed.wait(
                        _REPORT_INTERVAL_MS / 1000 if left_ms is None else min(left_ms, _REPORT_INTERVAL_MS) / 1000
                    )
                    waited(0)
                self._rate.take(self._clock.monotonic_ms(), 1)
                self._granted += 1
            finally:
                queue.remove(ticket)
                self._changed.notify_all()

    def _left_ms(self, ticket: int) -> float | None:
        """Return how long *ticket* must still wait, or None if another request is ahead of it."""
        return self._rate.free_ms(self._clock.monotonic_ms()) if self._next_ticket() == ticket else None

    def _next_ticket(self) -> int:
        heads = [queue[0] for queue in self._waiting.values() if queue]
        return min(heads) if self._granted % _OLDEST_EVERY == _OLDEST_EVERY - 1 else heads[0]

    def close(self) -> None:
        """Wake all waiting threads. The caller has set *closing*."""
        with self._changed:
            self._changed.notify_all()


class RateLimits:
    def __init__(
        self,
        clock: Clock,
        *,
        upload: int | None = None,
        download: int | None = None,
        requests: int | None = None,
    ) -> None:
        """Set the initial limits, in bytes or requests per second. None means unlimited."""
        self._clock = clock
        self._closing = threading.Event()
        self._upload: ByteRateLimit | None = None
        self._download: ByteRateLimit | None = None
        self._requests: RequestRateLimit | None = None
        self.change(upload=upload, download=download, requests=requests)
        self.wait_listeners: list[Callable[[int], None]] = []
        """Listeners that a throttled thread calls with its delay in ms, to show that its transfer is not stalled."""

    def change(self, *, upload: int | None, download: int | None, requests: int | None) -> None:
        """Replace the limits, also for threads that are already waiting. Calls must not overlap."""
        self._upload = _replace_limit(
            self._upload, upload, lambda rate: ByteRateLimit(rate, self._clock, self._closing)
        )
        self._download = _replace_limit(
            self._download, download, lambda rate: ByteRateLimit(rate, self._clock, self._closing)
        )
        self._requests = _replace_limit(
            self._requests, requests, lambda rate: RequestRateLimit(rate, self._clock, self._closing)
        )

    def request(self) -> None:
        """Wait before a request. Like `upload` and `download`, raise RemoteUnavailable if the store is closed."""
        if (limit := self._requests) is not None:
            limit.wait(self._report_delay)

    def upload(self, size_bytes: int) -> None:
        """Wait before sending *size_bytes*."""
        if (limit := self._upload) is not None:
            limit.wait(size_bytes, self._report_delay)

    def download(self, size_bytes: int) -> None:
        """Wait before reading *size_bytes* from the connection."""
        if (limit := self._download) is not None:
            limit.wait(size_bytes, self._report_delay)

    def _report_delay(self, pause_ms: int) -> None:
        for listener in self.wait_listeners:
            listener(pause_ms)

    def upload_piece(self, most_bytes: int) -> int:
        """Return the number of bytes to send at a time."""
        return most_bytes if (limit := self._upload) is None else min(most_bytes, limit.piece_bytes)

    def download_piece(self, most_bytes: int) -> int:
        """Return the number of bytes to receive at a time."""
        return most_bytes if (limit := self._download) is None else min(most_bytes, limit.piece_bytes)

    @property
    def holding_copies(self) -> str | None:
        """The name of the setting that is throttling uploads or requests now, if any."""
        limits = {"remote.upload.bytes.per.second": self._upload, "remote.requests.per.second": self._requests}
        return next((name for name, limit in limits.items() if limit is not None and limit.is_holding), None)

    @property
    def downloads_limited(self) -> bool:
        return self._download is not None

    @property
    def reads_limited(self) -> bool:
        """Whether a limit applies to GET requests."""
        return self._download is not None or self._requests is not None

    @property
    def any(self) -> bool:
        """Whether any limit is configured."""
        return any((self._upload, self._download, self._requests))

    def close(self) -> None:
        """Interrupt all waits."""
        self._closing.set()
        if self._requests is not None:
            self._requests.close()


def _replace_limit[Limit: (ByteRateLimit, RequestRateLimit)](
    old: Limit | None, per_second: int | None, make: Callable[[int], Limit]
) -> Limit | None:
    """Return the limit for *per_second*. An unchanged limit is reused, so that its reservations still apply."""
    if old is not None and old.per_second == per_second:
        return old
    if old is not None:
        old.over = True
    return None if per_second is None else make(per_second)
