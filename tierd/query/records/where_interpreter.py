"""Evaluates a `WhereExpression` for one record, and notices what suggests a mistake in it. No I/O.

The results are those of JMESPath, except for those of `Comparison`, and except that a key or value in which it cannot
look raises `NotEvaluable`.
"""

import json
import math
import operator
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from decimal import Decimal
from enum import StrEnum
from typing import Any, NamedTuple

from jmespath.visitor import TreeInterpreter

from tierd.base.errors import UsageError
from tierd.base.text import counted, list_some, printable
from tierd.query.records.events import Field, Undecodable
from tierd.query.records.where_times import Time, TimestampOrder, is_zone_unclear, parse_time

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


# --- One comparison of a `--where` expression. No I/O.
# The results are those of JMESPath, except that times compare as instants, and decimals with all their digits.
NUMBER = re.compile(r"[-+]?[0-9]+(?:\.[0-9]+)?(?:[eE][-+]?[0-9]{1,9})?")

_OPERATORS: Mapping[str, tuple[str, Callable[[Any, Any], bool]]] = {
    "eq": ("==", operator.eq),
    "ne": ("!=", operator.ne),
    "lt": ("<", operator.lt),
    "lte": ("<=", operator.le),
    "gt": (">", operator.gt),
    "gte": (">=", operator.ge),
}
_NUMBER_TYPES = (int, float, Decimal)
_MAX_CHECKED_ELEMENTS = 8
"""A longer array is searched at once if its type is known to be right."""


class Comparison:
    """Use it from one thread."""

    def __init__(self, name: str, literal: object = None, exact_literal: Decimal | None = None) -> None:
        """*name* is the library's for the operator. *literal* is the operand that is constant, if there is one.

        If that is a float, *exact_literal* has its digits as they were written.
        """
        symbol, self._compare = _OPERATORS[name]
        self._is_equality = name in ("eq", "ne")
        self._result_if_equal = {"eq": True, "ne": False}.get(name, NotImplemented)
        self._literal = literal
        self._exact_literal = literal if exact_literal is None else exact_literal
        self._is_rounded = exact_literal is not None and exact_literal != Decimal(repr(literal))
        text = literal if isinstance(literal, str) else None
        self._literal_time = None if text is None else parse_time(text)
        self._order = TimestampOrder(self._literal_time) if self._literal_time and self._literal_time.has_date else None
        is_number = text is not None and NUMBER.fullmatch(text) is not None
        self._is_plain = text is not None and self._literal_time is None and not is_number
        self._expects_time = self._literal_time is not None and math.isfinite(self._literal_time.position[0])
        # An integer in quotes that is tested for equality is usually an identifier.
        self._expects_number = is_number and (not self._is_equality or "." in str(text))
        self.doubts = Doubts(f"{{}} {symbol} {{}}")

    def evaluate(self, left: object, right: object) -> bool | None:
        """Raises ValueError for the order of text and a number."""
        result = self._compute(left, right)
        if result is self._result_if_equal:
            self.doubts.has_been_equal = True
        return result

    def _compute(self, left: object, right: object) -> bool | None:
        if type(left) is str and type(right) is str:
            if self._is_plain and self.doubts.has_matched:
                return self._compare(left, right)
            if self._order is not None and right is self._literal and (sign := self._order.compare(left)):
                self.doubts.has_matched = True
                return self._compare(sign, 0)
            return self._compare_texts(left, right)
        if type(left) in _NUMBER_TYPES and type(right) in _NUMBER_TYPES:
            self.doubts.has_matched = True
            if self._is_rounded or type(left) is Decimal or type(right) is Decimal:
                return self._compare_decimals(left, right)
            return self._compare(left, right)
        if left is None or right is None:
            return self._compare(left, right) if self._is_equality else None
        return self._compare_others(left, right)

    def is_in(self, array: list[object], item: object) -> bool:
        """Evaluate `contains` for an array, which is a test for equality with each element."""
        if len(array) > _MAX_CHECKED_ELEMENTS and self.doubts.has_matched and not _has_other_spellings(item):
            self.doubts.has_been_equal |= (is_found := item in array)
            return is_found
        return any(self.evaluate(element, item) for element in array)

    def _compare_texts(self, left: str, right: str) -> bool:
        if self._literal is None or self._literal_time is not None:
            left_time = self._literal_time if left is self._literal else parse_time(left)
            right_time = self._literal_time if right is self._literal else left_time and parse_time(right)
            if left_time is not None and right_time is not None and left_time.has_date == right_time.has_date:
                self.doubts.has_matched = True
                if doubt := self._check_zones(left_time, right_time):
                    self.doubts.count(doubt, left, right)
                return self._compare(left_time.position, right_time.position)
        result = self._compare(left, right)
        if not left or not right:  # like null, it stands for a missing value
            return result
        if self._expects_time or not self.doubts.has_matched:
            self._check_kinds(left, right)
        if not self._is_equality or "." in left or "." in right:
            self._check_numbers_in_text(left, right, result)
        return result

    def _check_zones(self, left: Time, right: Time) -> Doubt | None:
        if is_zone_unclear(left.utc_offset_s, right.utc_offset_s):
            return Doubt.NO_ZONE
        return Doubt.OTHER_DAY if not self._is_equality and left.is_on_other_day != right.is_on_other_day else None

    def _compare_decimals(self, left: Any, right: Any) -> bool:
        """A float that is not the literal has lost its further digits, so the other side is rounded too."""
        exact = [self._exact_literal if item is self._literal else item for item in (left, right)]
        if float not in map(type, exact):
            return self._compare(*exact)
        if self._is_rounded and left == right:
            self.doubts.count(Doubt.ROUNDED, *exact)
        return self._compare(float(left), float(right))

    def _compare_others(self, left: object, right: object) -> bool | None:
        is_scalar_pair = all(type(item) is str or type(item) in _NUMBER_TYPES for item in (left, right))
        if is_scalar_pair and not self._is_equality:
            raise ValueError(
                f"text is neither less nor greater than a number; {self.doubts.choose_remedy(left, right)}"
            )
        is_missing = "" in (left, right)
        is_same_kind = not is_missing and self._check_kinds(left, right)
        if not is_same_kind and not is_missing:
            self.doubts.count(Doubt.OTHER_TYPE, left, right)
        if not self._is_equality:
            if is_same_kind:
                self.doubts.count(Doubt.NO_ORDER, left, right)
            return None
        if is_same_kind:
            return self._compare(left, right)
        if _spells(left, right) or _spells(right, left):
            self.doubts.count(Doubt.AS_TEXT, left, right)
        return self._compare is operator.ne

    def _check_kinds(self, left: object, right: object) -> bool:
        """Return whether they are the same."""
        if find_kind(left) is find_kind(right):
            self.doubts.has_matched = True
            return True
        self.doubts.count(Doubt.DIFFERENT_TYPES, left, right)
        if self._expects_time:
            self.doubts.count(Doubt.NO_TIME, left, right)
        return False

    def _check_numbers_in_text(self, left: str, right: str, result: bool) -> None:
        if NUMBER.fullmatch(left) and NUMBER.fullmatch(right):
            if result != self._compare(Decimal(left), Decimal(right)):
                self.doubts.count(Doubt.AS_TEXT, left, right)
        elif self._expects_number:
            self.doubts.count(Doubt.NO_NUMBER, left, right)


