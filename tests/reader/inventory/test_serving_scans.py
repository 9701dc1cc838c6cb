"""Archive mode and watch mode serve a long partition from its end, and list the rest on demand or later."""

import asyncio
from collections import Counter
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest

from kit.builders.competing_segments import PART, TOPIC_ID
from kit.builders.paged_partition import (
    HISTORY,
    PAGE_ENTRIES,
    build_paged_partition,
    open_remote_reader,
    read_offsets,
    read_stored_head,
    record_requests,
)
from kit.harnesses.own_tierer import KEYS
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.bucket_poller import BucketPoller, DailyTurns
from tierd.reader.inventory.partition_scanner import ScanDepth
from tierd.reader.listing.page_loader import PageLoader
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import page_key
from tierd.remote.format.views import EpochStart
from tierd.remote.object_keys import ObjectKind

SERVING = ScanDepth(partition_entries=5, is_serving=True)


@pytest.fixture
def catalog(tmp_path):
    with closing(Catalog.open(tmp_path / "catalog")) as opened:
        yield opened


def scan(inventory, depth=SERVING, *, incremental=True):
    return inventory.scan(depth=depth, incremental=incremental)[TOPIC_ID].partitions[0]


def scan_completely(log):
    with closing(Catalog.open(IN_MEMORY)) as empty:
        return scan(BucketInventory(log.bucket, empty), None)


def test_first_scan_costs_the_same_at_any_age(monkeypatch):
    def count_requests(pages):
        log, _ = build_paged_partition(monkeypatch, pages)
        with closing(Catalog.open(IN_MEMORY)) as catalog, record_requests(log.bucket.store) as requests:
            view = scan(BucketInventory(log.bucket, catalog))
        assert view == scan_completely(log)
        return len(requests)

    assert count_requests(2) == count_requests(20)


def test_idle_scan_sends_no_request_for_the_partition_even_after_a_restart_of_its_owner(catalog, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 3)
    inventory = BucketInventory(log.bucket, catalog)
    scan(inventory)
    log.claim(2, entries[-1].next_base)
    with record_requests(log.bucket.store) as requests:
        scan(inventory)
    assert [key for _, key in requests if str(TOPIC_ID) in key] == []
    log.claim(3, 30)
    assert scan(inventory) == scan_completely(log)
    assert catalog.list_spans(PART) == [(0, 30)]


def test_reads_are_right_before_the_older_segments_are_loaded(tmp_path, catalog, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 4)
    inventory = BucketInventory(log.bucket, catalog)
    scan(inventory)
    added = [log.upload(base, base + 2, HISTORY, owner_epoch=1) for base in range(88, 120, 2)]
    log.write_head(1, [*entries, *added])
    assert scan(inventory) == scan_completely(log)

    async def work():
        pages = PageLoader(inventory.catalog, inventory.bucket, inventory.older)
        async with open_remote_reader(log.bucket, catalog, pages, tmp_path / "cache") as reader:
            assert (await reader.by_time(PART, 1000 + 37, start=0, stop=120)).offset == 37
            assert not catalog.is_loaded(PART)
            assert await read_offsets(reader, 0) == list(range(120))

    asyncio.run(work())


def test_reads_near_a_lost_segment_wait_for_a_scan_and_do_not_skip_it(tmp_path, catalog, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 4)
    log.bucket.store.delete([log.key(entries[12], kind) for kind in ObjectKind])
    inventory = BucketInventory(log.bucket, catalog)
    scan(inventory)

    async def work():
        pages = PageLoader(inventory.catalog, inventory.bucket, inventory.older)
        async with open_remote_reader(log.bucket, catalog, pages, tmp_path / "cache") as reader:
            reader.check_lookup = inventory.check_lookup
            look_up = partial(reader.by_time, PART, start=0, stop=entries[-1].next_base)
            is_damaged = asyncio.Event()
            inventory.on_damaged = partial(asyncio.get_running_loop().call_soon_threadsafe, is_damaged.set)
            lookups = [asyncio.create_task(look_up(1000 + offset)) for offset in (24, 26)]
            await is_damaged.wait()
            await asyncio.to_thread(scan, inventory)
            with pytest.raises(RemoteUnavailable, match="24 to 25 are missing"):
                await lookups[0]
            assert [(await lookups[1]).offset, (await look_up(1023)).offset] == [26, 23]
            with pytest.raises(CorruptFile, match="missing from the bucket"):
                await read_offsets(reader, 24, committed=False)

    asyncio.run(work())
    assert [(gap.start, gap.stop) for gap in scan(inventory).awaited] == [(24, 26)]
    assert catalog.is_loaded(PART)


def test_corrupt_snapshot_before_an_unloaded_page_does_not_fail_earlier_reads(tmp_path, catalog, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 4)
    key = log.key(entries[PAGE_ENTRIES - 1], ObjectKind.INDEXES)
    garbage = b"\xff" * len(log.bucket.store.get(key))
    log.bucket.store.put(key, garbage, crc32c=crc32c(garbage))
    inventory = BucketInventory(log.bucket, catalog)
    scan(inventory)

    async def work():
        pages = PageLoader(inventory.catalog, inventory.bucket, inventory.older)
        async with open_remote_reader(log.bucket, catalog, pages, tmp_path / "cache") as reader:
            assert await read_offsets(reader, 0, 4) == [0, 1, 2, 3]

    asyncio.run(work())


