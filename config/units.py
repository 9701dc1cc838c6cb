"""Parses and formats numbers, sizes, rates, durations, booleans, choices and lists."""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from fractions import Fraction

from tierd.base.text import counted

# --- Parses and formats numbers, sizes, rates and durations such as `64MiB`, `10MiB/s` and `1h30m`.
# docs/reference/values.md lists the accepted spellings. Arithmetic is exact, and the parsers raise only ValueError.
BYTE_UNITS = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40}
MS_UNITS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}

_MS_WORDS = {"ms": "millisecond", "s": "second", "m": "minute", "h": "hour", "d": "day"}
_SIZE_NAMES = dict.fromkeys(("", "b", "byte", "bytes"), 1) | {
    f"{prefix}{suffix}": 1024**power for power, prefix in enumerate("kmgtpe", 1) for suffix in ("i", "ib")
}
_DURATION_NAMES = {
    name: factor
    for names, factor in (
        ("ms millisecond milliseconds", MS_UNITS["ms"]),
        ("s sec secs second seconds", MS_UNITS["s"]),
        ("m min mins minute minutes", MS_UNITS["m"]),
        ("h hr hrs hour hours", MS_UNITS["h"]),
        ("d day days", MS_UNITS["d"]),
        ("w week weeks", MS_UNITS["w"]),
        ("y year years", 365 * MS_UNITS["d"]),
    )
    for name in names.split()
}
_MONTH_NAMES = ("mo", "month", "months")
_DECIMAL_SIZE = re.compile(r"[kmgtp]b?")
_NUMBER = r"(?:\d++(?>[_,]\d++)*+(?:\.\d++)?|\.\d++)(?:[eE][+-]?\d++)?"
_QUANTITY = re.compile(rf"([+-]?)({_NUMBER}) ?([^\W\d_]*)")
_DURATION_PART = re.compile(rf"({_NUMBER}) ?([^\W\d_]*+) ?")
_STANDARD_DURATION = re.compile(r"P[^TM]*(T.+)?|\d+:\d\d:\d\d")
"""ISO 8601 without months, or a clock time with seconds."""
_RATE = re.compile(r"(.+?) ?/ ?([^\W\d_]+)")
_MAX_EXPONENT = 400
_EXPECTED_DURATION = "expected a number or a duration such as 7d, 1h30m or 500ms"


def parse_number(text: str) -> Fraction:
    """Parse a finite number such as `0.5`, `1_000` or `1e6`."""
    number, unit = _split(normalize(text), "a number")
    if unit:
        raise ValueError("expected a number without a unit")
    return number


def parse_integer(text: str) -> int:
    text = normalize(text)
    number, unit = _split(text, "a whole number")
    if unit or number.denominator != 1:
        raise ValueError("expected a whole number without a unit")
    _refuse_period_as_separator(text)
    return int(number)


def parse_percent(text: str) -> Fraction:
    """Parse `12.5%` or `12.5` to 12.5."""
    return parse_number(normalize(text).removesuffix("%"))


def parse_bytes(text: str) -> int:
    """Parse a size such as `64MiB` or `1.5Gi` to bytes. A plain number is bytes. Units such as MB are ambiguous."""
    text = normalize(text)
    if _RATE.fullmatch(text):
        raise ValueError("expected a number or a size such as 64MiB, not a rate")
    return _round(_parse_size(text), "byte")


def parse_byte_rate(text: str, per: str = "s") -> int:
    """Parse a rate such as `10MiB/s` to bytes per *per*, which is also the period of a plain size."""
    amount, factor = _split_rate(normalize(text), per)
    return _round(_parse_size(amount) * factor, f"byte/{per}")


def parse_rate(text: str) -> Fraction:
    """Parse a number of events per second, such as `100`, `100/s` or `600/min`."""
    amount, factor = _split_rate(normalize(text), "s")
    return parse_number(amount) * factor


def parse_ms(text: str, plain_unit: str = "ms") -> int:
    """Parse a duration such as `7d`, `1h30m` or `PT1.5H` to milliseconds. A plain number is in *plain_unit*."""
    text = normalize(text)
    unsigned = text[1:] if text.startswith(("+", "-")) else text
    parts = list(_split_duration(unsigned))
    if len(parts) == 1 and not parts[0][1]:
        if plain_unit == "ms":
            _refuse_period_as_separator(text)
            if parts[0][0].denominator != 1:
                raise ValueError("a plain number is milliseconds and must be whole: add a unit, such as 1.5h")
        parts = [(parts[0][0], plain_unit)]
    total = sum(number * _duration_factor(unit) for number, unit in parts)
    return _round(Fraction(-total if text.startswith("-") else total), "ms")


def show_bytes(size_bytes: int) -> str:
    """Format with the largest unit that divides the size: 1048576 -> 1MiB, 1000 -> 1000B."""
    return _show(BYTE_UNITS, size_bytes)


