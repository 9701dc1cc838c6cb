"""Parsing and formatting of numbers, sizes, rates and durations."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tierd.config.units import parse_byte_rate, parse_bytes, parse_integer, parse_ms, parse_rate, show_bytes, show_ms
from tierd.status.text import age, size

HOUR_MS, DAY_MS, GIB = 3_600_000, 86_400_000, 1 << 30


def cases(table):
    return [(text, expected) for expected, texts in table.items() for text in texts]


@pytest.mark.parametrize(
    ("text", "size_bytes"),
    cases({
        GIB: ["1GiB", "1Gi", "1gib", "1 GIB", "1\u00a0GiB", "1_073_741_824", "1,073,741,824"],
        GIB // 2: ["0.5GiB", ".5Gi", "+512MiB", "'512MiB'"],
        104_858: ["0.1MiB"],
        1000: ["1000", "1000B", "1000 bytes", "1e3", "1000.0"],
        -1: ["-1", "\u22121", "-1B"],
        2 << 40: [" 2TiB ", "\ufeff2TiB\r\n"],
    }),
)  # fmt: skip
def test_parses_sizes(text: str, size_bytes: int) -> None:
    assert parse_bytes(text) == size_bytes


@pytest.mark.parametrize(
    ("text", "duration_ms"),
    cases({
        HOUR_MS * 3 // 2: [
            "1h30m", "1h 30m", "1.5h", "90min", "90 Minutes", "1 hour 30 minutes", "PT1H30M", "PT1,5H", "01:30:00",
            "1h30m0s", "5_400_000", "5.4e+06", "1\u202fh 30m",
        ],
        7 * DAY_MS: ["7d", "7D", "7days", "1w", "1 week", "P1W", "P7D"],
        365 * DAY_MS: ["1y", "1 year", "P1Y"],
        250: ["250", "250ms", "250MS", "0.25s"],
        0: ["0", "0s", "PT0S"],
        -1: ["-1", "\u20131", "-1ms"],
    }),
)  # fmt: skip
def test_parses_durations(text: str, duration_ms: int) -> None:
    assert parse_ms(text) == duration_ms


def test_rates_are_converted_to_the_period_of_the_setting() -> None:
    texts = ["10MiB", "10MiB/s", "10 MiB / sec", "600MiB/min"]
    assert set(map(parse_byte_rate, texts)) == {10 << 20}
    assert [parse_byte_rate(text, "d") for text in ("24GiB", "24GiB/day", "1GiB/h")] == [24 * GIB] * 3
    assert [parse_rate(text) for text in ("10", "10/s", "600/min")] == [10] * 3


@pytest.mark.parametrize(
    ("parse", "text", "cause"),
    [
        *((parse_bytes, text, "ambiguous.*write GiB") for text in ("1GB", "1gb", "1G")),
        *((parse_bytes, text, "expected a number") for text in ("", "MiB", "0x10", "1MiB2", "nan", "inf", "10MiB/s")),
        (parse_bytes, "1 XiB", "unknown unit"),
        (parse_bytes, "1Gbit", "unknown unit"),
        (parse_bytes, "1.5", "must be whole"),
        (parse_bytes, "1,5GiB", "comma is ambiguous"),
        (parse_bytes, "1,024MiB", "comma is ambiguous"),
        (parse_byte_rate, "100Mbps", "unknown unit"),
        (parse_byte_rate, "10MB/s", "write MiB"),
        (parse_byte_rate, "1B/h", "less than 1 byte/s"),
        *((parse_ms, text, "minutes or months") for text in ("6M", "1y6M", "1d6M")),
        *((parse_ms, text, "length varies") for text in ("1mo", "6 months")),
        *((parse_ms, text, "expected a number") for text in ("", "d", "P1M", "P", "PT", "nan", "1h-30m", "--1", "1h,")),
        *((parse_ms, text, "needs a unit") for text in ("1h30", "1 30m", "1.2.3h")),
        (parse_ms, "1,5h", "comma is ambiguous"),
        (parse_ms, "60.000", "period is ambiguous"),
        (parse_ms, "1:30", "1h30m or 1m30s"),
        (parse_ms, "1.5", "add a unit"),
        (parse_ms, "0.0001s", "less than 1 ms"),
        (parse_ms, "-0.0012s", "negative"),
        (parse_ms, "1x", "unknown unit"),
        (parse_integer, "10\u00b2", "whole number"),
        (parse_integer, "10k", "without a unit"),
    ],
)
def test_invalid_or_ambiguous_value_is_refused_with_its_cause(parse, text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        parse(text)


@pytest.mark.parametrize("parse", [parse_ms, parse_bytes, parse_byte_rate, parse_integer, parse_rate])
@pytest.mark.parametrize("text", ["1e999999", "1e-999999999", "9" * 10_000, "1s" * 10_000], ids=len)
def test_huge_value_is_refused(parse, text: str) -> None:
    with pytest.raises(ValueError, match=r"exponent is out of range|longer than 512"):
        parse(text)


@given(st.integers(-(2**63), 2**63 - 1))
def test_formatted_values_parse_back(number: int) -> None:
    assert parse_bytes(show_bytes(number)) == number
    assert parse_ms(show_ms(number)) == number


@given(st.integers(0, 2**62))
def test_rounded_values_in_reports_parse_back(number: int) -> None:
    assert parse_bytes(size(number)) == pytest.approx(number, rel=0.05)
    assert parse_ms(age(number)) == pytest.approx(number, rel=0.05, abs=1000)


@given(
    st.lists(st.sampled_from([*"0159.,_ -+:/eEPTMhmsdB\u0663\u00b2", "GiB", "000", " per "]), max_size=9).map("".join)
)
def test_any_text_gives_a_number_or_a_value_error(text: str) -> None:
    for parse in (parse_ms, parse_bytes, parse_byte_rate, parse_integer):
        with suppress(ValueError):
            assert type(parse(text)) is int
