"""Parses TOML text within the nesting limit."""

import re
import tomllib
from itertools import accumulate
from typing import Any

from tierd.base.bounded_input import MAX_NESTING

_TOO_DEEP = f"nested deeper than the limit of {MAX_NESTING} levels"
_MAX_TABLES = 200_000
"""The parser needs about 1 KiB for each table, and a dotted key creates one with two characters."""
_STRING_OR_COMMENT = re.compile(
    r'''"""(?>[^"\\]++|\\.|"(?!""))*+"{0,5}|"(?>[^"\\\n]++|\\.)*+"?'''
    r"""|'''(?>[^']++|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*+""",
    re.DOTALL,
)
_LONG_KEY = re.compile(rf"(?:\.[^.=,\[\]{{}}\n]*+){{{MAX_NESTING}}}")


def parse_toml(text: str) -> dict[str, Any]:
    """Raise ValueError with a reason of one line, which never contains a secret."""
    _check_structure(_STRING_OR_COMMENT.sub("", text))
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"invalid TOML: {error}") from error
    except ValueError:  # Python's limit on the digits of an integer
        raise ValueError("invalid TOML: a number is too large") from None
    _check_value(tables, 0)
    return tables


def _check_structure(bare: str) -> None:
    """Refuse what would exhaust the parser's stack, time or memory. *bare* has no strings or comments."""
    steps = (1 if bracket[0] in "[{" else -1 for bracket in re.finditer(r"[\[\]{}]", bare))
    if MAX_NESTING + 1 in accumulate(steps) or _LONG_KEY.search(bare):
        raise ValueError(_TOO_DEEP)
    if sum(map(bare.count, ".[{")) > _MAX_TABLES:
        raise ValueError(f"has more than the limit of {_MAX_TABLES} tables, arrays and parts of dotted keys")


def _check_value(value: object, depth: int) -> None:
    if isinstance(value, dict | list):
        if depth > MAX_NESTING:
            raise ValueError(_TOO_DEEP)
        for item in value.values() if isinstance(value, dict) else value:
            _check_value(item, depth + 1)
    elif isinstance(value, int) and value.bit_length() > 1024:
        raise ValueError("invalid TOML: a number is too large")
