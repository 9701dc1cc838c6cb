"""A recovery loads only the end of a long partition. The other pages are loaded when needed, and are never absent."""

import asyncio
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import pytest

from kit.builders.competing_segments import PART, TOPIC_ID
from kit.builders.paged_partition import (
    END_ENTRIES,
    HISTORY,
    PAGE_ENTRIES,
    build_paged_partition,
    open_remote_reader,
    read_offsets,
    read_stored_head,
    record_requests,
)
from kit.builders.remote_log import FAR
from kit.fakes.clock import FakeClock
from kit.harnesses.own_tierer import KEYS, TiererHarness, run_identity
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.format.heads import HEAD, page_key
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind


@asynccontextmanager
async def start(root, log, host="b", *, recover=True):
    harness = TiererHarness(root, log.bucket.store, FakeClock(), state=host)
    try:
        await harness.open(run_identity(host), recover=recover, local_epoch=0, lost_host=recover)
        await harness.tierer.seed(PART)
        assert await harness.tierer.publisher.flush() is None
        yield harness.tierer.context
    finally:
        await harness.close()


def list_ids(entries):
    return [entry.segment_id for entry in entries]


def test_recovery_and_restart_cost_the_same_at_any_age(tmp_path, monkeypatch):
    async def count_requests(pages):
        log, entries = build_paged_partition(monkeypatch, pages)
        counts = []
        for recover in (True, False):
            with record_requests(log.bucket.store) as requests:
                async with start(tmp_path, log, f"host{pages}", recover=recover) as context:
                    assert len(context.catalog.query("SELECT 1 FROM segments")) == END_ENTRIES
                    remote = context.remote(PART)
            assert (remote.start, remote.copied_to, remote.is_loading) == (0, entries[-1].next_base, True)
            assert remote.size_bytes == sum(entry.size_bytes for entry in entries)
            counts.append(len(requests))
        assert list_ids(read_stored_head(log).entries) == list_ids(entries)
        return counts

    assert asyncio.run(count_requests(2)) == asyncio.run(count_requests(20))


def test_queries_of_an_unloaded_page_raise(tmp_path, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 3)

    async def work():
        async with start(tmp_path, log) as context:
            catalog = context.catalog
            queries = [
                lambda: catalog.covering(PART, 25),
                lambda: catalog.next_after(PART, 25),
                lambda: catalog.oldest_above(PART, 25),
                lambda: catalog.bytes_above(PART, 25),
                lambda: catalog.committed(PART, 19, 21),
                lambda: catalog.committed_exactly(PART, 24, 26),
                lambda: catalog.segment(PART, 24, entries[12].segment_id),
                lambda: catalog.segments_between(PART, 0, limit=12),
                lambda: catalog.find_last(PART, limit=30),
                lambda: catalog.segments(PART),
                lambda: catalog.views(PART),
                lambda: list(catalog.iter_views(PART)),
            ]
            for query in queries:
                with pytest.raises(NotLoaded):
                    query()
            results = [await context.pages.query(query) for query in queries]
            assert all(results)
            assert catalog.is_loaded(PART)
            assert results == [query() for query in queries]

    asyncio.run(work())


def test_request_loads_only_the_pages_that_it_needs(tmp_path, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 12)
    end = entries[-1].next_base

    async def work():
        async with (
            start(tmp_path, log) as context,
            open_remote_reader(log.bucket, context.catalog, context.pages, tmp_path / "cache") as reader,
        ):

            def count_loaded():
                return 12 - len(context.catalog.pages.snapshot(PART).pages)

            assert (await reader.largest_timestamp(PART, start=0, stop=end)).offset == end - 1
            assert count_loaded() == 0
            assert (await reader.by_time(PART, 1000 + 79, start=0, stop=end)).offset == 79
            assert count_loaded() == 1
            assert await read_offsets(reader, 4, 8) == [4, 5, 6, 7]
            assert count_loaded() == 2
            assert await read_offsets(reader, 0, FAR) == list(range(end))

    asyncio.run(work())


def test_background_load_reports_a_lost_segment_and_keeps_the_pages(tmp_path, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 3)
    log.bucket.store.delete([log.key(entries[12])])
    pages = read_stored_head(log).pages

    async def work():
        async with start(tmp_path, log) as context:
            assert [page.listed_epoch for page in read_stored_head(log).pages] == [1, 1, 1]
            await context.pages.tick()
            assert context.remote(PART).lost == ((24, 26),)

    asyncio.run(work())
    head = read_stored_head(log)
    assert (head.pages, list_ids(head.entries)) == (pages, list_ids(entries))
    assert [page.listed_epoch for page in head.pages] == [None, None, None]


