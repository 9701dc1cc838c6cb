"""Limits large transfers while they slow down consumers' requests. Pure; not thread-safe.

Priorities order the requests of this process, but not the queues of a saturated link or server. Those show in the time
that consumers wait for a response. It is compared with the time while there were almost no large transfers, so a store
that is slow for another reason does not keep uploads limited.
"""

from collections import deque

MIN_TRANSFERS = 2
_BASELINE_SAMPLES = 64
_BATCH_SAMPLES = 4
_SLOW_FACTOR = 1.3
_SLOW_MARGIN_MS = 5
_GROWTH_INTERVAL_MS = 500
_EXPIRY_MS = 10_000
"""The limit ends after this time without a consumer's request."""


class CongestionLimit:
    """The number of uploads, or of background requests, that may be in flight while consumers read.

    It is halved when most of a few responses are slow. Otherwise it grows at intervals while it is reached.
    """

    def __init__(self) -> None:
        self._value = MIN_TRANSFERS
        self._changed_ms = 0
        self._expires_ms: int | None = None
        self._baseline_ms: deque[int] = deque(maxlen=_BASELINE_SAMPLES)
        self._batch_ms: list[int] = []

    def allows(self, now_ms: int, transfers: int) -> bool:
        """Return whether a transfer may start while *transfers* are in flight."""
        if not self._is_active(now_ms) or transfers < self._value:
            return True
        if transfers == self._value and now_ms - self._changed_ms >= _GROWTH_INTERVAL_MS:
            self._value, self._changed_ms = self._value + max(1, self._value // 4), now_ms
        return transfers < self._value

    def on_response(self, now_ms: int, latency_ms: int, transfers: int) -> None:
        """Record how long a consumer's request waited for its response while *transfers* were in flight."""
        if not self._is_active(now_ms):
            self._value, self._changed_ms = max(MIN_TRANSFERS, transfers), now_ms
        self._expires_ms = now_ms + _EXPIRY_MS
        if transfers <= MIN_TRANSFERS:
            self._baseline_ms.append(latency_ms)
            return
        self._batch_ms.append(latency_ms)
        if len(self._batch_ms) == _BATCH_SAMPLES:
            if sorted(self._batch_ms)[1] > self._slow_ms():
                self._value, self._changed_ms = max(MIN_TRANSFERS, min(self._value, transfers) // 2), now_ms
            self._batch_ms.clear()

    def _is_active(self, now_ms: int) -> bool:
        return self._expires_ms is not None and now_ms < self._expires_ms

    def _slow_ms(self) -> float:
        """Return the latency above which a response is slow. Without a baseline all are, so that one is measured."""
        if not (samples_ms := sorted(self._baseline_ms)):
            return -1
        count = len(samples_ms)
        return max(_SLOW_FACTOR * samples_ms[count // 2], samples_ms[(count - 1) * 4 // 5]) + _SLOW_MARGIN_MS
