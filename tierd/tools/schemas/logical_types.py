"""Converts decimals, dates and times to text, including those of Kafka Connect and Debezium. No I/O."""

from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any

MAX_SCALE = 1000
VARIABLE_SCALE_DECIMAL = "io.debezium.data.VariableScaleDecimal"
_CONNECT_DECIMAL = "org.apache.kafka.connect.data.Decimal"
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
_EPOCH = datetime(1970, 1, 1)

Conversion = Callable[[Any], object]


def format_decimal(scale: int, unscaled: bytes) -> str:
    return format(Decimal(f"{int.from_bytes(unscaled, signed=True)}e{-scale}"), "f")


def format_time(name: str, digits: int, number: int) -> str | int:
    """Return ISO 8601, or *number* if it is out of range. *name* is an Avro logical type without its unit."""
    seconds, fraction = (number * 86400, 0) if name == "date" else divmod(number, 10**digits)
    try:
        day, time = (_EPOCH + timedelta(seconds=seconds)).isoformat().split("T")
    except OverflowError:
        return number
    if name == "time":
        return f"{time}.{fraction:0{digits}}" if 0 <= seconds < 86400 else number
    return day if name == "date" else f"{day}T{time}.{fraction:0{digits}}{'Z' * (name == 'timestamp')}"


def choose_connect_conversion(name: object, schema: dict[str, Any]) -> Conversion | None:
    """Return the conversion for the Connect type *name*, which an Avro or JSON *schema* describes.

    A conversion takes the JSON form of a value, and returns that same object if it does not have the expected form.
    """
    if name == VARIABLE_SCALE_DECIMAL:
        return convert_decimal_struct
    if name == _CONNECT_DECIMAL:
        with suppress(KeyError, TypeError, ValueError):
            return partial(_convert_decimal, int(str(schema["connect.parameters"]["scale"])))
    if isinstance(name, str) and name in _CONNECT_TIMES:
        return partial(_convert_time, *_CONNECT_TIMES[name])
    return None


def convert_decimal_struct(struct: Any) -> object:
    """Convert the JSON form of Debezium's VariableScaleDecimal or of confluent.type.Decimal."""
    if not isinstance(struct, dict) or struct.keys() - {"precision"} != {"scale", "value"}:
        return struct
    text = _convert_decimal(struct["scale"], struct["value"])
    return struct if text is struct["value"] else text


def _convert_decimal(scale: object, value: object) -> object:
    if isinstance(value, str) and type(scale) is int and abs(scale) <= MAX_SCALE:
        with suppress(ValueError):
            return format_decimal(scale, b64decode(value, validate=True))
    return value


def _convert_time(name: str, digits: int, value: object) -> object:
    return format_time(name, digits, value) if type(value) is int else value
