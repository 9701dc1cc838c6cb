"""The sweep and the full check share one listing, which is spread over the day and survives a restart."""

import asyncio
import logging
from itertools import chain

import pytest

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.aged_tierer import HOUR_MS, RECORDS, build_row, open_aged, record_query_sizes, restart, unload
from kit.harnesses.many_partitions import record_requests, segment_listings
from kit.harnesses.own_tierer import KEYS, REMOTE, run_with_tierer
from tierd.base.ids import Uuid
from tierd.config.topic_settings import DAY_MS
from tierd.remote.errors import RequestRefused
from tierd.tiering.sweep.passes import iter_windows

SEGMENTS = 120
OFF = REMOTE.model_copy(update={"sweep_interval_ms": 0})
WEEKLY = REMOTE.model_copy(update={"sweep_interval_ms": 7 * DAY_MS})


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 10)
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_HEAD_ENTRIES", 5)
    monkeypatch.setattr("tierd.reader.catalog.segment_totals._BLOCK_ROWS", 10)
    monkeypatch.setattr("tierd.tiering.repair.checker._STARTUP_SEGMENTS", SEGMENTS - 1)
    for module in ("passes", "sweeper"):
        monkeypatch.setattr(f"tierd.tiering.sweep.{module}.WINDOW_KEYS", 20)
    for module in ("listings", "checker"):
        monkeypatch.setattr(f"tierd.tiering.repair.{module}.WINDOW_SEGMENTS", 8)
        monkeypatch.setattr(f"tierd.tiering.repair.{module}.PAGE_SEGMENTS", 8)


def record_listed(store, monkeypatch):
    """Return a list that receives the key of each segment object that a caller takes from a listing."""
    keys, list_objects = [], store.list

    def record(prefix, start_after=None):
        for info in list_objects(prefix, start_after):
            keys.extend(() if info.key.startswith(KEYS.own_folder) else (info.key,))
            yield info

    monkeypatch.setattr(store, "list", record)
    return keys


async def pass_hours(harness, hours):
    for _ in range(hours):
        await harness.tierer.retention.tick()
        await harness.tierer.sweeper.tick()
        harness.clock.advance(HOUR_MS)


def lose(harness, part, number):
    remote = harness.catalog.covering(part, number * RECORDS)
    harness.store.delete([remote.log_key])
    return remote.base, remote.next_base


def add_orphan(harness, part, number):
    key = build_row(part, number * RECORDS, number * RECORDS + 1).remote.log_key
    harness.store.keep(key, b"left", None)
    return key


@pytest.mark.parametrize("remote", [REMOTE, OFF, WEEKLY], ids=["daily", "off", "weekly"])
def test_each_day_lists_the_archive_once_in_even_shares(tmp_path, monkeypatch, remote):
    async def work(harness):
        parts = await open_aged(harness, SEGMENTS, 2)
        objects = harness.objects()
        listed, sizes = record_listed(harness.store, monkeypatch), record_query_sizes(harness, monkeypatch)
        requests = record_requests(harness)
        for _ in range(2):
            for _ in range(24):
                before = len(listed)
                await pass_hours(harness, 1)
                assert len(listed) - before <= len(objects) / 8
            assert set(listed) == objects
            assert len(listed) <= 1.1 * len(objects)
            listed.clear()
        assert max(sizes) <= 10
        assert not [key for operation, key in requests if operation == "get" and key.endswith(".zst")], "no page"
        lost = [(lose(harness, part, number),) for part, number in zip(parts, (0, SEGMENTS - 1), strict=True)]
        await pass_hours(harness, 24)
        assert [harness.local.remotes[part].lost for part in parts] == lost

    run_with_tierer(tmp_path, work, remote)


@pytest.mark.parametrize("remote", [REMOTE, OFF], ids=["daily", "off"])
def test_pass_continues_after_a_restart(tmp_path, monkeypatch, remote):
    async def work(harness):
        (part,) = await open_aged(harness, SEGMENTS)
        orphan, lost = add_orphan(harness, part, SEGMENTS - 2), lose(harness, part, SEGMENTS - 3)
        harness.clock.advance(DAY_MS)
        listed = record_listed(harness.store, monkeypatch)
        await pass_hours(harness, 6)
        early = set(listed[:-9])
        again = await restart(harness)
        try:
            await again.tierer.context.pages.load_all()
            listed.clear()
            await pass_hours(again, 18)
            assert early
            assert early.isdisjoint(listed)
            assert again.local.remotes[part].lost == (lost,)
            assert (orphan in again.objects()) == (remote is OFF)
        finally:
            await again.close()

    run_with_tierer(tmp_path, work, remote)


