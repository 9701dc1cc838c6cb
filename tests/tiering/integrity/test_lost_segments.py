"""A lost remote segment is reported, blocks eviction, and is uploaded again if the local file exists."""

import logging
import os
from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import SETTINGS, TiererHarness, no_report, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS
from tierd.remote.crc import crc32c
from tierd.storage.view import PartitionView
from tierd.tiering.catalog.lost_segments import LostSegments
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.catalog.segment_lifecycle import CopyState
from tierd.tiering.model.command_results import Outcome


async def _copied(bench: TiererHarness) -> tuple[PartitionView, RemoteSegment]:
    """Upload all closed segments and return one of them."""
    view = bench.adopt("codec-none-0")
    await bench.open(run_identity())
    await bench.copy()
    return view, bench.catalog.segments(view.id)[2].remote


def _truncate(bench: TiererHarness, key: str) -> None:
    raw = bench.store.get(key)
    bench.store.delete([key])
    bench.store.put(key, raw[:-1], crc32c=crc32c(raw[:-1]))


@pytest.mark.parametrize("kind", [".log", ".indexes", ".rsm-manifest"])
@pytest.mark.parametrize("how", ["deleted", "truncated"])
def test_lost_segment_is_reported_and_uploaded_again(
    tmp_path: Path, kind: str, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(bench: TiererHarness) -> None:
        view, lost = await _copied(bench)
        key = lost.stem + kind
        _truncate(bench, key) if how == "truncated" else bench.store.delete([key])
        result = await bench.tierer.commands.evict(no_report)
        assert result.outcome is Outcome.PINNED
        assert key in result.detail
        assert [row.waiting.reason for row in result.left] == ["lost"]
        assert bench.local.views[view.id].local_start == lost.base
        assert key in caplog.text
        assert bench.local.remotes[view.id].lost == ((lost.base, lost.next_base),)
        await bench.local.until(lambda: not bench.local.remotes[view.id].lost)
        assert (await bench.tierer.commands.evict(no_report)).outcome is Outcome.DONE
        assert bench.local.views[view.id].local_start == view.active_base
        (again,) = [
            row.remote
            for row in bench.catalog.segments(view.id, CopyState.COPY_FINISHED)
            if row.remote.base == lost.base
        ]
        assert again.segment_id != lost.segment_id
        assert bench.catalog.covering(view.id, lost.base) == again
        await bench.tierer.retention.deleter.tick()
        assert not [key for key in bench.objects() if key.startswith(lost.stem)], (
            "the old copy's remaining objects are deleted"
        )
        assert len(bench.objects()) == 3 * len(view.closed)

    with caplog.at_level(logging.ERROR):
        run_with_tierer(tmp_path, work)


def test_truncated_local_segment_does_not_replace_a_lost_copy(tmp_path: Path) -> None:
    async def work(bench: TiererHarness) -> None:
        view, lost = await _copied(bench)
        bench.store.delete([lost.stem + ".indexes"])
        path = Path(view.directory) / f"{lost.base:020d}.log"
        first_bytes = 12 + int.from_bytes(path.read_bytes()[8:12], "big")
        assert first_bytes < lost.size_bytes
        os.truncate(path, first_bytes)
        closed = [
            replace(segment, size_bytes=first_bytes) if segment.base == lost.base else segment
            for segment in view.closed
        ]
        torn = replace(view, closed=tuple(closed))
        bench.local.views[view.id] = torn
        bench.tierer.partition_changed(torn)
        result = await bench.tierer.commands.evict(no_report)
        assert result.outcome is Outcome.PINNED
        await bench.copy()
        await bench.tierer.retention.deleter.tick()
        assert len(bench.store.get(lost.stem + ".log")) == lost.size_bytes
        assert "no intact local segment" in result.left[0].waiting.detail

    run_with_tierer(tmp_path, work)


def test_unrepairable_loss_is_reported_until_it_expires(tmp_path: Path) -> None:
    async def work(bench: TiererHarness) -> None:
        view, lost = await _copied(bench)
        await bench.tierer.commands.evict(no_report)
        bench.store.delete([lost.log_key])
        await bench.tierer.retention.tick()
        assert bench.local.remotes[view.id].lost == ((lost.base, lost.next_base),)
        waiting = (await bench.tierer.status())[0].waiting
        assert waiting is not None
        assert waiting.reason == "lost"
        assert lost.log_key in waiting.detail
        assert "cannot be read" in waiting.detail
        assert (await bench.copy()).outcome is Outcome.PINNED
        assert LostSegments(bench.catalog).ranges(view.id) == ((lost.base, lost.next_base),), (
            "the loss survives a restart"
        )
        bench.local.set(view.id, log_start=lost.next_base)
        await bench.tierer.retention.tick()
        assert bench.local.remotes[view.id].lost == ()

    run_with_tierer(tmp_path, work)


def test_partition_is_checked_daily_and_after_a_failed_read(tmp_path: Path) -> None:
    async def work(bench: TiererHarness) -> None:
        view, lost = await _copied(bench)
        await bench.tierer.retention.tick()
        bench.store.delete([lost.log_key])
        await bench.tierer.retention.tick()
        assert bench.local.remotes[view.id].lost == ()
        bench.tierer.integrity.suspect_object(view.id, lost.log_key)
        await bench.tierer.retention.tick()
        await bench.local.until(lambda: bool(bench.local.remotes[view.id].lost))
        await bench.local.until(lambda: not bench.local.remotes[view.id].lost)
        bench.store.delete([bench.catalog.covering(view.id, lost.base).log_key])  # type: ignore[union-attr]
        bench.clock.advance(DAY_MS)
        await bench.tierer.retention.tick()
        assert bench.local.remotes[view.id].lost

    run_with_tierer(tmp_path, work)


def test_interrupted_repair_is_resolved_without_another_upload(tmp_path: Path) -> None:
    async def work(bench: TiererHarness) -> None:
        view, lost = await _copied(bench)
        bench.store.delete([lost.log_key])
        finished = bench.catalog.mark_copy_finished

        def crash(*rows: object) -> None:
            bench.catalog.mark_copy_finished = finished  # type: ignore[method-assign]
            raise RemoteUnavailable("committed, and not known here")

        bench.catalog.mark_copy_finished = crash  # type: ignore[method-assign, assignment]
        await bench.tierer.commands.evict(no_report)
        await bench.local.until(lambda: not bench.local.remotes[view.id].lost)
        assert len(bench.catalog.segments(view.id, CopyState.COPY_FINISHED)) == len(view.closed), (
            "no third copy is uploaded"
        )

    run_with_tierer(tmp_path, work)


def test_local_retention_resumes_after_a_repair(tmp_path: Path) -> None:
    async def work(bench: TiererHarness) -> None:
        view, lost = await _copied(bench)
        bench.store.delete([lost.log_key])
        bench.local.set(view.id, settings=replace(SETTINGS, local_retention_ms=1000))
        bench.clock.advance(2000)
        await bench.tierer.retention.tick()
        await bench.local.until(lambda: bench.local.views[view.id].local_start == view.active_base)

    run_with_tierer(tmp_path, work)
