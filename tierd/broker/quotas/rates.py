"""Rate measurement for quotas: Kafka's sampled sliding windows, and a token bucket."""

import math
from collections import deque
from typing import Final

_MAX_THROTTLE_MS: Final = 2**31 - 1
"""The largest throttle time that a response can carry. A tiny quota could produce a larger one."""


class SampledRate:
    """A rate over the last *number* windows of *window_ms* each. A window starts with its first sample."""

    __slots__ = ("_kept_ms", "_min_span_ms", "_samples", "_total", "_window_ms")

    def __init__(self, number: int, window_ms: int) -> None:
        self._window_ms = window_ms
        self._kept_ms = number * window_ms
        self._min_span_ms = max(number - 1, 1) * window_ms
        self._samples: deque[list[float]] = deque()
        """The start time and total amount of each window."""
        self._total = 0.0

    def add(self, amount: float, max_per_s: float, now_ms: int) -> int:
        """Record *amount*, and return the milliseconds until the rate falls to *max_per_s*, or 0 if it is within it."""
        samples = self._samples
        self._expire(now_ms - self._kept_ms)
        if samples and now_ms - samples[-1][0] < self._window_ms:
            samples[-1][1] += amount
        else:
            samples.append([now_ms, amount])
        self._total += amount
        return self._throttle_ms(max_per_s, now_ms)

    def owed_ms(self, max_per_s: float, now_ms: int) -> int:
        """Return the remaining throttle time without recording anything."""
        self._expire(now_ms - self._kept_ms)
        return self._throttle_ms(max_per_s, now_ms)

    def _throttle_ms(self, max_per_s: float, now_ms: int) -> int:
        if self._total * 1000 <= max_per_s * self._min_span_ms:
            return 0
        span_ms = max(now_ms - self._samples[0][0], self._min_span_ms)
        rate = self._total * 1000 / span_ms
        return math.ceil(min((rate - max_per_s) / max_per_s * span_ms, _MAX_THROTTLE_MS)) if rate > max_per_s else 0

    def _expire(self, expired_ms: int) -> None:
        samples = self._samples
        while samples and samples[0][0] <= expired_ms:
            self._total -= samples.popleft()[1]
            if not samples:
                self._total = 0.0  # discard accumulated rounding errors


class TokenBucket:
    """A token bucket that can go into debt: any amount may be taken while the balance is not negative."""

    __slots__ = ("_tokens", "_updated_ms")

    def __init__(self, capacity: float, now_ms: int) -> None:
        self._tokens = capacity
        self._updated_ms = now_ms

    def take(self, amount: float, max_per_s: float, capacity: float, now_ms: int, *, strict: bool) -> bool:
        """Take *amount* and return True. If *strict* and the bucket is in debt, take nothing and return False."""
        gained = (now_ms - self._updated_ms) * max_per_s / 1000
        self._tokens, self._updated_ms = min(self._tokens + gained, capacity), now_ms
        if strict and self._tokens < 0:
            return False
        self._tokens -= amount
        return True

    def debt_ms(self, max_per_s: float, now_ms: int) -> int:
        """Return the time until the bucket is out of debt."""
        owed = -self._tokens * 1000 / max_per_s - (now_ms - self._updated_ms)
        return max(math.ceil(min(owed, _MAX_THROTTLE_MS)), 0)
