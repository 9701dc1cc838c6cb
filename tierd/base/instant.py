"""A past instant that stays correct when the wall clock is stepped."""

from typing import NamedTuple

from tierd.base.clock import Clock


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
