"""A segment expires only after its upload, so that the delete delay covers it."""

from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import SETTINGS, TiererHarness, run_identity, run_with_tierer
from tierd.config.topic_settings import DAY_MS
from tierd.storage.view import PartitionView
from tierd.tiering.interface.command_results import CommandOutcome


def _bytes_after(view: PartitionView, number: int) -> int:
    """Return the size of the log after closed segment *number*."""
    return sum(segment.size_bytes for segment in view.closed[number + 1 :]) + view.active_bytes


@pytest.mark.parametrize("lag_ms", [0, 100 * 365 * DAY_MS])
def test_segments_beyond_the_limit_are_uploaded_and_then_expire(tmp_path: Path, lag_ms: int) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        settings = replace(SETTINGS, retention_bytes=_bytes_after(view, 1), tierd_copy_lag_ms=lag_ms)
        harness.local.views[view.id] = replace(view, settings=settings)
        harness.tierer.context.paused = "held"
        await harness.open(run_identity())
        await harness.tierer.retention.tick()
        assert harness.local.views[view.id].log_start == 0
        harness.tierer.context.paused = None
        await harness.copy()
        await harness.tierer.retention.tick()
        assert harness.local.views[view.id].log_start == view.closed[2].base
        released = [row.remote.base for row in harness.catalog.segments(view.id) if row.released_ms is not None]
        assert released == [segment.base for segment in view.closed[:2]]

    run_with_tierer(tmp_path, work)


def test_segments_expire_without_an_upload_if_uploads_are_turned_off(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0", replace(SETTINGS, retention_bytes=0, remote_log_copy_disable=True))
        await harness.open(run_identity())
        await harness.tierer.retention.tick()
        assert (harness.local.views[view.id].log_start, harness.objects()) == (view.active_base, set())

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
