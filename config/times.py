"""Parses points in time: ISO 8601, epoch milliseconds, or a duration before now."""

import re
from datetime import UTC, datetime, timedelta

from tierd.config.units import parse_ms

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_RELATIVE = re.compile(r"-?\s*((?:\d{1,15}\s*(?:ms|[smhdw])\s*)+)(?:ago)?", re.ASCII)
_DURATION = re.compile(r"\d+\s*(?:ms|[smhdw])")
_FORMATS = "a time with its zone, such as 2026-07-01T12:00:00Z, or epoch milliseconds, such as 1782907200000"


def parse_time_ms(text: str, now_ms: int | None = None) -> int:
    """Parse a time into epoch milliseconds. Raise ValueError if it is invalid or ambiguous.

    With *now_ms*, `now` and durations such as `2h` or `1h30m`, which count back from it, are accepted too.
    """
    text = text.strip()
    if re.fullmatch(r"\d+", text, re.ASCII):
        return _epoch_ms(text)
    if now_ms is not None:
        if text == "now":
            return now_ms
        if match := _RELATIVE.fullmatch(text):
            return max(0, now_ms - sum(map(parse_ms, _DURATION.findall(match[1]))))
    try:
        time = datetime.fromisoformat(re.sub(r"(z| UTC)$", "Z", text))
        time.astimezone(UTC)
    except (ValueError, OverflowError):
        raise ValueError(f"expected {_FORMATS}" + ("" if now_ms is None else ", or an age, such as 2h")) from None
    if time.tzinfo is None:
        raise ValueError(f"write the time with its zone, such as {time.isoformat()}Z for UTC")
    return (time - _EPOCH) // timedelta(milliseconds=1)


def _epoch_ms(digits: str) -> int:
    """Raise ValueError if *digits* look like a date, or are not plausible as epoch milliseconds (1973 to 2286)."""
    if (date := _compact_date(digits)) is not None:
        raise ValueError(f"this looks like a date; write it with its zone, such as {date:%Y-%m-%dT%H:%M:%S}Z")
    if len(digits) in (12, 13) and not digits.startswith("0"):
        return int(digits)
    if len(digits) == 10:
        raise ValueError(f"this looks like epoch seconds; in milliseconds it is {digits}000")
    if len(digits) in (16, 19):
        raise ValueError(f"this looks like epoch microseconds or nanoseconds; in milliseconds it is {digits[:13]}")
    raise ValueError(f"not a plausible time; expected {_FORMATS}")


def _compact_date(digits: str) -> datetime | None:
    """Parse YYYYMMDD, optionally followed by hh, hhmm or hhmmss."""
    if len(digits) not in (8, 10, 12, 14) or not digits.startswith(("19", "20")):
        return None
    try:
        return datetime.fromisoformat(f"{digits[:8]}T{digits[8:]:0<6}")
    except ValueError:
        return None
