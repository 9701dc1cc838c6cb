"""A changed or empty ETag does not make an intact object unreadable, and does not hide different content."""

import itertools
from dataclasses import replace

import pytest

from kit.builders.remote_log import content
from kit.fakes.clock import FakeClock
from kit.harnesses.own_tierer import KEYS, no_report, run_identity, run_with_tierer
from tierd.base.errors import CorruptFile
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.crc import crc32c
from tierd.remote.errors import PreconditionFailed
from tierd.remote.stores.factory import Bucket
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.records import iter_records
from tierd.tiering.fetch.extents import ReaderOptions
from tierd.tiering.fetch.remote_reader import RemoteReader
from tierd.tiering.startup.catalog_rebuild import rebuild_catalog

VERSIONS = itertools.count()


def upload_again(store, key, data=None, etag=None):
    """Rewrite an object as a backup tool would: a new ETag, no stored checksum and no user metadata."""
    stored = store._objects[key]
    stored.data = stored.data if data is None else data
    etag = f'"v{next(VERSIONS)}"' if etag is None else etag
    stored.info = replace(stored.info, etag=etag, size=len(stored.data), crc32c=None, metadata=None)


def with_other_records(log):
    """The same offsets and size in valid batches, with one value changed."""
    position, header = next(iter(iter_batches(log)))
    records = list(iter_records(log[: header.size_bytes], header))
    changed = bytearray(log)
    changed[log.index(records[0].value, position + 61)] ^= 1
    changed[17:21] = crc32c(bytes(changed[21 : header.size_bytes])).to_bytes(4, "big")
    return bytes(changed)


async def archive_partition(harness):
    view = harness.adopt("codec-none-0")
    await harness.open(run_identity())
    await harness.copy()
    return view, [row.remote for row in harness.catalog.segments(view.id)]


async def read_segment(harness, catalog, segment):
    """Read all of *segment* with a new reader and an empty cache."""
    options = ReaderOptions(first_bytes=1, read_ahead=0)  # a segment within the first range needs no index
    reader = RemoteReader(harness.store, catalog, harness.root / f"cache{next(VERSIONS)}", FakeClock(), options)
    try:
        assert await reader.by_time(segment.part, 0, start=segment.base, stop=segment.next_base) is not None
        stop = segment.next_base
        return content(await reader.read(segment.part, segment.base, max_bytes=1 << 20, stop=stop, committed=True))
    finally:
        await reader.close()


def record_requests(store):
    requests = []
    store.before = lambda operation, key: requests.append(operation)
    return requests


def test_new_etag_is_checked_once_and_recorded(tmp_path):
    async def work(harness):
        view, segments = await archive_partition(harness)
        segment = segments[1]
        for key in (segment.log_key, segment.indexes_key):
            upload_again(harness.store, key)
        assert await read_segment(harness, harness.catalog, segment) == harness.store.get(segment.log_key)
        now = harness.catalog.covering(view.id, segment.base)
        assert (now.log_etag, now.indexes_etag) == tuple(
            harness.store.head(key).etag for key in (segment.log_key, segment.indexes_key)
        )
        requests = record_requests(harness.store)
        await read_segment(harness, harness.catalog, segment)
        assert requests == ["get", "get"]

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("server", ["reports etags", "omits etags", "rejects every if-match"])
def test_empty_etag_in_the_catalog_is_not_sent(tmp_path, server):
    async def work(harness):
        view, segments = await archive_partition(harness)
        row = harness.catalog.segments(view.id)[1]
        harness.catalog.mark_copy_finished(replace(row, remote=replace(row.remote, log_etag="")))
        upload_again(harness.store, row.remote.log_key, etag="" if server == "omits etags" else None)
        get = harness.store.get

        def strict_get(key, start=None, stop=None, *, if_match=None):
            if if_match == "" or (if_match is not None and server == "rejects every if-match"):
                raise PreconditionFailed(key, "412")
            return get(key, start, stop, if_match=if_match)

        harness.store.get = strict_get
        assert await read_segment(harness, harness.catalog, segments[1]) == get(row.remote.log_key)

    run_with_tierer(tmp_path, work)


