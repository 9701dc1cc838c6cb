"""Applies `--where` to blocks of records, and counts those for which it cannot be evaluated."""

import json
import warnings
from base64 import b64encode
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from decimal import Decimal
from difflib import get_close_matches
from enum import Enum, auto
from itertools import permutations, repeat
from types import NoneType, UnionType
from typing import Any

from jmespath.exceptions import JMESPathError
from jmespath.functions import Functions
from jmespath.parser import Parser
from pydantic_core import from_json

from tierd.base.errors import UsageError
from tierd.base.text import counted, printable
from tierd.query.records.events import FIELDS, SCHEMA_FIELDS, Caveat, Decoded, Field, FieldDecoder, Undecodable
from tierd.query.records.not_covered import NotCovered, NotCoveredKind
from tierd.query.records.packed_records import take
from tierd.query.records.where_interpreter import (
    NUMBER,
    ORDERING_FUNCTIONS,
    Comparison,
    Doubts,
    Node,
    NotEvaluable,
    RecordInterpreter,
    Unparsed,
)
from tierd.storage.format.record_columns import Headers, RecordColumns

_SHOWN_CHARS = 200
_PARSED_TYPES = (dict, list, str)


class _Cause(Enum):
    NOT_JSON = auto()
    UNDECODABLE = auto()
    EXPRESSION = auto()


@dataclass(slots=True)
class _Failures:
    first: str
    counts: Counter[int] = field(default_factory=Counter)
    """By partition."""


class _OpaqueBody(dict[str, Any]):
    """A Protobuf `Any` whose bytes may have the fields that it lacks."""

    def get(self, name: str) -> Any:  # type: ignore[override]
        if name not in self:
            raise ValueError(f"the body of type {self['@type']} is not decoded, so its field {name} is unknown")
        return self[name]


