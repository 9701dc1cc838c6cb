"""Recognizes the ISO 8601 dates and times in records and in `--where`, so that they compare as instants. No I/O.

Unlike `datetime`, it keeps all digits of a fraction, and accepts what databases store: any year, infinity, and a time
of day beyond 24 hours.
"""

import math
import re
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, tzinfo
from functools import lru_cache

_DAY_S = 86_400
CYCLE_YEARS = 400
CYCLE_DAYS = 146_097
"""The calendar repeats after this period."""
_TWO_DIGITS = {"": 0} | {f"{number:02}": number for number in range(61)}
"""A lookup is faster than `int`."""
_DATE = r"((?:[+-]\d{0,5})?\d{4}-\d\d-\d\d)"
_AFTER_HOUR = r":([0-5]\d)(?::([0-5]\d|60)(?:[.,](\d+))?)?"
_ZONE = r"(?: ?(Z|UTC|[+-]\d\d(?::?[0-5]\d){0,2})(?:\[[\w/+-]+\])?)?"
_NO_OFFSET = r"(?![+-]\d\d(?!:))"
"""After a date, an offset needs its colon. Otherwise it is more likely a serial number, as in 2026-01-08-01."""
_TIMESTAMP = re.compile(rf"{_DATE}(?:[T ]([01]\d|2[0-4]){_AFTER_HOUR}|{_NO_OFFSET}){_ZONE}", re.ASCII | re.IGNORECASE)
_TIME_OF_DAY = re.compile(rf"(-?)(\d{{2,3}}){_AFTER_HOUR}{_ZONE}", re.ASCII | re.IGNORECASE)


@dataclass(slots=True)
class Time:
    position: tuple[float, str]
    """The seconds in UTC, and the digits of the fraction. A date is its midnight."""
    has_date: bool
    utc_offset_s: int | None
    """None if the text has no time zone. The position then assumes UTC."""
    is_on_other_day: bool = False
    """Whether it is a time of day that falls on the previous or next day in UTC."""


_INFINITE = {"infinity": Time((math.inf, ""), True, 0), "-infinity": Time((-math.inf, ""), True, 0)}


class TimestampOrder:
    """Compares ordinary timestamps with one literal, several times as fast as `parse_time` allows."""

    def __init__(self, literal: Time) -> None:
        """*literal* has a date."""
        self._literal = literal
        self._convert_literal = lru_cache(maxsize=256)(self._build_datetime)

    def compare(self, text: str) -> int:
        """Return 1 if *text* is later and -1 if it is earlier. Return 0 if that needs `parse_time`, or a note."""
        if text[4:11:3] not in ("--T", "-- ", "--"):  # `fromisoformat` accepts more
            return 0
        try:
            time = datetime.fromisoformat(text)
        except ValueError:
            return 0
        literal = self._convert_literal(time.tzinfo)
        if literal is None or time == literal:  # they may differ below a microsecond
            return 0
        return 1 if time > literal else -1

    def _build_datetime(self, zone: tzinfo | None) -> datetime | None:
        offset = None if zone is None else zone.utcoffset(None)
        if is_zone_unclear(self._literal.utc_offset_s, None if offset is None else int(offset.total_seconds())):
            return None
        seconds, fraction = self._literal.position
        try:
            time = datetime.min + timedelta(0, seconds - _DAY_S, int(fraction[:6].ljust(6, "0")))
        except OverflowError:
            return None
        return time if zone is None else time.replace(tzinfo=UTC)


def is_zone_unclear(*utc_offsets_s: int | None) -> bool:
    """Return whether a time without a zone meets one outside UTC."""
    return None in utc_offsets_s and any(utc_offsets_s)


def parse_time(text: str) -> Time | None:
    """Return None if *text* is no valid date, timestamp or time of day."""
    if (match := _TIMESTAMP.fullmatch(text)) is None:
        return _INFINITE.get(text) or _parse_time_of_day(text)
    day, hour, minute, second, fraction, zone = match.groups("")
    if (seconds := _parse_day_s(day)) is None:
        return None
    seconds += 3600 * _TWO_DIGITS[hour] + 60 * _TWO_DIGITS[minute] + _TWO_DIGITS[second]
    utc_offset_s = _parse_utc_offset_s(zone)
    return Time((seconds - (utc_offset_s or 0), fraction.rstrip("0")), True, utc_offset_s)


def _parse_time_of_day(text: str) -> Time | None:
    if (match := _TIME_OF_DAY.fullmatch(text)) is None:
        return None
    sign, hour, minute, second, fraction, zone = match.groups("")
    seconds = 3600 * int(hour) + 60 * int(minute) + int(second or 0)
    fraction = fraction.rstrip("0")
    if sign and fraction:  # -1.25 is -2 and 0.75
        seconds += 1
        fraction = f"{10 ** len(fraction) - int(fraction):0{len(fraction)}}"
    if sign:
        seconds = -seconds
    days = 0
    if utc_offset_s := _parse_utc_offset_s(zone):
        days, seconds = divmod(seconds - utc_offset_s, _DAY_S)
    return Time((seconds, fraction), False, utc_offset_s, is_on_other_day=days != 0)


@lru_cache(maxsize=4096)
def _parse_day_s(text: str) -> int | None:
    year, month, day = map(int, text.rsplit("-", 2))
    cycles, year = divmod(year - 1, CYCLE_YEARS)
    try:
        return (date(year + 1, month, day).toordinal() + cycles * CYCLE_DAYS) * _DAY_S
    except ValueError:
        return None


@lru_cache(maxsize=256)
def _parse_utc_offset_s(zone: str) -> int | None:
    if not zone:
        return None
    if zone.isalpha():
        return 0
    digits = zone[1:].replace(":", "").ljust(6, "0")
    seconds = 3600 * int(digits[:2]) + 60 * int(digits[2:4]) + int(digits[4:])
    return -seconds if zone[0] == "-" else seconds
