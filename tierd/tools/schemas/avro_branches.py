"""Finds which record each nested Avro union of several records holds. JSON alone does not show that."""

from collections.abc import Mapping
from functools import partial
from typing import Any

from tierd.tools.schemas.model import to_json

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
