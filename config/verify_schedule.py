"""Settings for the daemon's scheduled bucket verification: its daily time window and its budget."""

import re
from dataclasses import dataclass
from typing import Annotated, Final

from tierd.config.section import Section, Setting
from tierd.config.topic_settings import DAY_MS
from tierd.config.value_types import BYTES, MILLIS, Boolean, Number

_WINDOW: Final = re.compile(r"([01]\d|2[0-3]):([0-5]\d)-([01]\d|2[0-3]):([0-5]\d)")
_MINUTE_MS: Final = 60_000


@dataclass(frozen=True, slots=True)
class DayWindow:
    """A daily window [begin, end) in minutes since midnight UTC. It may span midnight."""

    begin: int
    end: int

    def left_ms(self, now_ms: int) -> int:
        """Return how long the window stays open after the wall clock time *now_ms*, or 0 if it is closed."""
        since_ms = (now_ms - self.begin * _MINUTE_MS) % DAY_MS
        return max((self.end - self.begin) * _MINUTE_MS % DAY_MS - since_ms, 0)


def parse_window(text: str) -> DayWindow:
    """Parse `HH:MM-HH:MM`. Raise ValueError."""
    match = _WINDOW.fullmatch(text)
    if match is None:
        raise ValueError("expected HH:MM-HH:MM")
    first, first_minute, last, last_minute = map(int, match.groups())
    begin, end = first * 60 + first_minute, last * 60 + last_minute
    if begin == end:
        raise ValueError("the start and end times must differ")
    return DayWindow(begin, end)


@dataclass(frozen=True, slots=True)
class Window:
    """The type of a daily window. The text is validated and kept unchanged; `none` means never."""

    @property
    def allowed(self) -> str:
        return "HH:MM-HH:MM in UTC, or none"

    def read(self, raw: object) -> str | None:
        if raw == "none":
            return None
        parse_window(str(raw))
        return str(raw)

    def show(self, value: str | None) -> str:
        return "none" if value is None else value


class VerifySchedule(Section):
    """Settings for running the checks of `tierd verify` on a schedule."""

    window: Annotated[
        str | None,
        Setting(
            "remote.verify.window",
            Window(),
            "Daily window in which the daemon verifies the bucket. An unfinished run resumes the next day. Not set: "
            "never.",
        ),
    ] = None
    every_ms: Annotated[
        int,
        Setting("remote.verify.interval.ms", Number(0, unit=MILLIS), "Time from a completed verification to the next."),
    ] = 7 * DAY_MS
    deep: Annotated[
        bool, Setting("remote.verify.deep", Boolean(), "Download and check every byte, like `tierd verify --deep`.")
    ] = False
    sample_percent: Annotated[
        int,
        Setting(
            "remote.verify.sample.percent",
            Number(1, 100),
            "Percentage of segments to verify. Each run picks a new sample.",
        ),
    ] = 100
    requests: Annotated[
        int | None, Setting("remote.verify.budget.requests", Number(1, none=-1), "Maximum requests per window.")
    ] = None
    bytes: Annotated[
        int | None,
        Setting("remote.verify.budget.bytes", Number(1, unit=BYTES, none=-1), "Maximum bytes downloaded per window."),
    ] = None
