"""In watch mode, a head that is too large to read blocks only its own partition."""

import asyncio
import hashlib

from kit.builders.kafka_log_dirs import write_partition
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, WatchTiererHarness
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition, Uuid
from tierd.remote import object_keys
from tierd.remote.format.heads import read_head
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.watch import pipeline
from tierd.watch.commands.copy_command import WatchCopy

IDS = {topic: Uuid(hashlib.sha256(topic.encode()).digest()[:16]) for topic in ("bad", "good")}


def test_other_topics_are_archived_and_the_object_is_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(object_keys, "MAX_DOCUMENT_BYTES", 10_000)
    monkeypatch.setattr(pipeline, "_CATCH_UP_PAUSE_S", 0)
    store, cluster = MemoryStore(SystemClock()), FakeClusterClient()
    huge = [KEYS.head("bad", IDS["bad"], 0), KEYS.topic_file("bad", IDS["bad"]), KEYS.node(2)]
    for key in huge:
        store.keep(key, bytes(10_001), None)
    for topic in IDS:
        write_partition(tmp_path / "data", f"{topic}-0", (0, 4, 4))
        cluster.lead(TopicPartition(topic, 0), 4)

    async def run() -> None:
        harness = WatchTiererHarness(tmp_path, store, tmp_path / "data", 1, "127.0.0.1:1", "*")
        tierer = harness.tierer
        tierer.pipeline.poller.cluster = cluster
        try:
            await tierer.join_archive()
            await asyncio.to_thread(harness.inventory.scan)
            await tierer.pipeline.run_once()
            result = await WatchCopy(tierer).run(wait=True, roll=False, timeout_ms=None, report=lambda _: None)
            assert result.outcome is CommandOutcome.PINNED
            assert [(failure.topic, "larger than the limit" in failure.error) for failure in result.failures] == [
                ("bad", True)
            ]
        finally:
            await harness.close()

    asyncio.run(run())
    assert read_head(store, KEYS, "good", IDS["good"], 0).head.copied_to == 4
    assert [store.head(key).size for key in huge] == [10_001] * 3
