"""A writer notices with few requests that its bucket, or the objects of a topic, were deleted or overwritten."""

import asyncio
from dataclasses import replace

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses import watch_tierer
from kit.harnesses.own_tierer import KEYS, SETTINGS, TiererHarness, run_identity, run_with_tierer
from tierd.base.clock import SystemClock
from tierd.base.ids import TopicPartition
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.crc import crc32c
from tierd.remote.format.views import ClaimState
from tierd.tiering.interface.command_results import CommandOutcome


def delete(store, prefix):
    objects = {info.key: store.get(info.key) for info in store.list(prefix)}
    store.delete(list(objects))
    return objects


def put_back(store, objects):
    for key, raw in objects.items():
        store.put(key, raw, crc32c=crc32c(raw))


async def upload(harness, settings=SETTINGS):
    views = [harness.adopt(name, settings) for name in ("codec-none-0", "codec-gzip-0")]
    await harness.open(run_identity())
    assert (await harness.copy()).outcome is CommandOutcome.DONE
    return views


def test_nothing_is_evicted_while_the_claim_is_missing(tmp_path):
    async def work(harness):
        view, _ = await upload(harness)
        objects = delete(harness.store, KEYS.owner_folder)
        harness.clock.advance(harness.options.owner_interval_ms)
        harness.tierer.partition_changed(replace(view, settings=replace(SETTINGS, local_retention_bytes=0)))
        await harness.tierer.retention.tick()
        assert harness.local.views[view.id].local_start == view.local_start
        assert harness.local.claims[-1].state is ClaimState.PENDING
        assert (await harness.copy()).outcome is CommandOutcome.UNAVAILABLE

        put_back(harness.store, objects)
        await harness.tierer.presence.check_bucket()
        await harness.tierer.retention.tick()
        assert harness.local.views[view.id].local_start == view.active_base

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize(("local_epoch", "state"), [(4, ClaimState.PENDING), (9, ClaimState.LOST)])
def test_claim_of_another_run_in_the_emptied_bucket_does_not_resume_this_one(tmp_path, local_epoch, state):
    async def work(harness):
        await upload(harness)
        delete(harness.store, KEYS.prefix)
        await harness.tierer.presence.check_bucket()
        other = TiererHarness(tmp_path, harness.store, FakeClock(), "other")
        await other.open(run_identity("other"), local_epoch=local_epoch)
        await other.close()
        await harness.tierer.presence.check_bucket()
        assert harness.tierer.context.claim.state is state

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("probed_topics", [0, 12], ids=["listed", "probed"])
def test_deleted_topic_folder_is_reported_until_it_is_back(tmp_path, monkeypatch, probed_topics):
    monkeypatch.setattr("tierd.tiering.repair.presence_check.MAX_PROBED_TOPICS", probed_topics)

    async def work(harness):
        _, view = await upload(harness)
        tierer = harness.tierer
        await tierer.retention.evict_now(view.id)
        await tierer.presence.check_topics()
        objects = delete(harness.store, KEYS.topic_folder(view.name.topic, view.id.topic_id))
        await tierer.presence.check_topics()
        assert [failure.topic for failure in tierer.context.failures.current()] == [view.name.topic]
        assert (await harness.copy()).outcome is CommandOutcome.PINNED

        put_back(harness.store, objects)
        assert (await harness.copy()).outcome is CommandOutcome.DONE

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("added_bytes", [0, 1])
def test_overwritten_topic_is_reported(tmp_path, added_bytes):
    async def work(harness):
        _, view = await upload(harness)
        await harness.tierer.retention.evict_now(view.id)
        objects = delete(harness.store, KEYS.topic_folder(view.name.topic, view.id.topic_id))
        put_back(harness.store, {key: bytes(len(raw) + added_bytes) for key, raw in objects.items()})
        await harness.tierer.presence.check_topics()
        assert [failure.topic for failure in harness.tierer.context.failures.current()] == [view.name.topic]

        put_back(harness.store, objects)
        await harness.tierer.retention.tick()
        assert (await harness.copy()).outcome is CommandOutcome.DONE

    run_with_tierer(tmp_path, work)


def test_repairing_one_topic_does_not_hide_the_other_damage(tmp_path):
    async def work(harness):
        local, evicted = await upload(harness)
        store, failures = harness.store, harness.tierer.context.failures
        await harness.tierer.retention.evict_now(evicted.id)
        delete(store, KEYS.topic_folder(local.name.topic, local.id.topic_id))
        keys = [info.key for info in store.list(KEYS.topic_folder(evicted.name.topic, evicted.id.topic_id))]
        objects = delete(store, max(key for key in keys if key.endswith(".indexes"))) | delete(store, KEYS.archive)
        put_back(store, {KEYS.archive: b"garbage"})
        await harness.copy()
        assert {failure.topic for failure in failures.current()} - {local.name.topic} == {None, evicted.name.topic}

        put_back(store, objects)
        assert (await harness.copy()).outcome is CommandOutcome.DONE
        assert not failures.current()

    run_with_tierer(tmp_path, work)


def test_topic_file_is_written_again_with_the_segments_of_a_deleted_topic_folder(tmp_path):
    async def work(harness):
        view = harness.adopt("codec-none-0")
        topic = TopicState(topic=view.name.topic, topic_id=view.id.topic_id, partitions=1, config={}, created_ms=1)
        await harness.open(run_identity(), topics=(topic,))
        await harness.copy()
        key = KEYS.topic_file(topic.topic, topic.topic_id)
        delete(harness.store, KEYS.topic_folder(view.name.topic, view.id.topic_id))
        assert delete(harness.store, key)
        await harness.copy()
        assert [info.key for info in harness.store.list(key)] == [key]

    run_with_tierer(tmp_path, work)


def test_watch_mode_keeps_its_pins_in_an_emptied_bucket(tmp_path):
    async def work():
        store = MemoryStore(SystemClock())
        node = await watch_tierer.start_node(tmp_path, store, 1, TopicPartition("orders", 0), (0, 4, 8, 8))
        tierer, pins = node.tierer, node.tierer.pin_manager.pins
        try:
            await tierer.pipeline.run_once()
            await tierer.copy_command.copy(wait=True, timeout_ms=None, report=lambda _: None)
            await asyncio.to_thread(node.inventory.scan)
            (part,) = pins.parts
            objects = delete(store, KEYS.prefix)
            result = await tierer.copy_command.copy(wait=True, timeout_ms=None, report=lambda _: None)
            assert result.outcome is CommandOutcome.UNAVAILABLE
            await tierer.pipeline.run_once()
            assert len(pins.segments(part).closed) == 2

            put_back(store, objects)
            await tierer.presence.check_bucket()
            await tierer.pipeline.run_once()
            assert not pins.has_pins(part)
        finally:
            await node.close()

    asyncio.run(work())
