"""Parsing points in time."""

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tierd.base.clock import format_utc
from tierd.config.times import parse_time_ms
from tierd.status.text import format_lock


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
        ("1700000015", "write @1700000015"),
        *((digits, "expected a time") for digits in ("202612121530", "20261212153045", "1700000015000123")),
        *((digits, "expected a time") for digits in ("0", "2026", "202612", "12122026", "0000020261212", "9" * 14)),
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


@pytest.mark.parametrize(
    "text",
    [
        "2026-07-01 09:05:00,000 GMT",
        "2026\u201107\u201101\u00a009:05 UTC",
        "2026-07-01 11:05:00 +0200",
        "2026-07-01 04:05 \u221205:00",
        "2026-07-01 11:05 Europe/Berlin",
        "2026-W27-3T09:05Z",
        "Wed Jul  1 09:05:00 UTC 2026",
        "@1782896700",
    ],
)
def test_spellings_of_one_time(text):
    assert parse_time_ms(text) == parse_time_ms(text, now_ms=10**12) == 1_782_896_700_000


@pytest.mark.parametrize("text", ["2026-07-01Z", "2026-07-01 UTC", "2026-07-01T00Z"])
def test_date_with_a_zone_is_its_midnight(text):
    assert parse_time_ms(text) == 1_782_864_000_000


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("2026-07-01 09:05", "2026-07-01T09:05:00Z"),
        ("2026-07-01 09:05 CST", "abbreviations"),
        ("2026-07-01 09:05 Mars/Olympus", "unknown time zone"),
        ("2026-10-25 02:30 Europe/Berlin", "clocks change"),
        ("2026-03-29 02:30 Europe/Berlin", "clocks change"),
        ("2026-02-30T00:00Z", "expected a time"),
        ("2026-07-01+02:00 UTC", "expected a time"),
        ("2026-07-01 09:05 +02:00 UTC", "two zones"),
        ("0001-01-01T00:00+01:00", "out of range"),
        ("01/07/2026 09:05 UTC", "order of day and month"),
        ("yesterday", "expected a time"),
        ("09:05 UTC", "expected a time"),
        ("6M", "minutes or months"),
        *((text, "expected a time") for text in ("", "-5", "1.5", "+2h", "1782896700.5", "1.7e12", "soon")),
    ],
)
def test_ambiguous_time_is_refused_with_its_cause(text, cause):
    with pytest.raises(ValueError, match=cause):
        parse_time_ms(text, now_ms=10**12)


@pytest.mark.parametrize("text", ["1.5h", "90 Minutes Ago", "PT1H30M", "\u221290m"])
def test_age_takes_every_spelling_of_a_duration(text):
    assert parse_time_ms(text, 10**12) == 10**12 - 5_400_000


@given(st.integers(19 * 10**10, 21 * 10**10 - 1))
def test_epoch_milliseconds_that_begin_like_a_year_are_refused(time_ms):
    with pytest.raises(ValueError, match="expected a time with its zone"):
        parse_time_ms(str(time_ms))


@given(st.integers(10**11, 19 * 10**10 - 1) | st.integers(21 * 10**10, 10**13 - 1))
def test_printed_times_parse_back(time_ms):
    time = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=time_ms)
    assert parse_time_ms(str(time_ms)) == parse_time_ms(time.isoformat(timespec="milliseconds")) == time_ms
    assert parse_time_ms(f"{time:%Y-%m-%d %H:%M UTC}") == time_ms - time_ms % 60_000
    for text in (format_utc(time_ms), format_lock(time_ms).split()[-1], f"{time:%a %b %d %H:%M:%S UTC %Y}"):
        assert parse_time_ms(text) == time_ms - time_ms % 1000