def test_daemon_that_never_runs_for_an_hour_still_polls(tmp_path, monkeypatch):
    monkeypatch.setattr("tierd.tiering.sweep.passes._MIN_FIRST_POLL_MS", 1)

    async def work(harness):
        (part,) = await open_aged(harness, SEGMENTS)
        lost = lose(harness, part, 1)
        harness.tierer.schedule()
        harness.clock.advance(HOUR_MS // 2)
        harness = await restart(harness)
        assert harness.tierer.sweeper.plan_first_poll() == HOUR_MS // 2
        harness.clock.advance(HOUR_MS // 2)
        harness = await restart(harness)
        try:
            await harness.tierer.context.pages.load_all()
            harness.tierer.schedule()
            async with asyncio.timeout(20):
                while harness.tierer.context.losses.ranges(part) != (lost,):
                    await asyncio.sleep(0.01)
            assert harness.tierer.sweeper.plan_first_poll() == HOUR_MS
        finally:
            await harness.close()

    run_with_tierer(tmp_path, work)


async def interrupt_command(harness):
    """Run the command until it has passed half of the segments, and return the tierer after a restart."""

    def stop_at_half(progress):
        if progress.segments_done > SEGMENTS // 2:
            raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        await harness.tierer.sweeper.run(dry=False, report=stop_at_half)
    return await restart(harness)


@pytest.mark.parametrize(("pause_ms", "continues"), [(HOUR_MS, True), (DAY_MS, False)])
def test_interrupted_command_continues_within_a_day(tmp_path, monkeypatch, pause_ms, continues):
    async def work(harness):
        (part,) = await open_aged(harness, SEGMENTS)
        add_orphan(harness, part, SEGMENTS - 2)
        first = min(harness.objects())
        harness.clock.advance(DAY_MS)
        again = await interrupt_command(harness)
        try:
            again.clock.advance(pause_ms)
            listed = record_listed(harness.store, monkeypatch)
            assert (await again.tierer.sweeper.run(dry=True)).gone == 1
            assert first in listed
            listed.clear()
            assert (await again.tierer.sweeper.run(dry=False)).gone == 1
            assert (first not in listed) == continues
            await again.tierer.sweeper.run(dry=False)
            assert first in listed
        finally:
            await again.close()

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("dry", [False, True], ids=["same", "other"])
def test_repeated_command_joins_the_same_one_in_progress(tmp_path, monkeypatch, dry):
    async def work(harness):
        (part,) = await open_aged(harness, SEGMENTS)
        add_orphan(harness, part, SEGMENTS - 2)
        harness.clock.advance(DAY_MS)
        listed, has_begun, progress = record_listed(harness.store, monkeypatch), asyncio.Event(), []
        first = asyncio.create_task(harness.tierer.sweeper.run(dry=dry, report=lambda _: has_begun.set()))
        await has_begun.wait()
        second = await harness.tierer.sweeper.run(dry=False, report=progress.append)
        assert ((await first).gone, second.gone, bool(progress)) == (1, 1, True)
        assert listed.count(min(listed)) == 1 + dry

    run_with_tierer(tmp_path, work)


def test_continued_command_still_reports_an_early_unexplained_object(tmp_path):
    async def work(harness):
        (part,) = await open_aged(harness, SEGMENTS)
        harness.store.keep(harness.catalog.covering(part, 20 * RECORDS).stem + ".txt", b"note", None)
        harness.clock.advance(DAY_MS)
        again = await interrupt_command(harness)
        try:
            assert (await again.tierer.sweeper.run(dry=False)).unexplained == 1
        finally:
            await again.close()

    run_with_tierer(tmp_path, work)


def test_start_checks_only_a_small_archive_at_once(tmp_path):
    async def work(harness):
        parts = await open_aged(harness, SEGMENTS // 2, 2)
        lost = [lose(harness, part, 1) for part in parts]
        await harness.tierer.retention.tick()
        assert [harness.tierer.context.losses.ranges(part) for part in parts] == [(lost[0],), ()]

    run_with_tierer(tmp_path, work)


def test_failed_read_lists_only_its_segment(tmp_path, monkeypatch):
    async def work(harness):
        (part,) = await open_aged(harness, SEGMENTS)
        await harness.tierer.retention.tick()
        key, lost = harness.catalog.covering(part, 50 * RECORDS).log_key, lose(harness, part, 50)
        listed = record_listed(harness.store, monkeypatch)
        harness.tierer.integrity.suspect_object(part, key)
        await harness.tierer.retention.tick()
        assert (harness.local.remotes[part].lost, len(listed)) == ((lost,), 3)

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("hidden", ["/0/", "/0/00000000000000000500"], ids=["folder", "segment"])
def test_shared_listing_proves_neither_a_loss_nor_its_absence(tmp_path, monkeypatch, hidden):
    async def work(harness):
        parts = await open_aged(harness, SEGMENTS, 2)
        lost, list_objects = lose(harness, parts[0], 7), harness.store.list

        def skip_some(prefix, start_after=None):
            return (
                info for info in list_objects(prefix, start_after) if prefix != KEYS.prefix or hidden not in info.key
            )

        monkeypatch.setattr(harness.store, "list", skip_some)
        await harness.tierer.sweeper.run(dry=False)
        assert [harness.tierer.context.losses.ranges(part) for part in parts] == [(lost,), ()]

    run_with_tierer(tmp_path, work)


def test_partition_whose_check_fails_is_left_to_retention(tmp_path):
    async def work(harness):
        parts = await open_aged(harness, SEGMENTS, 2)
        await harness.tierer.retention.tick()
        lost = [(lose(harness, part, 7),) for part in parts]

        def refuse(operation, key):
            if operation == "list" and key.endswith("/0/"):
                raise RequestRefused(key, "InvalidRequest", "refused")

        harness.store.before = refuse
        await harness.tierer.sweeper.run(dry=False)
        assert [harness.tierer.context.losses.ranges(part) for part in parts] == [(), lost[1]]
        harness.store.before = lambda operation, key: None
        await harness.tierer.retention.tick()
        assert harness.tierer.context.losses.ranges(parts[0]) == lost[0]

    run_with_tierer(tmp_path, work)


def test_schedule_skips_an_unloaded_partition_and_the_command_loads_it(tmp_path, caplog):
    async def work(harness):
        part, loaded = await open_aged(harness, 40, 2)
        harness.store.delete([harness.catalog.covering(part, 0).manifest_key])
        orphan = add_orphan(harness, part, 3)
        before = harness.objects()
        add_orphan(harness, loaded, 3)
        unload(harness, part)
        harness.clock.advance(DAY_MS)
        requests = record_requests(harness)
        await pass_hours(harness, 24)
        assert KEYS.partition_folder("aged", part.topic_id, 0) not in segment_listings(requests)
        assert (harness.objects(), harness.tierer.context.failures.current()) == (before, [])
        assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []
        progress = []
        result = await harness.tierer.sweeper.run(dry=False, report=progress.append)
        assert (result.gone, result.unexplained, before - harness.objects()) == (1, 0, {orphan})
        assert 0 < progress[0].segments_done < progress[-1].segments_done == progress[-1].segments

    run_with_tierer(tmp_path, work)


def test_wrong_clock_suspends_the_sweep_but_not_the_check(tmp_path):
    async def work(harness):
        (part,) = await open_aged(harness, 5)
        orphan, lost = add_orphan(harness, part, 3), lose(harness, part, 2)
        harness.clock.step_wall(2 * DAY_MS)
        await harness.tierer.sweeper.tick()
        assert (orphan in harness.objects(), harness.local.remotes[part].lost) == (True, (lost,))

    run_with_tierer(tmp_path, work)


def test_replaced_page_stays_while_its_successor_is_unreadable(tmp_path):
    async def work(harness):
        (part,) = await open_aged(harness, 30)
        first = next(harness.store.list(KEYS.pages_folder("aged", part.topic_id, 0))).key
        harness.store.keep(KEYS.page("aged", part.topic_id, 0, 0, 9, Uuid(bytes(16))), b"old", None)
        harness.store.delete([first])
        harness.clock.advance(DAY_MS)
        assert (await harness.tierer.sweeper.run(dry=True)).gone == 0

    run_with_tierer(tmp_path, work)


def test_window_keeps_a_key_index_and_a_segment_together(monkeypatch):
    monkeypatch.setattr("tierd.tiering.sweep.passes.WINDOW_KEYS", 1)
    stem, index = f"p/t/0/{5:020}-id", f"{KEYS.index_folder}t/"
    groups = [
        [f"{stem}.log", f"{stem}.m/foreign", f"{stem}.rsm-manifest"],
        [f"{index}0/a", f"{index}0/b"],
        [f"{index}1/a"],
    ]
    store = MemoryStore(FakeClock())
    for key in chain.from_iterable(groups):
        store.keep(key, b"", None)
    windows = iter_windows(store, KEYS, None)
    assert [sorted(info.key for folder in w.folders for info in folder.objects) for w in windows] == groups
