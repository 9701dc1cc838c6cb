"""Bucket errors leave a claim pending and are shown with it. Retention can free space in a full bucket."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.harnesses.own_tierer import KEYS, SETTINGS, TiererHarness, run_identity
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import DAY_MS
from tierd.remote.errors import AccessRefused, BucketFull, BucketMissing, NotFound, RequestRefused
from tierd.remote.memory_store import MemoryStore
from tierd.remote.metadata import claims
from tierd.remote.metadata.heads import read_head
from tierd.remote.status.views import ClaimState
from tierd.tiering.model.command_results import Outcome

NO_DELAY = replace(SETTINGS, tierd_delete_delay_ms=0)


def fail_all(bench, error):
    def hook(operation, key):
        bench.clock.advance(20)
        raise error

    bench.store.before = hook


def fill(store):
    def hook(operation, key):
        if operation == "put":
            raise BucketFull(f"{key}: XMinioAdminBucketQuotaExceeded")

    store.before = hook


def recover(store):
    store.before = lambda operation, key: None


def bases(bench):
    return sorted(int(key.rpartition("/")[2][:20]) for key in bench.objects() if key.endswith(".log"))


@asynccontextmanager
async def archived(root, *, restart, settings=NO_DELAY):
    """A tierer with five copied segments; with *restart*, a new one that has not been opened."""
    clock = FakeClock()
    bench = TiererHarness(root, MemoryStore(clock), clock)
    try:
        view = bench.adopt("codec-none-0", settings)
        await bench.open(run_identity())
        await bench.copy()
        if restart:
            await bench.close()
            bench = TiererHarness(root, bench.store, clock)
            bench.local.views[view.id] = view
        yield bench, view
    finally:
        await bench.close()


async def until_claim(bench, condition):
    await bench.local.until(lambda: condition(bench.tierer.context.claim))


@pytest.mark.parametrize(
    "error",
    [AccessRefused("SignatureDoesNotMatch"), BucketMissing("no such bucket"), RemoteUnavailable("unknown CA")],
)
def test_pending_claim_shows_the_last_error(tmp_path, error):
    async def work():
        async with archived(tmp_path, restart=True) as (bench, view):
            fail_all(bench, error)
            claim = (await bench.open(run_identity())).claim
            assert claim.state is ClaimState.PENDING
            assert str(error) in claim.detail
            assert str(error) in (await bench.copy()).detail
            assert str(error) in bench.tierer.scheduler.waiting(view.id).detail
            fail_all(bench, RemoteUnavailable("a later error"))
            await until_claim(bench, lambda claim: "a later error" in claim.detail)

    asyncio.run(work())


@pytest.mark.parametrize("error", [RequestRefused("key", "Odd", "refused"), NotFound("key"), None])
def test_error_while_pending_does_not_lose_the_claim(tmp_path, error):
    """None: the archive has disappeared, as with a file system that is not mounted."""

    async def work():
        async with archived(tmp_path, restart=True) as (bench, _):
            raw = bench.store.get(KEYS.archive)
            bench.store.delete([KEYS.archive])
            fail_all(bench, RemoteUnavailable("down"))
            await bench.open(run_identity())
            recover(bench.store) if error is None else fail_all(bench, error)
            await until_claim(bench, lambda claim: "down" not in claim.detail)
            assert bench.tierer.context.claim.state is ClaimState.PENDING
            bench.store.keep(KEYS.archive, raw, None)
            recover(bench.store)
            await until_claim(bench, lambda claim: claim.state is not ClaimState.PENDING)
            assert bench.tierer.context.claim.state is ClaimState.HELD
            assert bench.tierer.context.failures.current() == []

    asyncio.run(work())


@pytest.mark.parametrize("restart", [False, True])
def test_retention_frees_a_full_bucket(tmp_path, restart):
    async def work():
        async with archived(tmp_path, restart=restart) as (bench, view):
            fill(bench.store)
            if restart:
                claim = (await bench.open(run_identity())).claim
                assert claim.state is ClaimState.PENDING
                assert "QuotaExceeded; to free space" in claim.detail
            keep_bytes = sum(segment.size_bytes for segment in view.closed[2:]) + view.active_bytes
            bench.local.set(view.id, settings=replace(NO_DELAY, retention_bytes=keep_bytes))
            await bench.tierer.retention.tick()
            await bench.tierer.delete_expired()
            assert bases(bench) == [segment.base for segment in view.closed[2:]]
            assert any("to free space" in failure.error for failure in bench.tierer.context.failures.current())

            recover(bench.store)
            await until_claim(bench, lambda claim: claim.state is ClaimState.HELD)
            assert (await bench.copy()).outcome is Outcome.DONE
            head = read_head(bench.store, KEYS, "codec-none", view.id.topic_id, 0).head
            assert (head.log_start, [entry.base for entry in head.entries]) == (view.closed[2].base, bases(bench))

    asyncio.run(work())


def test_full_bucket_keeps_the_only_record_of_the_end_offset(tmp_path):
    async def work():
        async with archived(tmp_path, restart=False) as (bench, view):
            last = bench.local.roll(view.id).closed[-1]
            await bench.copy_only()
            fill(bench.store)
            await bench.local.move_log_start(view.id, last.next_base)
            await bench.tierer.delete_expired()
            assert bases(bench) == [last.base]

    asyncio.run(work())


@pytest.mark.parametrize("obstacle", ["delete delay", "other owner", "clock jump"])
def test_full_bucket_is_not_freed_when_unsafe(tmp_path, obstacle):
    async def work():
        settings = SETTINGS if obstacle == "delete delay" else NO_DELAY
        async with archived(tmp_path, restart=True, settings=settings) as (bench, view):
            fill(bench.store)
            epoch = (await bench.open(run_identity())).claim.epoch
            if obstacle == "other owner":
                other = replace(
                    claims.read_newest_claim(bench.store, KEYS), epoch=epoch + 1, holder=run_identity("other").holder
                )
                scratch = MemoryStore(bench.clock)
                claims.put_claim(scratch, KEYS, other)
                raw = scratch.get(KEYS.owner(other.epoch))
                bench.store.keep(KEYS.owner(other.epoch), raw, None)
            if obstacle == "clock jump":
                bench.clock.step_wall(DAY_MS)
            await bench.local.move_log_start(view.id, view.closed[2].base)
            await bench.tierer.delete_expired()
            assert bases(bench) == [segment.base for segment in view.closed]
            if obstacle == "other owner":
                await until_claim(bench, lambda claim: claim.state is ClaimState.LOST)

    asyncio.run(work())
