"""Converts Avro data to JSON with fastavro, which is optional."""

import json
import math
import struct
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from io import BytesIO
from typing import Any
from uuid import UUID

import fastavro
from fastavro.read import LOGICAL_READERS
from fastavro.schema import UnknownType, fingerprint, to_parsing_canonical_form

from tierd.base.text import counted
from tierd.query.records.events import Caveat
from tierd.query.schemas.framing import Frame, Framing
from tierd.query.schemas.logical_types import (
    MAX_SCALE,
    Conversion,
    choose_connect_conversion,
    format_decimal,
    format_time,
)
from tierd.query.schemas.model import (
    MAX_JSON_BYTES,
    VALUE_BYTES,
    FormatOptions,
    Reading,
    TokenBudget,
    read_long,
    read_varint,
    to_json,
)

# --- Finds which record each nested Avro union of several records holds. JSON alone does not show that.
RECORD_KINDS = ("record", "error")
_MAX_PATH_CHARS = 32 * 1024 * 1024
"""For all paths of a value together. Each path repeats the map keys that lead to it."""


class _Branch(dict[str, Any]):
    """A decoded record with its full name."""

    def __init__(self, name: str, fields: dict[str, Any]) -> None:
        super().__init__(fields)
        self.name = name


def mark_branches(schema: Any, named: Mapping[str, Any]) -> bool:
    """Change the results of `fastavro.parse_schema` so that these unions yield _Branches. Return whether there are any.

    A union at the top of *schema* is left alone.
    """
    pending = list(schema) if isinstance(schema, list) else [schema]
    pending += [field["type"] for item in named.values() for field in item.get("fields", ())]
    has_marks = False
    while pending:
        item = pending.pop()
        if isinstance(item, list):
            has_marks |= _mark_union(item, named)
            pending += item
        elif isinstance(item, dict):
            pending += [item[key] for key in ("items", "values") if key in item]
    return has_marks


def find_branches(value: Any) -> dict[str, str]:
    """Return the names by JMESPath, in the order of the data. Raises ValueError."""
    branches: dict[str, str] = {}
    remaining_chars = _MAX_PATH_CHARS

    def visit(path: str, item: Any) -> None:
        nonlocal remaining_chars
        remaining_chars -= len(path)
        if isinstance(item, _Branch):
            branches[path.removeprefix(".")] = item.name
            remaining_chars -= len(item.name)
        if remaining_chars < 0:
            raise ValueError("the paths of the union branches would be too large")
        for key, child in item.items() if isinstance(item, dict) else enumerate(item):
            if isinstance(child, dict | list):
                visit(path + _format_step(key), child)

    if isinstance(value, dict | list):
        visit("", value)
    return branches


def _mark_union(union: list[Any], named: Mapping[str, Any]) -> bool:
    definitions = [named.get(branch) if isinstance(branch, str) else branch for branch in union]
    records = {
        index: item
        for index, item in enumerate(definitions)
        if isinstance(item, dict) and item["type"] in RECORD_KINDS and "convert" not in item
    }
    if len(records) < 2:
        return False
    for index, record in records.items():
        union[index] = record | {"logicalType": "tierd", "convert": partial(_Branch, record["name"])}
    return True


def _format_step(key: str | int) -> str:
    if isinstance(key, int):
        return f"[{key}]"
    return "." + (key if key.isascii() and key.isidentifier() else to_json(key))


# --- The conversion of a record.
_FRACTION_DIGITS = {"millis": 3, "micros": 6, "nanos": 9}
_CONVERTED_KINDS = ("int", "long", "float", "double", "bytes", "string", "fixed", *RECORD_KINDS)
_WRAPPER = "_TierdRecord"
_STRUCTURE = ("type", "name", "namespace", "symbols", "size")


def _convert(value: Any, schema: Any, _: Any) -> Any:
    return schema["convert"](value)


# Every type whose values need a conversion gets this logical type.
LOGICAL_READERS.update({f"{kind}-tierd": _convert for kind in _CONVERTED_KINDS})


