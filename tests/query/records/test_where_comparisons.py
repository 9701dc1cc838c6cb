"""The results and notes of comparisons in `--where`, and the limit on intermediate results."""

from datetime import UTC, datetime, timedelta, timezone
from random import Random

import jmespath
import pytest

from tierd.base.errors import UsageError
from tierd.query.records.where_filter import WhereExpression
from tierd.query.records.where_times import parse_time

NEVER = "never had the same type"


def search(text, values):
    """Return the positions of the selected values, and the notes."""
    expression = WhereExpression(text, is_decoded=False)
    selected = [at for at, value in enumerate(values) if expression.is_true({"key": None, "value": value})]
    return selected, list(expression.describe_doubts())


@pytest.mark.parametrize(
    ("text", "values", "selected"),
    [
        (
            "value == '2026-01-01 00:00 UTC'",
            ["2025-12-31T19:00:00-0500", "2026-01-01t00:00:00.0z", "2026-01-02"],
            [0, 1],
        ),
        ("value > '2026-01-01T00:00:00Z'", ["2026-01-01T00:00:00.000000001Z", "2026-01-01T01:00+01:00[CET]"], [0]),
        ("value < '2026-01-01'", ["-0043-03-15", "+12000-01-01", "infinity", "-infinity", None], [0, 3]),
        ("value != '2026-01-01'", ["2026-01-01T00:00:00.000", "2026-01-01T00:00:00.001", ""], [1, 2]),
        ("value >= '12:00'", ["12:00:00.000", "11:59:59.9", "24:00:00", "100:00:00", "-13:00:00"], [0, 2, 3]),
        ("value < '-00:00:01.25'", ["-00:00:01.3", "-00:00:01.2", "-00:00:02"], [0, 2]),
        ("value == '01:00+02:00'", ["23:00:00Z", "01:00:00Z"], [0]),
        ("value[0] < value[1]", [["2026-01-01T00:00:00Z", "2026-01-01T00:00:00.5Z"], ["b", "a"]], [0]),
        ("contains(value, '2026-01-01')", [["2026-01-01T00:00:00.000Z"] * 9, ["2026-01-02"] * 9] * 2, [0, 2]),
        ("max(value) == '2026-01-01T00:00:00.5Z'", [["2026-01-01T00:00:00Z", "2026-01-01T00:00:00.500Z"]], [0]),
        ("sort_by(value, &t)[0].n == `2`", [[{"t": "10:00:00.5Z", "n": 1}, {"t": "10:00:00Z", "n": 2}]], [0]),
        ("to_number(value) > `1`", ["1.000000000000000001", "1.00", "", None, 2], [0, 4]),
        ("to_number(value) == `0.10000000000000000001`", ["0.10000000000000000001", "0.1"], [0]),
        ("to_number(value) == `0.1`", ["0.10", 0.1, "1e-1", "0.10000000000000000001"], [0, 1, 2]),
        ("abs(to_number(value)) > `1.5`", ["-2.5", "1"], [0]),
        ("value == `1`", [1, True, 1.0, "one", None], [0, 2]),
        ("value == 'infinity'", ["zero", "infinity"], [1]),
        ("value == '042'", ["42", "a", "042"], [2]),
        ("value == '2022-01-08'", ["2022-01-08Z", "2022-01-09Z"], [0]),
        ("value == '2022-01-08-01'", ["2022-01-08-0100", "2022-01-08-01"], [1]),
        ("value != ''", ["2026-01-01", 1], [0, 1]),
        ("value == 'unknown'", ["2026-01-01", "unknown"], [1]),
    ],
)
def test_ordinary_comparison_has_no_note(text, values, selected):
    assert search(text, values) == (selected, [])


