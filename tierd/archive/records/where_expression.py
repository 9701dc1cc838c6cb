"""The JMESPath expression of `--where`: checks it, and evaluates it for one record. No I/O.

JMESPath gives null for whatever it cannot find, so a mistake would silently select nothing. A mistake in the expression
is therefore refused, and a key or value in which it cannot look raises `NotEvaluable`.
"""

import json
import warnings
from difflib import get_close_matches
from typing import Any, NamedTuple

import jmespath
from jmespath.exceptions import JMESPathError
from jmespath.functions import Functions
from jmespath.visitor import TreeInterpreter

from tierd.archive.records.decoded_fields import SCHEMA_FIELDS, Field, Undecodable
from tierd.base.errors import UsageError
from tierd.base.text import counted, printable

Node = dict[str, Any]
"""A node of JMESPath's syntax tree."""

_STORED_FIELDS = ("topic", "partition", "offset", "timestamp", "key", "value", "headers")
_DECODED_FIELDS = tuple(f"{field}_{name}" for field in ("key", "value") for name in SCHEMA_FIELDS)
_SHOWN_CHARS = 200
_CHAINS = ("subexpression", "pipe")
_PATHS = (*_CHAINS, "index_expression", "flatten", "projection", "filter_projection", "value_projection")
"""Only the first child of these nodes gets the node's input. The others look into its result."""
_SYNTAX = "the syntax is JMESPath's, as in value.status == 'FAILED' && value.total > `100`"


class Unparsed(NamedTuple):
    """A key or value that is not a JSON object, array or string."""

    shown: object
    """As `cat --json` shows it."""
    failure: Undecodable | None = None


class NotEvaluable(Exception):
    """The expression needs a key or value that cannot be decoded, or looks into one that is not JSON."""

    def __init__(self, field: Field, failure: Undecodable | None) -> None:
        self.field = field
        self.failure = failure


class WhereExpression:
    """Use it from one thread."""

    def __init__(self, text: str, *, is_decoded: bool) -> None:
        """Raises UsageError."""
        self._known = _STORED_FIELDS + _DECODED_FIELDS * is_decoded
        self._interpreter = _RecordInterpreter()
        self.fields: set[str] = set()
        """The fields of a record that it may use."""
        try:
            with warnings.catch_warnings(action="ignore"):  # about the older form of literals
                self._tree = self._bind(jmespath.compile(text).parsed, sees_record=True)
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

    @property
    def mixed_comparisons(self) -> int:
        """How often it has tested a number and a string with that number for equality, which JMESPath denies."""
        return self._interpreter.mixed_comparisons

    def is_true(self, record: dict[str, Any]) -> bool:
        """Raises NotEvaluable, and the library's ValueError, TypeError, ArithmeticError and RecursionError."""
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
        if kind == "function_expression":
            _check_call(node["value"], len(node["children"]))
        if kind == "comparator":
            _check_operands(node["children"])
        if kind in _PATHS:
            return self._bind_path(node, sees_record=sees_record)
        children = [self._bind(child, sees_record=sees_record and kind != "expref") for child in node["children"]]
        if kind == "comparator" and any(map(_is_scalar_literal, children)):
            children = [child | {"as_scalar": True} for child in children]
        return node | {"children": children}

    def _bind_path(self, node: Node, *, sees_record: bool) -> Node:
        first, *steps = node["children"]
        while node["type"] in _CHAINS and first["type"] == "current" and steps:  # @.value is value
            first, *steps = steps
        first = self._bind(first, sees_record=sees_record)
        reads_base64 = bool(steps) and (steps[0]["type"], steps[0].get("value")) == ("field", "base64")
        if node["type"] != "pipe" or (steps and steps[0]["type"] in ("field", *_PATHS)):
            first |= {"needs_json": not reads_base64}
        return node | {"children": [first, *(self._bind(step, sees_record=False) for step in steps)]}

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


class _RecordInterpreter(TreeInterpreter):  # type: ignore[misc]
    """Evaluates the nodes that `WhereExpression` has added."""

    mixed_comparisons = 0

    def visit_record(self, _: Node, record: dict[str, Any]) -> dict[str, Any]:
        return record | {name: self.visit_data({"value": name}, record) for name in ("key", "value")}

    def visit_data(self, node: Node, record: dict[str, Any]) -> object:
        data = record[node["value"]]
        if type(data) is not Unparsed:
            return data
        if data.failure is not None or node.get("needs_json"):
            raise NotEvaluable(node["value"], data.failure)
        return _parse_scalar(data.shown) if node.get("as_scalar") else data.shown

    def visit_comparator(self, node: Node, value: object) -> object:
        if node["value"] not in ("eq", "ne"):
            return super().visit_comparator(node, value)
        left = self.visit(node["children"][0], value)
        right = self.visit(node["children"][1], value)
        if type(left) is not type(right) and (_spells_number(left, right) or _spells_number(right, left)):
            self.mixed_comparisons += 1
        return self.COMPARATOR_FUNC[node["value"]](left, right)


def _parse_scalar(shown: object) -> object:
    """Text such as 42 or true may be a string or JSON, so the literal that it is compared with decides."""
    try:
        return json.loads(shown) if isinstance(shown, str) else shown
    except (ValueError, RecursionError):
        return shown


def _spells_number(text: object, number: object) -> bool:
    if type(text) is not str or type(number) not in (int, float):
        return False
    try:
        return text == str(number) or float(text) == number
    except ValueError:
        return False


def _is_scalar_literal(node: Node) -> bool:
    return node["type"] == "literal" and isinstance(node["value"], int | float)  # a bool is an int


def _check_operands(operands: list[Node]) -> None:
    for node in operands:
        if node["type"] == "field" and node["value"] in ("true", "false"):
            raise ValueError(f"{node['value']} would be the name of a field; write `{node['value']}`, in backticks")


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