def show_ms(duration_ms: int) -> str:
    """Format with the largest unit up to days that divides the duration: 86400000 -> 1d, 1500 -> 1500ms."""
    return _show({unit: factor for unit, factor in MS_UNITS.items() if unit != "w"}, duration_ms)


def spell_ms(duration_ms: int) -> str:
    """Like `show_ms`, with the unit as a word: 720000 -> 12 minutes."""
    number, unit = _split(show_ms(duration_ms), "a duration")
    return counted(int(number), _MS_WORDS[unit])


def _split(text: str, expected: str) -> tuple[Fraction, str]:
    match = _QUANTITY.fullmatch(text)
    if match is None:
        raise ValueError(f"expected {expected}")
    number = _read_number(match[2])
    return -number if match[1] == "-" else number, match[3]


def _read_number(text: str) -> Fraction:
    """Convert a match of `_NUMBER`. Commas are accepted only where they cannot be a decimal mark."""
    if "," in text and not re.fullmatch(r"\d{1,3}(,\d{3})+(,\d{3}|\.\d+)", text):
        raise ValueError(
            "a comma is ambiguous (decimal mark or thousands separator): write 1.5 for a fraction and 1500 without it"
        )
    digits = re.sub("[_,]", "", text).lower()
    if abs(int(digits.partition("e")[2] or 0)) > _MAX_EXPONENT:
        raise ValueError("the exponent is out of range")
    return Fraction(digits)


def _refuse_period_as_separator(text: str) -> None:
    if re.fullmatch(r"[+-]?[1-9]\d{0,2}\.\d{3}", text):
        raise ValueError(
            f"the period is ambiguous (decimal mark or thousands separator): write {text.replace('.', '')}"
        )


def _parse_size(text: str) -> Fraction:
    number, unit = _split(text, "a number or a size such as 64MiB")
    name = unit.lower()
    if _DECIMAL_SIZE.fullmatch(name):
        prefix = name[0].upper()
        raise ValueError(f"{unit} is ambiguous (powers of 1000 or 1024); sizes use binary units: write {prefix}iB")
    if name not in _SIZE_NAMES:
        raise ValueError(f"unknown unit {unit!r}: use {', '.join(BYTE_UNITS)}")
    _refuse_period_as_separator(text)
    if _SIZE_NAMES[name] == 1 and number.denominator != 1:
        raise ValueError("a number of bytes must be whole: add a unit, such as 1.5GiB")
    return number * _SIZE_NAMES[name]


def _split_rate(text: str, per: str) -> tuple[str, Fraction]:
    """Return the amount, and the factor that converts it from its own period to *per*."""
    match = _RATE.fullmatch(text)
    if match is None:
        return text, Fraction(1)
    return match[1], Fraction(_DURATION_NAMES[per], _duration_factor(match[2]))


