"""Suspected segments are read in full. Corrupt ones are reported and uploaded again from local disk."""

from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import TiererHarness, no_report, run_identity, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.lost_segments import LostSegments
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.storage.view import PartitionView
from tierd.tiering.interface.command_results import CommandOutcome


def _flip(harness: TiererHarness, key: str) -> bytes:
    """Flip one bit, keeping the size and the user metadata. Return the original content."""
    info, raw = harness.store.get_with_info(key)
    harness.store.keep(key, raw[:-1] + bytes([raw[-1] ^ 1]), info.metadata)
    return raw


def with_copy(
    tmp_path: Path,
    work: Callable[[TiererHarness, PartitionView, CatalogSegment], Awaitable[None]],
    *,
    evict: bool = False,
) -> None:
    async def run(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        if evict:
            await harness.tierer.evict_command.evict(no_report)
        await harness.tierer.retention.tick()
        await work(harness, harness.local.views[view.id], harness.catalog.segments(view.id)[2])

    run_with_tierer(tmp_path, run)


@pytest.mark.parametrize("kind", [".log", ".indexes"])
def test_corrupt_object_is_uploaded_again_from_local_disk(
    tmp_path: Path, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(harness: TiererHarness, view: PartitionView, row: CatalogSegment) -> None:
        key = row.remote.stem + kind
        _flip(harness, key)
        await harness.tierer.retention.tick()
        assert harness.local.remotes[view.id].lost == (), "a LIST does not see it"
        harness.tierer.integrity.suspect_object(view.id, key)
        await harness.tierer.retention.tick()
        assert key in caplog.text
        await harness.local.until(lambda: not harness.local.remotes[view.id].lost)
        again = harness.catalog.covering(view.id, row.remote.base)
        assert again is not None
        assert again.segment_id != row.remote.segment_id
        old = harness.catalog.segment(view.id, row.remote.base, row.remote.segment_id)
        assert old is not None
        assert old.state is CopyState.DELETE_STARTED
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE

    with_copy(tmp_path, work)


def test_corruption_is_reported_until_the_object_is_restored(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, row: CatalogSegment) -> None:
        good = _flip(harness, row.remote.log_key)
        harness.tierer.integrity.suspect_object(view.id, row.remote.log_key)
        lost = ((row.remote.base, row.remote.next_base),)
        for _ in range(3):
            await harness.tierer.retention.tick()
            assert harness.local.remotes[view.id].lost == lost, "a listing with correct sizes does not clear the loss"
            harness.clock.advance(60_000)
        assert LostSegments(harness.catalog).ranges(view.id) == lost, "the loss survives a restart"
        harness.store.keep(row.remote.log_key, good, harness.store.head(row.remote.log_key).metadata)
        harness.clock.advance(DAY_MS)
        await harness.tierer.retention.tick()
        assert harness.local.remotes[view.id].lost == ()
        assert LostSegments(harness.catalog).ranges(view.id) == ()

    with_copy(tmp_path, work, evict=True)


def test_intact_segment_is_read_once_despite_repeated_reports(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, row: CatalogSegment) -> None:
        gets: list[str] = []
        harness.store.before = lambda operation, key: gets.append(key) if operation == "get" else None
        for _ in range(3):
            harness.tierer.integrity.suspect_object(view.id, row.remote.log_key)
            await harness.tierer.retention.tick()
        assert gets.count(row.remote.indexes_key) == 1
        assert harness.local.remotes[view.id].lost == ()

    with_copy(tmp_path, work)


def test_suspicion_survives_a_bucket_outage(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, row: CatalogSegment) -> None:
        _flip(harness, row.remote.log_key)
        harness.tierer.integrity.suspect_object(view.id, row.remote.log_key)

        def unavailable(operation: str, key: str) -> None:
            if operation == "get":
                raise RemoteUnavailable("S3 503")

        harness.store.before = unavailable
        await harness.tierer.retention.tick()
        assert harness.local.remotes[view.id].lost == ()
        harness.store.before = lambda operation, key: None
        await harness.tierer.retention.tick()
        assert harness.local.remotes[view.id].lost == ((row.remote.base, row.remote.next_base),)

    with_copy(tmp_path, work, evict=True)


def test_reported_range_is_checked_immediately(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, row: CatalogSegment) -> None:
        _flip(harness, row.remote.log_key)
        last = harness.catalog.segments(view.id)[-1].remote.next_base
        assert harness.tierer.recheck_range(view.id, last, last + 5) == 0
        assert harness.tierer.recheck_range(view.id, row.remote.base + 1, row.remote.next_base + 1) == 2
        await harness.local.until(lambda: bool(harness.local.remotes[view.id].lost))
        assert harness.local.remotes[view.id].lost == ((row.remote.base, row.remote.next_base),)

    with_copy(tmp_path, work, evict=True)


def test_corruption_reported_by_a_reader_is_checked_immediately(tmp_path):
    async def work(harness, view, row):
        _flip(harness, row.remote.log_key)
        harness.tierer.recheck_object(view.id, row.remote.log_key)
        await harness.local.until(lambda: harness.local.remotes[view.id].lost)
        assert (await harness.copy()).outcome is CommandOutcome.PINNED

    with_copy(tmp_path, work, evict=True)
