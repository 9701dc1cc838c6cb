"""How far the wall clock may be relied on to delete data. `ClockGuard` decides it."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockCorrection:
    """A forward step of a clock that was slow. The timestamps in [start_ms, stop_ms) may be too early."""

    start_ms: int
    stop_ms: int
    step_ms: int
    """How far the clock was set forward."""
    corrected_ms: int
    """The time at which the correction was accepted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockVerdict:
    """The limits on deletion by time at one moment. The defaults describe a trusted clock."""

    now_ms: int = 0
    """The time that was judged. Use it with the verdict, because the clock may have jumped since."""
    skew_ms: int = 0
    """If the bucket contradicts the clock, how far the clock is ahead of the bucket's. Nothing then expires."""
    jump_ms: int = 0
    """A forward jump that is not accepted yet. Data expires as if it had not happened."""
    wait_ms: int = 0
    """The running time that is left until the jump is accepted."""
    corrections: tuple[ClockCorrection, ...] = ()

    @property
    def is_trusted(self) -> bool:
        return not self.skew_ms and not self.jump_ms

    def deadline_ms(self, stamp_ms: int, duration_ms: int) -> int | None:
        """Return the wall clock time at which *duration_ms* has elapsed since *stamp_ms*, or None if it is unknown."""
        if self.skew_ms:
            return None
        return self.correct_ms(stamp_ms) + duration_ms + self.jump_ms

    def correct_ms(self, stamp_ms: int) -> int:
        """Return the latest time at which this clock can have made *stamp_ms*, given that it may have been slow."""
        for correction in self.corrections:
            if correction.start_ms <= stamp_ms < correction.stop_ms:
                stamp_ms = max(stamp_ms, min(stamp_ms + correction.step_ms, correction.corrected_ms))
        return stamp_ms


TRUSTED_CLOCK: Final = ClockVerdict()
