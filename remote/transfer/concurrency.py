"""Admits requests to the bucket by priority, up to an adaptive limit. Thread-safe."""

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tierd.base.clock import Clock
from tierd.config.topic_settings import MIB
from tierd.remote.errors import RequestTimedOut, Throttled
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


# --- Chooses the number of concurrent requests from throughput and overload signals. Pure; not thread-safe.
# While the limit is in use, it is raised experimentally, and the increase is kept only if throughput follows.
# Throttling and timeouts lower it by a third, once per round of requests.
INITIAL_CONCURRENCY = 32
MAX_CONCURRENCY = 128

_MIN_AFTER_TIMEOUT = 4
"""Timeouts may mean an outage and not overload, so they leave enough requests to notice the recovery."""
_REQUEST_WEIGHT_BYTES = MIB
"""A request counts as this many bytes, so that one measure of throughput covers small and large objects."""
_MIN_WINDOW_MS = 200
_BUSY_FRACTION = 0.75
_MIN_GAIN = 0.3
"""An increase is kept if throughput grows by at least this fraction of it."""
_HOLD_WINDOWS = 5
"""The number of windows without an increase that follow a decrease or a useless increase."""
_CAUTIOUS_MS = 10_000
"""Increases are small for this long after an overload."""
_RESET_MS = 30_000


@dataclass(slots=True)
class _Window:
    """One measurement of throughput. It begins when the limit is in use."""

    started_ms: int
    requests: int = 0
    size_bytes: int = 0


@dataclass(frozen=True, slots=True)
class _Experiment:
    """The state before a trial increase of the limit."""

    limit: int
    bytes_per_ms: float


