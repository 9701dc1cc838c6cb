"""Limits the rate at which a replay sends, and the amount that is in flight."""

import threading
import time
from collections import Counter
from collections.abc import Hashable
from math import inf

from tierd.base.clock import Clock

SLICES_PER_S = 10
"""Under a rate limit, a batch has at most this fraction of a second's records."""
_WINDOW_INTERVALS = 3
_MIN_WINDOW_BYTES, _MAX_WINDOW_BYTES = 1 << 20, 32 << 20


class RateLimit:
    """Limits records and bytes per second. Time in which nothing was sent is not made up for."""

    def __init__(self, records_per_s: float | None, bytes_per_s: int | None, clock: Clock) -> None:
        self._records_per_s, self._bytes_per_s, self._clock = records_per_s, bytes_per_s, clock
        self._due_ms = float(clock.monotonic_ms())

    def reserve(self, records: int, size_bytes: int) -> float:
        """Return the seconds to wait before sending these records."""
        now_ms = self._clock.monotonic_ms()
        start_ms = max(self._due_ms, now_ms - 1000 / SLICES_PER_S)
        duration_s = max(records / (self._records_per_s or inf), size_bytes / (self._bytes_per_s or inf))
        self._due_ms = start_ms + 1000 * duration_s
        return max(0.0, (start_ms - now_ms) / 1000)


class SendWindow:
    """Limits the memory of the unacknowledged batches of all owners, and applies the rate limit. Thread-safe.

    The window is what the target acknowledges in a few commit intervals, so that a throttled one can drain it within
    the transaction timeout. It should have batches of many partitions, because a request carries only one of each.
    """

    def __init__(self, rate: RateLimit, interval_ms: int, clock: Clock) -> None:
        self._rate, self._interval_ms, self._clock = rate, interval_ms, clock
        self._changed = threading.Condition()
        self._held, self._held_bytes = Counter[Hashable](), 0
        self._closed: set[Hashable] = set()
        self._interval_start_ms = clock.monotonic_ms()
        self._released_bytes = self._released_before_bytes = 0

    def acquire(self, owner: Hashable, memory_bytes: int, records: int, size_bytes: int) -> None:
        """Wait until a batch may be sent. Only one thread may call this."""
        if delay_s := self._rate.reserve(records, size_bytes):
            time.sleep(delay_s)
        with self._changed:
            if not self._has_space():
                self._changed.wait_for(self._is_refill_due)
            if owner not in self._closed:
                self._held[owner] += memory_bytes
                self._held_bytes += memory_bytes

    def release(self, owner: Hashable, memory_bytes: int) -> None:
        with self._changed:
            if (now_ms := self._clock.monotonic_ms()) - self._interval_start_ms >= self._interval_ms:
                self._interval_start_ms = now_ms
                self._released_before_bytes, self._released_bytes = self._released_bytes, 0
            self._released_bytes += memory_bytes
            self._held[owner] -= memory_bytes
            self._held_bytes -= memory_bytes
            if self._is_refill_due():
                self._changed.notify()

    def close(self, owner: Hashable) -> None:
        """Free all that *owner* holds or acquires later. It must not release any more."""
        with self._changed:
            self._closed.add(owner)
            self._held_bytes -= self._held.pop(owner, 0)
            self._changed.notify()

    def _has_space(self, share: float = 1) -> bool:
        recent_bytes = _WINDOW_INTERVALS * max(self._released_bytes, self._released_before_bytes)
        return self._held_bytes < share * min(max(recent_bytes, _MIN_WINDOW_BYTES), _MAX_WINDOW_BYTES)

    def _is_refill_due(self) -> bool:
        """A switch of threads costs too much to make one for each batch."""
        return self._has_space(0.9)