class AvroFormat:
    def __init__(self, text: str, references: Sequence[tuple[str, str]], options: FormatOptions) -> None:
        budget = TokenBudget()
        named: dict[str, Any] = {}
        for _, imported in references:
            budget.spend_on(imported)
            _parse_schema(_prepare(json.loads(imported), options), named)
        budget.spend_on(text)
        schema = _prepare(json.loads(text), options)
        self._prepared = schema
        # Serializers write a top-level `bytes` without its length.
        self._convert_raw = schema["convert"] if isinstance(schema, dict) and schema["type"] == "bytes" else None
        # fastavro parses any schema but a record again for each read.
        wrapper = {"type": "record", "name": _WRAPPER, "fields": [{"name": "value", "type": schema}]}
        self._schema = _parse_schema(wrapper, named)
        parsed = self._schema["fields"][0]["type"]
        self._checker = AvroChecker(parsed, named)
        self._is_union = isinstance(parsed, list)
        self._type_names = [_name_type(branch) for branch in (parsed if self._is_union else [parsed])]
        self._has_branches = mark_branches(parsed, {name: item for name, item in named.items() if name != _WRAPPER})

    def decode(self, data: bytes) -> list[Reading]:
        if self._convert_raw is not None:
            return [Reading(to_json(self._convert_raw(data)).encode(), "bytes")]
        return [self.decode_datum(data)]

    def decode_frame(self, frame: Frame) -> Reading:
        if frame.framing is not Framing.SINGLE_OBJECT:
            return self.decode(frame.payload)[0]
        reading = self.decode_datum(frame.payload)
        return reading if frame.schema_id == self._fingerprint else reading.with_caveat(Caveat.OTHER_FINGERPRINT)

    def decode_datum(self, data: bytes) -> Reading:
        """Decode Avro's own binary encoding, in which `bytes` always has a length."""
        self._checker.check(data)
        record: Any = fastavro.schemaless_reader(BytesIO(data), self._schema, None)
        name = self._type_names[read_long(data, 0)[0] if self._is_union else 0]
        branches = find_branches(record["value"]) if self._has_branches else None
        return Reading(to_json(record["value"]).encode(), name, branches or None)

    @cached_property
    def _fingerprint(self) -> int:
        """The schema must have no references."""
        return int(fingerprint(to_parsing_canonical_form(self._prepared), "CRC-64-AVRO"), 16)


def _parse_schema(schema: Any, named: dict[str, Any]) -> Any:
    try:
        return fastavro.parse_schema(schema, named)
    except UnknownType as error:
        raise ValueError(f"the type {error.name} is not defined") from None


def _name_type(parsed: str | Mapping[str, Any]) -> str | None:
    name = parsed if isinstance(parsed, str) else str(parsed.get("name", parsed["type"]))
    is_anonymous = not isinstance(parsed, str) and parsed["type"] in ("array", "map")
    return name if name.isprintable() and not is_anonymous else None


def _prepare(schema: Any, options: FormatOptions) -> Any:
    """Return *schema* with the conversions to JSON, and without defaults, which registries do not validate."""
    if isinstance(schema, list):
        return [_prepare(branch, options) for branch in schema]
    if isinstance(schema, str):
        schema = {"type": schema}
    if not isinstance(kind := schema["type"], str):
        return _prepare(kind, options)
    if kind in ("array", "map"):
        key = "items" if kind == "array" else "values"
        return {"type": kind, key: _prepare(schema[key], options)}
    is_named = kind in ("enum", "fixed", *RECORD_KINDS)
    result: dict[str, Any] = {key: schema[key] for key in _STRUCTURE if key in schema} if is_named else {"type": kind}
    if kind in RECORD_KINDS:
        result["fields"] = [{"name": f["name"], "type": _prepare(f["type"], options)} for f in schema["fields"]]
    if (convert := _choose_conversion(schema, options)) is not None:
        return result | {"logicalType": "tierd", "convert": convert}
    return result if is_named else kind