class WhereFilter:
    """The filter of one read. Use it from one thread."""

    def __init__(self, text: str, topic: str, decoder: FieldDecoder | None) -> None:
        has_connect_types = decoder is not None and decoder.has_connect_types
        self._expression = WhereExpression(text, is_decoded=decoder is not None, has_connect_types=has_connect_types)
        self._topic = topic
        self._decoder = decoder
        self._failures: dict[_Cause, _Failures] = {}
        self._final_doubts: list[str] | None = None
        """The doubts when `stop_counting` was called."""

    def stop_counting(self) -> None:
        """Call it before records are evaluated for a second time."""
        self._final_doubts = self._list_doubts()

    @property
    def _is_counting(self) -> bool:
        return self._final_doubts is None

    @property
    def unevaluated(self) -> int:
        """The number of records so far that are left out because the expression could not be evaluated."""
        return sum(failures.counts.total() for failures in self._failures.values())

    @property
    def has_doubts(self) -> bool:
        """Whether the records so far suggest a mistake in the expression."""
        return bool(self._list_doubts())

    def apply(self, partition: int, records: RecordColumns) -> RecordColumns:
        """Return the records for which the expression is true. Raises UsageError, and the decoder's errors."""
        is_true = self._expression.is_true
        selected = []
        for at, record in enumerate(self._iter_records(partition, records)):
            try:
                if is_true(record):
                    selected.append(at)
            except (NotEvaluable, ValueError, TypeError, ArithmeticError, RecursionError) as error:
                if self._is_counting:
                    self._count(partition, records.offsets[at], error)
        return records if len(selected) == len(records) else take(records, selected)

    def not_covered(self) -> Iterator[NotCovered]:
        for failures in self._failures.values():
            records = counted(failures.counts.total(), "record is", "records are")
            yield NotCovered(
                kind=NotCoveredKind.NOT_EVALUATED,
                topic=self._topic,
                partitions=tuple(sorted(failures.counts)),
                message=f"{records} left out, because --where cannot be evaluated; the first is {failures.first}",
            )
        for doubt in self._list_doubts():
            message = f"{self._topic}: --where {doubt}"
            yield NotCovered(kind=NotCoveredKind.DOUBTFUL_EXPRESSION, topic=self._topic, partitions=(), message=message)

    def _list_doubts(self) -> list[str]:
        return list(self._expression.describe_doubts()) if self._final_doubts is None else self._final_doubts

    def _iter_records(self, partition: int, records: RecordColumns) -> Iterator[dict[str, Any]]:
        """Yield the fields that the expression uses. Each record is parsed only when its turn comes."""
        used = self._expression.fields
        columns: dict[str, Iterable[object]] = {"partition": repeat(partition, len(records))}
        if "topic" in used:
            columns["topic"] = repeat(self._topic)
        if "offset" in used:
            columns["offset"] = records.offsets
        if "timestamp" in used:
            columns["timestamp"] = records.timestamps
        if "headers" in used:
            columns["headers"] = map(_show_headers, records.headers)
        for name in FIELDS:
            if any(other.partition("_")[0] == name for other in used):
                columns |= self._read_field(partition, records, name)
        return map(dict, map(zip, repeat(tuple(columns)), zip(*columns.values(), strict=False)))

    def _read_field(self, partition: int, records: RecordColumns, name: Field) -> dict[str, Iterable[object]]:
        stored = records.keys if name == "key" else records.values
        if self._decoder is None:
            return {name: map(_parse, stored)}
        decoded = self._decoder.decode_column(records, name)
        if self._is_counting:
            self._decoder.report_caveats(partition, records, name, decoded)
        columns: dict[str, Iterable[object]] = {name: map(_parse_decoded, stored, decoded)}
        for suffix in SCHEMA_FIELDS:
            if f"{name}_{suffix}" in self._expression.fields:
                columns[f"{name}_{suffix}"] = [_show_schema_field(item, suffix) for item in decoded]
        return columns

    def _count(self, partition: int, offset: int, error: Exception) -> None:
        if not isinstance(error, NotEvaluable):
            cause = _Cause.EXPRESSION
        elif self._decoder is not None and error.data.failure is not None:
            cause = _Cause.UNDECODABLE
            self._decoder.report_failure(partition, offset, error.field, error.data.failure)
        else:
            cause = _Cause.NOT_JSON
        if cause not in self._failures:
            self._failures[cause] = _Failures(f"offset {offset} of {self._topic}-{partition}: {_explain(error)}")
        self._failures[cause].counts[partition] += 1


def _explain(error: Exception) -> str:
    if not isinstance(error, NotEvaluable):
        return f"{printable(str(error), _SHOWN_CHARS)}; a condition before && can exclude such records"
    if error.data.failure is not None:
        return f"its {error.field} cannot be decoded"
    advice = "; Avro and Protobuf need --decode or a schema file" if error.data.is_binary else ""
    return f"its {error.field} is not a JSON object or array{advice}"


def _parse(data: bytes | None) -> object:
    if data is None:
        return None
    try:
        parsed = _load_json(data)
    except ValueError, RecursionError:
        return Unparsed(_show_bytes(data))
    return parsed if type(parsed) in _PARSED_TYPES else Unparsed(_show_bytes(data))


def _parse_decoded(data: bytes | None, decoded: Decoded | Undecodable | None) -> object:
    if decoded is None:
        return _parse(data)
    if isinstance(decoded, Undecodable):
        return Unparsed(None, decoded)
    try:
        if decoded.caveats and Caveat.OPAQUE_BODY in decoded.caveats:
            return json.loads(decoded.json, object_hook=_mark_opaque)
        return _load_json(decoded.json)
    except ValueError, RecursionError:
        return Unparsed(_show_bytes(decoded.json))


def _mark_opaque(fields: dict[str, Any]) -> dict[str, Any]:
    return _OpaqueBody(fields) if "@type" in fields and "base64" in fields else fields


def _load_json(data: bytes) -> object:
    """The first parser is faster, but it refuses a byte order mark, half a surrogate pair and deep nesting."""
    try:
        return from_json(data)
    except ValueError:
        return json.loads(data.decode("utf-8-sig"))


