"""`tierd plan`: the requests per upload, the write rate, and the stored size after some months."""

from collections import Counter
from dataclasses import replace

import pytest

from tierd.config.bucket import Prices, Storage
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import DAY_MS, GIB, HOUR_MS, MIB, TopicSettings
from tierd.tiering.costs.forecast import (
    Assumptions,
    PartitionSizes,
    WriteHistory,
    count_upload_requests,
    count_uploads,
    forecast_costs,
)

REMOTE = RemoteSettings(wal_interval_ms=None)
PRICES = Prices(write_requests=1, read_requests=0, delete_requests=0, egress=2, storage=Storage(standard=1))
NO_TIME_ROLL = TopicSettings(tierd_archive_max_age_ms=None, segment_ms=None)
PARTITION = PartitionSizes(
    topic="t",
    closed=tuple((GIB, day * DAY_MS) for day in range(4)),
    index_bytes=0,
    active_bytes=5,
    settings=NO_TIME_ROLL,
    adopted=False,
)
ASSUMED = Assumptions(rate_bytes_s=100 * MIB)


@pytest.mark.parametrize(
    ("size_bytes", "parts"), [(0, None), (1, 0), (20 * MIB, 0), (20 * MIB + 1, 2), (32 * MIB, 2), (GIB, 64)]
)
def test_upload_request_count_depends_on_the_segment_size(size_bytes: int, parts: int | None) -> None:
    if parts is None:
        assert count_upload_requests(size_bytes, 16 * MIB) == Counter()
        return
    expected = {"PutObject": 2, "ListObjectsV2": 2}
    if parts:
        expected |= {"CreateMultipartUpload": 1, "UploadPart": parts, "CompleteMultipartUpload": 1}
    else:
        expected["PutObject"] = 3
    assert count_upload_requests(size_bytes, 16 * MIB) == expected


def test_forecast_extrapolates_the_observed_write_rate() -> None:
    document = forecast_costs(PRICES, REMOTE, [PARTITION], ASSUMED)
    (topic,) = document["topics"]
    assert (topic["bytes_per_day"], topic["segments_per_month"]) == (GIB, 30)
    assert topic["upload"]["seconds"] == 41
    assert topic["upload"]["cost"] * 1000 == sum(topic["upload"]["requests"].values()) == 4 * 68 + 3
    first, last = document["months"]
    assert (round(first["stored_bytes"] / GIB), round(last["stored_bytes"] / GIB)) == (34, 364)
    assert first["storage_cost"] == pytest.approx(first["stored_bytes"] / GIB)
    assert first["cost"] == first["storage_cost"] + first["requests_cost"] + first["egress_cost"]
    per_minute = {name: round(number / 43_200) for name, number in document["beside"]["requests"].items()}
    assert per_minute == {"ListObjectsV2": 7, "HeadObject": 2, "PutObject": 1}, "checks and group offsets"


def test_max_age_rolls_more_segments_than_size_alone() -> None:
    hourly = replace(PARTITION, settings=replace(NO_TIME_ROLL, tierd_archive_max_age_ms=HOUR_MS))
    (topic,) = forecast_costs(PRICES, REMOTE, [hourly, hourly], ASSUMED)["topics"]
    assert (topic["partitions"], topic["segments_per_month"]) == (2, 2 * 720)


def test_retention_limits_cap_the_stored_size() -> None:
    by_time = replace(PARTITION, settings=replace(NO_TIME_ROLL, retention_ms=7 * DAY_MS))
    by_size = replace(PARTITION, topic="u", settings=replace(NO_TIME_ROLL, retention_bytes=2 * GIB))
    stored = forecast_costs(PRICES, REMOTE, [by_time, by_size], ASSUMED)["months"][1]["stored_bytes"]
    assert stored == pytest.approx(7 * GIB + 2 * GIB, rel=0.001)


def test_write_rate_that_cannot_be_observed_comes_from_the_assumptions() -> None:
    quick = replace(PARTITION, closed=((GIB, 5), (GIB, 6)))
    (topic,) = forecast_costs(PRICES, REMOTE, [quick], ASSUMED)["topics"]
    assert (topic["bytes_per_day"], topic["segments_per_month"]) == (None, None)
    assumptions = replace(ASSUMED, bytes_per_day=3 * GIB, read_per_day=GIB)
    other = replace(quick, topic="u", closed=((4 * GIB, 5),), active_bytes=10, adopted=True)
    document = forecast_costs(PRICES, REMOTE, [quick, other], assumptions)
    assert [round(row["bytes_per_day"] / GIB, 3) for row in document["topics"]] == [1.0, 2.0]
    assert [row["segments_per_month"] for row in document["topics"]] == [30, 15]
    assert document["reads"]["egress_cost"] == 60
    assert document["reads"]["requests"] == {"GetObject": 30 * 64}
    empty = replace(quick, closed=(), active_bytes=0)
    assert forecast_costs(PRICES, REMOTE, [empty], assumptions)["upload"]["segments"] == 0


