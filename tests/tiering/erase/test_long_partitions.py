"""An erasure holds the metadata of only a few long partitions at a time."""

import asyncio
import time
from unittest.mock import AsyncMock

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.builders.paged_partition import record_requests
from kit.fakes.clock import FakeClock
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.aged_tierer import RECORDS, open_aged
from kit.harnesses.own_tierer import no_report, run_with_tierer
from kit.harnesses.watch_tierer import WatchTiererHarness
from tierd.base.clock import SystemClock
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.remote.object_keys import Keys, ObjectKind, SegmentName
from tierd.remote.stores.factory import Bucket
from tierd.tiering.erase import topic_objects
from tierd.tiering.erase.own_eraser import OwnEraser
from tierd.tiering.erase.plan import EraseTarget, Erasure
from tierd.tiering.erase.topic_objects import TopicObjects
from tierd.watch.commands.eraser import WatchEraser
from tierd.watch.commands.erasure_planner import ErasurePlanner

PARTITIONS, SEGMENTS = 4, 10


@pytest.fixture(autouse=True)
def _one_partition_fills_the_budget(monkeypatch):
    monkeypatch.setattr("tierd.reader.catalog.segment_scans._SEGMENT_BYTES", 1 << 30)
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 2)
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_HEAD_ENTRIES", 2)


def record_calls(monkeypatch, events, owner, name):
    """Append the method's name to *events* when a call begins, and None when it ends."""
    method = getattr(owner, name)

    def recorded(*arguments):
        events.append(name)
        time.sleep(0.01)
        try:
            return method(*arguments)
        finally:
            events.append(None)

    monkeypatch.setattr(owner, name, recorded)


def test_own_mode_plans_and_erases_one_partition_after_the_other(tmp_path, monkeypatch):
    async def work(harness):
        await open_aged(harness, SEGMENTS, PARTITIONS)
        tierer, events = harness.tierer, []
        for name in ("scan", "erase"):
            record_calls(monkeypatch, events, TopicObjects, name)
        eraser = OwnEraser(tierer.context, tierer.publisher, tierer.scheduler, AsyncMock(), tierer.wal_eraser)
        plan = await eraser.plan(EraseTarget("aged"), None, [])
        assert [(p.stop, p.segments) for p in plan.partitions] == [(SEGMENTS * RECORDS, SEGMENTS)] * PARTITIONS
        erasure = Erasure(topic="aged", before_ms=None, requested_ms=0, partitions=plan.partitions)
        await eraser.record(erasure)
        assert ((await eraser.erase(erasure, no_report)).remainders, harness.objects()) == ((), set())
        assert events == ["scan", None] * PARTITIONS + ["erase", None] * PARTITIONS

    run_with_tierer(tmp_path, work)


def test_watch_mode_plans_and_records_one_partition_after_the_other(tmp_path, monkeypatch):
    async def work():
        cluster, end, events = FakeClusterClient(), 2 * SEGMENTS, []
        for number in range(PARTITIONS):
            write_partition(tmp_path / "data", f"orders-{number}", (*range(0, end + 1, 2), end))
            cluster.lead(TopicPartition("orders", number), end)
        harness = WatchTiererHarness(tmp_path, MemoryStore(SystemClock()), tmp_path / "data", 1, "127.0.0.1:1", "*")
        harness.tierer.pipeline.poller.cluster = cluster
        try:
            await harness.tierer.join_archive()
            await harness.run_cycle()
            record_calls(monkeypatch, events, TopicObjects, "scan")
            record_calls(monkeypatch, events, ErasurePlanner, "_plan_partition")
            record_calls(monkeypatch, events, WatchEraser, "_write_head")
            eraser = WatchEraser(harness.tierer, AsyncMock())
            plan = await eraser.plan(EraseTarget("orders"), None)
            assert [(p.stop, p.segments) for p in plan.partitions] == [(end, SEGMENTS)] * PARTITIONS
            await eraser.record(Erasure(topic="orders", before_ms=None, requested_ms=0, partitions=plan.partitions))
        finally:
            await harness.close()
        assert events == ["scan", None, "_plan_partition", None] * PARTITIONS + ["_write_head", None] * PARTITIONS

    asyncio.run(work())


def test_objects_are_deleted_while_they_are_listed_with_each_manifest_first(monkeypatch):
    monkeypatch.setattr(topic_objects, "_BATCH_SIZE", 2, raising=False)
    topic_id, keys, store = Uuid(b"i" * 16), Keys("p/"), MemoryStore(FakeClock())
    stems = [keys.stem(SegmentName("t", topic_id, 0, base, topic_id)) for base in range(SEGMENTS)]
    for key in (stem + kind for stem in stems for kind in ObjectKind):
        store.keep(key, b"x", None)
    with record_requests(store) as requests:
        assert TopicObjects(Bucket(store, keys, "memory:"), "t").erase(PartitionId(topic_id, 0), SEGMENTS, (), ()) == []
    assert list(store.list("")) == []
    assert requests.index(("delete", stems[0] + ObjectKind.LOG)) < requests.index(("listed", stems[4] + ObjectKind.LOG))
    for stem in stems:
        assert next(key for name, key in requests if name == "delete" and stem in key) == stem + ObjectKind.MANIFEST