def _choose_conversion(schema: dict[str, Any], options: FormatOptions) -> Conversion | None:
    """As the specification demands, an unknown or invalid logical type is ignored."""
    kind, logical, scale = schema["type"], str(schema.get("logicalType")), schema.get("scale", 0)
    connect_name = schema.get("connect.name") or f"{schema.get('namespace', '')}.{schema.get('name')}".lstrip(".")
    parameters = schema.get("connect.parameters")
    connect = (
        choose_connect_conversion(connect_name, parameters, options.unconverted) if options.connect_types else None
    )
    if kind in ("float", "double"):
        return _shorten_float if kind == "float" else _name_non_finite
    if kind in ("bytes", "fixed"):
        if logical == "decimal" and type(scale) is int and 0 <= scale <= MAX_SCALE:
            return partial(format_decimal, scale)
        if logical == "uuid" and schema.get("size") == 16:
            return lambda data: str(UUID(bytes=data))
        return (lambda data: connect(_to_base64(data))) if connect else _to_base64
    if connect is not None and kind in _CONVERTED_KINDS:
        return connect
    name, _, unit = logical.rpartition("-")
    if kind in ("int", "long") and name in ("time", "timestamp", "local-timestamp") and unit in _FRACTION_DIGITS:
        return partial(format_time, name, _FRACTION_DIGITS[unit])
    if (kind, logical) == ("int", "date"):
        return partial(format_time, logical, 0)
    return None


def _to_base64(data: bytes) -> str:
    return b64encode(data).decode()


def _name_non_finite(number: float) -> float | str:
    return number if math.isfinite(number) else json.dumps(number)


def _shorten_float(number: float) -> float | str:
    """Return the number with the fewest digits that is the same 32-bit float: 0.1 and not 0.10000000149011612."""
    shorter = (float(f"{number:.{digits}g}") for digits in range(6, 10))
    return _name_non_finite(next((n for n in shorter if struct.unpack("f", struct.pack("f", n))[0] == number), number))


# --- Checks the structure of Avro data before fastavro reads it.
# fastavro trusts its input: it accepts negative union and enum indexes, builds arrays of any declared length, and
# overflows the C stack on deeply nested records.
_MAX_DEPTH = 200
_MAX_EXPANSION = 256
"""The limit on the decoded size for each byte of data. Nulls and empty records take no bytes at all."""

_Skip = Callable[[bytes, int, int], int]
"""Takes the data, the start of a value and its depth, and returns its end."""


