"""The value types of settings: numbers, booleans, choices and text. Each parses, validates and formats its values.

`read` accepts values from tierd.toml or `--set`, in any spelling of docs/reference/values.md. `read_kafka` accepts a
client's text and is as strict as Kafka, with Kafka's own messages (see produce-cases.jsonl). Both raise ValueError.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from fractions import Fraction
from functools import partial
from typing import Protocol

from tierd.config.units import (
    MS_UNITS,
    is_array,
    normalize,
    parse_bool,
    parse_byte_rate,
    parse_bytes,
    parse_choice,
    parse_integer,
    parse_list,
    parse_ms,
    parse_number,
    parse_percent,
    parse_rate,
    show_bytes,
    show_ms,
)

INT_MAX = 2**31 - 1
LONG_MAX = 2**63 - 1
UNLIMITED_WORDS = frozenset({"none", "unlimited", "no limit", "forever", "infinite", "infinity", "inf", "\u221e"})
OFF_WORDS = frozenset({"none", "off", "never", "disabled"})

Value = int | float | bool | str | frozenset[str] | None


class ValueType(Protocol):
    @property
    def allowed(self) -> str:
        """A description of the valid values, for errors and the settings reference."""

    def read(self, raw: object) -> Value: ...

    def read_kafka(self, text: str) -> Value: ...

    def text(self, value: Value) -> str:
        """Format *value* as Kafka does. `read_kafka` parses the result."""

    def show(self, value: Value) -> str:
        """Format *value* for display. `read` parses the result."""


@dataclass(frozen=True, slots=True)
class Unit:
    """The unit of a `Number`. *parse* converts text such as *example* to an integer, and *show* formats one."""

    name: str
    example: str
    parse: Callable[[str], int]
    show: Callable[[int], str]


def _parse_period(unit: str, name: str, text: str) -> int:
    """Parse a duration to a whole number of *unit*, which is also the unit of a plain number."""
    try:
        count, rest = divmod(parse_ms(text, unit), MS_UNITS[unit])
    except ValueError as error:
        if str(error).startswith("expected"):
            raise ValueError(f"expected a number of {name}, or a duration such as 1h") from None
        raise
    if rest:
        raise ValueError(f"expected a whole number of {name}")
    return count


def _parse_whole(parse: Callable[[str], Fraction], name: str, text: str) -> int:
    number = parse(text)
    if number.denominator != 1:
        raise ValueError(f"expected a whole {name}")
    return int(number)


COUNT = Unit("integer", "10", parse_integer, str)
PERCENT = Unit("percentage", "10%", partial(_parse_whole, parse_percent, "percentage"), str)
PER_SECOND = Unit("integer per second", "100/s", partial(_parse_whole, parse_rate, "number per second"), str)
SECONDS = Unit("seconds", "30", partial(_parse_period, "s", "seconds"), str)
MINUTES = Unit("minutes", "60", partial(_parse_period, "m", "minutes"), str)
BYTES_PER_SECOND = Unit("size per second", "10MiB/s", parse_byte_rate, show_bytes)
BYTES = Unit("size", "64MiB", parse_bytes, show_bytes)
MILLIS = Unit("duration", "7d", parse_ms, show_ms)


@dataclass(frozen=True, slots=True)
class Number:
    """An integer in [least, most] with a unit. The value *none* means "no limit" and is read as None."""

    least: int
    most: int = LONG_MAX
    unit: Unit = COUNT
    none: int | None = None

    @property
    def allowed(self) -> str:
        top = f" to {self._show_bound(self.most)}" if self.most not in (INT_MAX, LONG_MAX) else " or more"
        none = "" if self.none is None else "; or none"
        if self.none is not None and self.least <= self.none <= 0:
            none = "; -1 = unlimited" if self.none else "; 0 = off"
        return f"{self.unit.name}, {self._show_bound(self.least)}{top}{none}"

    def read(self, raw: object) -> Value:
        if isinstance(raw, bool) or not isinstance(raw, int | float | str):
            raise ValueError(f"expected a value such as {self.unit.example}")
        if not isinstance(raw, int) and self._is_no_limit(normalize(str(raw)).lower()):
            return None
        number = raw if isinstance(raw, int) else self.unit.parse(str(raw))
        return None if number == self.none else self._checked(number)

    def read_kafka(self, text: str) -> Value:
        kind = "INT" if self.most <= INT_MAX else "LONG"
        try:
            number = int(text.strip())
        except ValueError:
            raise ValueError(f"Not a number of type {kind}") from None
        if not -LONG_MAX - 1 <= number <= (INT_MAX if kind == "INT" else LONG_MAX):
            raise ValueError(f"Not a number of type {kind}")
        return self._checked(number)

    def text(self, value: Value) -> str:
        return str(self.none if value is None else value)

    def show(self, value: Value) -> str:
        if value is None and self.none == LONG_MAX:
            return "none"
        if not isinstance(value, int) or value < 0:
            return self.text(value)
        return self.unit.show(value)

    def _is_no_limit(self, word: str) -> bool:
        if word not in UNLIMITED_WORDS | OFF_WORDS:
            return False
        if self.none is None:
            raise ValueError(f"this setting cannot be {word}: give a value such as {self.unit.example}")
        if word not in UNLIMITED_WORDS and self.none == -1:  # "retention off" could also mean that nothing is kept
            raise ValueError(f"{word} is ambiguous (no limit or a limit of zero): write unlimited or a value")
        return True

    def _checked(self, number: int) -> int | None:
        if number < self.least:
            raise ValueError(f"Value must be at least {self.least}")
        if number > self.most:
            raise ValueError(f"Value must be no more than {self.most}")
        return None if number == self.none else number

    def _show_bound(self, bound: int) -> str:
        return str(bound) if bound <= 0 else self.unit.show(bound)


@dataclass(frozen=True, slots=True)
class Ratio:
    """A fraction in [0, 1]."""

    allowed = "number, 0 to 1"

    def read(self, raw: object) -> Value:
        if isinstance(raw, bool) or not isinstance(raw, int | float | str):
            raise ValueError("not a number")
        text = normalize(str(raw))
        ratio = parse_percent(text) / 100 if text.endswith("%") else parse_number(text)
        return self.read_kafka(str(float(max(Fraction(-1), min(ratio, Fraction(2))))))  # clamped against overflow

    def read_kafka(self, text: str) -> Value:
        try:
            ratio = float(text)
        except ValueError:
            raise ValueError("Not a number of type DOUBLE") from None
        if not ratio >= 0:  # also true for NaN
            raise ValueError("Value must be at least 0")
        if ratio > 1:
            raise ValueError("Value must be no more than 1")
        return ratio

    def text(self, value: Value) -> str:
        return str(value)

    show = text


@dataclass(frozen=True, slots=True)
class Price:
    """A non-negative amount of money in any currency."""

    allowed = "number, 0 or more"

    def read(self, raw: object) -> float:
        if isinstance(raw, bool) or not isinstance(raw, int | float | str):
            raise ValueError("not a number")
        price = parse_number(str(raw))
        if not 0 <= price <= sys.float_info.max:
            raise ValueError("must be 0 or more" if price < 0 else "the number is too large")
        return float(price)

    def show(self, value: Value) -> str:
        """Format the price without exponent notation, which small prices would otherwise get."""
        return f"{value:.12f}".rstrip("0").rstrip(".")


@dataclass(frozen=True, slots=True)
class Boolean:
    allowed = "true or false"

    def read(self, raw: object) -> Value:
        with suppress(ValueError):  # `read_kafka` reports it in Kafka's words
            return parse_bool(str(raw))
        return self.read_kafka(str(raw))

    def read_kafka(self, text: str) -> Value:
        lowered = text.strip().lower()
        if lowered not in ("true", "false"):
            raise ValueError("Expected value to be either true or false")
        return lowered == "true"

    def text(self, value: Value) -> str:
        return "true" if value else "false"

    show = text


@dataclass(frozen=True, slots=True)
class Choice:
    """One of a fixed set of words."""

    words: tuple[str, ...]

    @property
    def allowed(self) -> str:
        return "one of " + ", ".join(self.words)

    def read(self, raw: object) -> Value:
        with suppress(ValueError):  # `read_kafka` reports it in Kafka's words
            return parse_choice(str(raw), self.words)
        return self.read_kafka(str(raw))

    def read_kafka(self, text: str) -> Value:
        if text not in self.words:
            raise ValueError(f"String must be one of: {', '.join(self.words)}")
        return text

    def text(self, value: Value) -> str:
        return str(value)

    show = text


@dataclass(frozen=True, slots=True)
class ChoiceSet:
    """A subset of *words*, written as a list. It is displayed in the order of *words*."""

    words: tuple[str, ...]
    none: bool = False
    """Whether the set may be empty."""

    @property
    def allowed(self) -> str:
        return "list of " + ", ".join(self.words) + ("; may be empty" if self.none else "")

    def read(self, raw: object) -> Value:
        return self.read_kafka(",".join(parse_choice(item, self.words) for item in parse_list(raw)))

    def read_kafka(self, text: str) -> Value:
        chosen = frozenset(word.strip() for word in text.split(",") if word.strip())
        if not chosen <= set(self.words) or not (chosen or self.none):
            raise ValueError(f"String must be one of: {', '.join(sorted(self.words))}")
        return chosen

    def text(self, value: Value) -> str:
        return ",".join(word for word in self.words if isinstance(value, frozenset) and word in value)

    show = text


@dataclass(frozen=True, slots=True)
class Text:
    allowed = "text"

    def read(self, raw: object) -> Value:
        if not isinstance(raw, str):
            raise ValueError("expected a string: put the value in quotes")
        return raw

    def read_kafka(self, text: str) -> Value:
        return text

    def text(self, value: Value) -> str:
        return str(value)

    show = text


@dataclass(frozen=True, slots=True)
class TextList(Text):
    """A list of names, kept as one string with commas."""

    allowed = "list"

    def read(self, raw: object) -> Value:
        if isinstance(raw, str) and not is_array(raw.strip()):
            return raw
        items = parse_list(raw)
        if any("," in item for item in items):
            raise ValueError("an item must not contain a comma")
        return ",".join(items)
