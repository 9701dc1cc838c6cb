"""Recovery from the bucket alone (`tierd serve --recover`): the ownership checks and the recovered state."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, TiererHarness, copied, run_identity
from tierd.base.errors import RemoteUnavailable, StartRefused
from tierd.base.ids import Uuid
from tierd.remote.format.claims import read_newest_claim
from tierd.remote.format.topic_files import TopicFile, put_topic
from tierd.storage.view import PartitionView
from tierd.tiering.interface.options import OpenReport

Work = Callable[[Path, MemoryStore, FakeClock, PartitionView], Coroutine[None, None, None]]


def after_host_loss(tmp_path: Path, work: Work) -> None:
    """Run *work* on a bucket to which another host has uploaded a partition."""

    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        harness, view = await copied(tmp_path, store, clock)
        await harness.tierer.publisher.tick()
        await harness.close()
        await work(tmp_path, store, clock, view)

    asyncio.run(run())


async def recovered(tmp_path: Path, store: MemoryStore, clock: FakeClock, *, recover: bool = True) -> OpenReport:
    harness = TiererHarness(tmp_path, store, clock, "other")
    try:
        identity = run_identity("other")
        return await harness.open(identity, recover=recover, local_epoch=-1, lost_host=True)
    finally:
        await harness.close()


def test_recovery_claims_a_higher_epoch_at_the_remote_end(tmp_path: Path) -> None:
    async def work(tmp_path: Path, store: MemoryStore, clock: FakeClock, view: PartitionView) -> None:
        old_claim = read_newest_claim(store, KEYS)
        assert old_claim is not None
        store.delete([KEYS.owner(old_claim.epoch)])  # the segments' epochs are considered too
        report = await recovered(tmp_path, store, clock)
        last_epoch = report.remotes[view.id].leader_epoch
        claim = read_newest_claim(store, KEYS)
        assert claim is not None
        assert last_epoch is not None
        assert report.claim.epoch == claim.epoch > last_epoch
        assert claim.first_append(view.id) == report.remotes[view.id].copied_to == view.closed[-1].next_base
        assert report.claimed_ms is None
        assert (await recovered(tmp_path, store, clock)).claimed_ms == claim.claimed_ms

    after_host_loss(tmp_path, work)


def test_recovers_topics_and_partitions_that_topic_files_omit(tmp_path: Path) -> None:
    async def work(tmp_path: Path, store: MemoryStore, clock: FakeClock, view: PartitionView) -> None:
        topic_id = view.id.topic_id
        (topic,) = (await recovered(tmp_path, store, clock)).topics
        assert (topic.topic, topic.topic_id, topic.partitions) == (view.name.topic, topic_id, 1)
        assert (topic.adopted, topic.config) == (True, {})
        other = TopicFile(
            topic="o", topic_id=Uuid(b"o" * 16), partitions=3, config={}, created_ms=1, epoch=9, adopted=False
        )
        own_file = TopicFile(
            topic=view.name.topic, topic_id=topic_id, partitions=0, config={"a": "b"}, created_ms=1, epoch=9
        )
        put_topic(store, KEYS, other)
        put_topic(store, KEYS, own_file)
        (tmp_path / "other" / "catalog.sqlite").unlink()
        found = {topic.topic: topic for topic in (await recovered(tmp_path, store, clock)).topics}
        assert (found["o"].partitions, found["o"].adopted) == (3, False)
        assert (found[view.name.topic].partitions, found[view.name.topic].config) == (1, {"a": "b"})

    after_host_loss(tmp_path, work)


def test_idle_owner_requires_a_takeover(tmp_path: Path) -> None:
    async def work(tmp_path: Path, store: MemoryStore, clock: FakeClock, view: PartitionView) -> None:
        clock.advance(30 * 86_400_000)
        before = read_newest_claim(store, KEYS)
        with pytest.raises(StartRefused, match=r"host-a.*--recover --take-over"):
            await recovered(tmp_path, store, clock, recover=False)
        assert read_newest_claim(store, KEYS) == before
        assert (await recovered(tmp_path, store, clock)).claim.epoch > getattr(before, "epoch", -1)
        assert (await recovered(tmp_path, store, clock, recover=False)).remotes, (
            "the recovered host owns the bucket now"
        )

    after_host_loss(tmp_path, work)


def test_recovery_from_an_empty_bucket_is_refused(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        with pytest.raises(StartRefused, match="there is nothing to recover"):
            await recovered(tmp_path, store, clock)
        assert list(store.list("")) == []

    asyncio.run(run())


class UnreachableStore(MemoryStore):
    """Fails every metadata read."""

    def get_with_info(self, key: str) -> tuple[object, bytes]:  # type: ignore[override]
        raise RemoteUnavailable(f"{key}: away")


def test_recovery_fails_if_the_bucket_is_unreachable(tmp_path: Path) -> None:
    clock = FakeClock()

    async def run() -> None:
        harness = TiererHarness(tmp_path, UnreachableStore(clock), clock)
        opening = asyncio.ensure_future(harness.open(run_identity(), lost_host=True))
        while not opening.done():
            await asyncio.sleep(0)
            clock.advance(10)
        try:
            with pytest.raises(RemoteUnavailable, match=r"cannot take over .* unreachable"):
                opening.result()
        finally:
            await harness.close()

    asyncio.run(run())
