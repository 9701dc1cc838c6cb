"""The bucket's clock, as its answers tell it."""

from email.utils import parsedate_to_datetime

from tierd.base.clock import Clock


class ServerClock:
    """Goes by the middle one of the last three `Date`s: a single wrong one must not move the time at which something
    is deleted. Any thread (one assignment of a tuple)."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ahead_ms: tuple[int, ...] = ()
        """Of the monotonic clock."""

    def saw(self, date: str | None) -> None:
        """An answer's `Date` header; what does not parse is passed over."""
        if date is None:
            return
        try:
            when = parsedate_to_datetime(date)
        except ValueError:
            return
        ahead_ms = int(when.timestamp() * 1000) - self._clock.monotonic_ms()
        self._ahead_ms = (*(self._ahead_ms[1:] or (ahead_ms, ahead_ms)), ahead_ms)

    def now_ms(self) -> int | None:
        """Whole seconds exact, as the header has them; None before any answer."""
        return sorted(self._ahead_ms)[1] + self._clock.monotonic_ms() if self._ahead_ms else None
