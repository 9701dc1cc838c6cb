"""Counts the operations of `--where` whose result may not be what the user meant, and describes them. No I/O."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from decimal import Decimal
from enum import StrEnum

from tierd.archive.records.where_times import parse_time
from tierd.base.text import counted, printable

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
