"""Decides when a slow GET is hedged, that is, sent a second time on another connection."""

import threading
from collections import deque

from tierd.base.clock import Clock
from tierd.remote.transfer.priority import Priority
from tierd.remote.wrappers.rate_limits import RateLimits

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
