"""Parsing points in time."""

import pytest

from tierd.config.times import parse_time_ms


@pytest.mark.parametrize(
    ("text", "expected_ms"),
    [
        ("1700000015000", 1_700_000_015_000),
        ("2000000000000", 2_000_000_000_000),
        ("946684800000", 946_684_800_000),
        (" 2023-11-14T22:13:35Z\n", 1_700_000_015_000),
        ("20231114T231335+0100", 1_700_000_015_000),
        ("2023-11-14 22:13:35 UTC", 1_700_000_015_000),
        ("1970-01-01T00:00:01.001Z", 1001),
    ],
)
def test_unambiguous_time_is_accepted(text, expected_ms):
    assert parse_time_ms(text) == expected_ms


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("20261212", "2026-12-12T00:00:00Z"),
        ("2026121215", "2026-12-12T15:00:00Z"),
        ("202612121530", "2026-12-12T15:30:00Z"),
        ("20261212153045", "2026-12-12T15:30:45Z"),
        ("1700000015", "1700000015000"),
        ("1700000015000123", "it is 1700000015000"),
        ("1700000015000123456", "it is 1700000015000"),
        *(
            (digits, "not a plausible time")
            for digits in ("0", "2026", "202612", "12122026", "0000020261212", "9" * 14)
        ),
        ("2026-12-12", "with its zone"),
    ],
)
def test_number_that_is_not_plausible_as_milliseconds_is_refused(text, advice):
    with pytest.raises(ValueError, match=advice):
        parse_time_ms(text)


@pytest.mark.parametrize(
    ("text", "age_ms"),
    [("now", 0), ("2h", 7_200_000), ("-2h", 7_200_000), ("1h 30m ago", 5_400_000), ("500ms", 500), ("1w", 604_800_000)],
)
def test_age_counts_back_from_now_only_where_that_is_allowed(text, age_ms):
    assert parse_time_ms(text, 10**12) == 10**12 - age_ms
    with pytest.raises(ValueError, match="with its zone"):
        parse_time_ms(text)