def _split_duration(text: str) -> Iterator[tuple[Fraction, str]]:
    """Yield the number and unit of each part of an unsigned duration."""
    if _STANDARD_DURATION.fullmatch(text):
        yield Fraction(_parse_timedelta(text) // timedelta.resolution, 1000), "ms"
        return
    if match := re.fullmatch(r"(\d+):(\d\d)", text):
        raise ValueError(f"ambiguous (hours or minutes): write {match[1]}h{match[2]}m or {match[1]}m{match[2]}s")
    position = 0
    while position == 0 or position < len(text):
        if (match := _DURATION_PART.match(text, position)) is None:
            raise ValueError(_EXPECTED_DURATION)
        yield _read_number(match[1]), match[2]
        position = match.end()


def _parse_timedelta(text: str) -> timedelta:
    from pydantic_core import SchemaValidator, ValidationError  # slow to import

    try:
        duration: timedelta = SchemaValidator({"type": "timedelta"}).validate_python(text)
    except ValidationError:
        raise ValueError(_EXPECTED_DURATION) from None
    return duration


def _duration_factor(unit: str) -> int:
    if unit == "M":
        raise ValueError("M is ambiguous (minutes or months): write m for minutes, or days such as 30d for a month")
    if unit.lower() in _MONTH_NAMES:
        raise ValueError("months are ambiguous, because their length varies: write days, such as 30d")
    if not unit:
        raise ValueError("each part of a duration needs a unit, as in 1h30m")
    if unit.lower() not in _DURATION_NAMES:
        raise ValueError(f"unknown unit {unit!r}: use {', '.join(MS_UNITS)}, y")
    return _DURATION_NAMES[unit.lower()]


def _round(amount: Fraction, unit: str) -> int:
    """Round to a whole number. Zero and negative values have special meanings, so rounding never produces them."""
    if amount.denominator != 1 and amount < 1:
        raise ValueError("must not be negative" if amount < 0 else f"the value is less than 1 {unit}")
    return round(amount)


def _show(units: dict[str, int], value: int) -> str:
    for unit, factor in reversed(units.items()):
        if value and value % factor == 0:
            return f"{value // factor}{unit}"
    return f"{value}{next(iter(units))}"


# --- Parses booleans, choices and lists, and normalizes typed or pasted text for the other parsers.
# docs/reference/values.md lists the accepted spellings. Every function raises ValueError with a message that omits the
# value, because the caller prints it and knows whether it is secret.
MAX_VALUE_CHARS = 512
"""The limit for one number, word, time or address. It bounds the cost of parsing."""

_DASHES = dict.fromkeys((*range(0x2010, 0x2016), 0x2212, 0xFE63, 0xFF0D), "-")
_INVISIBLE = dict.fromkeys((0xAD, *range(0x200B, 0x2010), *range(0x202A, 0x202F), 0x2060, 0xFEFF))
_QUOTES = frozenset({'""', "''", "\u201c\u201d", "\u2018\u2019"})
_BOOLEANS = {
    **dict.fromkeys(("true", "yes", "y", "on", "1", "enable", "enabled"), True),
    **dict.fromkeys(("false", "no", "n", "off", "0", "disable", "disabled"), False),
}
_SYNONYMS = {"warn": "warning", "zstandard": "zstd", **dict.fromkeys(("off", "no", "false", "disabled"), "none")}
_STRING = r""""(?>[^"\\]|\\.)*+"|'[^']*+'"""
_BRACKETS = r"\[[^\[\]]*+\]"


def normalize(text: str) -> str:
    """Remove surrounding quotes and invisible characters, and replace typographic spaces and dashes with ASCII."""
    if len(text) > MAX_VALUE_CHARS:
        raise ValueError(f"the value is longer than {MAX_VALUE_CHARS} characters")
    return " ".join(trim(text).translate(_DASHES).split())


def trim(text: str) -> str:
    """Remove invisible characters and surrounding quotes and whitespace, and leave the rest as it is."""
    return _unquote(text.translate(_INVISIBLE).strip()).strip()


def parse_bool(text: str) -> bool:
    value = _BOOLEANS.get(normalize(text).lower())
    if value is None:
        raise ValueError("expected true or false")
    return value


def parse_choice(text: str, words: Sequence[str]) -> str:
    """Return the one of *words* that *text* names. Letter case, hyphens, underscores and spaces do not matter."""
    by_key = {_choice_key(word): word for word in words}
    key = _choice_key(normalize(text))
    word = by_key.get(key, by_key.get(_SYNONYMS.get(key, key)))
    if word is None:
        raise ValueError(f"expected one of {', '.join(words)}")
    return word


def parse_list(raw: object, *, separator: str = ",", patterns: bool = False) -> list[str]:
    """Return the items of a TOML array, of a JSON or TOML array given as text, or of text with separators.

    A separator inside quotes or brackets belongs to its item. Items are stripped, and empty ones are dropped. With
    *patterns*, text such as `[abc]` is a character class and not an array of one item.
    """
    if isinstance(raw, list | tuple | frozenset):
        if any(isinstance(item, list | dict) for item in raw):
            raise ValueError("a list must not contain lists or tables")
        return [text for item in raw if (text := str(item).strip())]
    text = str(raw).translate(_INVISIBLE).strip()
    if re.fullmatch(_STRING, text) and text[1:].startswith("["):
        text = text[1:-1]
    if is_array(text, patterns=patterns):
        if not text.endswith("]"):
            raise ValueError('the array has no closing bracket: write ["a", "b"] or a,b')
        items = _split_items(text[1:-1], ",")
        if any(re.match(r"""\[\s*["'\[]""", item) for item in items):
            raise ValueError("a list must not contain lists or tables")
    elif re.fullmatch(_STRING, text):  # quotes that an environment file passed on
        items = _split_items(text[1:-1], separator)
    else:
        items = _split_items(text, separator)
    return [item for item in map(_read_item, items) if item]


def is_array(text: str, *, patterns: bool = False) -> bool:
    """Whether *text* is meant as an array. Its items may lack quotes, which a shell removes."""
    if re.match(r"""\[\s*+["'\u201c\u2018]""", text):
        return True
    match = re.fullmatch(rf"\[((?>[^\[\]]++|{_BRACKETS})*+)\]", text)
    return match is not None and (not patterns or "," in match[1] or not match[1].strip())


def _split_items(text: str, separator: str) -> list[str]:
    item = rf"\s*+(?>{_STRING})?+(?>{_BRACKETS}|[^{separator}])*+"
    return [match[1].strip() for match in re.finditer(rf"({item})(?:{separator}|\Z)", text, re.DOTALL)]


def _read_item(item: str) -> str:
    if item.startswith(('"', "'")) and not re.fullmatch(_STRING, item):
        raise ValueError('an item has unbalanced quotes, or a comma is missing: write ["a", "b"] or a,b')
    if item.startswith('"'):
        with suppress(ValueError):
            return str(json.loads(item)).strip()
    return _unquote(item).strip()


def _unquote(text: str) -> str:
    return text[1:-1] if len(text) > 1 and text[0] + text[-1] in _QUOTES else text


def _choice_key(word: str) -> str:
    return re.sub("[-_ ]", "", word).lower()
