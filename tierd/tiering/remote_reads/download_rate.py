"""Measures how fast remote reads download, and derives how much they may request at a time. No I/O.

A reader is served when its range is complete, and concurrent downloads share the bandwidth. The bytes in flight
therefore decide how long readers wait. It does not matter whether a rate limit or the bucket is the bottleneck.
"""

from tierd.config.topic_settings import MIB

BUDGET_MS = 4_000
"""The budget is what arrives in this time. It is many round trips, so it does not limit a fast bucket."""
MIN_BUDGET_BYTES = 4 * MIB
"""The budget while the rate is low or unknown."""
_MIN_SAMPLE_MS = 50
"""A shorter download may have been a burst that a rate limit allows."""
_DECAY_MS = 2 * BUDGET_MS
"""The measurements are scaled down to this much download time, so that older ones lose their weight."""
_EXPIRY_MS = 10_000
"""The measurements are discarded after this long without a download."""


class DownloadRate:
    """The bytes of finished downloads per time in which any download was in flight. Times are monotonic."""

    def __init__(self) -> None:
        self._running = 0
        self._received_bytes = 0.0
        self._busy_ms = 0.0
        self._changed_ms = 0

    def on_start(self, now_ms: int) -> None:
        self._advance(now_ms)
        self._running += 1

    def on_finish(self, now_ms: int, received_bytes: int) -> None:
        self._advance(now_ms)
        self._running -= 1
        self._received_bytes += received_bytes
        if self._busy_ms > _DECAY_MS:
            self._received_bytes *= _DECAY_MS / self._busy_ms
            self._busy_ms = _DECAY_MS

    def budget_bytes(self, now_ms: int) -> int:
        """Return how many bytes may be in flight."""
        if self._has_expired(now_ms):
            return MIN_BUDGET_BYTES
        busy_ms = self._busy_ms + (now_ms - self._changed_ms if self._running else 0)
        return max(MIN_BUDGET_BYTES, int(self._received_bytes * BUDGET_MS / max(busy_ms, _MIN_SAMPLE_MS)))

    def _advance(self, now_ms: int) -> None:
        if self._has_expired(now_ms):
            self._received_bytes = self._busy_ms = 0
        elif self._running:
            self._busy_ms += now_ms - self._changed_ms
        self._changed_ms = now_ms

    def _has_expired(self, now_ms: int) -> bool:
        return not self._running and now_ms - self._changed_ms > _EXPIRY_MS
