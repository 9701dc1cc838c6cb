"""Checks the structure of Avro data before fastavro reads it.

fastavro trusts its input: it accepts negative union and enum indexes, builds arrays of any declared length, and
overflows the C stack on deeply nested records.
"""

from collections.abc import Mapping
from typing import Any

from tierd.base.text import counted
from tierd.tools.schemas.model import MAX_JSON_BYTES, VALUE_BYTES, read_long

_MAX_DEPTH = 200
_MAX_EXPANSION = 256
"""The limit on the decoded size for each byte of data. Nulls and empty records take no bytes at all."""
_SIZES = {"null": 0, "float": 4, "double": 8}
_PRIMITIVES = (*_SIZES, "boolean", "int", "long", "bytes", "string")


class AvroChecker:
    def __init__(self, schema: Any, named: Mapping[str, Any]) -> None:
        """The arguments are results of `fastavro.parse_schema`."""
        self._schema, self._named = schema, {name: item for name, item in named.items() if name not in _PRIMITIVES}
        self._data, self._budget_bytes = b"", 0

    def check(self, data: bytes) -> None:
        """Raise ValueError unless *data* is exactly one value of the schema, within the limits."""
        self._data, self._budget_bytes = data, min(MAX_JSON_BYTES, _MAX_EXPANSION * (len(data) + 16))
        try:
            end = self._skip(self._schema, 0, 0)
        except IndexError:
            end = len(data) + 1
        if end > len(data):
            raise ValueError("the data ends early")
        if end < len(data):
            raise ValueError(f"{counted(len(data) - end, 'unexpected byte')} after the value")

    def _skip(self, schema: Any, at: int, depth: int) -> int:
        """Return the end of the value that starts at *at*."""
        while type(schema) is list:
            index, at = self._read_number(at, 0, len(schema), "union index")
            schema = schema[index]
        if type(schema) is str:
            schema = self._named.get(schema, schema)
        kind = schema if type(schema) is str else schema["type"]
        if kind in ("string", "bytes"):
            length, at = self._read_number(at, 0, 1 << 31, "length")
            return at + length
        if kind == "long":
            return read_long(self._data, at)[1]
        if kind == "int":
            return self._read_number(at, -(1 << 31), 1 << 31, "int")[1]
        if kind == "boolean":
            if self._data[at] > 1:
                raise ValueError(f"invalid boolean at byte {at} of the data")
            return at + 1
        return at + _SIZES[kind] if kind in _SIZES else self._skip_complex(schema, kind, at, depth + 1)

    def _skip_complex(self, schema: Any, kind: str, at: int, depth: int) -> int:
        if depth > _MAX_DEPTH:
            raise ValueError(f"the data is nested deeper than the limit of {_MAX_DEPTH} levels")
        if kind == "fixed":
            if type(size := schema["size"]) is not int or size < 0:
                raise ValueError("the schema has a fixed type with an invalid size")
            return at + size
        if kind == "enum":
            index, at = self._read_number(at, 0, len(schema["symbols"]), "enum index")
            self._spend(len(schema["symbols"][index]))
            return at
        if kind in ("array", "map"):
            return self._skip_blocks(schema["items" if kind == "array" else "values"], kind == "map", at, depth)
        for field in schema["fields"]:
            self._spend(VALUE_BYTES + len(field["name"]))
            at = self._skip(field["type"], at, depth)
        return at

    def _skip_blocks(self, item: Any, has_keys: bool, at: int, depth: int) -> int:
        while True:
            count, at = read_long(self._data, at)
            if count == 0:
                return at
            if count < 0:  # the block's size follows
                count, at = -count, read_long(self._data, at)[1]
            self._spend(count * VALUE_BYTES)
            for _ in range(count):
                at = self._skip(item, self._skip("string", at, depth) if has_keys else at, depth)

    def _read_number(self, at: int, start: int, stop: int, name: str) -> tuple[int, int]:
        byte = self._data[at]
        number, end = ((byte >> 1) ^ -(byte & 1), at + 1) if byte < 0x80 else read_long(self._data, at)
        if not start <= number < stop:
            raise ValueError(f"invalid {name} at byte {at} of the data")
        return number, end

    def _spend(self, size_bytes: int) -> None:
        self._budget_bytes -= size_bytes
        if self._budget_bytes < 0:
            raise ValueError("the decoded value would be too large")
