"""A missing manifest is rewritten from the catalog if the segment cannot be uploaded again."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, TiererHarness, no_report, run_identity, run_with_tierer
from tierd.reader.catalog.lost_segments import Fault, FaultKind, LostSegments
from tierd.reader.catalog.schema import CatalogSegment
from tierd.remote.format.claims import CLAIM, OwnerClaim
from tierd.remote.format.segment.manifest import parse_manifest
from tierd.remote.format.views import ClaimState
from tierd.storage.view import PartitionView
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.repair.checker import lacks_only_manifest

MISSING_MANIFEST = Fault(FaultKind.MISSING_MANIFEST, "any text")


async def _lose_manifest(harness: TiererHarness) -> tuple[PartitionView, CatalogSegment, bytes]:
    """Upload and evict everything, then delete one manifest. Return its row and its content."""
    view = harness.adopt("txn-0")
    await harness.open(run_identity())
    await harness.copy()
    await harness.tierer.evict_command.evict(no_report)
    await harness.tierer.publisher.tick()
    row = harness.catalog.segments(view.id)[1]
    raw = harness.store.get(row.remote.manifest_key)
    harness.store.delete([row.remote.manifest_key])
    return harness.local.views[view.id], row, raw


def _assert_manifest_restored(harness: TiererHarness, row: CatalogSegment, raw: bytes) -> None:
    key = row.remote.manifest_key
    before, now = parse_manifest(raw, key), parse_manifest(harness.store.get(key), key)
    assert replace(now, written_ms=before.written_ms) == before


def test_manifest_is_rewritten_and_no_loss_is_recorded(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view, row, raw = await _lose_manifest(harness)
        objects = harness.objects()
        harness.tierer.integrity.suspect_object(view.id, row.remote.log_key)
        await harness.tierer.retention.tick()
        assert harness.objects() == {*objects, row.remote.manifest_key}
        _assert_manifest_restored(harness, row, raw)
        assert harness.local.remotes[view.id].lost == ()
        assert await harness.tierer.retention.verify_remote_range(view.id, view.log_start, view.local_start)

    run_with_tierer(tmp_path, work)


def test_full_load_rewrites_the_manifest_before_reporting_a_loss(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        first = TiererHarness(tmp_path, MemoryStore(clock), clock)
        view, row, raw = await _lose_manifest(first)
        await first.close()
        again = TiererHarness(tmp_path, first.store, clock, "no catalog")
        again.local.views.update(first.local.views)
        report = await again.open(run_identity())
        assert (report.remotes[view.id].start, report.remotes[view.id].lost) == (view.log_start, ())
        _assert_manifest_restored(again, row, raw)
        await again.close()
        third = TiererHarness(tmp_path, first.store, clock, "no catalog again")
        third.local.views.update(first.local.views)
        assert (await third.open(run_identity())).remotes[view.id].lost == ()
        known = third.catalog.segments(view.id)[1].remote
        assert replace(known, log_etag=None, indexes_etag=None) == replace(
            row.remote, log_etag=None, indexes_etag=None
        ), "the manifest's user metadata is restored too"
        await third.close()

    asyncio.run(run())


def test_rewrite_requires_a_plain_segment_without_a_local_copy(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("txn-0")
        await harness.open(run_identity())
        await harness.copy()
        row = harness.catalog.segments(view.id)[1]
        why, evicted = MISSING_MANIFEST, replace(view, closed=())
        assert lacks_only_manifest(row, why, evicted)
        assert not lacks_only_manifest(row, why, view)
        assert not lacks_only_manifest(row, Fault(FaultKind.DAMAGED, "the log is missing"), evicted)
        assert not lacks_only_manifest(replace(row, released_ms=1), why, evicted)
        for changed in (replace(row.remote, stored_bytes=5), replace(row.remote, key_id="k")):
            assert not lacks_only_manifest(replace(row, remote=changed), why, evicted)

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("{0.manifest_key} is not there any more", FaultKind.MISSING_MANIFEST),
        ("{0.manifest_key} is missing from the bucket", FaultKind.MISSING_MANIFEST),
        ("{0.log_key} is missing from the bucket", FaultKind.DAMAGED),
    ],
)
def test_fault_that_an_earlier_release_stored_as_text_gets_its_kind(tmp_path: Path, text, kind) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("txn-0")
        await harness.open(run_identity())
        await harness.copy()
        row = harness.catalog.segments(view.id)[1]
        harness.catalog.put("lost", json.dumps({str(row.remote.segment_id): text.format(row.remote)}))
        losses = LostSegments(harness.catalog)
        assert [loss.fault.kind for loss in losses.of(view.id)] == [kind]
        losses.record_listing(view.id, "txn-0", [row], {row.remote.segment_id: MISSING_MANIFEST})
        assert [loss.fault for loss in LostSegments(harness.catalog).of(view.id)] == [MISSING_MANIFEST]

    run_with_tierer(tmp_path, work)


def test_fenced_owner_does_not_rewrite(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view, row, _ = await _lose_manifest(harness)
        other = run_identity("other")
        later = OwnerClaim(epoch=99, incarnation=other.incarnation, holder=other.holder, host="b", claimed_ms=1)
        harness.store.keep(KEYS.owner(99), CLAIM.encode(later), None)
        harness.tierer.context.ownership.check.passed_ms = None
        assert not await harness.tierer.integrity.repair_manifest(view, row, MISSING_MANIFEST)
        assert harness.tierer.context.claim.state is ClaimState.LOST
        assert row.remote.manifest_key not in harness.objects()

    run_with_tierer(tmp_path, work)


def test_truncated_local_segment_is_evicted_after_the_rewrite(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("txn-0")
        await harness.open(run_identity())
        await harness.copy()
        row = harness.catalog.segments(view.id)[1]
        harness.store.delete([row.remote.manifest_key])
        torn = [
            replace(segment, size_bytes=1) if segment.base == row.remote.base else segment for segment in view.closed
        ]
        harness.local.set(view.id, closed=tuple(torn))
        assert (await harness.tierer.evict_command.evict(no_report)).outcome is CommandOutcome.DONE
        assert harness.local.views[view.id].local_start == view.active_base

    run_with_tierer(tmp_path, work)
