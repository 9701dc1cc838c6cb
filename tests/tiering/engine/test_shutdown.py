"""Shutdown of the tierer."""

import asyncio
import logging
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity, run_with_tierer
from tierd.base.ids import PartitionId
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.format.heads import read_head
from tierd.remote.format.topic_files import read_topic


def test_shutdown_abandons_a_job_blocked_on_the_bucket_without_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(harness: TiererHarness) -> None:
        harness.tierer.context.options = replace(harness.options, owner_interval_ms=20)
        await harness.open(run_identity())
        loop, hangs, release = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

        def hang(operation: str, key: str) -> None:
            loop.call_soon_threadsafe(hangs.set)
            assert release.wait(60)

        harness.store.before = hang
        harness.tierer.schedule()
        await asyncio.wait_for(hangs.wait(), 60)
        loop.call_later(0.1, release.set)  # the scheduler has cancelled the job long before

    with caplog.at_level(logging.INFO):
        run_with_tierer(tmp_path, work)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING], caplog.text


def test_shutdown_writes_pending_heads_and_topic_files(tmp_path: Path) -> None:
    clock = FakeClock()
    store = MemoryStore(clock)

    async def run() -> PartitionId:
        harness = TiererHarness(tmp_path, store, clock)
        view = harness.adopt("codec-none-0")
        topic = TopicState(topic="codec-none", topic_id=view.id.topic_id, partitions=1, config={}, created_ms=1)
        await harness.open(run_identity(), topics=(topic,))
        await harness.copy_only()
        assert not heads(store)
        await harness.close()
        return view.id

    part = asyncio.run(run())
    (head,) = heads(store)
    assert read_head(store, KEYS, "codec-none", part.topic_id, 0) is not None
    assert read_topic(store, KEYS, "codec-none", part.topic_id) is not None, head


def heads(store: MemoryStore) -> list[str]:
    return [info.key for info in store.list(KEYS.partitions_folder)]