class AvroChecker:
    """Each type becomes a function, which is much faster than interpreting the schema for each value."""

    def __init__(self, schema: Any, named: Mapping[str, Any]) -> None:
        """The arguments are results of `fastavro.parse_schema`. Raises ValueError."""
        self._named = named
        self._compiled: dict[str, _Skip] = dict(_PRIMITIVE_SKIPS)
        self._budget_bytes = 0
        self._skip = self._compile(schema)

    def check(self, data: bytes) -> None:
        """Raise ValueError unless *data* is exactly one value of the schema, within the limits."""
        self._budget_bytes = min(MAX_JSON_BYTES, _MAX_EXPANSION * (len(data) + 16))
        try:
            end = self._skip(data, 0, 1)
        except IndexError:
            end = len(data) + 1
        if end > len(data):
            raise ValueError("the data ends early")
        if end < len(data):
            raise ValueError(f"{counted(len(data) - end, 'unexpected byte')} after the value")

    def _compile(self, schema: Any) -> _Skip:
        if isinstance(schema, list):
            return _compile_union(list(map(self._compile, schema)))
        if isinstance(schema, str):
            return self._compiled.get(schema) or self._compile(self._named[schema])
        match schema["type"]:
            case "fixed":
                return _compile_fixed(schema["size"])
            case "enum":
                return self._compile_enum(schema["symbols"])
            case "array":
                return self._compile_blocks([self._compile(schema["items"])])
            case "map":
                return self._compile_blocks([_skip_bytes, self._compile(schema["values"])])
            case kind if kind in PRIMITIVES:
                return _PRIMITIVE_SKIPS[kind]
        return self._compile_record(schema)

    def _compile_enum(self, symbols: list[str]) -> _Skip:
        def skip(data: bytes, at: int, depth: int) -> int:
            index, at = _read_number(data, at, 0, len(symbols), "enum index")
            self._spend(len(symbols[index]), depth)
            return at

        return skip

    def _compile_record(self, schema: Any) -> _Skip:
        size_bytes = sum(VALUE_BYTES + len(field["name"]) for field in schema["fields"])
        fields: list[_Skip] = []

        def skip(data: bytes, at: int, depth: int) -> int:
            self._spend(size_bytes, depth)
            depth += 1
            for skip_field in fields:
                at = skip_field(data, at, depth)
            return at

        if schema["name"] not in PRIMITIVES:
            self._compiled[schema["name"]] = skip  # its fields may refer to it
        fields += (self._compile(field["type"]) for field in schema["fields"])
        return skip

    def _compile_blocks(self, item_parts: list[_Skip]) -> _Skip:
        def skip(data: bytes, at: int, depth: int) -> int:
            while True:
                count, at = read_long(data, at)
                if count == 0:
                    return at
                if count < 0:  # the block's size follows
                    _, at = read_long(data, at)
                self._spend(abs(count) * VALUE_BYTES, depth)
                for _ in range(abs(count)):
                    for skip_part in item_parts:
                        at = skip_part(data, at, depth + 1)

        return skip

    def _spend(self, size_bytes: int, depth: int) -> None:
        if depth > _MAX_DEPTH:
            raise ValueError(f"the data is nested deeper than the limit of {_MAX_DEPTH} levels")
        self._budget_bytes -= size_bytes
        if self._budget_bytes < 0:
            raise ValueError("the decoded value would be too large")


def _compile_union(branches: list[_Skip]) -> _Skip:
    def skip(data: bytes, at: int, depth: int) -> int:
        index, at = _read_number(data, at, 0, len(branches), "union index")
        return branches[index](data, at, depth)

    return skip


def _compile_fixed(size: object) -> _Skip:
    if type(size) is not int or size < 0:
        raise ValueError("a fixed type has an invalid size")
    return lambda _data, at, _depth: at + size


def _skip_bytes(data: bytes, at: int, _: int) -> int:
    if not (byte := data[at]) & 0x81:  # one byte, and not negative
        return at + 1 + (byte >> 1)
    length, at = _read_number(data, at, 0, 1 << 31, "length")
    return at + length


def _skip_int(data: bytes, at: int, _: int) -> int:
    return at + 1 if data[at] < 0x80 else _read_number(data, at, -(1 << 31), 1 << 31, "int")[1]


def _skip_long(data: bytes, at: int, _: int) -> int:
    return read_varint(data, at)[1]


def _skip_boolean(data: bytes, at: int, _: int) -> int:
    if data[at] > 1:
        raise ValueError(f"invalid boolean at byte {at} of the data")
    return at + 1


def _read_number(data: bytes, at: int, start: int, stop: int, name: str) -> tuple[int, int]:
    byte = data[at]
    number, end = ((byte >> 1) ^ -(byte & 1), at + 1) if byte < 0x80 else read_long(data, at)
    if not start <= number < stop:
        raise ValueError(f"invalid {name} at byte {at} of the data")
    return number, end


_PRIMITIVE_SKIPS: Mapping[str, _Skip] = {
    "null": _compile_fixed(0),
    "float": _compile_fixed(4),
    "double": _compile_fixed(8),
    "boolean": _skip_boolean,
    "int": _skip_int,
    "long": _skip_long,
    "bytes": _skip_bytes,
    "string": _skip_bytes,
}
PRIMITIVES = tuple(_PRIMITIVE_SKIPS)