@pytest.mark.parametrize(("history", "is_used"), [(HISTORY, True), ({0: 0}, False)])
def test_repair_that_the_last_head_lacks_survives_takeovers(tmp_path, monkeypatch, history, is_used):
    log, entries = build_paged_partition(monkeypatch, 3)
    log.bucket.store.delete([log.key(entries[12], kind) for kind in ObjectKind])
    repair = log.upload(24, 26, history, owner_epoch=1)
    lost = () if is_used else ((24, 26),)

    async def work():
        async with start(tmp_path, log, "b"):
            pass
        with closing(Catalog.open(IN_MEMORY)) as catalog:
            assert BucketInventory(log.bucket, catalog).scan()[TOPIC_ID].partitions[0].remote.lost == lost
        async with start(tmp_path, log, "c") as context:
            await context.pages.tick()
            assert context.remote(PART).lost == lost

    asyncio.run(work())
    assert read_stored_head(log).names(repair.segment_id) is is_used


def test_page_that_is_lost_after_the_start_is_rebuilt_from_the_manifests(tmp_path, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 3)
    head = read_stored_head(log)

    async def work():
        async with start(tmp_path, log) as context:
            log.bucket.store.delete([page_key(KEYS, head, head.pages[1])])
            await context.pages.tick()
            assert context.remote(PART).lost == ()

    asyncio.run(work())
    assert list_ids(read_stored_head(log).entries) == list_ids(entries)


def test_oldest_segments_stay_lost_although_their_page_is_lost_too(tmp_path, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 3, lineage=(EpochStart(1, 0),))
    head = read_stored_head(log)
    log.bucket.store.delete([page_key(KEYS, head, head.pages[0]), *(log.key(entries[0], kind) for kind in ObjectKind)])

    async def recover(host):
        async with start(tmp_path, log, host) as context:
            await context.pages.tick()
            assert (context.remote(PART).log_start, context.remote(PART).lost) == (0, ((0, 2),))

    for host in "bc":
        asyncio.run(recover(host))
        assert (read_stored_head(log).log_start, list_ids(read_stored_head(log).entries)) == (0, list_ids(entries[1:]))


def test_pages_without_totals_are_read_but_not_listed(tmp_path, monkeypatch):
    log, _ = build_paged_partition(monkeypatch, 3)
    key = KEYS.head("t", TOPIC_ID, 0)
    head = HEAD.get(log.bucket.store, key)[0]
    HEAD.put(log.bucket.store, key, replace(head, pages=tuple(replace(page, totals=None) for page in head.pages)))

    async def work():
        async with start(tmp_path, log) as context:
            assert len(context.catalog.pages.snapshot(PART).pages) == 3

    asyncio.run(work())
    assert [page.totals for page in read_stored_head(log).pages] == [page.totals for page in head.pages]


def test_start_loads_the_pages_with_deleted_offsets_or_a_gap(tmp_path, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 5)
    log.bucket.store.delete([log.key(entries[33], kind) for kind in ObjectKind])
    log.write_head(1, [*entries[:33], *entries[34:]], log_start=6)

    async def work():
        async with start(tmp_path, log) as context:
            starts = [page.start for page in context.catalog.pages.snapshot(PART).pages]
            assert starts == [2 * PAGE_ENTRIES * number for number in (1, 2, 4)]
            assert context.catalog.list_spans(PART) == [(0, 66), (68, entries[-1].next_base)]

    asyncio.run(work())


def test_shutdown_ends_the_background_load_before_its_last_writes(tmp_path, monkeypatch):
    log, _ = build_paged_partition(monkeypatch, 3)

    async def work():
        harness = TiererHarness(tmp_path, log.bucket.store, FakeClock(), state="b")
        await harness.open(run_identity("b"), recover=True, local_epoch=0, lost_host=True)
        context, loaded = harness.tierer.context, []

        async def flush():
            await context.pages.tick()
            loaded.append(context.catalog.is_loaded(PART))

        monkeypatch.setattr(harness.tierer.publisher, "flush_on_shutdown", flush)
        await harness.close()
        return loaded

    assert asyncio.run(work()) == [False]


def test_restart_reads_only_the_claims_that_are_new_or_have_changed(tmp_path, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 1)
    for epoch in range(2, 30):
        log.claim(epoch, entries[-1].next_base)

    async def list_read_epochs(recover):
        with record_requests(log.bucket.store) as requests:
            async with start(tmp_path, log, recover=recover) as context:
                assert [claim.epoch for claim in context.pages.claims][:29] == list(range(1, 30))
        keys = {key for _, key in requests}
        return {epoch for epoch in range(1, 30) if KEYS.owner(epoch) in keys}

    assert len(asyncio.run(list_read_epochs(recover=True))) == 29
    assert asyncio.run(list_read_epochs(recover=False)) == set()
    log.bucket.store.delete([KEYS.owner(7)])
    log.claim(7, entries[-1].next_base + 1)
    assert asyncio.run(list_read_epochs(recover=False)) == {7}
