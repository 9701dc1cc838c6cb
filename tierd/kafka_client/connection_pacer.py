"""Limits the rate of new connections to each broker."""

import threading
from collections import deque
from collections.abc import Hashable


class ConnectionPacer:
    """Counts the connections of the last second. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._recent: deque[tuple[float, Hashable]] = deque()
        """The time until which each connection counts, and its broker."""

    def try_acquire(self, broker: Hashable, max_per_s: int, now_s: float) -> float:
        """Count a connection and return 0, or return the seconds to wait before the next call."""
        with self._lock:
            while self._recent and self._recent[0][0] <= now_s:
                self._recent.popleft()
            expiries_s = [until_s for until_s, other in self._recent if other == broker and until_s > now_s]
            if len(expiries_s) >= max_per_s:
                return expiries_s[0] - now_s
            self._recent.append((now_s + 1, broker))
            return 0