def _show_schema_field(decoded: Decoded | Undecodable | None, name: str) -> object:
    if isinstance(decoded, Undecodable):
        return Unparsed(None, decoded)
    return None if decoded is None else getattr(decoded, name)


def _show_headers(headers: Headers) -> list[dict[str, object]]:
    return [
        {"key": _show_bytes(name.encode(errors="surrogateescape")), "value": _show_bytes(data)}
        for name, data in headers
    ]


def _show_bytes(data: bytes | None) -> object:
    """Return what `cat --json` prints for *data*."""
    try:
        return None if data is None else data.decode()
    except UnicodeDecodeError:
        return {"base64": b64encode(data or b"").decode()}


# --- Parses and checks the JMESPath expression of `--where`. No I/O.
# JMESPath gives null for whatever it cannot find, so a mistake would silently select nothing. An expression is
# therefore refused if it cannot mean what it seems to. The mistakes that only the records show are counted as `Doubts`.
_STORED_FIELDS = ("topic", "partition", "offset", "timestamp", "key", "value", "headers")
_DECODED_FIELDS = tuple(f"{field}_{name}" for field in ("key", "value") for name in SCHEMA_FIELDS)
_CHAINS = ("subexpression", "pipe")
_PATHS = (*_CHAINS, "index_expression", "flatten", "projection", "filter_projection", "value_projection")
"""Only the first child of these nodes gets the node's input. The others look into its result."""
_ARRAY_PATHS = ("index_expression", "flatten", "projection", "filter_projection")
_BUILDING_NODES = ("multi_select_list", "multi_select_dict", "literal")
_BUILDING_FUNCTIONS = ("join", "to_string")
"""Only the results of these nodes and functions can be larger than their input."""
_CONNECTIVES = ("and_expression", "or_expression")
_NUMERIC_FIELDS = {
    "partition": "write it in backticks, as in `3`",
    "offset": "write it in backticks, as in `3`",
    "timestamp": "use --since and --until, or epoch milliseconds in backticks",
}
_SYNTAX = "the syntax is JMESPath's, as in value.status == 'FAILED' && value.total > `100`"


class _ExactParser(Parser):  # type: ignore[misc]
    """Adds `exact` to the node of a float literal, with the digits that were written."""

    def parse(self, expression: str) -> Node:
        """Unlike the library's method, it shares no cache with other parsers."""
        self._text = expression
        tree: Node = self._do_parse(expression).parsed
        return tree

    def _token_nud_literal(self, token: dict[str, Any]) -> Node:
        node: Node = super()._token_nud_literal(token)
        if type(token["value"]) is not float:
            return node
        written = self._text[token["start"] + 1 :].partition("`")[0].strip()
        return node | {"exact": Decimal(written)} if NUMBER.fullmatch(written) else node


