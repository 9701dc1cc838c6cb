"""A node fills a gap in a partition whose head was not written in watch mode."""

import asyncio
import contextlib
from dataclasses import replace

import pytest

from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, start_node
from tierd.base.clock import SystemClock
from tierd.base.errors import StartRefused
from tierd.base.ids import NO_ID, TopicPartition
from tierd.remote.format.claims import ClaimHolder, OwnerClaim, TopicStart, put_claim
from tierd.remote.format.heads import update_head

NAME = TopicPartition("orders", 0)


@pytest.mark.parametrize("is_claimed", [False, True], ids=["imported", "own mode"])
def test_only_an_imported_head_is_continued(tmp_path, is_claimed):
    async def run():
        store = MemoryStore(SystemClock())
        leader = await start_node(tmp_path, store, 1, NAME, (0, 4, 4))
        follower = await start_node(tmp_path, store, 2, NAME, (0, 4, 6, 6))
        await leader.run_cycle()
        await leader.close()
        await follower.pin()
        await follower.pin()
        pipeline = follower.tierer.pipeline
        (part,) = pipeline.broker.replicas
        where = {"topic": NAME.topic, "topic_id": part.topic_id, "partition": 0}
        update_head(store, KEYS, lambda head: replace(head, node=None, epoch=1), **where)
        topics = (TopicStart(topic=NAME.topic, topic_id=part.topic_id, first_append={0: 4}),) if is_claimed else ()
        holder = ClaimHolder(directory_id="", machine_id="", inode=0)
        put_claim(
            store, KEYS, OwnerClaim(epoch=1, incarnation=NO_ID, holder=holder, host="", claimed_ms=0, topics=topics)
        )
        before = list(store.list(""))
        try:
            with pytest.raises(StartRefused) if is_claimed else contextlib.nullcontext():
                pipeline.gap_filler.filler(NAME, part).fill(pipeline.pin_manager.pins.segments(part), beyond_end=True)
            follower.inventory.scan()
            assert list(follower.records(part)) == list(range(4 if is_claimed else 6))
            assert (list(store.list("")) == before) == is_claimed
        finally:
            await follower.close()

    asyncio.run(run())