def _has_other_spellings(item: object) -> bool:
    if not isinstance(item, str):
        return False
    return parse_time(item) is not None or ("." in item and NUMBER.fullmatch(item) is not None)


def _spells(text: object, scalar: object) -> bool:
    if not isinstance(text, str):
        return False
    if isinstance(scalar, bool):
        return text.lower() == str(scalar).lower()
    return find_kind(scalar) is Kind.NUMBER and bool(NUMBER.fullmatch(text)) and Decimal(text) == Decimal(str(scalar))


# --- Counts the operations of `--where` whose result may not be what the user meant, and describes them. No I/O.
_SHOWN_CHARS = 60


class Kind(StrEnum):
    """The types of JSON, except that times are apart from other text."""

    TEXT = "text"
    TIMESTAMP = "a date or timestamp"
    TIME_OF_DAY = "a time of day"
    NUMBER = "a number"
    BOOLEAN = "a boolean"
    ARRAY = "an array"
    OBJECT = "an object"


class Doubt(StrEnum):
    """What the expression has done. The placeholders are for the kinds of the operands."""

    DIFFERENT_TYPES = "compared {0} with {1}, and the two sides never had the same type"
    OTHER_TYPE = "compared {0} with {1} in some records"
    NO_ORDER = "ordered {0}, which has no order"
    NO_ARRAY = "used {0} as an array, and never found an array there"
    NO_TIME = "failed to convert a value to a time"
    NO_NUMBER = "failed to convert a value to a number"
    AS_TEXT = "compared numbers or booleans as text, with another result than their values give"
    ROUNDED = "compared numbers that differ only beyond the 15 digits of a JSON number, and taken them as equal"
    NO_ZONE = "taken a time without a time zone as UTC, and compared it with one in another zone"
    OTHER_DAY = "ordered a time of day that is on another day in UTC by its time on that day"
    FALSE_TEXT = "used the text 'false' as a condition, and any text is true"


_CONNECT_TYPES = "--connect-types converts Kafka Connect's and Debezium's types in records that have a schema"
_ALREADY_CONVERTED = "Kafka Connect's and Debezium's types are converted only in records that have a schema"
_LITERALS = "write text as '42' and other values as `42` or `true`, or convert the field with to_number()"
_REMEDIES = {
    Doubt.NO_ORDER: "use == or !=",
    Doubt.NO_ARRAY: "check the path",
    Doubt.AS_TEXT: _LITERALS,
    Doubt.ROUNDED: "check these records in the output",
    Doubt.OTHER_DAY: "write the time in the form of the records",
    Doubt.FALSE_TEXT: "compare it, as in FIELD == 'true'",
    Doubt.NO_ZONE: "write the time in the form of the records",
}


@dataclass(slots=True)
class _Occurrences:
    first: tuple[object, ...]
    count: int = 0


