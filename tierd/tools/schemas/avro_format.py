"""Converts Avro data to JSON with fastavro, which is optional."""

import json
import math
import struct
from base64 import b64encode
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from decimal import Decimal
from functools import partial
from io import BytesIO
from typing import Any
from uuid import UUID

import fastavro
from fastavro.read import LOGICAL_READERS

from tierd.tools.schemas.avro_checker import AvroChecker
from tierd.tools.schemas.model import to_json

_EPOCH = datetime(1970, 1, 1)
_FRACTION_DIGITS = {"millis": 3, "micros": 6, "nanos": 9}
_MAX_SCALE = 1000
_STRUCTURE = ("type", "name", "namespace", "symbols", "size")


def _convert(value: Any, schema: Any, _: Any) -> Any:
    return schema["convert"](value)


# `_prepare` gives this logical type to every type whose values need a conversion.
LOGICAL_READERS.update({f"{kind}-tierd": _convert for kind in ("int", "long", "float", "double", "bytes", "fixed")})


class AvroFormat:
    def __init__(self, text: str, references: Sequence[tuple[str, str]]) -> None:
        named: dict[str, Any] = {}
        for _, imported in references:
            fastavro.parse_schema(_prepare(json.loads(imported)), named)
        schema = _prepare(json.loads(text))
        # Serializers write a top-level `bytes` without its length.
        self._convert_raw = schema["convert"] if isinstance(schema, dict) and schema["type"] == "bytes" else None
        # fastavro parses any schema but a record again for each read.
        wrapper = {"type": "record", "name": "_TierdRecord", "fields": [{"name": "value", "type": schema}]}
        parsed: Any = fastavro.parse_schema(wrapper, named)
        self._schema, self._checker = parsed, AvroChecker(parsed["fields"][0]["type"], named)

    def decode(self, data: bytes) -> list[str]:
        if self._convert_raw is not None:
            return [to_json(self._convert_raw(data))]
        self._checker.check(data)
        record: Any = fastavro.schemaless_reader(BytesIO(data), self._schema, None)
        return [to_json(record["value"])]


def _prepare(schema: Any) -> Any:
    """Return *schema* with the conversions to JSON, and without defaults, which registries do not validate."""
    if isinstance(schema, list):
        return [_prepare(branch) for branch in schema]
    if isinstance(schema, str):
        schema = {"type": schema}
    if not isinstance(kind := schema["type"], str):
        return _prepare(kind)
    result = {key: schema[key] for key in _STRUCTURE if key in schema}
    if kind in ("record", "error"):
        return result | {"fields": [{"name": f["name"], "type": _prepare(f["type"])} for f in schema["fields"]]}
    if kind in ("array", "map"):
        key = "items" if kind == "array" else "values"
        return {"type": kind, key: _prepare(schema[key])}
    if (convert := _choose_conversion(schema)) is not None:
        return result | {"logicalType": "tierd", "convert": convert}
    return result if kind == "enum" else kind


def _choose_conversion(schema: dict[str, Any]) -> Callable[[Any], object] | None:
    """As the specification demands, an unknown or invalid logical type is ignored."""
    kind, logical, scale = schema["type"], str(schema.get("logicalType")), schema.get("scale", 0)
    if kind in ("float", "double"):
        return _shorten_float if kind == "float" else _name_non_finite
    if kind in ("bytes", "fixed"):
        if logical == "decimal" and type(scale) is int and 0 <= scale <= _MAX_SCALE:
            return lambda data: format(Decimal(f"{int.from_bytes(data, signed=True)}e-{scale}"), "f")
        is_uuid = logical == "uuid" and schema.get("size") == 16
        return lambda data: str(UUID(bytes=data)) if is_uuid else b64encode(data).decode()
    name, _, unit = logical.rpartition("-")
    if kind in ("int", "long") and name in ("time", "timestamp", "local-timestamp") and unit in _FRACTION_DIGITS:
        return partial(_format_time, name, _FRACTION_DIGITS[unit])
    return partial(_format_time, logical, 0) if (kind, logical) == ("int", "date") else None


def _format_time(name: str, digits: int, number: int) -> str | int:
    """Return ISO 8601, or *number* if it is out of range."""
    seconds, fraction = (number * 86400, 0) if name == "date" else divmod(number, 10**digits)
    try:
        day, time = (_EPOCH + timedelta(seconds=seconds)).isoformat().split("T")
    except OverflowError:
        return number
    if name == "time":
        return f"{time}.{fraction:0{digits}}" if 0 <= seconds < 86400 else number
    return day if name == "date" else f"{day}T{time}.{fraction:0{digits}}{'Z' * (name == 'timestamp')}"


def _name_non_finite(number: float) -> float | str:
    return number if math.isfinite(number) else json.dumps(number)


def _shorten_float(number: float) -> float | str:
    """Return the number with the fewest digits that is the same 32-bit float: 0.1 and not 0.10000000149011612."""
    shorter = (float(f"{number:.{digits}g}") for digits in range(6, 10))
    return _name_non_finite(next((n for n in shorter if struct.unpack("f", struct.pack("f", n))[0] == number), number))
