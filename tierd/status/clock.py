"""Describes why deletions by time are suspended or delayed."""

from tierd.base.clock_verdict import ClockVerdict
from tierd.config.state_files import CLOCK
from tierd.config.topic_settings import DAY_MS
from tierd.status.text import age

_PLAUSIBLE_DOWNTIME_MS = 7 * DAY_MS


def describe_clock(verdict: ClockVerdict) -> str | None:
    """Return the effect, the cause and the remedy, or None if the clock is trusted."""
    if verdict.skew_ms:
        direction = "ahead of" if verdict.skew_ms > 0 else "behind"
        return (
            f"deletions by time are suspended: the local clock is {age(abs(verdict.skew_ms))} {direction} the"
            " bucket's; synchronize the clocks"
        )
    if verdict.jump_ms:
        return (
            f"deletions by time are delayed for another {age(verdict.wait_ms)}: the clock has jumped by"
            f" {age(verdict.jump_ms)}, or tierd was stopped for that long, and no bucket confirms the time; correct"
            f" the clock if it is wrong, and otherwise wait, or stop tierd and delete {CLOCK} in its state directory"
        )
    return None


def describe_clock_alarm(verdict: ClockVerdict) -> str | None:
    """Describe a clock that is probably wrong, which degrades the health."""
    return describe_clock(verdict) if _is_alarming(verdict) else None


def describe_clock_note(verdict: ClockVerdict) -> str | None:
    """Describe a jump that ordinary downtime explains, which does not affect the health."""
    return None if _is_alarming(verdict) else describe_clock(verdict)


def _is_alarming(verdict: ClockVerdict) -> bool:
    return verdict.skew_ms != 0 or verdict.jump_ms > _PLAUSIBLE_DOWNTIME_MS