class Doubts:
    """The doubts about one operation of an expression."""

    def __init__(self, template: str) -> None:
        """*template* shows the operation, with a placeholder for each operand."""
        self._template = template
        self._found: dict[Doubt, _Occurrences] = {}
        self.has_connect_types = False
        """Whether `--connect-types` was given."""
        self.has_matched = False
        """Whether the operands have had the right types at least once."""
        self.has_been_equal = False
        """If so, the expression has the right type, and values of other types are simply different."""

    def count(self, doubt: Doubt, *operands: object) -> None:
        if doubt not in self._found:
            self._found[doubt] = _Occurrences(operands)
        self._found[doubt].count += 1

    def describe(self) -> Iterator[str]:
        """Yield sentences without their subject. If the types never matched, that explains the other doubts."""
        about_types = [doubt for doubt in self._found if doubt in (Doubt.DIFFERENT_TYPES, Doubt.NO_ARRAY)]
        others = [doubt for doubt in self._found if doubt not in about_types]
        if Doubt.OTHER_TYPE in others and (self.has_been_equal or len(others) > 1):
            others.remove(Doubt.OTHER_TYPE)
        remedies = _REMEDIES | {Doubt.NO_NUMBER: self._connect_remedy}
        for doubt in about_types if about_types and not self.has_matched else others:
            found = self._found[doubt]
            action = doubt.format(*map(find_kind, found.first))
            example = self._template.format(*map(_show, found.first))
            remedy = remedies.get(doubt) or self.choose_remedy(*found.first)
            yield f"has {action} ({counted(found.count, 'time')}, first in {example}); {remedy}"

    def choose_remedy(self, left: object, right: object) -> str:
        """Return the advice for operands of different kinds."""
        kinds = {find_kind(left), find_kind(right)}
        if Kind.ARRAY in kinds:
            return "use contains(ARRAY, VALUE), or a filter such as ARRAY[?@ > `1`]"
        if Kind.OBJECT in kinds:
            return f"name one of its fields; {self._connect_remedy}"
        if kinds.isdisjoint((Kind.TIMESTAMP, Kind.TIME_OF_DAY)):
            return _LITERALS
        if Kind.NUMBER in kinds:
            return f"write the value in the form of the records; {self._connect_remedy}"
        return "times are written as '2026-01-08T12:00:00Z', '2026-01-08' or '12:00:00'"

    @property
    def _connect_remedy(self) -> str:
        return _ALREADY_CONVERTED if self.has_connect_types else _CONNECT_TYPES


def find_kind(value: object) -> Kind:
    """Return the kind of *value*, which must not be null."""
    if isinstance(value, str):
        time = parse_time(value)
        return Kind.TEXT if time is None else Kind.TIMESTAMP if time.has_date else Kind.TIME_OF_DAY
    if isinstance(value, bool):
        return Kind.BOOLEAN
    if isinstance(value, int | float | Decimal):
        return Kind.NUMBER
    return Kind.ARRAY if isinstance(value, list) else Kind.OBJECT


def _show(value: object) -> str:
    if isinstance(value, list | dict):
        return "[...]" if isinstance(value, list) else "{...}"
    if isinstance(value, str):
        return f"'{printable(value, _SHOWN_CHARS)}'"
    return f"`{printable(str(value) if isinstance(value, Decimal) else json.dumps(value), _SHOWN_CHARS)}`"


# --- Limits what a `--where` expression builds for one record. Each `[@, @]` or `join` can double its input. No I/O.
_MAX_SIZE = 1_000_000
_RECORD_FACTOR = 10


class ResultBudget:
    """A size is a number of values and characters. A value that occurs twice counts twice."""

    def __init__(self) -> None:
        self.reset(None)

    def reset(self, record: object) -> None:
        self._record = record
        self._remaining = _MAX_SIZE

    def spend_on(self, value: object) -> None:
        """Raises UsageError."""
        size = _measure(value, self._remaining)
        if size > self._remaining:
            self._add_allowance()
            size = _measure(value, self._remaining)
        self.spend(size)

    def spend(self, size: int) -> None:
        """Raises UsageError, because the next record would take as long to fail."""
        self._remaining -= size
        if self._remaining < 0:
            self._add_allowance()
        if self._remaining < 0:
            raise UsageError(
                f"--where: the intermediate results for one record exceed the limit of {_MAX_SIZE:,} values and "
                f"characters plus {_RECORD_FACTOR} times those of the record; simplify the expression"
            )

    def _add_allowance(self) -> None:
        """Few records need it, so it is not computed in advance."""
        if self._record is not None:
            self._remaining += _RECORD_FACTOR * _measure(self._record, math.inf)
            self._record = None


def _measure(value: object, limit: float) -> int:
    """Stop as soon as the size exceeds *limit*."""
    size = 0
    pending = [value]
    while pending and size <= limit:
        item = pending.pop()
        size += 1
        if isinstance(item, str):
            size += len(item)
        elif isinstance(item, list | tuple):
            pending += item
        elif isinstance(item, dict):
            pending += item
            pending += item.values()
    return size
