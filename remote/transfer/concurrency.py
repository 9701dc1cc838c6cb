"""Admits requests to the bucket by priority, up to an adaptive limit. Thread-safe."""

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tierd.base.clock import Clock
from tierd.remote.errors import RequestTimedOut, Throttled
from tierd.remote.transfer.adaptive_limit import AdaptiveLimit
from tierd.remote.transfer.congestion_limit import CongestionLimit
from tierd.remote.transfer.priority import Priority, current_priority

log = logging.getLogger(__name__)

_SHARES = {
    Priority.CONSUMER: 1 / 2,
    Priority.METADATA: 1 / 4,
    Priority.PREFETCH: 1 / 4,
    Priority.BULK: 1 / 4,
    Priority.BACKGROUND: 1 / 8,
}
"""The fraction of the limit, but at least one request, that a priority may use even while others use all of it."""
_YIELDING = (Priority.BULK, Priority.BACKGROUND)
"""The priorities that `CongestionLimit` applies to."""
_POLL_S = 0.25
_LOG_INTERVAL_MS = 60_000
_MAX_WAIT_MS = 5_000
"""After this wait, a request other than BULK is sent regardless of the limit. Requests that hang in an outage then
cannot delay its failure without bound, nor separate a write from the fencing check before it."""


class _ThreadState(threading.local):
    admitted = False


class ConcurrencyLimiter:
    """Limits the requests in flight. A consumer never waits for an upload to finish, and no priority is starved."""

    def __init__(self, clock: Clock, limit: AdaptiveLimit | None = None) -> None:
        self._clock = clock
        self._limit = limit or AdaptiveLimit()
        self._congestion = CongestionLimit()
        self._lock = threading.Lock()
        self._thread = _ThreadState()
        self._in_flight = dict.fromkeys(Priority, 0)
        self._waiting: dict[Priority, deque[threading.Event]] = {priority: deque() for priority in Priority}
        self._logged_ms: int | None = None
        self.in_flight = 0
        self.responded_ms: int | None = None
        """The monotonic time of the last response that showed a working bucket. The `Retrier` sets it."""

    @property
    def limit(self) -> int:
        return self._limit.value

    @property
    def congestion_limit(self) -> int | None:
        """The number of uploads that may be in flight while consumers read, or None if no consumer is reading."""
        return self._congestion.value_at(self._clock.monotonic_ms())

    @contextmanager
    def request(self, on_wait: Callable[[], None] = lambda: None) -> Iterator[None]:
        """Hold a slot for one attempt, and adapt the limit to its outcome. A nested request reuses the slot.

        *on_wait* is called periodically while the thread waits, and may raise to give up.
        """
        if self._thread.admitted:
            yield
            return
        priority = current_priority()
        self._acquire(priority, on_wait)
        generation, self._thread.admitted = self._limit.generation, True
        try:
            yield
        except (Throttled, RequestTimedOut) as error:
            self._on_overload(generation, error)
            raise
        else:
            with self._lock:
                self._limit.on_success(self._clock.monotonic_ms())
        finally:
            self._thread.admitted = False
            with self._lock:
                self._release(priority)

    def record_bytes(self, size_bytes: int) -> None:
        """Count the bytes of a request or response body toward the throughput."""
        with self._lock:
            self._limit.on_bytes(size_bytes)

    def record_latency(self, latency_ms: int) -> None:
        """Record the time from sending this thread's GET to its response headers."""
        if current_priority() is Priority.CONSUMER:
            with self._lock:
                transfers = max(self._in_flight[priority] for priority in _YIELDING)
                self._congestion.on_response(self._clock.monotonic_ms(), latency_ms, transfers)

    def _on_overload(self, generation: int, error: Throttled | RequestTimedOut) -> None:
        with self._lock:
            now_ms = self._clock.monotonic_ms()
            self._limit.on_overload(now_ms, generation, timed_out=isinstance(error, RequestTimedOut))
            if self._logged_ms is not None and now_ms - self._logged_ms < _LOG_INTERVAL_MS:
                return
            self._logged_ms = now_ms
        log.info("the bucket is overloaded; reducing concurrency", extra={"limit": self.limit, "why": str(error)})

    def _acquire(self, priority: Priority, on_wait: Callable[[], None]) -> None:
        with self._lock:
            if not self._waiting[priority] and self._has_slot(priority):
                self._admit(priority)
                return
            admitted = threading.Event()
            self._waiting[priority].append(admitted)
        deadline_ms = self._clock.monotonic_ms() + _MAX_WAIT_MS
        try:
            while not admitted.wait(_POLL_S):
                on_wait()
                if priority is not Priority.BULK and self._clock.monotonic_ms() >= deadline_ms:
                    break
        except BaseException:
            with self._lock:
                self._stop_waiting(priority, admitted)
                self._release(priority)
            raise
        with self._lock:
            self._stop_waiting(priority, admitted)

    def _stop_waiting(self, priority: Priority, admitted: threading.Event) -> None:
        """Take a slot beyond the limit, unless the waiter has one."""
        if not admitted.is_set():
            self._waiting[priority].remove(admitted)
            self._admit(priority)

    def _has_slot(self, priority: Priority) -> bool:
        own = self._in_flight[priority]
        if self.in_flight >= self.limit and own >= self.limit * _SHARES[priority]:
            return False
        return priority not in _YIELDING or self._congestion.allows(self._clock.monotonic_ms(), own)

    def _admit(self, priority: Priority) -> None:
        self._in_flight[priority] += 1
        self.in_flight += 1
        self._limit.on_start(self._clock.monotonic_ms(), self.in_flight)

    def _release(self, priority: Priority) -> None:
        self._in_flight[priority] -= 1
        self.in_flight -= 1
        for waiting_priority, queue in self._waiting.items():
            while queue and self._has_slot(waiting_priority):
                self._admit(waiting_priority)
                queue.popleft().set()
