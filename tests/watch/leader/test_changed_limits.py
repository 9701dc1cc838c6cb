"""Taking a retention limit back in watch mode."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.fakes.versioned_memory_store import VersionedMemoryStore
from kit.harnesses.watch_tierer import KEYS, start_node
from tierd.base.ids import TopicPartition
from tierd.config.topic_precedence import TopicDefaults
from tierd.remote.format.heads import HEAD, Expiry, read_head
from tierd.tiering.erase.plan import EraseTarget
from tierd.watch.commands.eraser import WatchEraser

NAME = TopicPartition("orders", 0)


def test_takeover_from_the_head_alone_cancels_deletes(tmp_path):
    store = MemoryStore(FakeClock())

    async def lead(root, limits):
        node = await start_node(root, store, 1, NAME, (0, 4, 8, 12, 12))
        tierer = node.tierer
        topics = TopicDefaults(tiering=True, topics={NAME.topic: limits})
        tierer.context.options = replace(tierer.context.options, topics=topics)
        try:
            await node.run_cycle()
            await tierer.retention.tick()
            await tierer.publisher.tick()
            (part,) = tierer.pipeline.broker.replicas
        finally:
            await node.close()
        head = read_head(store, KEYS, NAME.topic, part.topic_id, 0).head
        return head.log_start, head.kept_from, [item.stop for item in head.pending_deletes]

    asyncio.run(lead(tmp_path / "upload", {}))
    assert asyncio.run(lead(tmp_path / "first", {"retention.bytes": "1"})) == (8, None, [8])
    assert asyncio.run(lead(tmp_path / "second", {})) == (8, 0, [])
    assert asyncio.run(lead(tmp_path / "third", {"retention.bytes": "1"})) == (8, None, [8])


def test_erasure_by_time_spares_newer_segments_that_were_put_back(tmp_path, monkeypatch):
    store = VersionedMemoryStore(FakeClock())

    async def plan():
        node = await start_node(tmp_path, store, 1, NAME, (0, 4, 8, 12, 12))
        try:
            await node.run_cycle()
            await node.tierer.publisher.tick()
            (part,) = node.tierer.pipeline.broker.replicas
            head = read_head(store, KEYS, NAME.topic, part.topic_id, 0).head
            expiry = Expiry(stop=8).add_segments(head.entries[:2])
            expired = replace(head, log_start=8, expiry=expiry, entries=head.entries[2:])
            HEAD.put(store, KEYS.head(NAME.topic, part.topic_id, 0), expired)
            monkeypatch.setattr(type(node.tierer.pin_manager.pins), "segments", lambda *_: None)  # no replica here
            eraser = WatchEraser(node.tierer, AsyncMock())
            return await eraser.plan(EraseTarget(NAME.topic), before_ms=1)
        finally:
            await node.close()

    assert [(erased.stop, erased.segments) for erased in asyncio.run(plan()).partitions] == [(0, 0)]