class WhereExpression:
    """Use it from one thread."""

    def __init__(self, text: str, *, is_decoded: bool, has_connect_types: bool = False) -> None:
        """Raises UsageError."""
        self._has_connect_types = has_connect_types
        self._known = _STORED_FIELDS + _DECODED_FIELDS * is_decoded
        self._interpreter = RecordInterpreter()
        self._doubts: list[Doubts] = []
        self.fields: set[str] = set()
        """The fields of a record that it may use."""
        try:
            with warnings.catch_warnings(action="ignore"):  # about the older form of literals
                self._tree = self._mark_condition(self._bind(_ExactParser().parse(text), sees_record=True))
        except JMESPathError as error:
            reason = f"{_describe_syntax_error(error)}; {_SYNTAX}"
        except RecursionError:
            reason = "it is nested too deeply"
        except ValueError as error:
            reason = str(error)
        else:
            return
        shown = printable(text, _SHOWN_CHARS)
        raise UsageError(f'invalid --where expression "{shown}": {printable(reason, 2 * _SHOWN_CHARS)}')

    def describe_doubts(self) -> Iterator[str]:
        """Yield the signs of a mistake that the evaluations so far have shown, as sentences without their subject."""
        yield from self._interpreter.describe_doubts()
        for doubts in self._doubts:
            yield from doubts.describe()

    def is_true(self, record: dict[str, Any]) -> bool:
        """Raises NotEvaluable, and the library's ValueError, TypeError, ArithmeticError and RecursionError.

        Raises UsageError if the intermediate results are too large.
        """
        self._interpreter.budget.reset(record)
        result = self._interpreter.visit(self._tree, record)
        return result is not False and (bool(result) or result == 0)  # in JMESPath, every number is true

    def _bind(self, node: Node, *, sees_record: bool) -> Node:
        """Check *node*, and return a copy in which the key and the value of the record have nodes of their own."""
        kind = node["type"]
        if kind == "field" and sees_record:
            return self._bind_field(node)
        if kind in ("current", "identity") and sees_record:
            self.fields.update(self._known)
            return node | {"type": "record"}
        if kind == "slice":  # its children are numbers
            return node
        if kind in _PATHS:
            return self._bind_path(node, sees_record=sees_record)
        if kind == "comparator":
            return self._bind_comparison(node, sees_record=sees_record)
        if kind == "function_expression":
            return self._bind_call(node, sees_record=sees_record)
        if kind in _CONNECTIVES:
            _check_conditions(node["children"])
        children = [self._bind(child, sees_record=sees_record and kind != "expref") for child in node["children"]]
        if kind in (*_CONNECTIVES, "not_expression"):
            children = list(map(self._mark_condition, children))
        bound = node | {"children": children}
        return _add_budget(bound) if kind in _BUILDING_NODES else bound

    def _mark_condition(self, node: Node) -> Node:
        """Wrap *node*, which is tested for truth, so that it records doubts about its value.

        Only data from the record can be the wrong kind of value for that.
        """
        if node["type"] not in ("field", *_PATHS):
            return node
        return {"type": "condition", "children": [node], "doubts": self._add_doubts(Doubts("{}"))}

    def _bind_call(self, node: Node, *, sees_record: bool) -> Node:
        name = node["value"]
        _check_call(name, len(node["children"]))
        bind = self._bind_operand if name == "contains" else self._bind
        bound = node | {"children": [bind(child, sees_record=sees_record) for child in node["children"]]}
        if name == "contains":
            return bound | {"comparison": self._add_comparison("eq", node["children"][1:])}
        if name == "to_number" or name in ORDERING_FUNCTIONS:
            return bound | {"doubts": self._add_doubts(Doubts(f"{name}({{}})"))}
        return _add_budget(bound) if name in _BUILDING_FUNCTIONS else bound

    def _bind_operand(self, node: Node, *, sees_record: bool) -> Node:
        """A literal that is only compared becomes no part of a result."""
        return node if node["type"] == "literal" else self._bind(node, sees_record=sees_record)

    def _bind_comparison(self, node: Node, *, sees_record: bool) -> Node:
        operands = []
        for operand, other in permutations(node["children"]):
            name = _get_field_name(operand)
            if name in ("true", "false"):
                raise ValueError(f"{name} would be the name of a field; write `{name}`, in backticks")
            if sees_record and name in _NUMERIC_FIELDS and _is_literal(other, str):
                raise ValueError(f"{name} is a number, not text; {_NUMERIC_FIELDS[name]}")
            is_null_test = _is_literal(other, NoneType) or _get_field_name(other) == "null"
            use = {"as_scalar": _is_literal(other, int | float), "accepts_binary": is_null_test, "is_compared": True}
            operands.append(self._bind_operand(operand, sees_record=sees_record) | use)
        return node | {"children": operands, "comparison": self._add_comparison(node["value"], operands)}

    def _add_comparison(self, name: str, operands: list[Node]) -> Comparison:
        literal = next((operand for operand in operands if operand["type"] == "literal"), {})
        comparison = Comparison(name, literal.get("value"), literal.get("exact"))
        self._add_doubts(comparison.doubts)
        return comparison

    def _add_doubts(self, doubts: Doubts) -> Doubts:
        doubts.has_connect_types = self._has_connect_types
        self._doubts.append(doubts)
        return doubts

    def _bind_path(self, node: Node, *, sees_record: bool) -> Node:
        first, *steps = node["children"]
        is_chain = node["type"] in _CHAINS
        while is_chain and first["type"] == "current" and steps:  # @.value is value
            first, *steps = steps
        looks_inside = not is_chain or any(step["type"] in ("field", *_PATHS) for step in steps[:1])
        next_name = _get_field_name(steps[0]) if is_chain and steps else None
        if looks_inside and first["type"] == "not_expression":
            raise ValueError("! applies only to the next name; put the whole path in parentheses, as in !(value.paid)")
        if sees_record and _get_field_name(first) == "headers" and next_name is not None:
            raise ValueError(f"headers is an array; write headers[?key == '{next_name}' && value == 'TEXT']")
        first = self._bind(first, sees_record=sees_record)
        if looks_inside:
            first = first | {"accepts_binary" if next_name == "base64" else "needs_json": True}
        if node["type"] in _ARRAY_PATHS:
            first = {"type": "expected_array", "children": [first], "doubts": self._add_doubts(Doubts("{}[]"))}
        steps = [self._bind(step, sees_record=False) for step in steps]
        if node["type"] == "filter_projection":
            steps[-1] = self._mark_condition(steps[-1])
        return node | {"children": [first, *steps]}

    def _bind_field(self, node: Node) -> Node:
        name = node["value"]
        if name == "null":  # a common spelling of `null`
            return node
        if name in _DECODED_FIELDS and name not in self._known:
            raise ValueError(f"the field {name} needs --decode")
        if name not in self._known:
            close = get_close_matches(name, self._known, n=1, cutoff=0.75)
            advice = f"did you mean {close[0]}?" if close else f"write value.{name} for a field, or '{name}' for text"
            raise ValueError(f"a record has no field {name}, only {', '.join(self._known)}; {advice}")
        self.fields.add(name)
        return node | {"type": "data"} if name in ("key", "value") else node


