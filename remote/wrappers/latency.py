"""Histograms of the duration of S3 requests, by operation."""

import threading
from bisect import bisect_left
from dataclasses import dataclass

BOUNDS_MS = (5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 30_000, 60_000)
"""The inclusive upper bounds of the histogram's intervals. One more interval counts all longer requests."""


@dataclass(frozen=True, slots=True)
class Latencies:
    """The durations of the requests of one S3 operation."""

    operation: str
    counts: tuple[int, ...]
    """The number of requests in each interval; not cumulative."""
    total_ms: int

    def plus(self, other: Latencies) -> Latencies:
        counts = tuple(mine + theirs for mine, theirs in zip(self.counts, other.counts, strict=True))
        return Latencies(self.operation, counts, self.total_ms + other.total_ms)


class LatencyRecorder:
    """Collects `Latencies` from its creation on. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: dict[str, list[int]] = {}
        self._totals_ms: dict[str, int] = {}

    def record(self, operation: str, duration_ms: int) -> None:
        with self._lock:
            if operation not in self._counts:
                self._counts[operation], self._totals_ms[operation] = [0] * (len(BOUNDS_MS) + 1), 0
            self._counts[operation][bisect_left(BOUNDS_MS, duration_ms)] += 1
            self._totals_ms[operation] += duration_ms

    def snapshot(self) -> tuple[Latencies, ...]:
        with self._lock:
            return tuple(Latencies(name, tuple(counts), self._totals_ms[name]) for name, counts in self._counts.items())
