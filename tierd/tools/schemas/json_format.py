"""Checks and compacts the JSON of a JSON Schema record. It is not validated against its schema."""

import json
import re
from typing import Any

from tierd.tools.schemas.logical_types import choose_connect_conversion
from tierd.tools.schemas.model import FormatOptions, Reading, to_json

_STRING_OR_SPACE = re.compile(r'("(?>[^"\\]++|\\.)*+")|[ \t\r\n]+')


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid in JSON")


_PARSER = json.JSONDecoder(parse_int=len, parse_float=len, parse_constant=_refuse_constant, object_pairs_hook=len)
_read_value = json.JSONDecoder().raw_decode


class JsonFormat:
    def __init__(self, text: str, options: FormatOptions) -> None:
        try:
            schema = _unwrap_optional(json.loads(text))
        except (ValueError, RecursionError):  # the data can be read without it
            schema = {}
        title = schema.get("title")
        self._title = title if isinstance(title, str) and title.isprintable() else None
        self._connect_schema = schema if options.connect_types else None

    def decode(self, data: bytes) -> list[Reading]:
        """The text is kept except for white space, so that no number loses digits."""
        _PARSER.decode(text := data.decode())
        text = "".join(filter(None, _STRING_OR_SPACE.split(text)))
        if self._connect_schema:
            text, _ = _convert_value(text, 0, self._connect_schema)
        return [Reading(text.encode(), self._title)]


def _convert_value(text: str, start: int, schema: Any) -> tuple[str, int]:
    """Return the value at *start* of the valid and compact *text* with its Connect types converted, and its end."""
    schema = _unwrap_optional(schema)
    if convert := choose_connect_conversion(schema.get("title"), schema):
        value, end = _read_value(text, start)
        converted = convert(value)
        return text[start:end] if converted is value else to_json(converted), end
    if schema and text[start] in "[{":
        return _convert_members(text, start, schema)
    _, end = _PARSER.raw_decode(text, start)
    return text[start:end], end


def _convert_members(text: str, start: int, schema: dict[str, Any]) -> tuple[str, int]:
    properties = _as_object(schema.get("properties"))
    members = []
    at = start + 1
    while text[at] not in "]}":
        member_schema = schema.get("items")
        value_start = at
        if text[start] == "{":
            name, colon = _read_value(text, at)
            member_schema = properties.get(name, schema.get("additionalProperties"))
            value_start = colon + 1
        value, end = _convert_value(text, value_start, member_schema)
        members.append(text[at:value_start] + value)
        at = end + 1 if text[end] == "," else end
    return text[start] + ",".join(members) + text[at], at + 1


def _unwrap_optional(schema: Any) -> dict[str, Any]:
    """Connect's converter writes an optional type as `oneOf` null and the type."""
    outer = _as_object(schema)
    match outer.get("oneOf"):
        case [{"type": "null"}, dict(inner)] | [dict(inner), {"type": "null"}]:
            return outer | inner
    return outer


def _as_object(item: Any) -> dict[str, Any]:
    return item if isinstance(item, dict) else {}
