"""One comparison of a `--where` expression. No I/O.

The results are those of JMESPath, except that times compare as instants, and decimals with all their digits.
"""

import math
import operator
import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Any

from tierd.archive.records.where_doubts import Doubt, Doubts, Kind, find_kind
from tierd.archive.records.where_times import Time, TimestampOrder, is_zone_unclear, parse_time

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
