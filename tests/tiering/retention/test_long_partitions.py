"""Retention reads only the segments that it removes, in pieces, and decides nothing from those that are not loaded."""

import logging
import random
import threading
from collections import Counter
from contextlib import closing
from dataclasses import replace

import pytest

from kit.harnesses.aged_tierer import (
    HOUR_MS,
    RECORDS,
    SEGMENT_BYTES,
    TOPIC_ID,
    build_row,
    open_aged,
    record_query_sizes,
    restart,
    unload,
)
from kit.harnesses.many_partitions import record_requests, segment_listings
from kit.harnesses.own_tierer import SETTINGS, no_report, run_with_tierer
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, TopicPartition
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.storage.retention import plan_total_retention
from tierd.tiering.context import expiry_plan
from tierd.tiering.context.expiry_plan import find_expired
from tierd.tiering.retention.preview import ChangedLog, preview_change, preview_stored_change, remote_only_view
from tierd.tiering.upload.publisher import MetadataPublisher

PART = PartitionId(TOPIC_ID, 0)
LIMITS = pytest.mark.parametrize("limit", ["retention_ms", "retention_bytes"])


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr("tierd.reader.catalog.segment_totals._BLOCK_ROWS", 10)
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 10)
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_HEAD_ENTRIES", 5)
    monkeypatch.setattr("tierd.tiering.retention.manager._STEP_SEGMENTS", 20)
    monkeypatch.setattr("tierd.tiering.retention.remote_deleter._WINDOW_SEGMENTS", 20)
    monkeypatch.setattr("tierd.tiering.retention.remote_deleter.BATCH", 10)
    monkeypatch.setattr("tierd.tiering.repair.checker._STARTUP_SEGMENTS", 0)
    monkeypatch.setattr("tierd.tiering.repair.listings.PAGE_SEGMENTS", 10)


def keep_only(harness, limit, segments):
    value = segments * (HOUR_MS if limit == "retention_ms" else SEGMENT_BYTES)
    harness.local.set(PART, settings=replace(SETTINGS, tierd_delete_delay_ms=0, **{limit: value}))


def count_rows(tmp_path, monkeypatch, segments, step):
    """Return the sizes of the queries that *step* makes in a partition of that many *segments*."""
    sizes = []

    async def work(harness):
        await open_aged(harness, segments)
        await harness.tierer.retention.tick()
        with monkeypatch.context() as patch:
            recorded = record_query_sizes(harness, patch)
            await step(harness, segments)
        sizes.extend(recorded)

    (root := tmp_path / str(segments)).mkdir()
    run_with_tierer(root, work)
    return sizes


@LIMITS
def test_hourly_expiry_and_its_previews_read_the_same_rows_at_any_age(tmp_path, monkeypatch, limit):
    async def expire_one(harness, segments):
        retention = harness.tierer.retention
        keep_only(harness, limit, segments - 1)
        (preview,) = await retention.preview(0)
        (change,) = await retention.preview_change([ChangedLog(harness.local.views[PART], None)], delete_all=False)
        assert (preview.log_start_then, change.deleted.stop, change.deleted.remote_bytes) == (RECORDS, RECORDS, 4)
        await retention.tick()
        await retention.deleter.tick()
        await harness.tierer.evict_command.evict(no_report)
        assert len(harness.objects()) == 3 * (segments - 1)

    young, old = (sum(count_rows(tmp_path, monkeypatch, segments, expire_one)) for segments in (40, 400))
    assert old <= 1.5 * young


