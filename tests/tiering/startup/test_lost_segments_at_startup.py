"""A full load at startup finds lost segments. They count as not uploaded and never supersede an intact copy."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from itertools import permutations
from pathlib import Path

from kit.builders.remote_log import bare_segment
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import TiererHarness, no_report, run_identity
from tierd.base.ids import Uuid
from tierd.reader.catalog.lost_segments import Fault, FaultKind
from tierd.reader.catalog.overlap_resolution import OverlapCriteria, select_segments
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.remote.crc import crc32c
from tierd.storage.view import PartitionView
from tierd.tiering.interface.command_results import CommandOutcome

Lose = Callable[[TiererHarness, RemoteSegment], None]


def _restart_after_loss(
    tmp_path: Path,
    lose: Lose,
    check: Callable[[TiererHarness, PartitionView, RemoteSegment], Awaitable[None]],
    *,
    evict: bool,
) -> None:
    """Upload everything, *lose* an object of the first segment, and restart without the catalog."""

    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first, holder = TiererHarness(tmp_path, store, clock), run_identity()
        view = first.adopt("codec-none-0")
        await first.open(holder)
        await first.copy()
        if evict:
            await first.tierer.evict_command.evict(no_report)
        await first.tierer.publisher.tick()
        lost = first.catalog.segments(view.id)[0].remote
        await first.close()
        lose(first, lost)
        again = TiererHarness(tmp_path, store, clock, "no catalog")
        again.local.views.update(first.local.views)
        report = await again.open(run_identity())
        assert report.remotes[view.id].start == 0, "the log start offset does not skip the lost segment"
        assert report.remotes[view.id].lost == ((lost.base, lost.next_base),)
        await check(again, view, lost)
        await again.close()

    asyncio.run(run())


def _delete(harness: TiererHarness, lost: RemoteSegment) -> None:
    harness.store.delete([lost.log_key])


def _truncate(harness: TiererHarness, lost: RemoteSegment) -> None:
    raw = harness.store.get(lost.log_key)[:-1]
    harness.store.delete([lost.log_key])
    harness.store.put(lost.log_key, raw, crc32c=crc32c(raw))


def _delete_all(harness: TiererHarness, lost: RemoteSegment) -> None:
    harness.store.delete([lost.log_key, lost.indexes_key, lost.manifest_key])


def test_lost_segment_is_uploaded_again_from_local_disk(tmp_path: Path) -> None:
    async def check(harness: TiererHarness, view: PartitionView, lost: RemoteSegment) -> None:
        assert (await harness.copy()).outcome is CommandOutcome.DONE
        (again,) = [row for row in harness.catalog.segments(view.id, CopyState.COPY_FINISHED) if not row.remote.base]
        assert again.remote.segment_id != lost.segment_id
        assert harness.local.remotes[view.id].lost == ()
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE

    for number, lose in enumerate((_delete, _truncate, _delete_all)):
        (folder := tmp_path / str(number)).mkdir()
        _restart_after_loss(folder, lose, check, evict=False)


def test_loss_is_reported_until_the_object_is_restored(tmp_path: Path) -> None:
    saved: list[bytes] = []

    def lose(harness: TiererHarness, lost: RemoteSegment) -> None:
        saved.append(harness.store.get(lost.log_key))
        _delete(harness, lost)

    async def check(harness: TiererHarness, view: PartitionView, lost: RemoteSegment) -> None:
        assert (await harness.copy()).outcome is CommandOutcome.PINNED
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.PINNED
        harness.store.put(lost.log_key, saved[0], crc32c=crc32c(saved[0]))
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE
        assert harness.local.remotes[view.id].lost == ()
        await harness.tierer.retention.deleter.tick()
        assert lost.log_key in harness.objects()

    _restart_after_loss(tmp_path, lose, check, evict=True)


def test_intact_copy_wins_regardless_of_segment_id() -> None:
    for lost, whole in permutations([_row(b"a"), _row(b"b")]):
        choice = select_segments([lost, whole], OverlapCriteria(faulty=frozenset({lost.remote.segment_id})))
        assert choice.authoritative == (whole,)
        assert choice.superseded == (lost,)


def _row(segment_id: bytes) -> CatalogSegment:
    return CatalogSegment(remote=bare_segment(0, 10, Uuid(segment_id * 16)), state=CopyState.COPY_FINISHED)


def test_repair_interrupted_before_removing_the_lost_copy_is_kept(tmp_path: Path) -> None:
    """A crash or a full disk left both rows. The intact one wins although the lost one has the smaller id."""

    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first, holder = TiererHarness(tmp_path, store, clock), run_identity()
        view = first.adopt("codec-none-0")
        await first.open(holder)
        await first.copy()
        whole = first.catalog.segments(view.id)[0]
        lost = replace(whole, remote=replace(whole.remote, segment_id=Uuid(bytes(16)), stem="p/lost"))
        first.catalog.mark_copy_finished(lost)
        first.tierer.context.losses.record_listing(
            view.id, "t-0", [lost], {lost.remote.segment_id: Fault(FaultKind.DAMAGED, "p/lost.log is not there")}
        )
        await first.close()
        again = TiererHarness(tmp_path, store, clock)
        again.local.views.update(first.local.views)
        report = await again.open(holder)
        assert report.remotes[view.id].lost == ()
        (row,) = [row for row in again.catalog.segments(view.id, CopyState.COPY_FINISHED) if not row.remote.base]
        assert row.remote.segment_id == whole.remote.segment_id
        await again.close()

    asyncio.run(run())
