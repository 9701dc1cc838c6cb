"""Checks and compacts the JSON of a JSON Schema record. It is not validated against its schema."""

import json
from typing import Any

from tierd.tools.schemas.json_text import Plan, compact, convert, plan_members
from tierd.tools.schemas.logical_types import choose_connect_conversion
from tierd.tools.schemas.model import FormatOptions, Reading


class JsonFormat:
    def __init__(self, text: str, options: FormatOptions) -> None:
        try:
            schema = _unwrap_optional(json.loads(text))
            self._plan = _plan_conversions(schema, options.unconverted) if options.connect_types else None
        except ValueError, RecursionError:  # the data can be read without it
            schema = {}
            self._plan = None
        title = schema.get("title")
        self._title = title if isinstance(title, str) and title.isprintable() else None

    def decode(self, data: bytes) -> list[Reading]:
        return [Reading(convert(compact(data), self._plan).encode(), self._title)]


def _plan_conversions(item: Any, failed: set[str]) -> Plan:
    if not (schema := _unwrap_optional(item)):
        return None
    if conversion := choose_connect_conversion(schema.get("title"), schema.get("connect.parameters"), failed):
        return conversion
    properties = _as_object(schema.get("properties"))
    others = _plan_conversions(schema.get("items") or schema.get("additionalProperties"), failed)
    return plan_members({name: _plan_conversions(member, failed) for name, member in properties.items()}, others)


def _unwrap_optional(schema: Any) -> dict[str, Any]:
    """Connect's converter writes an optional type as `oneOf` null and the type."""
    outer = _as_object(schema)
    match outer.get("oneOf"):
        case [{"type": "null"}, dict(inner)] | [dict(inner), {"type": "null"}]:
            return outer | inner
    return outer


def _as_object(item: Any) -> dict[str, Any]:
    return item if isinstance(item, dict) else {}
