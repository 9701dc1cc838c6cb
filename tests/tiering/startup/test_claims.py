"""Claiming the bucket: epochs, other owners, fencing, a lost catalog and the wrong bucket."""

import asyncio
import gc
import shutil
import threading
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.local_tier import FakeLocalTier
from kit.fakes.memory_store import MemoryStore
from kit.golden import golden
from kit.harnesses.own_tierer import KEYS, TiererHarness, copied, run_identity
from tierd.base.errors import DiskFull, RemoteUnavailable, StartRefused
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CopyState
from tierd.remote.errors import EpochTaken, WrongBucket
from tierd.remote.format.claims import read_archive, read_newest_claim
from tierd.remote.format.heads import read_head
from tierd.remote.format.views import ClaimState
from tierd.remote.object_keys import Keys
from tierd.remote.stores.factory import Bucket
from tierd.remote.stores.file.store import FileStore
from tierd.storage.format.metadata_files import parse_epochs
from tierd.storage.format.snapshot_file import parse_snapshot
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.engine.own_tierer import OwnTierer
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.tiering.interface.options import COMMIT_WITHIN_MS, OpenRequest, TiererOptions


def test_each_run_claims_a_higher_epoch_with_its_first_appends(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first = TiererHarness(tmp_path, store, clock)
        view = first.adopt("codec-none-0")
        assert (await first.open(run_identity())).claim.epoch == 5
        claim = read_newest_claim(store, KEYS)
        assert claim is not None
        assert claim.first_append(view.id) == view.log_end
        await first.copy()
        await first.close()

        again = TiererHarness(tmp_path, store, clock)
        again.local.views[view.id] = replace(view, closed=(), log_end=0, local_start=0)  # the disk fell behind
        report = await again.open(run_identity(), local_epoch=-1)
        assert (report.claim.state, report.claim.epoch) == (ClaimState.HELD, 7), "6 is the fence"
        claim = read_newest_claim(store, KEYS)
        assert claim is not None
        assert claim.first_append(view.id) == view.log_end, "the first claim shows that these offsets were assigned"
        await again.close()

    asyncio.run(run())


def test_lost_catalog_is_rebuilt_identically(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first = TiererHarness(tmp_path, store, clock)
        views = [first.adopt(name) for name in ("codec-none-0", "txn-0", "compacted-0", "timestamps-0")]
        await first.open(run_identity())
        await first.copy()
        first.local.set(views[0].id, log_start=80)
        await first.tierer.publisher.tick()
        before = [row.remote for view in views for row in first.catalog.segments(view.id)]
        remotes = [first.catalog.remote_partition(view.id) for view in views]
        await first.close()

        again = TiererHarness(tmp_path, store, clock, "rebuilt")
        again.local.views = {view.id: view for view in views}
        report = await again.open(run_identity())
        assert [report.remotes[view.id] for view in views] == remotes
        after = [row.remote for view in views for row in again.catalog.segments(view.id)]
        assert [replace(segment, log_etag=None, indexes_etag=None) for segment in after] == [
            replace(segment, log_etag=None, indexes_etag=None) for segment in before
        ]
        assert (await again.copy()).segments == 0
        await again.close()

    asyncio.run(run())


def test_wrong_bucket_is_refused(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        first = TiererHarness(tmp_path, MemoryStore(clock), clock)
        view = first.adopt("codec-none-0")
        await first.open(run_identity())
        await first.close()
        empty, foreign = MemoryStore(clock), MemoryStore(clock)
        other_owner = TiererHarness(tmp_path, foreign, clock, "other-owner")
        await other_owner.open(run_identity("x"))
        await other_owner.close()
        for store in (empty, foreign):
            other = TiererHarness(tmp_path, store, clock)
            other.local.views[view.id] = view
            with pytest.raises(WrongBucket, match="check --remote"):
                await other.open(run_identity())
            assert (read_archive(store, KEYS) is None) == (store is empty)
            await other.close()

    asyncio.run(run())


def test_pending_claim_is_lost_if_another_run_claims_first(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first = TiererHarness(tmp_path, store, clock)
        view = first.adopt("codec-none-0")

        opening = True

        def unavailable(operation: str, key: str) -> None:
            if opening:  # later retries must not advance the clock that the other tierer uses
                clock.advance(100)
            raise RemoteUnavailable("away")

        store.before = unavailable
        report = await first.open(run_identity())
        opening = False
        assert (report.claim.state, report.claim.epoch) == (ClaimState.PENDING, 1_005)
        assert report.topics == ()
        assert report.waiting == (view.id,)

        reachable = MemoryStore(clock)  # the same objects through a working connection
        reachable._objects = store._objects
        other = TiererHarness(tmp_path, reachable, clock, "other")
        other.local.views[view.id] = view
        assert (await other.open(run_identity("x"))).claim.state is ClaimState.HELD
        store.before = lambda operation, key: None
        await first.local.until(lambda: bool(first.local.claims))
        assert first.local.claims[-1].state is ClaimState.LOST
        assert "host-a" in first.local.claims[-1].detail
        assert (await first.copy()).outcome is CommandOutcome.LOST
        await first.close()
        await other.close()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("inode", "text"), [(1, "host has changed: .* host-a.* keep that host's name .*--take-over"), (2, "another data")]
)
def test_refusal_distinguishes_a_changed_host_from_a_copy(tmp_path: Path, inode: int, text: str) -> None:
    async def run() -> None:
        clock, identity = FakeClock(), run_identity()
        store = MemoryStore(clock)
        first, _ = await copied(tmp_path, store, clock)
        await first.close()
        moved = TiererHarness(tmp_path, store, clock)
        with pytest.raises(StartRefused, match=text):
            await moved.open(replace(identity, holder=replace(identity.holder, machine_id="new", inode=inode)))
        await moved.close()

    asyncio.run(run())


def test_fenced_owner_writes_no_head(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first, view = await copied(tmp_path, store, clock)
        new_owner = TiererHarness(tmp_path, store, clock, "taker")
        with pytest.raises(StartRefused, match="host-a"):
            await new_owner.open(run_identity("x"))
        assert (await new_owner.open(run_identity("x"), recover=True)).claim.epoch == 7, "6 is its fence"
        await first.tierer.publisher.tick()
        assert first.local.claims[-1].state is ClaimState.LOST
        assert read_head(store, KEYS, "codec-none", view.id.topic_id, 0) is None
        assert (await first.tierer.status())[0].waiting is not None
        await first.close()
        await new_owner.close()

    asyncio.run(run())


def test_bucket_written_by_aivens_plugin_is_loaded(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        source = golden("aiven") / "bucket-txn" / "tier"
        shutil.copytree(source, tmp_path / "bucket")
        store = FileStore(tmp_path / "bucket", disk=PosixDisk(), clock=clock)
        catalog = Catalog.open(tmp_path / "catalog.sqlite")
        options = TiererOptions(remote=RemoteSettings(url=f"file:{tmp_path}/bucket"), state_dir=tmp_path)
        tierer = OwnTierer(options, clock, Bucket(store, Keys(), "file:bucket"), catalog, FakeLocalTier())
        request = OpenRequest(views=(), topics=(), local_epoch=-1, identity=run_identity(), claimed=None)
        with pytest.raises(StartRefused, match="holds an archive"):
            await tierer.open(request)
        report = await tierer.open(replace(request, may_take_over=True))
        assert report.claim.state is ClaimState.HELD
        manifests = sorted(source.rglob("*.rsm-manifest"))
        (remote,) = report.remotes.values()
        rows = catalog.segments(remote.id)
        assert len(rows) == len(manifests) > 1
        assert [row.remote.base for row in rows] == [int(path.name[:20]) for path in manifests]
        assert all(row.remote.next_base == two.remote.base for row, two in pairwise(rows))
        assert remote.copied_to == rows[-1].remote.next_base
        assert any(row.remote.layout.transaction for row in rows)
        seed = await tierer.seed(remote.id)
        assert parse_snapshot(seed.snapshot)
        assert parse_epochs(seed.leader_epochs)
        await tierer.close()

    asyncio.run(run())


def test_upload_in_flight_is_not_committed_after_a_takeover(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        old, new = TiererHarness(tmp_path, store, clock), TiererHarness(tmp_path / "other", store, clock)
        view = old.adopt("codec-none-0")
        old.local.views[view.id] = replace(view, closed=())
        await old.open(run_identity())
        clock.advance(COMMIT_WITHIN_MS)
        started = asyncio.Event()
        loop, claimed = asyncio.get_running_loop(), threading.Event()

        def hold(operation: str, key: str) -> None:
            if operation == "put" and key.endswith(".indexes"):
                loop.call_soon_threadsafe(started.set)
                assert claimed.wait(60)

        store.before = hold
        old.local.set(view.id, closed=view.closed)
        await asyncio.wait_for(started.wait(), 60)
        await new.open(run_identity("elsewhere"), recover=True)
        claimed.set()
        await old.local.until(lambda: old.tierer.context.claim.state is ClaimState.LOST)
        assert not [key for key in old.objects() if key.endswith("manifest")]
        (aborted,) = old.catalog.in_state(CopyState.DELETE_STARTED)
        assert old.objects() == {aborted.remote.log_key, aborted.remote.indexes_key}, (
            "the objects are recorded and kept"
        )
        clock.advance(2 * DAY_MS)
        await old.tierer.retention.deleter.tick()
        assert old.objects(), "the fenced owner deletes nothing"
        await old.close()
        await new.close()

    (tmp_path / "other").mkdir()
    asyncio.run(run())


def test_idle_owner_detects_a_takeover(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        old, new = TiererHarness(tmp_path, store, clock), TiererHarness(tmp_path / "other", store, clock)
        old.options = replace(old.options, owner_interval_ms=50)
        old.tierer.context.options = old.options
        await old.open(run_identity())
        await new.open(run_identity("elsewhere"), recover=True)
        clock.advance(50)  # the result of the last ownership check expires on this clock
        old.tierer.schedule()
        await old.local.until(lambda: old.tierer.context.claim.state is ClaimState.LOST)
        await old.close()
        await new.close()

    (tmp_path / "other").mkdir()
    asyncio.run(run())


def test_claim_that_fails_after_a_cancelled_startup_is_not_an_unexpected_error(tmp_path: Path) -> None:
    async def run() -> None:
        unexpected = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: unexpected.append(context))
        clock = FakeClock()
        store = MemoryStore(clock)
        harness = TiererHarness(tmp_path, store, clock)
        harness.adopt("codec-none-0")
        is_writing, is_cancelled = threading.Event(), threading.Event()

        def lose_the_claim(operation: str, key: str) -> None:
            if operation == "put" and "/owner/" in key:
                is_writing.set()
                assert is_cancelled.wait(10)
                raise EpochTaken(5, "another host")

        store.before = lose_the_claim
        opening = asyncio.create_task(harness.open(run_identity()))
        assert await asyncio.to_thread(is_writing.wait, 10)
        opening.cancel()
        await asyncio.gather(opening, return_exceptions=True)
        is_cancelled.set()
        await asyncio.wait([task for task in asyncio.all_tasks() if task.get_coro().__name__ == "_write_claim"])
        await harness.close()
        del opening
        await asyncio.sleep(0)
        gc.collect()
        assert unexpected == []

    asyncio.run(run())


@pytest.mark.parametrize("step", ["ensure_partition", "put", "heads.mark_dirty"])
def test_claim_is_retried_until_the_disk_has_space(tmp_path: Path, step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        harness = TiererHarness(tmp_path, store, clock)
        view = harness.adopt("codec-none-0")

        def unavailable(operation: str, key: str) -> None:
            clock.advance(100)
            raise RemoteUnavailable("away")

        store.before = unavailable
        assert (await harness.open(run_identity())).claim.state is ClaimState.PENDING
        attempts = iter(range(3))
        owner, name = (harness.catalog.heads, step[len("heads.") :]) if "." in step else (harness.catalog, step)
        original = getattr(owner, name)

        def full(*given: object) -> None:
            if next(attempts, None) is not None:
                raise DiskFull("no space")
            original(*given)

        monkeypatch.setattr(owner, name, full)
        store.before = lambda operation, key: None
        await harness.local.until(lambda: harness.tierer.context.held)
        assert (await harness.copy()).segments == len(view.closed)
        await harness.close()

    asyncio.run(run())
