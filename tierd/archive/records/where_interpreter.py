"""Evaluates a `WhereExpression` for one record, and notices what suggests a mistake in it. No I/O.

The results are those of JMESPath, except for those of `Comparison`, and except that a key or value in which it cannot
look raises `NotEvaluable`.
"""

import json
import re
from collections.abc import Callable, Iterator
from decimal import Decimal
from typing import Any, NamedTuple

from jmespath.visitor import TreeInterpreter

from tierd.archive.records.decoded_fields import Field, Undecodable
from tierd.archive.records.where_budget import ResultBudget
from tierd.archive.records.where_comparison import NUMBER
from tierd.archive.records.where_doubts import Doubt
from tierd.archive.records.where_times import parse_time
from tierd.base.text import list_some

Node = dict[str, Any]
"""A node of JMESPath's syntax tree."""

_CONTROL_CHARACTER = re.compile(r"[\x00-\x08]")
_FALSE_TEXTS = ("false", "False", "FALSE")
ORDERING_FUNCTIONS: dict[str, Callable[..., Any]] = {
    "max": max,
    "max_by": max,
    "min": min,
    "min_by": min,
    "sort": sorted,
    "sort_by": sorted,
}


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


class RecordInterpreter(TreeInterpreter):  # type: ignore[misc]
    """The JMESPath interpreter that evaluates a `WhereExpression` for one record.

    It has a `visit_` method for each type of node. `WhereExpression` adds types and entries to the library's.
    """

    def __init__(self) -> None:
        super().__init__()
        self.budget = ResultBudget()
        self._methods = {name.removeprefix("visit_"): getattr(self, name) for name in dir(self) if "visit_" in name}
        self._has_used_binary = False
        self._has_entered_text = False
        self._present: dict[int, str] = {}
        self._absent: dict[int, str] = {}
        """The names of the fields that were found, or not, by the id of their nodes."""

    def describe_doubts(self) -> Iterator[str]:
        """Yield sentences, without their subject, about the data that the evaluations so far have read."""
        if self._has_used_binary:
            yield "has used keys or values that are not text; Avro and Protobuf need --decode or a schema file"
        unknown = {name for node_id, name in self._absent.items() if node_id not in self._present}
        unknown.discard("null")  # as a name, it is a common spelling of `null`
        if names := sorted(unknown.difference(self._present.values())):
            yield f"has found no field {list_some(names)} in any record; check the spelling, and put text in 'quotes'"
        if names := sorted(unknown.intersection(self._present.values())):
            yield f"has found no field {list_some(names)} at one of the paths that lead to it; check them"
        if self._has_entered_text and not unknown:
            yield "has looked for fields in keys or values that are strings; they may be JSON that was encoded twice"

    def visit(self, node: Node, value: object) -> Any:
        """The library's version takes twice as long. For the most frequent nodes, even this call is avoided."""
        return self._methods[node["type"]](node, value)

    def visit_subexpression(self, node: Node, value: object) -> object:
        for step in node["children"]:
            value = self._methods[step["type"]](step, value)
        return value

    def visit_record(self, _: Node, record: dict[str, Any]) -> dict[str, Any]:
        return record | {name: self.visit_data({"value": name}, record) for name in ("key", "value")}

    def visit_data(self, node: Node, record: dict[str, Any]) -> object:
        data = record[node["value"]]
        if type(data) is not Unparsed:
            if type(data) is str and node.get("needs_json"):
                self._has_entered_text = True
            return data
        if data.failure is not None or node.get("needs_json"):
            raise NotEvaluable(node["value"], data)
        if data.is_binary and not node.get("accepts_binary"):
            self._has_used_binary = True
        return _parse_scalar(data.shown) if node.get("as_scalar") else data.shown

    def visit_field(self, node: Node, value: object) -> object:
        if value is None:
            return None
        name = node["value"]
        if not isinstance(value, dict):
            self._absent[id(node)] = name
            return None
        found = value.get(name)
        (self._present if name in value else self._absent)[id(node)] = name
        return found

    def visit_expected_array(self, node: Node, value: object) -> object:
        result = self.visit(node["children"][0], value)
        if type(result) is list:
            node["doubts"].has_matched = True
        elif result is not None:
            node["doubts"].count(Doubt.NO_ARRAY, result)
        return result

    def visit_condition(self, node: Node, value: object) -> object:
        result = self.visit(node["children"][0], value)
        if type(result) is str and result in _FALSE_TEXTS:
            node["doubts"].count(Doubt.FALSE_TEXT, result)
        return result

    def visit_budgeted(self, node: Node, value: object) -> object:
        result = self.visit(node["children"][0], value)
        self.budget.spend_on(result)
        return result

    def visit_comparator(self, node: Node, value: object) -> object:
        left, right = node["children"]
        left_value = self._methods[left["type"]](left, value)
        right_value = right["value"] if right["type"] == "literal" else self.visit(right, value)
        return node["comparison"].evaluate(left_value, right_value)

    def visit_function_expression(self, node: Node, value: object) -> object:
        name = node["value"]
        arguments = [self.visit(child, value) for child in node["children"]]
        if name == "to_number":
            return self._convert_to_number(node, arguments[0])
        if name == "contains" and type(arguments[0]) is list:
            return node["comparison"].is_in(*arguments)
        if name == "join" and type(arguments[0]) is str and type(arguments[1]) is list:
            self.budget.spend(len(arguments[0]) * len(arguments[1]))
        result = self._functions.call_function(name, arguments)
        return _reorder_texts(node, result, *arguments) if name in ORDERING_FUNCTIONS else result

    def _convert_to_number(self, node: Node, argument: object) -> object:
        if node.get("is_compared") and type(argument) is str and NUMBER.fullmatch(argument):
            return Decimal(argument)
        number = self._functions.call_function("to_number", [argument])
        if number is None and argument is not None and argument != "":
            node["doubts"].count(Doubt.NO_NUMBER, argument)
        return number


def _reorder_texts(node: Node, result: object, array: list[object], key: Any = None) -> object:
    """Apply the rules of `Comparison` to the *result* of an ordering function. *key* is the library's `&expression`."""
    order = ORDERING_FUNCTIONS[node["value"]]
    texts = {id(item): item if key is None else key.visit(key.expression, item) for item in array}
    if not array or not all(isinstance(text, str) for text in texts.values()):
        return result
    positions = {item_id: time.position for item_id, text in texts.items() if (time := parse_time(str(text)))}
    if len(positions) == len(texts):
        return order(array, key=lambda item: positions[id(item)])
    are_numbers = all(NUMBER.fullmatch(str(text)) for text in texts.values())
    if are_numbers and result != order(array, key=lambda item: Decimal(str(texts[id(item)]))):
        node["doubts"].count(Doubt.AS_TEXT, array)
    return result


def _parse_scalar(shown: object) -> object:
    """Text such as 42 or true may be a string or JSON, so the literal that it is compared with decides."""
    try:
        return json.loads(shown) if isinstance(shown, str) else shown
    except ValueError, RecursionError:
        return shown
