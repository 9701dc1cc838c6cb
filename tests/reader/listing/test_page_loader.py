"""The loads of pages that many reads need at once."""

import asyncio
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from kit.builders.competing_segments import PART
from kit.builders.paged_partition import build_paged_partition, read_stored_head
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.listing.page_loader import PageLoader


@pytest.mark.parametrize("has_two_loaders", [False, True])
def test_reads_load_a_few_pages_at_once_and_before_the_background(monkeypatch, has_two_loaders):
    monkeypatch.setattr("tierd.reader.listing.page_loader.LOADS_AT_ONCE", 2)
    log, _ = build_paged_partition(monkeypatch, 1)
    parts = [replace(PART, partition=number) for number in range(8)]
    running, counts, loaded = set(), [], []

    async def run_in_thread(load, priority):
        running.add(load)
        counts.append(len(running))
        await asyncio.to_thread(load)
        running.remove(load)

    def load_page(part, page):
        loaded.append(part)
        catalog.pages.set_unloaded(part, ())

    async def load_all():
        bucket = SimpleNamespace(transfers=SimpleNamespace(run=run_in_thread))
        loader = PageLoader(catalog, bucket, SimpleNamespace(load_page=load_page))
        background = PageLoader(catalog, bucket, SimpleNamespace(load_page=load_page)) if has_two_loaders else loader
        background.share_priority(loader)
        await asyncio.gather(*map(loader.load, parts[1:]), background.load_next_in_background(parts[0]))

    with closing(Catalog.open(IN_MEMORY)) as catalog:
        for part in parts:
            catalog.pages.set_unloaded(part, read_stored_head(log).pages)
        asyncio.run(load_all())
    assert (len(counts), max(counts) <= 2, loaded[-1]) == (8, True, parts[0])
