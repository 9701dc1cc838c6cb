"""Converts decimals, dates and times to text, including those of Kafka Connect and Debezium. No I/O."""

import re
from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any

from tierd.query.records.where_times import CYCLE_DAYS, CYCLE_YEARS

MAX_SCALE = 1000
VARIABLE_SCALE_DECIMAL = "io.debezium.data.VariableScaleDecimal"
CONNECT_DECIMAL = "org.apache.kafka.connect.data.Decimal"
_CONNECT_TIMES = {
    "org.apache.kafka.connect.data.Date": ("date", 0),
    "org.apache.kafka.connect.data.Time": ("time", 3),
    "org.apache.kafka.connect.data.Timestamp": ("timestamp", 3),
    "io.debezium.time.Date": ("date", 0),
    "io.debezium.time.Time": ("time", 3),
    "io.debezium.time.MicroTime": ("time", 6),
    "io.debezium.time.NanoTime": ("time", 9),
    "io.debezium.time.Timestamp": ("local-timestamp", 3),
    "io.debezium.time.MicroTimestamp": ("local-timestamp", 6),
    "io.debezium.time.NanoTimestamp": ("local-timestamp", 9),
}
"""The first arguments of `format_time`. Debezium uses its timestamps for columns without a time zone."""
_ISO_TIMES = ("io.debezium.time.IsoDate", "io.debezium.time.IsoTimestamp")
_DEBEZIUM_TIME = "io.debezium.time."
_READABLE_TIMES = {
    _DEBEZIUM_TIME + name
    for name in ("IsoTime", "ZonedTime", "ZonedTimestamp", "Year", "Interval", "MicroDuration", "NanoDuration")
}
"""These need no conversion. Any other type of this package is from a later release of Debezium."""
_LONG_YEAR = re.compile(r"[+-][0-9]{7,9}(?=-)")
_MAX_DATABASE_YEAR = 5_874_897
_EPOCH = datetime(1970, 1, 1)
_DAY_S = 86_400
_INFINITE_TIMESTAMPS = {
    9_223_372_036_825_200_000: "infinity",
    -9_223_372_036_832_400_000: "-infinity",
    (1 << 63) - 1: "infinity",
    -(1 << 63): "-infinity",
}
_INFINITE_DATES = {2_146_033_979: "infinity", -2_147_472_691: "-infinity"}
"""Debezium's numbers for PostgreSQL's infinite values."""
_DATABASE_DAYS = range(-2_440_588, 2_145_042_906)
"""PostgreSQL's dates, which include those of the other databases. A number beyond them may be another marker."""

Conversion = Callable[[Any], object]


def format_decimal(scale: int, unscaled: bytes) -> str:
    return format(Decimal(f"{int.from_bytes(unscaled, signed=True)}e{-scale}"), "f")


def format_time(name: str, digits: int, number: int) -> str | int:
    """Return ISO 8601, or *number* if it is out of range. *name* is an Avro logical type without its unit."""
    seconds, fraction = (number * _DAY_S, 0) if name == "date" else divmod(number, 10**digits)
    try:
        day, time = (_EPOCH + timedelta(seconds=seconds)).isoformat().split("T")
    except OverflowError:
        return number
    if name == "time":
        return f"{time}.{fraction:0{digits}}" if 0 <= seconds < _DAY_S else number
    return day if name == "date" else f"{day}T{time}.{fraction:0{digits}}{'Z' * (name == 'timestamp')}"


def choose_connect_conversion(name: object, parameters: Any, failed: set[str]) -> Conversion | None:
    """Return the conversion for the Connect type *name* with the *parameters* of its schema.

    A conversion takes the JSON form of a value. If that is not as expected, it returns the same object, and adds
    *name* to *failed*.
    """
    convert: Conversion
    if name in _ISO_TIMES:
        return _name_infinity
    if name == VARIABLE_SCALE_DECIMAL:
        convert = convert_decimal_struct
    elif name == CONNECT_DECIMAL:
        convert = partial(_convert_decimal, _read_scale(parameters))
    elif isinstance(name, str) and name in _CONNECT_TIMES:
        convert = partial(_convert_time, *_CONNECT_TIMES[name])
    elif isinstance(name, str) and name.startswith(_DEBEZIUM_TIME) and name not in _READABLE_TIMES:
        convert = _keep_unknown
    else:
        return None

    def convert_or_record(value: Any) -> object:
        converted = convert(value)
        if converted is value and value is not None:
            is_numeric_decimal = name == CONNECT_DECIMAL and isinstance(value, int | Decimal)
            if not is_numeric_decimal:
                failed.add(str(name))
        return converted

    return convert_or_record


def _read_scale(parameters: Any) -> int | None:
    try:
        return int(str(parameters["scale"]))
    except KeyError, TypeError, ValueError:
        return None


def _keep_unknown(value: object) -> object:
    return value


def _name_infinity(value: object) -> object:
    """Return "infinity" or "-infinity" for a time that stands for it, and any other value as it is.

    With `time.precision.mode=isostring`, Debezium writes the infinite values with a year that no database has.
    """
    match = _LONG_YEAR.match(value) if isinstance(value, str) else None
    if match is None or abs(int(match[0])) <= _MAX_DATABASE_YEAR:
        return value
    return "-infinity" if match[0].startswith("-") else "infinity"


def convert_decimal_struct(struct: Any) -> object:
    """Convert the JSON form of Debezium's VariableScaleDecimal or of confluent.type.Decimal."""
    if not isinstance(struct, dict) or struct.keys() - {"precision"} != {"scale", "value"}:
        return struct
    text = _convert_decimal(struct["scale"], struct["value"])
    return struct if text is struct["value"] else text


def convert_numeric_decimal(convert_base64: Conversion, value: object) -> object:
    """Convert a decimal that may be a number instead of Base64.

    With `decimal.format=NUMERIC`, Connect's JsonConverter writes a number.
    """
    if type(value) is int:
        return str(value)
    if isinstance(value, Decimal) and abs(value.adjusted()) <= MAX_SCALE:
        return format(value, "f")
    return convert_base64(value)


def _convert_decimal(scale: object, value: object) -> object:
    if isinstance(value, str) and type(scale) is int and abs(scale) <= MAX_SCALE:
        with suppress(ValueError):
            return format_decimal(scale, b64decode(value, validate=True))
    return value


def _convert_time(name: str, digits: int, value: object) -> object:
    """Unlike `format_time`, this covers all values of a database column."""
    if type(value) is not int:
        return value
    if name == "time":
        return _format_time_of_day(digits, value)
    if infinite := (_INFINITE_DATES if name == "date" else _INFINITE_TIMESTAMPS).get(value):
        return infinite
    if isinstance(text := format_time(name, digits, value), str):
        return text
    day_units = 1 if name == "date" else _DAY_S * 10**digits
    if value // day_units not in _DATABASE_DAYS:
        return value
    cycles, rest = divmod(value, CYCLE_DAYS * day_units)
    year_text, _, after_year = str(format_time(name, digits, rest)).partition("-")
    year = int(year_text) + cycles * CYCLE_YEARS
    return f"{year:+05}-{after_year}" if year else f"0000-{after_year}"  # ISO 8601's expanded years


def _format_time_of_day(digits: int, number: int) -> str:
    """PostgreSQL also has 24:00, and MySQL's range is from -838:59:59 to 838:59:59."""
    seconds, fraction = divmod(abs(number), 10**digits)
    minutes, second = divmod(seconds, 60)
    hour, minute = divmod(minutes, 60)
    return f"{'-' if number < 0 else ''}{hour:02}:{minute:02}:{second:02}.{fraction:0{digits}}"
