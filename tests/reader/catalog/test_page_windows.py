"""A client's read loads only a few segments of an unloaded page, and all other work still sees the page as unloaded."""

import asyncio
from contextlib import asynccontextmanager, closing
from dataclasses import replace

import pytest

from kit.builders import paged_partition
from kit.builders.competing_segments import PART
from kit.builders.paged_partition import HISTORY, open_remote_reader, read_offsets, read_stored_head, record_requests
from kit.builders.remote_log import FAR
from kit.fakes.clock import FakeClock
from kit.harnesses.own_tierer import TiererHarness, run_identity
from tierd.base.errors import RemoteUnavailable
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.segment_queries import WINDOW_SEGMENTS
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.partition_scanner import ScanDepth
from tierd.reader.listing.page_loader import PageLoader
from tierd.remote.object_keys import ObjectKind

ENTRIES = 200
SERVING = ScanDepth(partition_entries=5, is_serving=True)


def build_partition(monkeypatch, pages=2):
    monkeypatch.setattr(paged_partition, "PAGE_ENTRIES", ENTRIES)
    return paged_partition.build_paged_partition(monkeypatch, pages)


@asynccontextmanager
async def serve_as_owner(root, log):
    harness = TiererHarness(root, log.bucket.store, FakeClock(), state="b")
    try:
        await harness.open(run_identity("b"), recover=True, local_epoch=0, lost_host=True)
        await harness.tierer.seed(PART)
        context = harness.tierer.context
        async with open_remote_reader(log.bucket, context.catalog, context.pages, root / "cache") as reader:
            yield reader, context.catalog, harness.tierer
    finally:
        await harness.close()


@asynccontextmanager
async def serve_as_reader(root, log):
    with closing(Catalog.open(root / "catalog")) as catalog:
        inventory = BucketInventory(log.bucket, catalog)
        inventory.scan(depth=SERVING)
        pages = PageLoader(catalog, log.bucket, inventory.older)
        async with open_remote_reader(log.bucket, catalog, pages, root / "cache") as reader:
            yield reader, catalog, inventory


in_both_roles = pytest.mark.parametrize("serve", [serve_as_owner, serve_as_reader])


def count_rows(catalog):
    return len(catalog.query("SELECT 1 FROM segments"))


def count_page_requests(requests):
    return sum("/tierd/partitions/" in key for _, key in requests)


@in_both_roles
@pytest.mark.parametrize("is_lookup", [True, False])
def test_first_read_lists_and_stores_one_window(tmp_path, monkeypatch, serve, is_lookup):
    log, _ = build_partition(monkeypatch)

    async def work():
        async with serve(tmp_path, log) as (reader, catalog, _):
            rows = count_rows(catalog)
            with record_requests(log.bucket.store) as requests:
                if is_lookup:
                    assert (await reader.by_time(PART, 1000 + 601, start=0, stop=FAR)).offset == 601
                assert await read_offsets(reader, 601, 604) == [601, 602, 603]
            assert count_rows(catalog) - rows == WINDOW_SEGMENTS
            assert sum(kind == "listed" for kind, _ in requests) <= len(ObjectKind) * WINDOW_SEGMENTS + 1
            assert count_page_requests(requests) == 1
            with pytest.raises(NotLoaded):
                catalog.covering(PART, 601)

    asyncio.run(work())


@in_both_roles
def test_reads_are_right_in_any_order_and_seldom_parse_a_page(tmp_path, monkeypatch, serve):
    log, entries = build_partition(monkeypatch)

    async def work():
        async with serve(tmp_path, log) as (reader, catalog, _):
            with record_requests(log.bucket.store) as requests:
                assert (await reader.largest_timestamp(PART, start=0, stop=400)).offset == 399
                for offset in (400, 0, 799, 399, 250):
                    assert (await reader.by_time(PART, 1000 + offset, start=0, stop=FAR)).offset == offset
                assert (await reader.by_time(PART, 0, start=555, stop=FAR)).offset == 555
                assert await read_offsets(reader, 0) == list(range(entries[-1].next_base))
            assert count_page_requests(requests) <= 2 * 8
            assert catalog.for_reads.list_spans(PART) == [(0, entries[-1].next_base)]
            assert catalog.for_reads.count_segments(PART) == len(entries)

    asyncio.run(work())


@in_both_roles
def test_read_past_its_window_loads_the_whole_page(tmp_path, monkeypatch, serve):
    log, _ = build_partition(monkeypatch, 1)

    async def work():
        async with serve(tmp_path, log) as (reader, catalog, _):
            assert len(await read_offsets(reader, 100, 100 + 2 * WINDOW_SEGMENTS)) == 2 * WINDOW_SEGMENTS
            assert catalog.is_loaded(PART, 0, 400)

    asyncio.run(work())


def test_owner_keeps_the_page_unlisted_and_later_finds_a_loss_in_its_window(tmp_path, monkeypatch):
    log, entries = build_partition(monkeypatch, 1)

    async def work():
        async with serve_as_owner(tmp_path, log) as (reader, catalog, tierer):
            assert await read_offsets(reader, 100, 102) == [100, 101]
            catalog.mark_head_dirty(PART)
            assert await tierer.publisher.flush() is None
            assert [page.listed_epoch for page in read_stored_head(log).pages] == [1]
            log.bucket.store.delete([log.key(entries[52])])
            await tierer.context.pages.tick()
            assert tierer.context.remote(PART).lost == ((104, 106),)
            assert catalog.for_reads.list_blocks(PART) == catalog.list_blocks(PART)

    asyncio.run(work())


def test_owner_loads_the_whole_page_if_the_window_differs_from_it(tmp_path, monkeypatch):
    log, entries = build_partition(monkeypatch, 1)
    log.bucket.store.delete([log.key(entries[index], kind) for index in (50, 52) for kind in ObjectKind])
    log.upload(100, 102, HISTORY, owner_epoch=1)

    async def work():
        async with serve_as_owner(tmp_path, log) as (reader, catalog, tierer):
            assert await read_offsets(reader, 100, 102) == [100, 101]
            assert catalog.is_loaded(PART)
            assert tierer.context.remote(PART).lost == ((104, 106),)

    asyncio.run(work())


def test_reader_waits_for_a_scan_if_the_window_has_a_lost_segment(tmp_path, monkeypatch):
    log, entries = build_partition(monkeypatch, 1)
    log.bucket.store.delete([log.key(entries[50])])
    monkeypatch.setattr("tierd.reader.listing.page_loader._SCAN_POLLS", 1)

    async def work():
        async with serve_as_reader(tmp_path, log) as (reader, _, inventory):
            assert await read_offsets(reader, 300, 302) == [300, 301]
            with pytest.raises(RemoteUnavailable, match="wait for a scan"):
                await read_offsets(reader, 100, committed=False)
            assert inventory.damaged == {PART}

    asyncio.run(work())


def test_reader_does_not_use_the_window_of_a_replaced_page(tmp_path, monkeypatch):
    log, entries = build_partition(monkeypatch, 1)

    async def work():
        async with serve_as_reader(tmp_path, log) as (reader, catalog, inventory):
            assert await read_offsets(reader, 100, 102) == [100, 101]
            repair = replace(log.upload(104, 106, HISTORY, owner_epoch=1), records=2)
            log.write_head(1, [*entries[:52], repair, *entries[53:]])
            inventory.scan(depth=SERVING, incremental=True)
            assert await read_offsets(reader, 104, 106) == [104, 105]
            assert catalog.for_reads.covering(PART, 104).segment_id == repair.segment_id

    asyncio.run(work())