@pytest.mark.parametrize(
    ("roll_ms", "max_age_ms", "record_ms", "expected"),
    [
        (DAY_MS, HOUR_MS, 0, (30, 30 * 23)),
        (90 * 60_000, HOUR_MS, 0, (480, 480)),  # the rest of each segment is one more upload
        (HOUR_MS // 2, HOUR_MS, 0, (1440, 0)),
        (DAY_MS, 60_000, 6 * HOUR_MS, (30, 30 * 3)),
        (DAY_MS, None, 0, (30, 0)),
        (DAY_MS, 10_000, 0, (30, 30 * 11_519)),  # every 7.5 s
        (DAY_MS, 0, 0, (30, 30 * 14_399)),  # as for 6 s
    ],
)
def test_partial_uploads_fill_the_time_between_rolls(
    roll_ms: int, max_age_ms: int | None, record_ms: int, expected: tuple[int, int]
) -> None:
    assert count_uploads(roll_ms, max_age_ms, record_ms) == expected


def test_watch_mode_forecast_prices_partial_uploads_but_not_for_idle_partitions() -> None:
    history = WriteHistory(since_ms=20 * DAY_MS, last_append_ms=23 * DAY_MS, size_bytes=3 * MIB, records=10**6)
    busy = replace(PARTITION, closed=((MIB, 0),), settings=TopicSettings(), adopted=True, history=history)
    idle = replace(busy, topic="u", history=replace(history, since_ms=0, last_append_ms=DAY_MS))
    document = forecast_costs(PRICES, REMOTE, [busy, idle], replace(ASSUMED, watch_nodes=3))
    first, second = document["topics"]
    assert (first["segments_per_month"], first["partial_uploads_per_month"]) == (30, 690)
    assert first["per_month"]["requests"] == pytest.approx(
        {"PutObject": 4 * 720, "ListObjectsV2": 3 * 720, "GetObject": 6 * 720}, rel=0.01
    )
    assert first["upload"]["requests"] == {"PutObject": 2 * 3 + 2}, "the active segment is uploaded too"
    assert (second["partial_uploads_per_month"], second["per_month"]["cost"]) == (0, 0)
    assert document["partial"] == {"uploads": 690, "objects": 2070, "cost": pytest.approx(690 * 7 / 1000, rel=0.01)}
    assert document["partial"]["cost"] < document["months"][0]["partial_cost"] < document["months"][1]["partial_cost"]


def test_watch_mode_forecast_counts_the_snapshots_of_group_offsets() -> None:
    idle = replace(PARTITION, history=WriteHistory(since_ms=0, last_append_ms=0, size_bytes=0, records=0))
    often, rarely = (
        forecast_costs(PRICES, RemoteSettings(groups_interval_ms=ms), [idle], replace(ASSUMED, watch_nodes=3))["beside"]
        for ms in (HOUR_MS, 2 * HOUR_MS)
    )
    added = {name: often["requests"][name] - rarely["requests"][name] for name in ("PutObject", "ListObjectsV2")}
    assert added == {"PutObject": 360, "ListObjectsV2": 7 * 360}


def count_per_upload(operation: str, **settings: int) -> list[float]:
    """Return the requests per upload in months 1 and 12, for 300 partitions that upload every minute."""
    settings = {"tierd_merge_enable": False, **settings}
    partition = replace(PARTITION, settings=replace(NO_TIME_ROLL, tierd_archive_max_age_ms=60_000, **settings))
    months = forecast_costs(PRICES, REMOTE, [partition] * 300, ASSUMED)["months"]
    return [month["requests"].get(operation, 0) / (300 * 43_200) for month in months]


def test_daily_listings_grow_until_retention_applies() -> None:
    first, last = count_per_upload("ListObjectsV2")
    assert last - first == pytest.approx(11 * 3 / 1000 * 30, rel=0.01)
    first, last = count_per_upload("ListObjectsV2", retention_ms=DAY_MS)
    assert last == pytest.approx(first, rel=0.01)


def test_merging_keeps_the_daily_listings_from_growing() -> None:
    first, last = count_per_upload("ListObjectsV2", tierd_merge_enable=True)
    assert last == pytest.approx(first, rel=0.02)


def test_expiry_costs_requests_only_once_it_begins() -> None:
    assert list(map(round, count_per_upload("PutObject", retention_ms=90 * DAY_MS))) == [4, 7]


def test_empty_partition_does_not_make_an_unknown_write_rate_zero() -> None:
    history = WriteHistory(since_ms=0, last_append_ms=60_000, size_bytes=500, records=5)
    young = replace(PARTITION, closed=(), settings=TopicSettings(), history=history)
    empty = replace(young, active_bytes=0, history=replace(history, size_bytes=0, records=0))
    for partitions, expected in [([young], None), ([young, empty], None), ([empty], 0)]:
        (topic,) = forecast_costs(PRICES, REMOTE, partitions, replace(ASSUMED, watch_nodes=3))["topics"]
        assert (topic["bytes_per_day"], topic["segments_per_month"]) == (expected, expected)


def forecast_wal(partitions=1, per_day=100 * GIB, **topic):
    sizes = [replace(PARTITION, settings=TopicSettings(**topic))] * partitions
    remote, assumed = RemoteSettings(wal_interval_ms=5_000), replace(ASSUMED, bytes_per_day=per_day)
    document, without = (forecast_costs(Prices(), settings, sizes, assumed) for settings in (remote, REMOTE))
    assert without["wal"] is None
    assert document["months"][0]["cost"] - without["months"][0]["cost"] == pytest.approx(document["wal"]["cost"])
    return document["wal"]


def test_wal_costs_what_the_manual_states_for_any_number_of_partitions():
    wal = forecast_wal(10)
    assert wal["requests"] == forecast_wal(1_000)["requests"]
    assert (round(wal["requests_cost"]), round(wal["storage_cost"], 2)) == (4, 0.12)
    assert round(wal["cost_per_retained_day"], 2) == 2.3
    assert round(forecast_wal(tierd_acks_durability="bucket")["requests_cost"]) == 105


def test_large_wal_objects_are_uploaded_in_parts():
    wal = forecast_wal(per_day=10 * MIB * 86_400)
    assert wal["requests"]["UploadPart"] == 4 * wal["objects_per_month"]
