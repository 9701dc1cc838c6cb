"""Dropping segments that were never uploaded from a full disk: their order, the recorded gap, and crashes."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity, run_with_tierer
from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.daemon.tierer.admin_handlers import explain_partition
from tierd.reader.catalog.partition_records import DroppedOffsets, subtract_committed
from tierd.reader.catalog.schema import CopyState
from tierd.reader.verify.findings import Verdict
from tierd.remote.format.heads import Gap, read_head
from tierd.remote.object_keys import ObjectKind
from tierd.storage.errors import StorageFailed
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.bucket_usage import Pause
from tierd.tiering.fetch.remote_reader import RemoteReader
from tierd.tiering.retention.emergency_drop import DROP_SETTING, EmergencyDropper, describe_dropped, select_oldest
from tierd.tiering.status import status_notes
from tiering.repair.test_gap_manager import not_ok

A, B = PartitionId(Uuid(b"a" * 16), 0), PartitionId(Uuid(b"b" * 16), 0)


def segment(base: int, append_ms: int, size_bytes: int = 100) -> SegmentView:
    return SegmentView(
        base=base, next_base=base + 10, size_bytes=size_bytes, largest_timestamp_ms=None, append_ms=append_ms
    )


def test_selects_the_oldest_segments_and_no_more_than_needed() -> None:
    logs = {A: [segment(0, 5), segment(10, 7), segment(20, 9)], B: [segment(50, 6), segment(60, 8)]}
    assert select_oldest(logs, 0) == {}
    assert select_oldest(logs, 1) == {A: 10}
    assert select_oldest(logs, 101) == {A: 10, B: 60}
    assert select_oldest(logs, 300) == {A: 20, B: 60}
    assert select_oldest(logs, 10_000) == {A: 30, B: 70}, "everything is selected if that is not enough"


def test_selection_keeps_offset_order_within_a_partition() -> None:
    assert select_oldest({A: [segment(0, 9), segment(10, 1)], B: [segment(0, 5)]}, 1) == {B: 10}


def test_adjacent_drops_merge_into_one_gap() -> None:
    dropped = DroppedOffsets(None)
    for start, stop in ((5, 10), (10, 20), (30, 40)):
        dropped.load(dropped.json_with(A, Gap(start=start, stop=stop, reason=f"to {stop}")))
    assert [(gap.start, gap.stop, gap.reason) for gap in dropped.of(A)] == [(5, 20, "to 20"), (30, 40, "to 40")]
    dropped.load(dropped.json_without(B))
    assert len(dropped.of(A)) == 2
    dropped.load(dropped.json_without(A))
    assert dropped.of(A) == ()


def test_committed_ranges_are_subtracted_from_gaps() -> None:
    gaps = [Gap(start=0, stop=30, reason="r"), Gap(start=40, stop=50, reason="s")]
    found = subtract_committed(gaps, [(10, 20), (40, 50)])
    assert [(gap.start, gap.stop, gap.reason) for gap in found] == [(0, 10, "r"), (20, 30, "r")]
    assert subtract_committed(gaps, []) == tuple(gaps)


@dataclass
class FakeDisk(PosixDisk):
    """Reports a configurable amount of free space."""

    free: int = 0

    def free_bytes(self, path: Path) -> int:
        return self.free


def _unavailable(operation: str, key: str) -> None:
    raise RemoteUnavailable("S3 503")


Work = Callable[[TiererHarness, PartitionView, FakeDisk], Awaitable[None]]
LIMIT = 8000


def in_an_outage(tmp_path: Path, work: Work, after: Callable[[str, str], None] | None = None) -> None:
    """Upload one of five segments, then fail the next upload. *after* can discard the responses instead."""

    async def run(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        first = view.closed[0].next_base
        harness.local.views[view.id] = replace(view, recovery_point=first)
        disk = FakeDisk(free=10**9)
        harness.tierer.dropper = create_dropper(harness, disk)
        await harness.open(run_identity())
        await harness.local.until(
            lambda: (row := harness.local.remotes.get(view.id)) is not None and row.copied_to == first
        )
        await harness.tierer.publish_head(view.id)
        if after is None:
            harness.store.before = _unavailable
        else:
            harness.store.after = after
        harness.local.set(view.id, recovery_point=view.active_base)
        while harness.tierer.scheduler.retries.error(view.id) is None:
            await asyncio.sleep(0)
        harness.store.before = _unavailable
        await work(harness, harness.local.views[view.id], disk)

    run_with_tierer(tmp_path, run)


def create_dropper(harness: TiererHarness, disk: FakeDisk) -> EmergencyDropper:
    dropping = EmergencyDropper(harness.tierer.context, harness.tierer.scheduler, harness.tierer.retention, disk)
    dropping.limit_bytes = LIMIT
    return dropping


async def drop(harness: TiererHarness, part: PartitionId) -> tuple[int, int]:
    """Tick until something is dropped, because an upload attempt may be in progress."""
    while not harness.catalog.dropped.of(part):
        await harness.tierer.dropper.tick()
        await asyncio.sleep(0)
    (gap,) = harness.catalog.dropped.of(part)
    return gap.start, gap.stop


def restore_bucket(harness: TiererHarness) -> None:
    harness.store.before = harness.store.after = lambda operation, key: None


def gaps_in_the_bucket(harness: TiererHarness, view: PartitionView) -> list[tuple[int, int, str]]:
    stored = read_head(harness.store, KEYS, view.name.topic, view.id.topic_id, view.name.partition)
    assert stored is not None
    return [(gap.start, gap.stop, gap.who) for gap in stored.head.gaps]


def test_drop_depends_on_free_space_and_the_limit_but_not_on_the_clock(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, disk: FakeDisk) -> None:
        dropping = harness.tierer.dropper
        for free, limit in ((LIMIT, LIMIT), (0, None)):
            disk.free, dropping.limit_bytes = free, limit
            await dropping.tick()
        assert harness.local.views[view.id].local_start == 0
        disk.free, dropping.limit_bytes = 0, LIMIT
        harness.clock.step_wall(3_600_000)
        await dropping.tick()
        assert harness.local.views[view.id].local_start > 0

    in_an_outage(tmp_path, work)


def test_uploaded_segments_are_evicted_first_during_an_outage(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, disk: FakeDisk) -> None:
        disk.free = LIMIT - 1
        for _ in range(3):  # files awaiting deletion count as free space
            await harness.tierer.dropper.tick()
        assert harness.local.views[view.id].local_start == view.closed[0].next_base
        assert harness.catalog.dropped.of(view.id) == ()

    in_an_outage(tmp_path, work)


def test_nothing_is_dropped_while_uploads_are_paused(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, disk: FakeDisk) -> None:
        await harness.tierer.pause(Pause(since_ms=0, why="w"), dry=False)
        disk.free = 0
        for _ in range(3):
            await harness.tierer.dropper.tick()
        assert harness.catalog.dropped.of(view.id) == ()

    in_an_outage(tmp_path, work)


def test_drop_records_a_gap_that_readers_skip(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, disk: FakeDisk) -> None:
        disk.free = 0
        second = view.closed[1]
        assert await drop(harness, view.id) == (second.base, second.next_base)
        assert harness.local.views[view.id].local_start == second.next_base
        (row,) = await harness.tierer.gaps.list_gaps()
        assert (row.start, row.stop, row.accepted, row.who) == (second.base, second.next_base, True, DROP_SETTING)
        assert "S3 503" in row.why
        span = f"offsets {second.base} to {second.next_base - 1} were dropped"
        assert any(
            span in line
            for line in status_notes(harness.tierer.context, harness.tierer.scheduler, harness.tierer.disk_space)
        )
        copy, _, _ = explain_partition(harness.tierer, view.id)
        assert copy is not None
        assert span in copy.detail

        restore_bucket(harness)
        await harness.copy()
        await harness.tierer.publish_head(view.id)
        assert gaps_in_the_bucket(harness, view) == [(second.base, second.next_base, DROP_SETTING)]
        assert not_ok(harness) == [(Verdict.WARNING, second.base, second.next_base)]
        bases = [row.remote.base for row in harness.catalog.segments(view.id, CopyState.COPY_FINISHED)]
        assert bases == [segment.base for segment in view.closed if segment != second]
        reader = RemoteReader(
            harness.store,
            harness.catalog,
            tmp_path / "cache",
            harness.clock,
            is_skippable_gap=harness.catalog.is_known_gap,
        )
        try:
            found = await reader.read(view.id, second.base, max_bytes=1000, stop=1 << 60, committed=False)
            assert found.stop is not None
            assert found.stop > second.next_base
            found.release()
        finally:
            await reader.close()

    in_an_outage(tmp_path, work)


def test_longer_outage_extends_the_gap(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, disk: FakeDisk) -> None:
        disk.free = 0
        start, stop = await drop(harness, view.id)
        harness.clock.advance(120_000)  # the files are gone by now, and the disk is as full as before
        while harness.catalog.dropped.of(view.id)[0].stop == stop:
            await harness.tierer.dropper.tick()
            await asyncio.sleep(0)
        restore_bucket(harness)
        await harness.tierer.publish_head(view.id)
        ((first, last, _),) = gaps_in_the_bucket(harness, view)
        assert (first, last > stop) == (start, True)

    in_an_outage(tmp_path, work)


@pytest.mark.parametrize(
    "cut", ["before the gap is recorded", "before the files are deleted", "before the head is written"]
)
def test_crash_during_a_drop_leaves_no_unrecorded_gap(tmp_path: Path, cut: str) -> None:
    async def work(harness: TiererHarness, view: PartitionView, disk: FakeDisk) -> None:
        disk.free, second = 0, view.closed[1]
        evict, record_drop = harness.local.evict, harness.catalog.drop_uncopied

        async def failing_evict(part: PartitionId, local_start: int) -> int:
            if local_start > second.base:
                raise StorageFailed("cut")
            return await evict(part, local_start)

        def failing_record(part: PartitionId, topic: str, gap: Gap) -> None:
            raise DiskFull("cut")

        if cut == "before the gap is recorded":
            harness.catalog.drop_uncopied = failing_record  # type: ignore[method-assign]
            with pytest.raises(DiskFull):
                await drop(harness, view.id)
        elif cut == "before the files are deleted":
            harness.local.evict = failing_evict  # type: ignore[method-assign]
            await drop(harness, view.id)
        else:
            await drop(harness, view.id)
        recorded = cut != "before the gap is recorded"
        now = harness.local.views[view.id]
        assert now.local_start == (second.next_base if cut == "before the head is written" else second.base)
        await harness.close()
        harness.catalog.drop_uncopied = record_drop  # type: ignore[method-assign]

        restore_bucket(harness)
        again = TiererHarness(tmp_path, harness.store, harness.clock)
        again.local.views[view.id] = now
        again.tierer.dropper = create_dropper(again, FakeDisk(free=10**9))
        try:
            await again.open(run_identity())
            await again.tierer.dropper.tick()
            assert again.local.views[view.id].local_start == (second.next_base if recorded else second.base)
            await again.copy()
            await again.tierer.publish_head(view.id)
            assert gaps_in_the_bucket(again, view) == (
                [(second.base, second.next_base, DROP_SETTING)] if recorded else []
            )
            assert not_ok(again) == ([(Verdict.WARNING, second.base, second.next_base)] if recorded else [])
            committed = [row.remote.base for row in again.catalog.segments(view.id, CopyState.COPY_FINISHED)]
            assert committed == [segment.base for segment in view.closed if segment != second or not recorded]
        finally:
            await again.close()

    in_an_outage(tmp_path, work)


def test_upload_committed_despite_a_lost_response_is_not_a_gap(tmp_path: Path) -> None:
    def lose_response(operation: str, key: str) -> None:
        if operation == "put" and key.endswith(ObjectKind.MANIFEST):
            raise RemoteUnavailable("the answer is lost")

    async def work(harness: TiererHarness, view: PartitionView, disk: FakeDisk) -> None:
        disk.free = 0
        second = view.closed[1]
        assert await drop(harness, view.id) == (second.base, second.next_base)
        restore_bucket(harness)
        await harness.tierer.publish_head(view.id)
        assert gaps_in_the_bucket(harness, view) == []
        assert await harness.tierer.gaps.list_gaps() == ()
        assert describe_dropped(harness.tierer.context, view.id) is None
        assert harness.catalog.covering(view.id, second.base) is not None
        assert not_ok(harness) == []

    in_an_outage(tmp_path, work, lose_response)


def test_gap_is_kept_until_the_partition_is_deleted(tmp_path: Path) -> None:
    async def work(harness: TiererHarness, view: PartitionView, disk: FakeDisk) -> None:
        disk.free = 0
        start, stop = await drop(harness, view.id)
        assert harness.catalog.is_known_gap(view.id, start, stop)
        assert not harness.catalog.is_known_gap(view.id, start - 1, stop)
        harness.local.set(view.id, log_start=stop)
        assert describe_dropped(harness.tierer.context, view.id) is None, "the gap is below the log start offset"
        harness.catalog.drop_partition(view.id)
        assert not harness.catalog.is_known_gap(view.id, start, stop)

    in_an_outage(tmp_path, work)
