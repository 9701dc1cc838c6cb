"""Checks and compacts the JSON of a JSON Schema record. It is not validated against its schema."""

import json
import re
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any, NamedTuple

from tierd.query.schemas.logical_types import Conversion, choose_connect_conversion
from tierd.query.schemas.model import FormatOptions, Reading, to_json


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


# --- Compacts JSON, and converts some of its values. All other text is kept, so that no number loses digits. No I/O.
_STRING_OR_SPACE = re.compile(r'("(?>[^"\\]++|\\.)*+")|[ \t\r\n]+')


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid in JSON")


_PARSER = json.JSONDecoder(parse_int=len, parse_float=len, parse_constant=_refuse_constant, object_pairs_hook=len)
_read_value = json.JSONDecoder(parse_float=Decimal).raw_decode


class _Members(NamedTuple):
    listed: Mapping[str | int, Plan]
    others: Plan


Plan = Conversion | _Members | None
"""What to convert of a value: itself, some of its members, or nothing."""


def plan_members(listed: Mapping[str | int, Plan], others: Plan = None) -> Plan:
    """Return the plan for an object or array. *listed* has the plans by name or index."""
    has_conversion = others is not None or any(plan is not None for plan in listed.values())
    return _Members(listed, others) if has_conversion else None


def compact(data: bytes) -> str:
    """Remove the white space. Raises ValueError or RecursionError unless *data* is one JSON value."""
    _PARSER.decode(text := data.decode())
    return "".join(filter(None, _STRING_OR_SPACE.split(text)))


def convert(text: str, plan: Plan) -> str:
    """Convert the values that *plan* selects in *text*, which is a result of `compact`."""
    return text if plan is None else _convert_value(text, 0, plan)[0]


def iter_members(text: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each member. *text* is a result of `compact`, and an object."""
    at = 1
    while text[at] != "}":
        name, colon = _read_value(text, at)
        value, end = _convert_value(text, colon + 1, None)
        yield name, value
        at = end + 1 if text[end] == "," else end


def _convert_value(text: str, start: int, plan: Plan) -> tuple[str, int]:
    """Return the converted value at *start*, and its end."""
    if callable(plan):
        value, end = _read_value(text, start)
        converted = plan(value)
        return text[start:end] if converted is value else to_json(converted), end
    if plan is not None and text[start] in "[{":
        return _convert_members(text, start, plan)
    _, end = _PARSER.raw_decode(text, start)
    return text[start:end], end


def _convert_members(text: str, start: int, plan: _Members) -> tuple[str, int]:
    members: list[str] = []
    at = start + 1
    while text[at] not in "]}":
        name = len(members)
        value_start = at
        if text[start] == "{":
            name, colon = _read_value(text, at)
            value_start = colon + 1
        value, end = _convert_value(text, value_start, plan.listed.get(name, plan.others))
        members.append(text[at:value_start] + value)
        at = end + 1 if text[end] == "," else end
    return text[start] + ",".join(members) + text[at], at + 1
