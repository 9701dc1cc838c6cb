"""Retention visits only the partitions that have changed, are due or have failed."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.many_partitions import record_requests, segment_listings, upload_partitions
from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import PartitionViews

HOUR_MS = 3_600_000


def age_ms(harness: TiererHarness, view: PartitionView) -> int:
    return harness.clock.now_ms() - view.closed[0].age_anchor_ms


def test_idle_ticks_touch_no_partition_and_send_no_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        tierer = harness.tierer
        await upload_partitions(harness, 3, replace(SETTINGS, local_retention_ms=10**13, retention_ms=10**13))
        tierer.dropper.limit_bytes = 1
        await tierer.retention.tick()
        requests = record_requests(harness)
        with monkeypatch.context() as patch:
            patch.setattr(PartitionViews, "__iter__", None)
            patch.setattr(PartitionViews, "__getitem__", None)
            patch.setattr(harness.catalog, "partitions", None)
            harness.clock.advance(HOUR_MS)
            await tierer.retention.tick()
            await tierer.retention.tick_if_low_on_space()
            await tierer.dropper.tick()
            await tierer.delete_expired()
        assert requests == []
        harness.clock.advance(DAY_MS)
        await tierer.retention.tick()
        await tierer.sweeper.tick()
        assert segment_listings(requests) == ["p/"]  # the daily check shares the sweep's listing

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize(
    ("setting", "offset"),
    [("local_retention_ms", "local_start"), ("retention_ms", "log_start")],
    ids=["local", "total"],
)
def test_changed_limit_is_applied_when_it_expires(tmp_path: Path, setting: str, offset: str) -> None:
    async def work(harness: TiererHarness) -> None:
        view, _ = await upload_partitions(harness, 2)
        await harness.tierer.retention.tick()
        harness.local.set(view.id, settings=replace(SETTINGS, **{setting: age_ms(harness, view) + HOUR_MS}))
        await harness.tierer.retention.tick()
        harness.clock.advance(HOUR_MS)
        await harness.tierer.retention.tick()
        assert getattr(harness.local.views[view.id], offset) == 0
        harness.clock.step_wall(1)
        await harness.tierer.retention.tick()
        assert getattr(harness.local.views[view.id], offset) >= view.closed[0].next_base

    run_with_tierer(tmp_path, work)


def test_failed_eviction_is_retried_with_one_listing(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        (view,) = await upload_partitions(harness, 1)
        harness.local.set(view.id, settings=replace(SETTINGS, local_retention_bytes=0))

        def fail(operation: str, key: str) -> None:
            if "codec-none-" in key:
                raise RemoteUnavailable("timed out")

        harness.store.before = fail
        await harness.tierer.retention.tick()
        assert harness.local.views[view.id].closed == view.closed
        requests = record_requests(harness)
        await harness.tierer.retention.tick()
        assert harness.local.views[view.id].closed == ()
        assert len(segment_listings(requests)) == 1

    run_with_tierer(tmp_path, work)


def test_after_upload_reads_no_segments_while_none_is_due(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(harness: TiererHarness) -> None:
        (view,) = await upload_partitions(harness, 1, replace(SETTINGS, local_retention_ms=10**13))
        harness.clock.advance(HOUR_MS)
        requests = record_requests(harness)
        with monkeypatch.context() as patch:
            patch.setattr(harness.catalog, "committed", None)
            await harness.tierer.retention.after_upload(view.id)
        assert requests == []

    run_with_tierer(tmp_path, work)


def test_change_that_makes_nothing_due_sends_no_request(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        (view,) = await upload_partitions(harness, 1)
        await harness.tierer.retention.tick()
        harness.local.set(view.id, active_bytes=view.active_bytes + 1)
        requests = record_requests(harness)
        await harness.tierer.retention.tick()
        assert requests == []

    run_with_tierer(tmp_path, work)


def test_concurrent_visits_evict_a_segment_once(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        (view,) = await upload_partitions(harness, 1)
        await harness.tierer.retention.tick()
        harness.local.set(view.id, settings=replace(SETTINGS, local_retention_bytes=0))
        requests = record_requests(harness)
        await asyncio.gather(*(harness.tierer.retention.apply(view.id) for _ in range(3)))
        assert (len(segment_listings(requests)), len(harness.local.steps)) == (1, 1)

    run_with_tierer(tmp_path, work)
