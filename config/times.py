"""Parses points in time: dates with a time zone, epoch milliseconds, or a duration before now.

docs/reference/values.md lists the accepted spellings.
"""

import re
from contextlib import suppress
from datetime import MAXYEAR, MINYEAR, UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from tierd.base.clock import format_iso
from tierd.config.units import normalize, parse_ms, parse_number

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_FORMATS = "a time with its zone, such as 2026-07-01T12:00:00Z, or epoch milliseconds, such as 1782907200000"
_ZONED = re.compile(r"(?P<local>.+?)(?: ?(?P<utc>Z|UTC|GMT)| (?P<name>[A-Z][A-Za-z]{2,}(?:/[\w+-]+){0,2}))", re.ASCII)
_ZONES = "write UTC, an offset such as +01:00, or a name such as Europe/Berlin"
_DATE_COMMAND = "%a %b %d %H:%M:%S UTC %Y"
"""The output of `date -u`."""


def parse_time_ms(text: str, now_ms: int | None = None) -> int:
    """Parse a time into epoch milliseconds. Raise ValueError if it is invalid or ambiguous.

    With *now_ms*, `now` and durations such as `2h` or `1h30m`, which count back from it, are accepted too.
    """
    text = normalize(text)
    if re.fullmatch(r"[1-9]\d{11,12}", text, re.ASCII) and not re.fullmatch(r"(19|20)\d{10}", text):  # YYYYMMDDhhmm
        return int(text)
    if re.fullmatch(r"\d{10}", text, re.ASCII):
        raise ValueError(f"if this is epoch seconds, write @{text}; otherwise, write {_FORMATS}")
    if re.fullmatch(r"@\d{1,11}(\.\d+)?", text, re.ASCII):
        return int(parse_number(text[1:]) * 1000)
    if (time := _parse_date(text)) is not None:
        if time.tzinfo is None:
            raise ValueError(f"write the time with its zone, such as {time.isoformat()}Z for UTC")
        if not MINYEAR < time.year < MAXYEAR:  # in UTC, it might be in another year
            raise ValueError(f"the year is out of range; expected {_FORMATS}")
        return (time - _EPOCH) // timedelta(milliseconds=1)
    if re.match(r"\d\d?([-/.])\d\d?\1\d\d", text):
        raise ValueError("the order of day and month is ambiguous: write the year first, as in 2026-07-01T12:00:00Z")
    age_ms = _parse_age(re.sub("(?i) ?ago$", "", text))
    if age_ms is None:
        raise ValueError(f"expected {_FORMATS}" + ("" if now_ms is None else ", or an age, such as 2h"))
    if now_ms is None:
        raise ValueError(f"a relative time would change when the command is repeated; expected {_FORMATS}")
    return max(0, now_ms - age_ms)


def describe_as_of(as_of_ms: int | None) -> str:
    """Say how to repeat a run whose state was saved: "with --as-of TIME" or "without --as-of"."""
    return "without --as-of" if as_of_ms is None else f"with --as-of {format_iso(as_of_ms)}"


def _parse_age(text: str) -> int | None:
    """Parse `now`, `2h` or `-2h`. Return None if *text* does not start like one of them."""
    if text.lower() == "now":
        return 0
    match = re.fullmatch(r"-?((?:PT?\d|[\d.]+ ?(?=[A-Za-z]))[^:]*[A-Za-z])", text)
    return None if match is None else parse_ms(match[1])


def _parse_date(text: str) -> datetime | None:
    """Return None if *text* is not a date. The result has no time zone if *text* has none."""
    with suppress(ValueError):
        return datetime.strptime(text, _DATE_COMMAND).replace(tzinfo=UTC)
    if re.match(r"\d{4}-\d\d-\d\d[+-]", text):  # `fromisoformat` would take the offset for the time of day
        return None
    zoned = _ZONED.fullmatch(text)
    try:
        time = datetime.fromisoformat(zoned["local"] if zoned else text)
    except ValueError:
        return None
    if zoned is None:
        return time
    if zoned["name"] and "/" not in zoned["name"]:
        raise ValueError(f"zone abbreviations such as {zoned['name']} are ambiguous: {_ZONES}")
    if time.tzinfo is not None:
        raise ValueError("the time has two zones; write only one")
    try:
        zone = UTC if zoned["utc"] else ZoneInfo(zoned["name"])
    except KeyError, ValueError, OSError:
        raise ValueError(f"unknown time zone: {_ZONES}") from None
    if time.replace(tzinfo=zone).utcoffset() != time.replace(tzinfo=zone, fold=1).utcoffset():
        raise ValueError(f"the clocks change at this time in {zone}: write the offset, such as +01:00")
    return time.replace(tzinfo=zone)