def test_lost_page_leaves_the_head_in_force(monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 3)
    head = read_stored_head(log)
    log.write_head(1, entries, lineage=(EpochStart(1, 0),))
    log.bucket.store.delete([page_key(KEYS, head, head.pages[0]), *(log.key(entries[0], kind) for kind in ObjectKind)])
    view = scan_completely(log)
    assert (view.log_start, [(gap.start, gap.stop) for gap in view.awaited]) == (0, [(0, 2)])


def test_restart_drops_the_rows_that_the_head_no_longer_has(catalog, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 4)
    scan(BucketInventory(log.bucket, catalog), None)
    log.write_head(1, entries[15:], log_start=30)
    inventory = BucketInventory(log.bucket, catalog)
    assert scan(inventory).log_start == 30
    assert set(inventory.take_removed()) == {entry.segment_id for entry in entries[:15]}
    assert catalog.list_spans(PART) == [(30, entries[-1].next_base)]


@pytest.mark.parametrize("has_lost_page", [False, True])
def test_poller_completes_the_partitions_in_the_background(catalog, monkeypatch, has_lost_page):
    log, entries = build_paged_partition(monkeypatch, 4)
    head = read_stored_head(log)
    log.bucket.store.delete([log.key(entries[12]), *([page_key(KEYS, head, head.pages[2])] if has_lost_page else [])])

    async def work():
        poller = BucketPoller(BucketInventory(log.bucket, catalog), 1, forget=lambda _: None, depth=SERVING)
        (topic,) = await poller.open()
        assert topic.partitions[0].remote.lost == ()
        running = asyncio.create_task(poller.run())
        (topic,), _, _ = await poller.wait_for_changes()
        async with poller._scanning:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        assert topic.partitions[0] == scan_completely(log)
        assert topic.partitions[0].remote.lost == ((24, 26),)

    asyncio.run(work())


def test_replaced_segment_of_an_unloaded_page_does_not_stay_in_the_read_cache(catalog, monkeypatch):
    log, entries = build_paged_partition(monkeypatch, 4)
    inventory, old_ids, kept = BucketInventory(log.bucket, catalog), {entries[2].segment_id}, []
    scan(inventory, None)
    log.bucket.store.delete([log.key(entries[2], kind) for kind in ObjectKind])
    log.write_head(1, [*entries[:2], log.upload(4, 6, HISTORY, owner_epoch=1), *entries[3:]])

    async def purge_cache():
        kept.append(catalog.find_committed(old_ids))

    async def work():
        poller = BucketPoller(inventory, 1_000, forget=lambda _: None, purge_cache=purge_cache, depth=SERVING)
        await poller.rescan()
        assert not catalog.is_loaded(PART)
        await purge_cache()
        inventory.damaged.add(PART)
        await poller.rescan()

    asyncio.run(work())
    assert kept == [set(), set()]


def test_each_partition_has_one_turn_a_day():
    segments = {number: 100 * (1 + number % 7) for number in range(50)}
    turns = DailyTurns(scans_per_day=200)
    chosen = [turns.take(segments) for _ in range(3 * 200)]
    assert Counter(number for numbers in chosen for number in numbers) == dict.fromkeys(segments, 3)
    assert max(map(len, chosen)) == 1


@pytest.mark.parametrize("depth", [None, SERVING, replace(SERVING, is_serving=False)])
def test_scan_that_fails_on_a_corrupt_object_keeps_the_damaged_partitions(catalog, monkeypatch, depth):
    log, _ = build_paged_partition(monkeypatch, 2)
    inventory = BucketInventory(log.bucket, catalog)
    scan(inventory, depth)
    inventory.damaged.add(PART)
    log.bucket.store.put(KEYS.archive, b"{", crc32c=crc32c(b"{"))
    with pytest.raises(CorruptFile):
        scan(inventory, depth)
    assert inventory.damaged == {PART}


def test_watch_mode_leaves_the_background_load_to_the_leaders(catalog, monkeypatch):
    log, _ = build_paged_partition(monkeypatch, 4, node=1)
    inventory = BucketInventory(log.bucket, catalog)

    async def work():
        scanned = asyncio.Queue()
        inventory.on_heads_read = partial(asyncio.get_running_loop().call_soon_threadsafe, scanned.put_nowait)
        poller = BucketPoller(inventory, 1, forget=lambda _: None, depth=SERVING)
        await poller.open()
        with record_requests(log.bucket.store) as requests:
            running = asyncio.create_task(poller.run(relies_on_leaders=True))
            for _ in range(4):
                await scanned.get()
            async with poller._scanning:
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)
        assert [key for _, key in requests if str(TOPIC_ID) in key] == []

    asyncio.run(work())


def test_complete_scan_stores_the_totals_of_the_offsets_that_were_unloaded(catalog, monkeypatch):
    monkeypatch.setattr("tierd.reader.catalog.segment_totals._BLOCK_ROWS", 5)
    log, _ = build_paged_partition(monkeypatch, 4)
    inventory = BucketInventory(log.bucket, catalog)
    scan(inventory)
    inventory.damaged.add(PART)
    scan(inventory)
    assert catalog.is_loaded(PART)
    assert max(block.rows for block in catalog.list_blocks(PART)) == 5
