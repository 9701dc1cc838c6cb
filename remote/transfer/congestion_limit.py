"""Limits large transfers while they slow down consumers' requests. Pure; not thread-safe.

Priorities order the requests of this process, but not the queues of a saturated link or server. Those show in the time
that consumers wait for a response. It is compared with the time while there were almost no large transfers, so a store
that is slow for another reason does not keep uploads limited.
"""

from collections import deque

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
