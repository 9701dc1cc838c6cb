"""Bucket errors leave a claim pending and are shown with it. Retention can free space in a full bucket."""

import asyncio
import shutil
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, SETTINGS, TiererHarness, run_identity
from tierd.base.errors import RemoteUnavailable
from tierd.remote.errors import AccessRefused, BucketFull, BucketMissing, NotFound, RequestRefused
from tierd.remote.format import claims
from tierd.remote.format.heads import read_head
from tierd.remote.format.views import ClaimState
from tierd.tiering.interface.command_results import CommandOutcome

NO_DELAY = replace(SETTINGS, tierd_delete_delay_ms=0)


def fail_all(harness, error):
    def hook(operation, key):
        harness.clock.advance(20)
        raise error

    harness.store.before = hook


def fill(store):
    def hook(operation, key):
        if operation == "put":
            raise BucketFull(f"{key}: XMinioAdminBucketQuotaExceeded")

    store.before = hook


def recover(store):
    store.before = lambda operation, key: None


def bases(harness):
    return sorted(int(key.rpartition("/")[2][:20]) for key in harness.objects() if key.endswith(".log"))


@asynccontextmanager
async def archived(root, *, restart, settings=NO_DELAY):
    """A tierer with five copied segments; with *restart*, a new one that has not been opened."""
    clock = FakeClock()
    harness = TiererHarness(root, MemoryStore(clock), clock)
    try:
        view = harness.adopt("codec-none-0", settings)
        await harness.open(run_identity())
        await harness.copy()
        if restart:
            await harness.close()
            harness = TiererHarness(root, harness.store, clock)
            harness.local.views[view.id] = view
        yield harness, view
    finally:
        await harness.close()


async def until_claim(harness, condition):
    await harness.local.until(lambda: condition(harness.tierer.context.claim))


@pytest.mark.parametrize(
    "error",
    [AccessRefused("SignatureDoesNotMatch"), BucketMissing("no such bucket"), RemoteUnavailable("unknown CA")],
)
def test_pending_claim_shows_the_last_error(tmp_path, error):
    async def work():
        async with archived(tmp_path, restart=True) as (harness, view):
            fail_all(harness, error)
            claim = (await harness.open(run_identity())).claim
            assert claim.state is ClaimState.PENDING
            assert str(error) in claim.detail
            assert str(error) in (await harness.copy()).detail
            assert str(error) in harness.tierer.scheduler.planner.waiting(view.id).detail
            fail_all(harness, RemoteUnavailable("a later error"))
            await until_claim(harness, lambda claim: "a later error" in claim.detail)

    asyncio.run(work())


def test_late_claim_sends_the_broker_the_segments_that_an_old_catalog_lacks(tmp_path):
    async def work():
        clock = FakeClock()
        first = TiererHarness(tmp_path, MemoryStore(clock), clock)
        view = first.adopt("codec-none-0", NO_DELAY)
        first.local.views[view.id] = replace(view, closed=view.closed[:1])
        await first.open(run_identity())
        await first.copy()
        shutil.copytree(tmp_path / "state", tmp_path / "backup")
        first.local.views[view.id] = view
        first.tierer.partition_changed(view)
        await first.copy()
        await first.close()

        restored = TiererHarness(tmp_path, first.store, clock, "backup")
        restored.local.views[view.id] = view
        fail_all(restored, RemoteUnavailable("down"))
        report = await restored.open(run_identity())
        assert (report.claim.state, report.waiting) == (ClaimState.PENDING, ())
        recover(restored.store)
        await until_claim(restored, lambda claim: claim.state is ClaimState.HELD)
        await restored.close()
        assert restored.local.remotes[view.id].copied_to == view.closed[-1].next_base

    asyncio.run(work())