class AdaptiveLimit:
    """The concurrency limit. The caller reports the start and the outcome of each request."""

    def __init__(self, initial: int = INITIAL_CONCURRENCY, maximum: int = MAX_CONCURRENCY) -> None:
        self.value = initial
        self.generation = 0
        """Counts the decreases. A request that began before the last one says nothing about the current limit."""
        self._initial = initial
        self._maximum = maximum
        self._window: _Window | None = None
        self._experiment: _Experiment | None = None
        self._hold_windows = 0
        self._succeeded_ms = 0
        self._overloaded_ms: int | None = None

    def on_start(self, now_ms: int, in_flight: int) -> None:
        """Record the start of a request, which *in_flight* includes."""
        if in_flight == 1 and now_ms - self._succeeded_ms >= _MIN_WINDOW_MS:
            self._window = self._experiment = None  # idle time is not low throughput
            if not self._was_overloaded_within(_RESET_MS, now_ms):
                self.value = max(self.value, self._initial)
        if self._window is None and in_flight >= _BUSY_FRACTION * self.value:
            self._window = _Window(now_ms)

    def on_bytes(self, size_bytes: int) -> None:
        if self._window is not None:
            self._window.size_bytes += size_bytes

    def on_success(self, now_ms: int) -> None:
        self._succeeded_ms = now_ms
        if (window := self._window) is None:
            return
        window.requests += 1
        elapsed_ms = now_ms - window.started_ms
        if window.requests >= 2 * self.value and elapsed_ms >= _MIN_WINDOW_MS:
            self._window = None
            self._adjust(now_ms, (window.size_bytes + window.requests * _REQUEST_WEIGHT_BYTES) / elapsed_ms)

    def on_overload(self, now_ms: int, generation: int, *, timed_out: bool) -> None:
        """Record that a request that began in *generation* was throttled or timed out."""
        self._overloaded_ms = now_ms
        if generation != self.generation:
            return
        minimum = min(self.value, _MIN_AFTER_TIMEOUT) if timed_out else 1
        self.value = max(minimum, self.value * 2 // 3)
        self.generation += 1
        self._window = self._experiment = None
        self._hold_windows = _HOLD_WINDOWS

    def _adjust(self, now_ms: int, bytes_per_ms: float) -> None:
        before, self._experiment = self._experiment, None
        if before is not None and bytes_per_ms / before.bytes_per_ms - 1 < _MIN_GAIN * (self.value / before.limit - 1):
            self.value, self._hold_windows = before.limit, _HOLD_WINDOWS
        elif self._hold_windows:
            self._hold_windows -= 1
        elif self.value < self._maximum:
            self._experiment = _Experiment(self.value, bytes_per_ms)
            step = self.value // (8 if self._was_overloaded_within(_CAUTIOUS_MS, now_ms) else 2)
            self.value = min(self._maximum, self.value + max(1, step))

    def _was_overloaded_within(self, period_ms: int, now_ms: int) -> bool:
        return self._overloaded_ms is not None and now_ms - self._overloaded_ms < period_ms


# --- Limits large transfers while they slow down consumers' requests. Pure; not thread-safe.
# Priorities order the requests of this process, but not the queues of a saturated link or server. Those show in the
# time that consumers wait for a response. It is compared with the time while there were almost no large transfers, so a
# store that is slow for another reason does not keep uploads limited.
MIN_TRANSFERS = 2
_BASELINE_SAMPLES = 64
_RECENT_SAMPLES = 4
_SLOW_SAMPLES = 3
_SLOW_FACTOR = 1.3
_SLOW_MARGIN_MS = 5
_GROWTH_INTERVAL_MS = 500
_EXPIRY_MS = 10_000
"""The limit ends after this time without a consumer's request."""


class CongestionLimit:
    """The number of uploads, or of background requests, that may be in flight while consumers read.

    It is halved when most of a few responses are slow. It grows at intervals while it is reached, unless the latest
    response was slow.
    """

    def __init__(self) -> None:
        self._value = MIN_TRANSFERS
        self._changed_ms = 0
        self._expires_ms: int | None = None
        self._baseline_ms: deque[int] = deque(maxlen=_BASELINE_SAMPLES)
        self._recent_ms: deque[int] = deque(maxlen=_RECENT_SAMPLES)
        """The latest responses since the last decrease, during large transfers."""

    def value_at(self, now_ms: int) -> int | None:
        """Return the limit, or None if no consumer is reading."""
        return self._value if self._is_active(now_ms) else None

    def allows(self, now_ms: int, transfers: int) -> bool:
        """Return whether a transfer may start while *transfers* are in flight."""
        if not self._is_active(now_ms) or transfers < self._value:
            return True
        is_due = transfers == self._value and now_ms - self._changed_ms >= _GROWTH_INTERVAL_MS
        if is_due and not (self._recent_ms and self._recent_ms[-1] > self._slow_ms()):
            self._value, self._changed_ms = self._value + max(1, self._value // 4), now_ms
        return transfers < self._value

    def on_response(self, now_ms: int, latency_ms: int, transfers: int) -> None:
        """Record how long a consumer's request waited for its response while *transfers* were in flight."""
        if not self._is_active(now_ms):
            self._value, self._changed_ms = max(MIN_TRANSFERS, transfers), now_ms
        self._expires_ms = now_ms + _EXPIRY_MS
        if transfers <= MIN_TRANSFERS:
            self._baseline_ms.append(latency_ms)
            self._recent_ms.clear()
            return
        self._recent_ms.append(latency_ms)
        slow_ms = self._slow_ms()
        if sum(recent_ms > slow_ms for recent_ms in self._recent_ms) >= _SLOW_SAMPLES:
            self._value, self._changed_ms = max(MIN_TRANSFERS, min(self._value, transfers) // 2), now_ms
            self._recent_ms.clear()

    def _is_active(self, now_ms: int) -> bool:
        return self._expires_ms is not None and now_ms < self._expires_ms

    def _slow_ms(self) -> float:
        """Return the latency above which a response is slow. Without a baseline all are, so that one is measured."""
        if not (samples_ms := sorted(self._baseline_ms)):
            return -1
        count = len(samples_ms)
        return max(_SLOW_FACTOR * samples_ms[count // 2], samples_ms[(count - 1) * 4 // 5]) + _SLOW_MARGIN_MS
