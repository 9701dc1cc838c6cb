"""Evaluates a `WhereExpression` for one record, and notices what suggests a mistake in it. No I/O.

The results are those of JMESPath, except that a key or value in which it cannot look raises `NotEvaluable`.
"""

import json
import re
from collections.abc import Iterator
from enum import StrEnum
from typing import Any, NamedTuple

from jmespath.visitor import TreeInterpreter

from tierd.archive.records.decoded_fields import Field, Undecodable
from tierd.base.text import list_some

Node = dict[str, Any]
"""A node of JMESPath's syntax tree."""

_NUMBER = re.compile(r"[-+]?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_CONTROL_CHARACTER = re.compile(r"[\x00-\x08]")


class Unparsed(NamedTuple):
    """A key or value that is not a JSON object, array or string."""

    shown: object
    """As `cat --json` shows it."""
    failure: Undecodable | None = None

    @property
    def is_binary(self) -> bool:
        return not isinstance(self.shown, str) or _CONTROL_CHARACTER.search(self.shown) is not None


class NotEvaluable(Exception):
    """The expression needs a key or value that cannot be decoded, or looks into one that is not JSON."""

    def __init__(self, field: Field, data: Unparsed) -> None:
        self.field = field
        self.data = data


class _Doubt(StrEnum):
    """What an expression has done, and the remedy."""

    QUOTED = (
        "compared a number or boolean with the same as a string, and these are not equal; write text as '42' and other "
        "values as `42` or `true`, or convert the field with to_number()"
    )
    TEXT_ORDER = "compared numbers as text, in which '9' is greater than '10'; convert the field with to_number()"
    ARRAY = "compared an array with a single value, and these are not equal; use contains(ARRAY, VALUE)"
    BINARY = "used keys or values that are not text; Avro and Protobuf need --decode or a schema file"


class RecordInterpreter(TreeInterpreter):  # type: ignore[misc]
    """The library calls a `visit_` method for each type of node. `WhereExpression` adds `record` and `data`."""

    def __init__(self) -> None:
        super().__init__()
        self._doubts: set[_Doubt] = set()
        self._present: set[str] = {"null"}  # as a name, it is a common spelling of `null`
        self._absent: set[str] = set()

    def describe_doubts(self) -> Iterator[str]:
        """Yield sentences, without their subject, about the evaluations so far."""
        yield from (f"has {doubt}" for doubt in _Doubt if doubt in self._doubts)
        if unknown := sorted(self._absent - self._present):
            yield f"has found no field {list_some(unknown)} in any record; check the spelling, and put text in 'quotes'"

    def visit_record(self, _: Node, record: dict[str, Any]) -> dict[str, Any]:
        return record | {name: self.visit_data({"value": name}, record) for name in ("key", "value")}

    def visit_data(self, node: Node, record: dict[str, Any]) -> object:
        data = record[node["value"]]
        if type(data) is not Unparsed:
            return data
        if data.failure is not None or node.get("needs_json"):
            raise NotEvaluable(node["value"], data)
        if data.is_binary and not node.get("accepts_binary"):
            self._doubts.add(_Doubt.BINARY)
        return _parse_scalar(data.shown) if node.get("as_scalar") else data.shown

    def visit_field(self, node: Node, value: object) -> object:
        if value is None:
            return None
        name = node["value"]
        if not isinstance(value, dict):
            self._absent.add(name)
            return None
        found = value.get(name)
        (self._present if name in value else self._absent).add(name)
        return found

    def visit_comparator(self, node: Node, value: object) -> object:
        left = self.visit(node["children"][0], value)
        right = self.visit(node["children"][1], value)
        compare = self.COMPARATOR_FUNC[node["value"]]
        if node["value"] in ("eq", "ne"):
            if type(left) is not type(right):
                self._check_equality(left, right)
                self._check_equality(right, left)
            return compare(left, right)
        if _is_number(left) and _is_number(right):
            return compare(left, right)
        if type(left) is str and type(right) is str:
            are_numbers = _NUMBER.fullmatch(left) and _NUMBER.fullmatch(right)
            if are_numbers and compare(left, right) != compare(float(left), float(right)):
                self._doubts.add(_Doubt.TEXT_ORDER)
            return compare(left, right)
        if all(type(item) is str or _is_number(item) for item in (left, right)):
            raise ValueError("a string is neither less nor greater than a number; convert it with to_number()")
        self._check_array(left, right)
        self._check_array(right, left)
        return None

    def _check_equality(self, first: object, second: object) -> None:
        if type(first) is str and _spells(first, second):
            self._doubts.add(_Doubt.QUOTED)
        self._check_array(first, second)

    def _check_array(self, first: object, second: object) -> None:
        if type(first) is list and isinstance(second, str | int | float):
            self._doubts.add(_Doubt.ARRAY)


def _parse_scalar(shown: object) -> object:
    """Text such as 42 or true may be a string or JSON, so the literal that it is compared with decides."""
    try:
        return json.loads(shown) if isinstance(shown, str) else shown
    except (ValueError, RecursionError):
        return shown


def _is_number(item: object) -> bool:
    return type(item) in (int, float)


def _spells(text: str, scalar: object) -> bool:
    if isinstance(scalar, bool):
        return text.lower() == str(scalar).lower()
    return _is_number(scalar) and bool(_NUMBER.fullmatch(text)) and (text == str(scalar) or float(text) == scalar)