@pytest.mark.parametrize("error", [RequestRefused("key", "Odd", "refused"), NotFound("key"), None])
def test_error_while_pending_does_not_lose_the_claim(tmp_path, error):
    """None: the archive has disappeared, as with a file system that is not mounted."""

    async def work():
        async with archived(tmp_path, restart=True) as (harness, _):
            keys = [KEYS.archive, *(info.key for info in harness.store.list(KEYS.owner_folder))]
            objects = {key: harness.store.get(key) for key in keys}
            harness.store.delete(keys)
            fail_all(harness, RemoteUnavailable("down"))
            await harness.open(run_identity())
            recover(harness.store) if error is None else fail_all(harness, error)
            await until_claim(harness, lambda claim: "down" not in claim.detail)
            assert harness.tierer.context.claim.state is ClaimState.PENDING
            for key, raw in objects.items():
                harness.store.keep(key, raw, None)
            recover(harness.store)
            await until_claim(harness, lambda claim: claim.state is not ClaimState.PENDING)
            assert harness.tierer.context.claim.state is ClaimState.HELD
            assert harness.tierer.context.failures.current() == []

    asyncio.run(work())


@pytest.mark.parametrize("restart", [False, True])
def test_retention_frees_a_full_bucket(tmp_path, restart):
    async def work():
        async with archived(tmp_path, restart=restart) as (harness, view):
            fill(harness.store)
            if restart:
                claim = (await harness.open(run_identity())).claim
                assert claim.state is ClaimState.PENDING
                assert "QuotaExceeded; to free space" in claim.detail
            keep_bytes = sum(segment.size_bytes for segment in view.closed[2:]) + view.active_bytes
            harness.local.set(view.id, settings=replace(NO_DELAY, retention_bytes=keep_bytes))
            await harness.tierer.retention.tick()
            await harness.tierer.delete_expired()
            assert bases(harness) == [segment.base for segment in view.closed[2:]]
            assert any("to free space" in failure.error for failure in harness.tierer.context.failures.current())

            recover(harness.store)
            await until_claim(harness, lambda claim: claim.state is ClaimState.HELD)
            assert (await harness.copy()).outcome is CommandOutcome.DONE
            head = read_head(harness.store, KEYS, "codec-none", view.id.topic_id, 0).head
            assert (head.log_start, [entry.base for entry in head.entries]) == (view.closed[2].base, bases(harness))

    asyncio.run(work())


def test_full_bucket_keeps_the_only_record_of_the_end_offset(tmp_path):
    async def work():
        async with archived(tmp_path, restart=False) as (harness, view):
            last = harness.local.roll(view.id).closed[-1]
            await harness.copy_only()
            fill(harness.store)
            await harness.local.move_log_start(view.id, last.next_base)
            await harness.tierer.delete_expired()
            assert bases(harness) == [last.base]

    asyncio.run(work())


@pytest.mark.parametrize("obstacle", ["delete delay", "other owner"])
def test_full_bucket_is_not_freed_when_unsafe(tmp_path, obstacle):
    async def work():
        settings = SETTINGS if obstacle == "delete delay" else NO_DELAY
        async with archived(tmp_path, restart=True, settings=settings) as (harness, view):
            fill(harness.store)
            epoch = (await harness.open(run_identity())).claim.epoch
            if obstacle == "other owner":
                other = replace(
                    claims.read_newest_claim(harness.store, KEYS), epoch=epoch + 1, holder=run_identity("other").holder
                )
                scratch = MemoryStore(harness.clock)
                claims.put_claim(scratch, KEYS, other)
                raw = scratch.get(KEYS.owner(other.epoch))
                harness.store.keep(KEYS.owner(other.epoch), raw, None)
            await harness.local.move_log_start(view.id, view.closed[2].base)
            await harness.tierer.delete_expired()
            assert bases(harness) == [segment.base for segment in view.closed]
            if obstacle == "other owner":
                await until_claim(harness, lambda claim: claim.state is ClaimState.LOST)

    asyncio.run(work())
