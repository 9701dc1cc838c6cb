"""Writing and deleting topic files, tombstones and heads."""

import asyncio
import logging
from dataclasses import replace
from pathlib import Path

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity, run_with_tierer
from tierd.base.ids import Uuid
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.remote_segment import TopicState
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import read_head
from tierd.remote.format.topic_files import read_topic
from tierd.remote.format.views import ClaimState


def test_deleted_topic_is_removed_after_its_tombstone_and_delay(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        topic = TopicState(topic="codec-none", topic_id=view.id.topic_id, partitions=1, config={"a": "b"}, created_ms=1)
        await harness.open(run_identity(), topics=(topic,))
        await harness.copy()
        await harness.tierer.publisher.tick()
        stored = read_topic(harness.store, KEYS, "codec-none", view.id.topic_id)
        assert stored is not None
        assert (dict(stored.config), stored.epoch) == ({"a": "b"}, 5)
        head = read_head(harness.store, KEYS, "codec-none", view.id.topic_id, 0)
        assert head is not None
        assert [entry.base for entry in head.head.entries] == [segment.base for segment in view.closed]
        assert harness.catalog.dirty_heads() == []

        del harness.local.views[view.id]
        harness.tierer.topic_changed(replace(topic, deleted_ms=harness.clock.now_ms()))
        await harness.tierer.retention.deleter.tick()
        assert harness.local.tombstones == []
        assert len(harness.objects()) == 3 * len(view.closed)
        await harness.tierer.publisher.tick()
        assert harness.local.tombstones == [view.id.topic_id]
        await harness.tierer.retention.deleter.tick()
        assert len(harness.objects()) == 3 * len(view.closed)
        harness.clock.advance(DAY_MS)
        await harness.tierer.retention.deleter.tick()
        await harness.tierer.retention.deleter.tick()
        assert harness.objects() == set()
        assert read_head(harness.store, KEYS, "codec-none", view.id.topic_id, 0) is None
        stored = read_topic(harness.store, KEYS, "codec-none", view.id.topic_id)
        assert stored is not None
        assert stored.deleted_ms is not None
        harness.tierer.topic_changed(replace(topic, deleted_ms=1))  # resent by a broker that missed the confirmation
        assert harness.local.tombstones == [view.id.topic_id] * 2

    run_with_tierer(tmp_path, work)


def test_deleted_topic_without_segments_leaves_no_head(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        topic = TopicState(topic="codec-none", topic_id=view.id.topic_id, partitions=1, config={}, created_ms=1)
        harness.local.views[view.id] = replace(view, closed=())
        await harness.open(run_identity(), topics=(topic,))
        assert await harness.tierer.publisher.write_heads([view.id])
        assert read_head(harness.store, KEYS, "codec-none", view.id.topic_id, 0) is not None
        del harness.local.views[view.id]
        harness.tierer.topic_changed(replace(topic, deleted_ms=harness.clock.now_ms()))
        await harness.tierer.retention.deleter.tick()
        assert harness.catalog.partition(view.id) is not None  # not before the tombstone is there
        await harness.tierer.publisher.tick()
        await harness.tierer.retention.deleter.tick()
        assert read_head(harness.store, KEYS, "codec-none", view.id.topic_id, 0) is None
        assert harness.catalog.partitions() == []

    run_with_tierer(tmp_path, work)


def test_head_write_in_flight_does_not_recreate_a_deleted_head(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        topic = TopicState(topic="codec-none", topic_id=view.id.topic_id, partitions=1, config={}, created_ms=1)
        harness.local.views[view.id] = replace(view, closed=())
        await harness.open(run_identity(), topics=(topic,))
        del harness.local.views[view.id]
        harness.tierer.topic_changed(replace(topic, deleted_ms=harness.clock.now_ms()))
        await harness.tierer.publisher.tick()
        harness.catalog.mark_head_dirty(view.id)
        await asyncio.gather(harness.tierer.publisher.tick(), harness.tierer.retention.deleter.tick())
        assert read_head(harness.store, KEYS, "codec-none", view.id.topic_id, 0) is None

    run_with_tierer(tmp_path, work)


def test_head_update_needs_no_read_unless_another_writer_changed_it(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        await harness.open(run_identity())
        await harness.copy_only()
        key = KEYS.head("codec-none", view.id.topic_id, 0)
        requests: list[str] = []
        harness.store.before = lambda operation, about: requests.append(operation) if about == key else None

        async def moved(log_start: int) -> list[str]:
            requests.clear()
            harness.local.set(view.id, log_start=log_start)
            await harness.tierer.publisher.tick()
            head = read_head(harness.store, KEYS, "codec-none", view.id.topic_id, 0)
            assert head is not None
            assert head.head.log_start == log_start
            assert len(head.head.entries) == len(view.closed)
            return requests[:-1]

        assert await moved(10) == ["put"]
        assert await moved(20) == ["put"]
        harness.store.keep(key, harness.store.get(key) + b"\n", None)
        assert await moved(30) == ["put", "get_with_info", "put"]
        assert await moved(40) == ["put"]

    run_with_tierer(tmp_path, work)


def test_startup_confirms_a_tombstone_from_an_earlier_run(tmp_path: Path) -> None:
    async def work(harness: TiererHarness) -> None:
        gone = TopicState(
            topic="t",
            topic_id=Uuid(b"t" * 16),
            partitions=1,
            config={},
            created_ms=1,
            deleted_ms=harness.clock.now_ms(),
        )
        harness.adopt("codec-none-0")
        identity = run_identity()
        report = await harness.open(identity, topics=(gone,))
        await harness.tierer.publisher.tick()
        assert harness.local.tombstones == [gone.topic_id]
        await harness.open(identity, topics=(gone,), claimed=report.claim)  # the broker missed the confirmation
        assert harness.local.tombstones == [gone.topic_id] * 2

    run_with_tierer(tmp_path, work)


def test_topic_in_a_restored_registry_stays_deleted(tmp_path: Path) -> None:
    async def run() -> None:
        clock = FakeClock()
        store = MemoryStore(clock)
        first = TiererHarness(tmp_path, store, clock)
        view = first.adopt("codec-none-0")
        alive = TopicState(topic="codec-none", topic_id=view.id.topic_id, partitions=1, config={}, created_ms=1)
        await first.open(run_identity(), topics=(alive,))
        await first.copy()
        first.tierer.topic_changed(replace(alive, deleted_ms=clock.now_ms()))
        await first.tierer.publisher.tick()
        await first.close()

        again = TiererHarness(tmp_path, store, clock, "restored")
        again.local.views[view.id] = view
        await again.open(run_identity(), topics=(alive,))
        assert again.local.tombstones == [view.id.topic_id]
        assert again.tierer.context.views == {}
        assert (await again.copy()).segments == 0
        await again.close()

    asyncio.run(run())


def test_corrupt_topic_file_is_quarantined_and_rewritten(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        topic = TopicState(topic="codec-none", topic_id=view.id.topic_id, partitions=1, config={"a": "b"}, created_ms=1)
        key, identity = KEYS.topic_file("codec-none", view.id.topic_id), run_identity()

        def quarantined() -> list[bytes]:
            return [path.read_bytes() for path in harness.options.state_dir.glob("set-aside/codec-none-0/topic.json*")]

        await harness.open(identity, topics=(topic,))
        await harness.copy()  # an upload in progress would be fenced by the next claim
        intact = harness.store.get(key)

        harness.store.keep(key, intact[:-9], None)
        report = await harness.open(identity, topics=(topic,))  # only the file has changed
        await harness.tierer.publisher.tick()
        assert (harness.store.get(key), quarantined()) == (intact.replace(b'"epoch":5', b'"epoch":6'), [intact[:-9]])
        assert key in caplog.text

        harness.store.keep(key, b"while it runs", None)
        harness.tierer.topic_changed(replace(topic, config={}, deleted_ms=1))
        await harness.tierer.publisher.tick()
        assert harness.local.tombstones == [view.id.topic_id]
        assert sorted(quarantined()) == sorted([intact[:-9], b"while it runs"])

        newer = b'{"version":99}'
        harness.store.keep(key, newer, None)
        await harness.open(identity, topics=(topic,), claimed=report.claim)
        await harness.tierer.publisher.tick()
        assert harness.store.get(key) == newer, "a file in a newer format is not corrupt"

    with caplog.at_level(logging.ERROR):
        run_with_tierer(tmp_path, work)


def test_corrupt_topic_file_does_not_prevent_startup(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def work(harness: TiererHarness) -> None:
        view = harness.adopt("codec-none-0")
        key = KEYS.topic_file("corrupt", Uuid(b"r" * 16))
        harness.store.put(key, b"garbage", crc32c=crc32c(b"garbage"))
        assert (await harness.open(run_identity())).claim.state is ClaimState.HELD
        assert key in caplog.text
        assert (await harness.copy()).segments == len(view.closed)

    with caplog.at_level(logging.ERROR):
        run_with_tierer(tmp_path, work)


def test_shutdown_waits_for_the_flush_of_a_cancelled_copy(tmp_path, monkeypatch):
    async def work(harness):
        started, dirty = asyncio.Event(), []

        async def flush_slowly():
            started.set()
            while not harness.tierer.context.stopping:
                await asyncio.sleep(0)
            await asyncio.sleep(0.05)
            dirty.append(harness.catalog.dirty_heads())

        await harness.open(run_identity())
        monkeypatch.setattr(harness.tierer.publisher, "flush", flush_slowly)
        copy = asyncio.create_task(harness.tierer.copy_command.publish())
        await started.wait()
        copy.cancel()
        await harness.tierer.close()
        assert dirty == [[]]

    run_with_tierer(tmp_path, work)
