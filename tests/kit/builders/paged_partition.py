"""Builds a partition whose head has many short pages, and reads it as a daemon's clients do."""

from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace

from kit.builders.competing_segments import PART, TOPIC_ID, CompetingSegments
from kit.builders.remote_log import FAR, content
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS
from tierd.remote.format import head_pages
from tierd.remote.format.claims import Archive, create_archive
from tierd.remote.format.heads import read_head
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import iter_batches
from tierd.tiering.fetch.remote_reader import RemoteReader

PAGE_ENTRIES, END_ENTRIES = 10, 4
HISTORY = {1: 0}


def build_paged_partition(monkeypatch, pages, **head_fields):
    """Return the builder and the head's entries. Segment n has the offsets [2n, 2n + 2), at time 1000 + offset."""
    monkeypatch.setattr(head_pages, "MAX_PAGE_ENTRIES", PAGE_ENTRIES)
    log = CompetingSegments(Bucket(MemoryStore(FakeClock()), KEYS, "memory:"))
    create_archive(log.bucket.store, KEYS, Archive(archive_id=TOPIC_ID, created_ms=1))
    if "node" not in head_fields:
        log.claim(1, 0)
    bases = range(0, 2 * (pages * PAGE_ENTRIES + END_ENTRIES), 2)
    entries = [log.upload(base, base + 2, HISTORY, owner_epoch=1) for base in bases]
    entries = [replace(entry, records=2, smallest_timestamp_ms=1000 + entry.base) for entry in entries]
    log.write_head(1, entries, **head_fields)
    return log, entries


def read_stored_head(log):
    return read_head(log.bucket.store, KEYS, "t", TOPIC_ID, 0).head


@contextmanager
def record_requests(store):
    """Yield a list that receives the operation and key of each request, and each key that a LIST returns."""
    requests, list_objects = [], store.list

    def list_recorded(*arguments, **options):
        for info in list_objects(*arguments, **options):
            if "/tierd/" not in info.key:
                requests.append(("listed", info.key))
            yield info

    store.before, store.list = lambda *request: requests.append(request), list_recorded
    try:
        yield requests
    finally:
        store.before = lambda *request: None
        del store.list


@asynccontextmanager
async def open_remote_reader(bucket, catalog, pages, directory):
    reader = RemoteReader(bucket.store, catalog, directory, FakeClock())
    reader.pages = pages
    catalog.watch_segments(reader.invalidate_segments)
    try:
        yield reader
    finally:
        await reader.close()


async def read_offsets(reader, start, stop=FAR, *, committed=True):
    offsets = []
    while raw := content(await reader.read(PART, start, max_bytes=1 << 20, stop=stop, committed=committed)):
        offsets += [header.base_offset for _, header in iter_batches(raw)]
        start = offsets[-1] + 1
    return offsets