@pytest.mark.parametrize(
    ("text", "values", "parts"),
    [
        ("to_number(value) > `10`", ["BOI=", "11", {}], ["to a number (2 times", "--connect-types"]),
        ("value > `10`", [{"scale": 2, "value": "BOI="}], ["an object with a number", NEVER, "--connect-types"]),
        (
            "value == '2022-01-08'",
            [19000, None],
            [NEVER, "1 time, first in `19000` == '2022-01-08'", "--connect-types"],
        ),
        ("value == '2022-01-08'", [19000, "2022-01-08", "n/a"], ["to a time (2 times"]),
        ("value == `1`", ["PAID", "OPEN"], ["text with a number", NEVER, "2 times"]),
        ("value == '12.50'", ["BOI=", "1234"], ["to a number (1 time"]),
        ("value == '12.5'", ["12.50"], ["as text", "to_number()"]),
        ("value == `42`", [42, "42"], ["as text", "1 time"]),
        ("value > '01/08/2022'", ["2022-01-08"], [NEVER, "times are written as"]),
        ("value == '2022-02-30'", ["2022-01-08"], [NEVER]),
        ("value > '12:00'", ["2022-01-08T13:00:00Z"], ["a date or timestamp with a time of day"]),
        ("value > '2022-01-08T13:00:00+01:00'", ["2022-01-08T12:30:00"], ["without a time zone as UTC"]),
        ("value > `false`", [True], ["has no order"]),
        ("value == `0.10000000000000000001`", [0.1], ["15 digits"]),
        ("contains(value, '1')", [[1, 2]], [NEVER]),
        ("contains([`1`, `2`], value)", ["PAID"], [NEVER]),
        ("value[?a == 'x']", [{"a": "x"}, None], ["used an object as an array"]),
        ("value == `1`", ["NEW", "PAID", 7], ["text with a number in some records (2 times"]),
        ("value > `1`", [2, {}], ["an object with a number in some records"]),
        ("!(value.deleted)", [{"deleted": "false"}, {"deleted": False}], ["'false' as a condition", "1 time"]),
        ("value[?paid]", [[{"paid": "false"}]], ["'false' as a condition"]),
        ("to_number(max(value)) >= `10`", [["9.00", "10.00"], ["1", "2"]], ["as text", "1 time"]),
        ("max_by(value, &p).p", [[{"p": "9.00"}, {"p": "10.00"}]], ["as text"]),
        ("value.a.id == `1` || value.id == `2`", [{"a": {"id": 2}}], ["no field id at one of the paths"]),
        ("value.a == 'x'", [{"a": "x"}, '{"a": "x"}'], ["encoded twice"]),
        ("value > '20:00-05:00'", ["10:00:00Z"], ["on another day in UTC"]),
        ("value == `1`", ["\x1b[2J"], ["\\x1b[2J"]),
    ],
)
def test_doubtful_comparison_has_one_note(text, values, parts):
    [note] = search(text, values)[1]
    assert [part for part in parts if part not in note] == []


def test_times_have_the_order_of_datetime():
    random = Random(1)
    times = []
    for _ in range(500):
        zone = timezone(timedelta(minutes=random.randrange(-48, 56) * 15))
        step = random.choice([timedelta(microseconds=1), timedelta(minutes=1), timedelta(days=600)])
        times.append((datetime(2026, 1, 1, tzinfo=UTC) + step * random.randrange(-1000, 1000)).astimezone(zone))
    assert sorted(times, key=lambda time: parse_time(time.isoformat(random.choice("T "))).position) == sorted(times)


def test_result_does_not_depend_on_the_side_of_the_literal():
    """Only a literal on the right has the fast path."""
    clocks = ("", "T00:00", " 00:00:00.000001", "T00:00:00.0000011", "T00:30:00", "T24:00:00", "T1", "x00:00")
    zones = ("", "Z", "+01:00", "-0030")
    times = [
        day + clock + zone for day in ("2025-12-31", "2026-01-01", "0001-01-01") for clock in clocks for zone in zones
    ]
    for literal in filter(parse_time, times):
        selected, notes = search(f"value > '{literal}'", times)
        mirrored, mirrored_notes = search(f"'{literal}' < value", times)
        assert (selected, len(notes)) == (mirrored, len(mirrored_notes)), literal


def test_other_results_are_those_of_the_library():
    values = [None, True, False, 0, 1, 1.0, 2.5, "", "a", "1", "1.0", [], [1], ["a"], {}, {"a": 1}]
    pairs = [[left, right] for left in values for right in values]
    for text in ("value[0] == value[1]", "value[0] != value[1]", "value[0] == `1`", "value[0] != 'a'", "value[0][0]"):
        results = (jmespath.search(f"!!({text})", {"value": pair}) for pair in pairs)
        assert search(text, pairs)[0] == [at for at, result in enumerate(results) if result], text


@pytest.mark.parametrize(
    "text",
    [
        "[value]" + " | [@,@][]" * 32,
        "value" + " | [@,@]" * 60 + " | to_string(@)",
        "value" + " | {a:@,b:@}" * 60 + " | a == b",
        "value" + " | join('', [@,@])" * 60,
        "value" + " | to_string([@])" * 60,
        "[value]" + " | [@,@][]" * 14 + " | join(to_string(@), @)",
        "[value]" + " | [@,@][]" * 14 + f" | map(&`{[0] * 10_000}`, @)[]",
        "[value]" + " | [@,@][]" * 16 + f" | [{','.join('@' * 10_000)}]",
    ],
    ids=range(8),
)
def test_intermediate_results_have_a_limit(text):
    with pytest.raises(UsageError, match="exceed the limit of 1,000,000"):
        search(text, ["a"])


def test_large_record_has_a_larger_limit():
    assert search("contains(to_string([value, value]), 'b')", ["a" * 2_000_000 + "b"]) == ([0], [])