@pytest.mark.parametrize("recorded", ["outdated", "empty"])
def test_other_valid_batches_of_the_same_size_are_rejected(tmp_path, recorded):
    async def work(harness):
        view, segments = await archive_partition(harness)
        segment, row = segments[1], harness.catalog.segments(view.id)[1]
        if recorded == "empty":
            harness.catalog.mark_copy_finished(replace(row, remote=replace(segment, log_etag="")))
        original = harness.store.get(segment.log_key)
        upload_again(harness.store, segment.log_key, with_other_records(original))
        with pytest.raises(CorruptFile, match="the object has been replaced: it has CRC-32C"):
            await read_segment(harness, harness.catalog, segment)
        upload_again(harness.store, segment.log_key, original)
        assert await read_segment(harness, harness.catalog, segment) == original

    run_with_tierer(tmp_path, work)


def test_copy_requests_an_etag_that_the_upload_response_omits(tmp_path):
    async def work(harness):
        put = harness.store.put

        def put_without_etag(key, data, **options):
            info = put(key, data, **options)
            return info if "/tierd/" in key else replace(info, etag="")

        harness.store.put = put_without_etag
        _, segments = await archive_partition(harness)
        assert segments[0].log_etag == harness.store.head(segments[0].log_key).etag
        assert segments[0].indexes_etag == harness.store.head(segments[0].indexes_key).etag

    run_with_tierer(tmp_path, work)


def test_rebuild_reports_new_etags_and_does_not_trust_them(tmp_path):
    async def work(harness):
        _, segments = await archive_partition(harness)
        intact, replaced = segments[1:3]
        upload_again(harness.store, intact.log_key)
        upload_again(harness.store, replaced.log_key, with_other_records(harness.store.get(replaced.log_key)))
        old, new = tmp_path / "state" / "catalog.sqlite", tmp_path / "new.sqlite"
        result = rebuild_catalog(
            Bucket(harness.store, KEYS, "memory:"), harness.clock, old=old, new=new, archive_id=None
        )
        assert [(difference.start, difference.what[:8]) for difference in result.differences] == [
            (intact.base, "new ETag"),
            (replaced.base, "new ETag"),
        ]
        catalog = Catalog.open(new)
        try:
            assert await read_segment(harness, catalog, intact) == harness.store.get(intact.log_key)
            with pytest.raises(CorruptFile, match="has been replaced"):
                await read_segment(harness, catalog, replaced)
        finally:
            catalog.close()

    run_with_tierer(tmp_path, work)


def test_archive_mode_checks_the_content_of_a_rewritten_object(tmp_path):
    async def work(harness):
        _, segments = await archive_partition(harness)
        intact, replaced = segments[1:3]
        catalog = Catalog.open(tmp_path / "archive.sqlite")
        try:
            inventory = BucketInventory(Bucket(ReadOnlyStore(harness.store), KEYS, "memory:"), catalog)
            inventory.scan()
            upload_again(harness.store, intact.log_key)
            upload_again(harness.store, replaced.log_key, with_other_records(harness.store.get(replaced.log_key)))
            inventory.scan()
            assert await read_segment(harness, catalog, intact) == harness.store.get(intact.log_key)
            with pytest.raises(CorruptFile, match="has been replaced"):
                await read_segment(harness, catalog, replaced)
        finally:
            catalog.close()

    run_with_tierer(tmp_path, work)


def test_archive_mode_rereads_a_head_without_an_etag(tmp_path):
    async def work(harness):
        view, segments = await archive_partition(harness)
        head = KEYS.head(view.name.topic, view.id.topic_id, 0)
        catalog = Catalog.open(tmp_path / "archive.sqlite")
        try:
            inventory = BucketInventory(Bucket(ReadOnlyStore(harness.store), KEYS, "memory:"), catalog)
            upload_again(harness.store, head, etag="")
            inventory.scan()
            moved = harness.store.get(head).replace(b'"log_start":0', b'"log_start":%d' % segments[1].base)
            upload_again(harness.store, head, moved, etag="")
            assert inventory.scan()[view.id.topic_id].partitions[0].log_start == segments[1].base
        finally:
            catalog.close()

    run_with_tierer(tmp_path, work)


def test_eviction_keeps_the_local_copy_of_a_replaced_object(tmp_path):
    async def work(harness):
        view, segments = await archive_partition(harness)
        intact, replaced = segments[1:3]
        original = harness.store.get(replaced.log_key)
        upload_again(harness.store, intact.log_key)
        upload_again(harness.store, replaced.log_key, with_other_records(original))
        await harness.tierer.evict_command.evict(no_report)
        assert harness.local.views[view.id].local_start == replaced.base
        assert harness.catalog.covering(view.id, intact.base).log_etag == harness.store.head(intact.log_key).etag
        await harness.local.until(lambda: not harness.local.remotes[view.id].lost)
        assert await read_segment(harness, harness.catalog, replaced) == original

    run_with_tierer(tmp_path, work)
