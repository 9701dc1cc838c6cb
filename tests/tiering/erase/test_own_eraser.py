"""The tierer's share of an erasure in own mode."""

import asyncio
import threading
from unittest.mock import AsyncMock

from kit.harnesses.own_tierer import KEYS, no_report, run_identity, run_with_tierer
from tierd.remote.format.heads import read_head
from tierd.tiering.erase.own_eraser import OwnEraser
from tierd.tiering.erase.plan import EraseTarget, Erasure, LocalSegments


async def record(harness, view):
    tierer = harness.tierer
    eraser = OwnEraser(tierer.context, tierer.publisher, tierer.scheduler, AsyncMock(), tierer.wal_eraser)
    local = LocalSegments(part=view.id, segments=view.closed, stop=view.active_base)
    plan = await eraser.plan(EraseTarget(view.name.topic), None, [local])
    erasure = Erasure(topic=view.name.topic, before_ms=None, requested_ms=0, partitions=plan.partitions)
    await eraser.record(erasure)
    return eraser, erasure


def test_upload_in_flight_is_cancelled_and_deleted(tmp_path):
    async def work(harness):
        started, proceed, manifests = threading.Event(), threading.Event(), []

        def stall(operation, key):
            if operation == "put" and key.endswith(".log"):
                started.set()
                assert proceed.wait(60)
            if operation == "put" and key.endswith("manifest"):
                manifests.append(key)

        harness.store.before = stall
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        assert await asyncio.to_thread(started.wait, 60)
        eraser, erasure = await record(harness, view)
        asyncio.get_running_loop().call_later(0.2, proceed.set)
        result = await eraser.erase(erasure, no_report)
        assert (result.remainders, result.is_settled, harness.tierer.scheduler.in_progress) == ((), False, 0)
        assert (harness.objects(), manifests) == (set(), [])
        harness.clock.advance(harness.options.settle_ms)
        assert (await eraser.erase(erasure, no_report)).is_settled
        assert harness.catalog.segments(view.id) == []

    run_with_tierer(tmp_path, work)


def test_unreadable_partition_directory_does_not_prevent_the_erasure(tmp_path):
    async def work(harness):
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy()
        await harness.tierer.publish_head(view.id)
        (view.directory / "leader-epoch-checkpoint").unlink()
        (view.directory / "leader-epoch-checkpoint").mkdir()
        eraser, erasure = await record(harness, view)
        assert ((await eraser.erase(erasure, no_report)).remainders, harness.objects()) == ((), set())
        assert read_head(harness.store, KEYS, view.name.topic, view.id.topic_id, 0).head.lineage

    run_with_tierer(tmp_path, work)


def test_corrupt_head_is_rewritten_with_the_erased_offset(tmp_path):
    async def work(harness):
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await record(harness, view)
        name = view.name.topic, view.id.topic_id, 0
        harness.store.keep(KEYS.head(*name), b"{", None)
        await harness.tierer.publish_head(view.id)
        assert read_head(harness.store, KEYS, *name).head.erased_to == view.active_base

    run_with_tierer(tmp_path, work)
