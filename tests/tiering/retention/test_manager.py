"""Local and total retention: what is deleted from disk and bucket, and in which order."""

import asyncio
import threading
from dataclasses import replace
from pathlib import Path

from kit.harnesses.own_tierer import KEYS, SETTINGS, TiererHarness, no_report, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.schema import CopyState
from tierd.remote.format.heads import read_head
from tierd.tiering.interface.command_results import CommandOutcome


def test_evicts_only_segments_that_a_listing_confirms(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        lost = harness.catalog.segments(view.id)[2].remote
        harness.store.delete([lost.indexes_key])
        harness.local.set(view.id, settings=replace(SETTINGS, local_retention_ms=1000))
        harness.clock.advance(2000)
        await harness.tierer.retention.tick()
        assert harness.local.views[view.id].local_start == lost.base
        assert harness.local.views[view.id].log_start == 0

    run_with_tierer(tmp_path, work)


def test_segment_past_local_retention_is_evicted_right_after_upload(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0", replace(SETTINGS, local_retention_ms=0))
        harness.clock.advance(1000)
        await harness.open(run_identity())
        await harness.copy()
        await harness.local.until(lambda: not harness.local.views[view.id].closed)
        assert harness.local.views[view.id].local_start == view.active_base

    run_with_tierer(tmp_path, work)


def test_local_segment_that_lost_records_is_evicted(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        first, gone, *others = view.closed
        hole = (replace(first, next_base=gone.next_base), *others)
        harness.local.set(view.id, closed=hole)
        await harness.tierer.retention.tick()
        assert harness.local.views[view.id].closed == hole  # not reconciled yet, so it may have diverged
        harness.local.set(view.id, closed=hole, leader_epoch=harness.tierer.context.claim.epoch)
        await harness.local.until(lambda: harness.local.views[view.id].closed == tuple(others))
        assert harness.local.views[view.id].local_start == gone.next_base
        assert harness.local.views[view.id].log_start == 0

    run_with_tierer(tmp_path, work)


def test_total_retention_moves_log_start_first_and_deletes_after_the_delay(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        harness.local.set(view.id, settings=replace(SETTINGS, retention_bytes=10_000))
        await harness.tierer.retention.tick()
        log_start = harness.local.views[view.id].log_start
        assert log_start > 0
        kept = [segment for segment in view.closed if segment.next_base > log_start]
        assert sum(backup.size_bytes for backup in kept) + view.active_bytes >= 10_000
        remote = harness.local.remotes[view.id]
        assert (remote.start, remote.log_start) == (log_start, log_start)
        assert remote.deleting_bytes > 0
        objects = harness.objects()

        await harness.tierer.retention.deleter.tick()
        assert harness.objects() == objects  # the delay has not passed
        harness.clock.advance(DAY_MS)
        await harness.tierer.retention.deleter.tick()
        head = read_head(harness.store, KEYS, "codec-none", view.id.topic_id, 0)
        assert head is not None
        assert head.head.log_start == log_start
        assert len(harness.objects()) == 3 * len(kept)
        assert harness.local.remotes[view.id].deleting_bytes == 0
        assert harness.local.remotes[view.id].copied_to == view.active_base

    run_with_tierer(tmp_path, work)


def test_nothing_is_deleted_by_time_after_a_clock_jump(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0", replace(SETTINGS, local_retention_ms=10**9))
        await harness.open(run_identity())
        await harness.copy()
        harness.clock.step_wall(30 * DAY_MS)
        await harness.tierer.retention.tick()
        assert harness.local.views[view.id].closed == view.closed
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE
        assert harness.local.views[view.id].closed == ()

    run_with_tierer(tmp_path, work)


def test_size_limit_applies_after_a_clock_jump_but_its_delete_delay_does_not_elapse(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0", replace(SETTINGS, retention_ms=10 * 365 * DAY_MS))
        await harness.open(run_identity())
        await harness.copy()
        objects = harness.objects()
        await harness.local.move_log_start(view.id, view.closed[1].base)
        await harness.tierer.retention.tick()
        harness.clock.step_wall(20 * 365 * DAY_MS)
        await harness.tierer.retention.tick()
        await harness.tierer.delete_expired()
        assert harness.local.views[view.id].log_start == view.closed[1].base
        assert harness.objects() == objects
        harness.local.set(view.id, settings=replace(SETTINGS, retention_bytes=0))
        await harness.tierer.retention.tick()
        assert harness.local.views[view.id].log_start == view.active_base

    run_with_tierer(tmp_path, work)


def test_interrupted_delete_is_resumed(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        harness.local.set(view.id, settings=replace(SETTINGS, retention_bytes=0))
        await harness.tierer.retention.tick()
        harness.clock.advance(DAY_MS)

        def refuse(operation: str, key: str) -> None:
            if operation == "delete" and key.endswith(".log"):
                raise RemoteUnavailable("gone for now")

        harness.store.before = refuse
        await harness.tierer.retention.deleter.tick()
        assert not [key for key in harness.objects() if key.endswith("manifest")]
        assert harness.catalog.in_state(CopyState.DELETE_STARTED)
        harness.store.before = lambda operation, key: None
        await harness.tierer.retention.deleter.tick()
        assert harness.objects() == set()
        assert harness.catalog.segments(view.id) == []

    run_with_tierer(tmp_path, work)


def test_segment_that_expires_during_upload_is_released(tmp_path: Path) -> None:
    """Otherwise it would stay in the bucket until the log start offset moves again, which may be never."""

    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        loop, first = asyncio.get_running_loop(), view.closed[0]
        moved = threading.Event()

        def move() -> None:
            harness.local.set(view.id, log_start=first.next_base)
            moved.set()

        def hold(operation: str, key: str) -> None:
            if operation == "put" and key.endswith("manifest") and not moved.is_set():
                loop.call_soon_threadsafe(move)
                assert moved.wait(60)

        harness.store.before = hold
        await harness.copy()
        released = [row.remote.base for row in harness.catalog.segments(view.id) if row.released_ms is not None]
        assert released == [first.base]

    run_with_tierer(tmp_path, work)
