"""The injectable clock. Production code takes a `Clock`, so that tests can pass a fake one."""

import time
from datetime import UTC, datetime, timedelta
from typing import NamedTuple, Protocol

END_OF_TIME_MS = 2**63
"""Later than any timestamp, and so too large for a Kafka or SQLite integer."""


class Clock(Protocol):
    def now_ms(self) -> int:
        """Return the wall clock time in milliseconds since the Unix epoch."""

    def monotonic_ms(self) -> int:
        """Return a monotonic time in milliseconds. Only differences are meaningful."""


class SystemClock:
    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000


def format_utc(at_ms: int) -> str:
    """Format a wall clock time. Raise OverflowError, ValueError or OSError if it is outside the calendar's range."""
    return datetime.fromtimestamp(at_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def format_iso(at_ms: int) -> str:
    """Format a time exactly, as an option accepts it: 2026-07-01T12:00:00.000Z."""
    time = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=at_ms)
    return time.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_timestamp(at_ms: int) -> str:
    """Like `format_utc`, for any value that a client or a bucket may supply."""
    try:
        return format_utc(at_ms)
    except OverflowError, ValueError, OSError:
        return f"{at_ms} ms"


# --- A past instant that stays correct when the wall clock is stepped.
class Instant(NamedTuple):
    """The readings of both clocks. Instants are ordered by the monotonic one.

    A recovery point must never be later than the instant that it stands for. The wall clock's reading becomes too late
    when that clock is set back, and a time derived from the monotonic clock when the host is suspended.
    """

    monotonic_ms: int
    wall_ms: int

    @classmethod
    def now(cls, clock: Clock) -> Instant:
        return cls(clock.monotonic_ms(), clock.now_ms())

    def to_wall_ms(self, clock: Clock) -> int:
        """Return the recorded wall clock time, or the one that follows from the monotonic clock if that is earlier."""
        return min(self.wall_ms, clock.now_ms() - (clock.monotonic_ms() - self.monotonic_ms))


def to_wall_ms(instant: Instant | None, clock: Clock) -> int | None:
    return None if instant is None else instant.to_wall_ms(clock)
