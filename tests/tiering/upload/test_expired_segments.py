"""Segments that expire before upload are skipped, and all others are uploaded."""

from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_identity, run_with_tierer
from tierd.config.topic_settings import DAY_MS
from tierd.storage.view import PartitionView
from tierd.tiering.model.command_results import CommandOutcome
from tierd.tiering.upload.scheduler import may_have_expired


def _bytes_after(view: PartitionView, number: int) -> int:
    """Return the size of the log after closed segment *number*."""
    return sum(segment.size_bytes for segment in view.closed[number + 1 :]) + view.active_bytes


def test_segments_beyond_retention_bytes_are_not_uploaded(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        harness.local.views[view.id] = replace(view, settings=replace(SETTINGS, retention_bytes=_bytes_after(view, 1)))
        await harness.open(run_identity())
        assert (await harness.copy()).outcome is CommandOutcome.DONE
        retained = [segment.base for segment in view.closed[2:]]
        assert harness.local.views[view.id].log_start == retained[0]
        assert [row.remote.base for row in harness.catalog.segments(view.id)] == retained
        assert len([key for key in harness.objects() if key.endswith(".log")]) == len(retained)

    run_with_tierer(tmp_path, work)


def test_segments_beyond_retention_ms_are_not_uploaded(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        age_ms = harness.clock.now_ms() - max(segment.age_anchor_ms for segment in view.closed)
        harness.local.views[view.id] = replace(view, settings=replace(SETTINGS, retention_ms=max(0, age_ms) + DAY_MS))
        harness.clock.advance(2 * DAY_MS + abs(age_ms))
        await harness.open(run_identity())
        assert (await harness.copy()).outcome is CommandOutcome.DONE
        assert harness.objects() == set()
        assert harness.local.views[view.id].log_start == view.active_base

    run_with_tierer(tmp_path, work)


def test_everything_is_uploaded_while_the_clock_is_untrusted(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        harness.local.views[view.id] = replace(view, settings=replace(SETTINGS, retention_ms=10 * 365 * 86_400_000))
        harness.clock.step_wall(20 * 365 * 86_400_000)
        await harness.open(run_identity())
        assert (await harness.copy()).outcome is CommandOutcome.DONE
        assert harness.local.remotes[view.id].copied_to == view.active_base
        assert harness.local.views[view.id].log_start == 0

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("more", [-1, 0, 1])
def test_size_limit_boundary(tmp_path: Path, more: int) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        view = replace(view, settings=replace(SETTINGS, retention_bytes=_bytes_after(view, 0) + more))
        assert may_have_expired(view, None, 0) is (more <= 0)

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("more", [0, 1])
def test_time_limit_boundary(tmp_path: Path, more: int) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0", replace(SETTINGS, retention_ms=1000))
        assert may_have_expired(view, None, view.closed[0].age_anchor_ms + 1000 + more) is (more > 0)

    run_with_tierer(tmp_path, work)
