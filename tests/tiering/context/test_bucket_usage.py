"""Bucket usage is recorded once per month and survives restarts, a full disk and a corrupt database."""

import asyncio
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from tierd.config.bucket import Prices, Storage
from tierd.remote.wrappers.metering import RequestUsage
from tierd.storage.fs import ballast
from tierd.tiering.context.bucket_usage import StoredRow, UsageDatabase, UsageRow, UsageTracker
from tierd.tiering.costs.report import cost_document

MONTH_MS = 31 * 86_400_000
NOVEMBER, DECEMBER = "2023-11", "2023-12"


def test_usage_is_recorded_once_by_month(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        usage = UsageTracker(tmp_path / "usage.sqlite", clock, "s3://b/p/")
        usage.meter.sent("put_object", "p/other", 7)
        assert await usage.rows(None) == (UsageRow(NOVEMBER, "", "PutObject", 1, 7, 0),)
        assert await usage.rows(None) == (UsageRow(NOVEMBER, "", "PutObject", 1, 7, 0),), "a query adds nothing"
        usage.meter.sent("put_object", "p/other", 1)
        clock.advance(MONTH_MS)
        usage.meter.received("get_object", "p/other", 5)
        await usage.close()

        again = UsageTracker(tmp_path / "usage.sqlite", clock, "s3://b/p/")
        assert await again.rows(NOVEMBER) == (UsageRow(NOVEMBER, "", "PutObject", 1, 7, 0),)
        assert sum(row.requests for row in await again.rows(DECEMBER)) == 1
        again.meter.sent("put_object", "p/other", 1)
        assert [row.requests for row in again.since_start()] == [1]
        assert {row.operation: row.requests for row in await again.rows(None)} == {"PutObject": 2, "GetObject": 0}
        await again.close()

    asyncio.run(run())


def test_full_disk_and_corrupt_database_are_tolerated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "usage.sqlite"

    async def run() -> None:
        path.write_bytes(b"no database" * 1000)
        usage = UsageTracker(path, FakeClock(), "file:/b")
        usage.meter.sent("PutObject", "x")
        with monkeypatch.context() as full:
            full.setattr(ballast, "is_low_on_space", lambda folder: True)
            await usage.flush()
            assert [row.requests for row in await usage.rows(None)] == [1], "the counts are still available from memory"
            assert path.read_bytes().startswith(b"no database")
        assert [row.requests for row in await usage.rows(None)] == [1]
        assert list(tmp_path.glob("usage.sqlite.broken-*"))
        await usage.close()
        database = UsageDatabase(path)
        assert len(database.rows(NOVEMBER)) == 1
        database.close()

    asyncio.run(run())


def test_cost_report_applies_the_prices() -> None:
    prices = Prices(write_requests=5, read_requests=1, egress=3, storage=Storage(standard=10, glacier=2))
    gib = 2**30
    rows = [
        UsageRow(DECEMBER, "a", "PutObject", 2000, gib, 0),
        UsageRow(DECEMBER, "a", "GetObject", 500, 0, 2 * gib),
        UsageRow(DECEMBER, "", "ListObjectsV2", 1000, 0, 0),
        UsageRow(DECEMBER, "a", "DeleteObjects", 9, 0, 0),
    ]
    document = cost_document(prices, rows, [StoredRow("a", 4, gib), StoredRow("b", 1, gib // 2)], month=DECEMBER)
    costs = {
        topic["topic"]: (topic["requests_cost"], topic["egress_cost"], topic["storage_cost_per_month"])
        for topic in (*document["topics"], {**document["total"], "topic": "total"})
    }
    assert costs == {None: (5, 0, 0), "a": (10.5, 6, 10), "b": (0, 0, 5), "total": (15.5, 6, 15)}
    assert [topic["operation"] for topic in document["topics"][1]["operations"]] == [
        "DeleteObjects",
        "GetObject",
        "PutObject",
    ]
    cold = cost_document(prices, [], [StoredRow("a", 4, gib)], month=DECEMBER, storage_class="GLACIER")
    assert cold["total"]["storage_cost_per_month"] == 2
    other = cost_document(prices, [], [StoredRow("a", 4, gib)], month=DECEMBER, storage_class="OWN")
    assert other["total"]["storage_cost_per_month"] == 10


def test_added_counts_accumulate(tmp_path: Path) -> None:
    database = UsageDatabase(tmp_path / "usage.sqlite")
    for _ in range(2):
        database.add(DECEMBER, {("t", "PutObject"): RequestUsage(1, 2, 3)})
    assert database.rows(DECEMBER) == [UsageRow(DECEMBER, "t", "PutObject", 2, 4, 6)]
    database.close()