def _add_budget(node: Node) -> Node:
    return {"type": "budgeted", "children": [node]}


def _get_field_name(node: Node) -> str | None:
    return str(node["value"]) if node["type"] == "field" else None


def _is_literal(node: Node, kind: type | UnionType) -> bool:
    """As in Python, a boolean is an int."""
    return node["type"] == "literal" and isinstance(node["value"], kind)


def _check_conditions(operands: list[Node]) -> None:
    """A literal after a path is a default, as in (value.city || 'unknown')."""
    for operand, other in permutations(operands):
        is_constant = _is_literal(operand, str | int | float) and not _is_literal(operand, bool)
        if is_constant and _is_condition(other):
            raise ValueError(f"{operand['value']!r} alone is always true; repeat the comparison for each value")


def _is_condition(node: Node) -> bool:
    if node["type"] in _CONNECTIVES:
        return all(map(_is_condition, node["children"]))
    return node["type"] in ("comparator", "not_expression")


def _check_call(name: str, count: int) -> None:
    """The library checks this only when it reaches the call."""
    if name not in Functions.FUNCTION_TABLE:
        raise ValueError(f"there is no function {name}(); the functions are {', '.join(Functions.FUNCTION_TABLE)}")
    signature = Functions.FUNCTION_TABLE[name]["signature"]
    is_variadic = signature[-1].get("variadic", False)
    if count < len(signature) or (count > len(signature) and not is_variadic):
        raise ValueError(
            f"{name}() takes {'at least ' * is_variadic}{counted(len(signature), 'argument')}, not {count}"
        )


def _describe_syntax_error(error: JMESPathError) -> str:
    position = getattr(error, "lex_position", getattr(error, "lexer_position", None))
    if position is None:
        return "it is empty"
    if position >= len((getattr(error, "expression", None) or "").rstrip()):
        return "it ends too early (inside double quotes, a shell needs a backslash before each backtick)"
    return f"syntax error at character {position + 1}"
