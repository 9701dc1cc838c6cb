"""A lost remote segment is reported, blocks eviction, and is uploaded again if the local file exists."""

import logging
import os
from dataclasses import replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import SETTINGS, TiererHarness, no_report, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.lost_segments import Fault, FaultKind, LostSegments
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CopyState
from tierd.remote.crc import crc32c
from tierd.storage.view import PartitionView
from tierd.tiering.commands import CopyCommand
from tierd.tiering.interface.command_results import CommandOutcome


async def _copied(harness: TiererHarness) -> tuple[PartitionView, RemoteSegment]:
    """Upload all closed segments and return one of them."""
    view = harness.adopt("codec-none-0")
    await harness.open(run_identity())
    await harness.copy()
    return view, harness.catalog.segments(view.id)[2].remote


def _truncate(harness: TiererHarness, key: str) -> None:
    raw = harness.store.get(key)
    harness.store.delete([key])
    harness.store.put(key, raw[:-1], crc32c=crc32c(raw[:-1]))


@pytest.mark.parametrize("kind", [".log", ".indexes", ".rsm-manifest"])
@pytest.mark.parametrize("how", ["deleted", "truncated"])
def test_lost_segment_is_reported_and_uploaded_again(
    tmp_path: Path, kind: str, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(harness: TiererHarness) -> None:
        view, lost = await _copied(harness)
        key = lost.stem + kind
        _truncate(harness, key) if how == "truncated" else harness.store.delete([key])
        result = await harness.tierer.evict_command.evict(no_report)
        assert result.outcome is CommandOutcome.PINNED
        assert key in result.detail
        assert [row.waiting.reason for row in result.left] == ["lost"]
        assert harness.local.views[view.id].local_start == lost.base
        assert key in caplog.text
        assert harness.local.remotes[view.id].lost == ((lost.base, lost.next_base),)
        await harness.local.until(lambda: not harness.local.remotes[view.id].lost)
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE
        assert harness.local.views[view.id].local_start == view.active_base
        (again,) = [
            row.remote
            for row in harness.catalog.segments(view.id, CopyState.COPY_FINISHED)
            if row.remote.base == lost.base
        ]
        assert again.segment_id != lost.segment_id
        assert harness.catalog.covering(view.id, lost.base) == again
        await harness.tierer.retention.deleter.tick()
        assert not [key for key in harness.objects() if key.startswith(lost.stem)], (
            "the old copy's remaining objects are deleted"
        )
        assert len(harness.objects()) == 3 * len(view.closed)

    with caplog.at_level(logging.ERROR):
        run_with_tierer(tmp_path, work)


def test_loss_ends_when_its_segment_leaves_the_catalog(tmp_path: Path) -> None:
    """In watch mode, the catalog is loaded again after another instance has erased or expired the segment."""

    async def work(harness: TiererHarness) -> None:
        view, _ = await _copied(harness)
        row, losses = harness.catalog.segments(view.id)[2], harness.tierer.context.losses
        losses.record_listing(view.id, "t-0", [row], {row.remote.segment_id: Fault(FaultKind.DAMAGED, "missing")})
        harness.catalog.mark_delete_started(row)
        harness.catalog.mark_delete_finished(row)
        await harness.tierer.retention.apply(view.id)
        assert losses.of(view.id) == []

    run_with_tierer(tmp_path, work)


def test_truncated_local_segment_does_not_replace_a_lost_copy(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view, lost = await _copied(harness)
        harness.store.delete([lost.stem + ".indexes"])
        path = Path(view.directory) / f"{lost.base:020d}.log"
        first_bytes = 12 + int.from_bytes(path.read_bytes()[8:12], "big")
        assert first_bytes < lost.size_bytes
        os.truncate(path, first_bytes)
        closed = [
            replace(segment, size_bytes=first_bytes) if segment.base == lost.base else segment
            for segment in view.closed
        ]
        torn = replace(view, closed=tuple(closed))
        harness.local.views[view.id] = torn
        harness.tierer.partition_changed(torn)
        result = await harness.tierer.evict_command.evict(no_report)
        assert result.outcome is CommandOutcome.PINNED
        await harness.copy()
        await harness.tierer.retention.deleter.tick()
        assert len(harness.store.get(lost.stem + ".log")) == lost.size_bytes
        assert "no intact local segment" in result.left[0].waiting.detail

    run_with_tierer(tmp_path, work)


def test_unrepairable_loss_is_reported_until_it_expires(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view, lost = await _copied(harness)
        await harness.tierer.evict_command.evict(no_report)
        harness.store.delete([lost.log_key])
        await harness.tierer.retention.tick()
        assert harness.local.remotes[view.id].lost == ((lost.base, lost.next_base),)
        waiting = (await harness.tierer.status())[0].waiting
        assert waiting is not None
        assert waiting.reason == "lost"
        assert lost.log_key in waiting.detail
        assert "cannot be read" in waiting.detail
        assert (await harness.copy()).outcome is CommandOutcome.PINNED
        assert LostSegments(harness.catalog).ranges(view.id) == ((lost.base, lost.next_base),), (
            "the loss survives a restart"
        )
        harness.local.set(view.id, log_start=lost.next_base)
        await harness.tierer.retention.tick()
        assert harness.local.remotes[view.id].lost == ()

    run_with_tierer(tmp_path, work)


def test_copy_names_no_loss_that_has_expired_meanwhile(tmp_path, monkeypatch):
    async def work(harness):
        view, lost = await _copied(harness)
        await harness.tierer.evict_command.evict(no_report)
        harness.store.delete([lost.log_key])
        await harness.tierer.retention.tick()
        publish = CopyCommand.publish

        async def expire_and_publish(self):
            harness.local.set(view.id, log_start=lost.next_base)
            await harness.tierer.retention.tick()
            return await publish(self)

        monkeypatch.setattr(CopyCommand, "publish", expire_and_publish)
        result = await harness.copy()
        assert (result.outcome, result.left) == (CommandOutcome.DONE, ())

    run_with_tierer(tmp_path, work)


def test_partition_is_checked_daily_and_after_a_failed_read(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view, lost = await _copied(harness)
        await harness.tierer.retention.tick()
        harness.store.delete([lost.log_key])
        await harness.tierer.retention.tick()
        assert harness.local.remotes[view.id].lost == ()
        harness.tierer.integrity.suspect_object(view.id, lost.log_key)
        await harness.tierer.retention.tick()
        await harness.local.until(lambda: bool(harness.local.remotes[view.id].lost))
        await harness.local.until(lambda: not harness.local.remotes[view.id].lost)
        # With a local copy, the repair could end before the sweep does.
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE
        harness.store.delete([harness.catalog.covering(view.id, lost.base).log_key])
        await harness.tierer.retention.tick()
        assert harness.local.remotes[view.id].lost == ()
        harness.clock.advance(DAY_MS)
        await harness.tierer.sweeper.tick()
        assert harness.local.remotes[view.id].lost == ((lost.base, lost.next_base),)

    run_with_tierer(tmp_path, work)


def test_interrupted_repair_is_resolved_without_another_upload(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view, lost = await _copied(harness)
        harness.store.delete([lost.log_key])
        finished = harness.catalog.mark_copy_finished

        def crash(*rows: object) -> None:
            harness.catalog.mark_copy_finished = finished  # type: ignore[method-assign]
            raise RemoteUnavailable("committed, and not known here")

        harness.catalog.mark_copy_finished = crash  # type: ignore[method-assign, assignment]
        await harness.tierer.evict_command.evict(no_report)
        await harness.local.until(lambda: not harness.local.remotes[view.id].lost)
        assert len(harness.catalog.segments(view.id, CopyState.COPY_FINISHED)) == len(view.closed), (
            "no third copy is uploaded"
        )

    run_with_tierer(tmp_path, work)


def test_local_retention_resumes_after_a_repair(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view, lost = await _copied(harness)
        harness.store.delete([lost.log_key])
        harness.local.set(view.id, settings=replace(SETTINGS, local_retention_ms=1000))
        harness.clock.advance(2000)
        await harness.tierer.retention.tick()
        await harness.local.until(lambda: harness.local.views[view.id].local_start == view.active_base)

    run_with_tierer(tmp_path, work)