@LIMITS
def test_expiry_of_half_is_linear_and_reads_bounded_pieces(tmp_path, monkeypatch, limit):
    async def expire_half(harness, segments):
        keep_only(harness, limit, segments // 2)
        await harness.tierer.retention.tick()
        await harness.tierer.retention.deleter.tick()
        assert len(harness.objects()) == 3 * segments // 2

    monkeypatch.setattr(
        "tierd.tiering.upload.publisher.MetadataPublisher.write_each", lambda _, parts, **__: as_set(parts)
    )
    young, old = (count_rows(tmp_path, monkeypatch, segments, expire_half) for segments in (120, 480))
    assert sum(old) <= 4.4 * sum(young)
    assert max(old) <= 20


async def as_set(parts):
    return set(parts)


def test_interrupted_expiry_continues_after_a_restart(tmp_path):
    async def work(harness):
        await open_aged(harness, 100)
        move = harness.local.move_log_start

        async def move_once(part, log_start):
            if harness.local.steps:
                raise RemoteUnavailable("the broker is stopping")
            return await move(part, log_start)

        harness.local.move_log_start = move_once
        keep_only(harness, "retention_ms", 50)
        await harness.tierer.retention.tick()
        assert harness.local.views[PART].log_start == 20 * RECORDS
        again = await restart(harness)
        try:
            await again.tierer.context.pages.load_all()
            await again.tierer.retention.tick()
            await again.tierer.retention.deleter.tick()
            assert (again.local.views[PART].log_start, len(again.objects())) == (50 * RECORDS, 150)
        finally:
            await again.close()

    run_with_tierer(tmp_path, work)


@LIMITS
def test_partition_expires_only_once_it_is_loaded(tmp_path, limit, caplog):
    async def work(harness):
        tierer = harness.tierer
        await open_aged(harness, 40)
        unload(harness, PART)
        keep_only(harness, limit, 10)
        requests = record_requests(harness)
        for job in (tierer.retention.tick, tierer.delete_expired, tierer.presence.check_topics):
            await job()
        assert (harness.local.views[PART].log_start, segment_listings(requests)) == (0, [])
        assert not harness.catalog.is_loaded(PART)
        await tierer.context.pages.load(PART)
        await tierer.retention.tick()
        await tierer.delete_expired()
        assert (harness.local.views[PART].log_start, len(harness.objects())) == (30 * RECORDS, 30)
        assert tierer.context.failures.current() == []
        assert [
            r.message for r in caplog.records if r.levelno >= logging.WARNING and "this expires" not in r.message
        ] == []

    run_with_tierer(tmp_path, work)


def test_records_deleted_before_they_are_loaded_leave_the_bucket(tmp_path):
    async def work(harness):
        await open_aged(harness, 40, settings=replace(SETTINGS, retention_ms=1000 * DAY_MS))
        unload(harness, PART)
        harness.local.set(PART, log_start=15 * RECORDS)
        await harness.tierer.record_deletion(PART, 15 * RECORDS)
        await harness.tierer.context.pages.load(PART)
        await harness.tierer.retention.tick()
        harness.clock.advance(DAY_MS)
        await harness.tierer.delete_expired()
        assert len(harness.objects()) == 3 * 25

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("is_confirmed", [True, False], ids=["request", "retention"])
def test_mass_deletion_is_released_off_the_event_loop(tmp_path, monkeypatch, is_confirmed):
    async def work(harness):
        release, by_thread = harness.catalog.release, Counter()

        def count_released(*arguments):
            by_thread[threading.current_thread()] += (count := release(*arguments))
            return count

        await open_aged(harness, 120)
        await harness.tierer.retention.tick()
        monkeypatch.setattr(harness.catalog, "release", count_released)
        harness.local.set(PART, log_start=105 * RECORDS)
        await (harness.tierer.record_deletion(PART, 105 * RECORDS) if is_confirmed else harness.tierer.retention.tick())
        assert (by_thread[threading.current_thread()], by_thread.total()) == (0, 105)

    run_with_tierer(tmp_path, work)


def test_preview_loads_what_it_needs(tmp_path):
    async def work(harness):
        await open_aged(harness, 40)
        unload(harness, PART)
        keep_only(harness, "retention_bytes", 37)
        (preview,) = await harness.tierer.retention.preview(0)
        assert (preview.log_start_then, len(preview.rows)) == (3 * RECORDS, 3)
        assert not harness.catalog.is_loaded(PART)

    run_with_tierer(tmp_path, work)


def test_segment_deleted_during_a_plan_does_not_count_as_retained(monkeypatch):
    rows = [build_row(PART, base, base + 1) for base in range(10)]
    settings = replace(SETTINGS, retention_bytes=5 * SEGMENT_BYTES)
    view = remote_only_view(PART, TopicPartition("aged", 0), settings, 0, 10)
    with closing(Catalog.open(IN_MEMORY)) as catalog:
        catalog.mark_copy_finished(*rows)
        measure = expiry_plan._measure

        def measure_then_delete(*arguments):
            log_bytes = measure(*arguments)
            catalog.mark_delete_started(*rows[:3])
            return log_bytes

        monkeypatch.setattr(expiry_plan, "_measure", measure_then_delete)
        assert find_expired(catalog, view, now_ms=1).stop == 5


@pytest.mark.parametrize("seed", range(3))
def test_plans_from_block_totals_equal_those_from_all_rows(seed):
    """The segments have holes and overlaps, and the local ones have other boundaries."""
    rng = random.Random(seed)
    rows, base = [], 0
    for number in range(80):
        is_irregular = rng.random() < 0.04 * seed
        end = base + rng.choice([5, 90] if is_irregular else [5, 7])
        rows.append(build_row(PART, base, end, number + rng.randrange(5), rng.randrange(50)))
        base += rng.choice([0, 2, 12]) if is_irregular else end - base
    absent = rng.sample(rows, 4)
    committed = [row for row in rows if row not in absent]
    with closing(Catalog.open(IN_MEMORY)) as catalog:
        catalog.mark_copy_finished(*committed)
        for _ in range(60):
            limits = {"retention_bytes": rng.randrange(2500), "retention_ms": rng.choice([None, rng.randrange(100)])}
            local_start = base - rng.randrange(1, 100)
            closed = tuple(build_row(PART, at, at + 9).remote.view for at in range(local_start, base, 9))
            name, log_end = TopicPartition("aged", 0), closed[-1].next_base + 90
            view = remote_only_view(PART, name, replace(SETTINGS, **limits), rng.randrange(local_start), log_end)
            view = replace(view, closed=closed, local_start=local_start)
            remote = [row.remote.view for row in committed]
            others = [row.remote.view for row in rng.sample([*absent, *committed[:4]], rng.randrange(3))]
            plan = plan_total_retention(view, [*others, *remote], now_ms=100)
            expected = plan[-1].segment.next_base if plan else view.log_start
            assert find_expired(catalog, view, others, now_ms=100).stop == expected
            log, options = ChangedLog(view, None), {"now_ms": 100, "delete_all": rng.random() < 0.2}
            assert preview_stored_change(catalog, log, **options) == preview_change(log, remote, **options)


@pytest.mark.parametrize("knows_pages", [True, False])
def test_few_heads_with_pages_are_built_at_once(tmp_path, monkeypatch, knows_pages):
    if knows_pages:
        monkeypatch.setattr("tierd.tiering.upload.publisher._PAGED_WRITES", 2)
    monkeypatch.setattr("tierd.tiering.upload.head_writer.MAX_PAGE_ENTRIES", 4)
    run_write, running, counts = MetadataPublisher._run_write, set(), []

    async def count_write(publisher, work, part, on_error):
        running.add(part)
        counts.append(len(running))
        is_written = await run_write(publisher, work, part, on_error)
        running.remove(part)
        return is_written

    async def work(harness):
        parts = await open_aged(harness, 20, partitions=8)
        if not knows_pages:
            await harness.tierer.context.pages.load_all()
            monkeypatch.setattr(harness.tierer.context.catalog.pages, "list_recorded_ids", lambda _: set())
        monkeypatch.setattr(MetadataPublisher, "_run_write", count_write)
        assert await harness.tierer.publisher.write_heads(parts)

    run_with_tierer(tmp_path, work)
    assert (len(counts), max(counts) <= 2) == (8, True)
