"""When to try again after a failure, and when a failure has lasted."""

from collections.abc import Collection, Hashable, Iterator
from dataclasses import dataclass
from itertools import count
from typing import Final

from tierd.base.clock import Clock


# --- Exponential backoff, shared by all retry loops.
@dataclass(frozen=True, slots=True)
class Backoff:
    """Delays that start at *initial_ms* and double after each failure, up to *max_ms*. The caller does the waiting."""

    initial_ms: int
    max_ms: int

    def delay_ms(self, failures: int) -> int:
        """Return the delay after this many consecutive failures (1 or more)."""
        return min(self.initial_ms << min(failures - 1, self.max_ms.bit_length()), self.max_ms)

    def delays_s(self) -> Iterator[float]:
        """Yield the delay in seconds after the first, second and each further failure."""
        return (self.delay_ms(failures) / 1000 for failures in count(1))


# --- Decides when a failure that routine work on Kafka explains has lasted, and so becomes a problem and a warning.
# A restart of a broker, an election or the creation of a topic makes requests fail for a moment. Retries begin at once
# regardless. A failure that only a person can end, such as a missing permission, needs no grace period.
GRACE_MS: Final = 60_000
"""Covers the restart of a broker, or the 18 s in which Kafka notices a dead one, with timeouts and backoff."""


class GracePeriod:
    """The grace period of one condition. Not thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._started_ms: int | None = None

    def start(self) -> None:
        """Record that the condition holds. Only the first call after a `reset` has an effect."""
        if self._started_ms is None:
            self._started_ms = self._clock.monotonic_ms()

    def reset(self) -> None:
        """Record that the condition has ended."""
        self._started_ms = None

    def update(self, *, holds: bool) -> None:
        if holds:
            self.start()
        else:
            self.reset()

    @property
    def is_running(self) -> bool:
        return self.is_started and not self.is_over

    @property
    def is_started(self) -> bool:
        return self._started_ms is not None

    @property
    def is_over(self) -> bool:
        return self._started_ms is not None and self._clock.monotonic_ms() - self._started_ms >= GRACE_MS


class GracePeriods[Key: Hashable]:
    """A grace period for each subject of a condition, such as each topic. Not thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._periods: dict[Key, GracePeriod] = {}

    def start(self, key: Key) -> None:
        self._periods.setdefault(key, GracePeriod(self._clock)).start()

    def reset(self, key: Key) -> None:
        self._periods.pop(key, None)

    def update(self, keys: Collection[Key]) -> None:
        """Record that the condition holds for exactly these subjects."""
        self._periods = {key: period for key, period in self._periods.items() if key in keys}
        for key in keys:
            self.start(key)

    def is_running(self, key: Key) -> bool:
        return key in self._periods and self._periods[key].is_running

    def is_over(self, key: Key) -> bool:
        return key in self._periods and self._periods[key].is_over
