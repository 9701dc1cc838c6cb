"""The claim without topics that precedes a takeover's listing. `simulation/own_cases.py` has the races."""

import asyncio

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, TiererHarness, copied, run_identity
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.remote.format import claims
from tierd.remote.stores.factory import Bucket
from tierd.watch.bucket_owner_check import require_unclaimed


def with_owner(tmp_path, work):
    """Run *work* with a bucket that epoch 5 owns, and a function that starts a tierer."""

    async def start(state, directory_id, **options):
        harness = TiererHarness(tmp_path, store, clock, state)
        try:
            return await harness.open(run_identity(directory_id), **options)
        finally:
            await harness.close()

    async def run():
        await (await copied(tmp_path, store, clock))[0].close()
        await work(store, start)

    clock = FakeClock()
    store = MemoryStore(clock)
    asyncio.run(run())


def has_topics(store):
    epochs = claims.list_claimed_epochs(store, KEYS)
    return {epoch: bool(claims.read_claim(store, KEYS, epoch).topics) for epoch in epochs}


def fail_after_fence(store):
    def fail(operation, key):
        if KEYS.owner(6) in store._objects:
            raise RemoteUnavailable("no response")

    store.before = fail


def test_only_a_start_after_a_clean_shutdown_writes_no_fence(tmp_path):
    async def work(store, start):
        await start("state", "d", local_epoch=5, is_clean=True)
        await start("state", "d", local_epoch=6)
        await start("taker", "x", recover=True)
        await start("taker", "x", recover=True, local_epoch=10, is_clean=True)
        assert has_topics(store) == {5: True, 6: True, 7: False, 8: True, 9: False, 10: True, 11: True}

    with_owner(tmp_path, work)


def test_refused_takeover_does_not_fence_the_owner(tmp_path):
    async def work(store, start):
        with pytest.raises(StartRefused, match="--take-over"):
            await start("taker", "x", lost_host=True)
        assert has_topics(store) == {5: True}

    with_owner(tmp_path, work)


def test_interrupted_takeover_excludes_watch_mode_and_is_fenced_again(tmp_path):
    async def work(store, start):
        fail_after_fence(store)
        taking_over = asyncio.ensure_future(start("taker", "x", recover=True))
        while not taking_over.done():
            store._clock.advance(10)
            await asyncio.wait([taking_over], timeout=0.01)
        with pytest.raises(RemoteUnavailable, match="cannot take over"):
            taking_over.result()
        store.before = lambda operation, key: None
        with pytest.raises(StartRefused, match=r"claimed by a tierd in own mode \(host .*, epoch 5\)"):
            require_unclaimed(Bucket(store, KEYS, "memory:"))
        await start("taker", "x")
        assert has_topics(store) == {5: True, 6: False, 7: False, 8: True}

    with_owner(tmp_path, work)
