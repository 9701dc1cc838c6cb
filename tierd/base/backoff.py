"""Exponential backoff, shared by all retry loops."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count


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
