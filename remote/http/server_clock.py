"""Estimates the server's time from the `Date` headers of its responses."""

import functools
from email.utils import parsedate_to_datetime

from tierd.base.clock import Clock


class ServerClock:
    """An estimate of the server's time.

    It uses the median of the last three `Date` headers, so that a single wrong one cannot change when data is deleted.
    Thread-safe, because the state is replaced by one tuple assignment.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._offsets_ms: tuple[int, ...] = ()
        """The offsets of the last three dates from the monotonic clock."""

    def saw(self, date: str | None) -> None:
        """Record a response's `Date` header. A missing or invalid one is ignored."""
        if date is None or (date_ms := _parse_date_ms(date)) is None:
            return
        ahead_ms = date_ms - self._clock.monotonic_ms()
        self._offsets_ms = (*(self._offsets_ms[1:] or (ahead_ms, ahead_ms)), ahead_ms)

    def now_ms(self) -> int | None:
        """Return the server's time, accurate to one second, or None before the first response."""
        return sorted(self._offsets_ms)[1] + self._clock.monotonic_ms() if self._offsets_ms else None


@functools.lru_cache(maxsize=4)
def _parse_date_ms(date: str) -> int | None:
    try:
        return int(parsedate_to_datetime(date).timestamp() * 1000)
    except ValueError:
        return None
