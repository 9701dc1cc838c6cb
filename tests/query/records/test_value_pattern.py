"""Searching groups of values first does not change which values match."""

from random import Random

import pytest
import re2

from tierd.base.errors import UsageError
from tierd.query.records.selection import ValuePattern


@pytest.mark.parametrize(
    "text", ["", "ab", "^ab$", r"\Aab", r"ab\z", "(?-m)^ab", "(?i-m:b$)", r"\bb\b", "a[^x]b", "^$", "é"]
)
def test_groups_give_the_result_of_searching_each_value(text):
    random, search = Random(1), re2.compile(text.encode()).search
    rare = [None, b"", b"ab", b"a", b"b", b"a\nb", b"x\nab\nx", b"\xff", "é".encode()]
    values = [random.choice(rare) if random.random() < 0.05 else b"x" for _ in range(2000)]
    expected = [index for index, value in enumerate(values) if value is not None and search(value)]
    assert expected
    assert ValuePattern(text).find(values) == expected


def test_invalid_expression_is_a_usage_error():
    with pytest.raises(UsageError, match=r"invalid regular expression '\(\\d'.*missing \)"):
        ValuePattern(r"(\d")
