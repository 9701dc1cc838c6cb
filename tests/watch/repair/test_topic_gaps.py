"""Accepting all gaps of a topic name in watch mode."""

import asyncio
from dataclasses import replace

import pytest

from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, start_node
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition, Uuid
from tierd.remote.format.heads import HEAD, read_head

_FIRST = f"orders.{Uuid(b'a' * 16)}"


@pytest.mark.parametrize(
    ("accept", "stops"),
    [
        (lambda gaps, **why: gaps.accept_topic("orders", **why), [5, 6]),
        (lambda gaps, **why: gaps.accept_topic(_FIRST, **why), [5]),
        (lambda gaps, **why: gaps.accept(_FIRST, 0, None, None, **why), [5]),
    ],
    ids=["NAME", "NAME.TOPIC_ID", "NAME.TOPIC_ID-0"],
)
def test_gaps_of_the_named_deleted_topics_are_accepted(tmp_path, accept, stops):
    async def work():
        store = MemoryStore(SystemClock())
        node = await start_node(tmp_path, store, 1, TopicPartition("orders", 0), (0, 4, 4))
        gaps = node.tierer.gaps
        try:
            await node.run_cycle()
            (part,) = node.tierer.pipeline.broker.replicas
            live = read_head(store, KEYS, "orders", part.topic_id, 0).head
            for topic, letter, end in (("orders", b"a", 5), ("orders", b"b", 6), ("other", b"c", 7)):
                deleted = replace(live, topic=topic, topic_id=Uuid(letter * 16), entries=(), copied_to=end)
                HEAD.put(store, KEYS.head(topic, deleted.topic_id, 0), deleted)
            await asyncio.to_thread(node.inventory.scan)
            accepted = await accept(gaps, who="ada", why="deleted", dry=False)
            assert sorted(gap.stop for gap in accepted) == stops
            await asyncio.to_thread(node.inventory.scan)
            listed = {gap.stop: gap.accepted for gap in await gaps.list_gaps()}
            assert listed == {stop: stop in stops for stop in (5, 6, 7)}
        finally:
            await node.close()

    asyncio.run(work())
