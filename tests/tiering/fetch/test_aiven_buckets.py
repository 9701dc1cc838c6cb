"""Reads from buckets written by Kafka with Aiven's plugin return exactly the source segments."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.aiven_buckets import KEYS, TRANSFORMED, VARIANTS, recorded_bucket, recorded_ring
from kit.builders.remote_log import FAR, Rows, content, list_segments, run
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.golden import golden
from tierd.base.errors import CorruptFile, StartRefused
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import find_faults
from tierd.reader.catalog.segment_loader import load_row, to_head_entry
from tierd.reader.listing.folders import list_objects
from tierd.reader.segments.producer_state import load_seed
from tierd.remote import crc
from tierd.remote.errors import KeyMissing
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing
from tierd.remote.format.segment.manifest import parse_manifest
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.batch import iter_batches
from tierd.storage.format.indexes import parse_txn_index
from tierd.tiering.fetch.extents import ReaderOptions
from tierd.tiering.fetch.remote_reader import RemoteReader
from tierd.tiering.startup.owner_check import require_key_ids

OPTIONS = ReaderOptions(first_bytes=1024, stretch_bytes=2048, range_bytes=8192, read_ahead=3)


@pytest.mark.parametrize("variant", VARIANTS)
def test_reads_return_every_byte_of_the_source(variant: str, tmp_path: Path) -> None:
    store, rows = recorded_bucket(variant)
    first = rows.segments[0]
    local = golden("aiven") / f"local-{variant}" / f"{first.topic}-0"
    expected = b"".join((local / f"{row.base:020d}.log").read_bytes() for row in rows.segments)

    async def work() -> None:
        reader = RemoteReader(store, rows, tmp_path, FakeClock(), OPTIONS, recorded_ring())
        data, offset = b"", first.base
        while (slice := await reader.read(first.part, offset, max_bytes=4000, stop=FAR, committed=True)).length:
            data += content(slice)
            offset = slice.stop or 0
        assert data == expected
        await reader.close()

    run(work)


@pytest.mark.parametrize("variant", ["txn", "txn-enc"])
def test_aborted_transactions_match_the_source_indexes(variant: str, tmp_path: Path) -> None:
    store, rows = recorded_bucket(variant)
    first = rows.segments[0]
    local = golden("aiven") / f"local-{variant}" / f"{first.topic}-0"
    aborted = [
        entry
        for row in rows.segments
        if (path := local / f"{row.base:020d}.txnindex").exists()
        for entry in parse_txn_index(path.read_bytes())
    ]
    assert aborted

    async def work() -> None:
        reader = RemoteReader(store, rows, tmp_path, FakeClock(), OPTIONS, recorded_ring())
        for offset in range(first.base, rows.segments[-1].next_base):
            slice = await reader.read(first.part, offset, max_bytes=1, stop=FAR, committed=True)
            named = {(txn.producer_id, txn.first_offset) for txn in slice.aborted}
            stop = slice.stop or 0
            content(slice)
            assert named == {
                (entry.producer_id, entry.first_offset)
                for entry in aborted
                if entry.marker_offset >= offset and entry.first_offset < stop
            }
        await reader.close()

    run(work)


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["plain-chunks", "zstd", "enc", "enc-nocomp"])
def test_timestamp_lookups_match_the_source(variant: str, tmp_path: Path) -> None:
    store, rows = recorded_bucket(variant)
    first = rows.segments[0]
    local = golden("aiven") / f"local-{variant}" / f"{first.topic}-0"
    headers = [h for row in rows.segments for _, h in iter_batches((local / f"{row.base:020d}.log").read_bytes())]

    async def work() -> None:
        reader = RemoteReader(store, rows, tmp_path, FakeClock(), OPTIONS, recorded_ring())
        found = await reader.largest_timestamp(first.part, start=0, stop=FAR)
        assert found is not None
        assert found.timestamp_ms == max(header.max_timestamp_ms for header in headers)
        jobs = [reader.by_time(first.part, h.max_timestamp_ms, start=0, stop=FAR) for h in headers[::7]]
        for header, at in zip(headers[::7], await asyncio.gather(*jobs), strict=True):
            assert at is not None
            assert at.timestamp_ms >= header.max_timestamp_ms
            assert at.offset <= header.last_offset
        await reader.close()

    run(work)


# Compressed and encrypted segments.
def damage(store: MemoryStore, key: str, at: int) -> None:
    raw = bytearray(store.get(key))
    raw[at] ^= 1
    store.put(key, raw, crc32c=crc.crc32c(raw))


async def first_bytes(store: MemoryStore, rows: Rows, directory: Path, ring: KeyRing, offset: int = 0) -> bytes:
    reader = RemoteReader(store, rows, directory, FakeClock(), OPTIONS, ring)
    try:
        part = rows.segments[0].part
        return content(await reader.read(part, offset, max_bytes=1, stop=FAR, committed=True))
    finally:
        await reader.close()


@pytest.mark.parametrize("variant", TRANSFORMED)
def test_read_fetches_only_the_chunks_it_needs(variant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, rows = recorded_bucket(variant)
    segment = rows.segments[1]
    key = segment.manifest_key
    chunks = parse_manifest(store.get(key), key).chunks
    requested: list[tuple[int | None, int | None]] = []
    get = store.get

    def recording_get(
        key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None
    ) -> bytes:
        if key == segment.log_key:
            requested.append((start, stop))
        return get(key, start, stop, if_match=if_match)

    monkeypatch.setattr(store, "get", recording_get)
    run(lambda: first_bytes(store, rows, tmp_path, recorded_ring(), segment.next_base - 1))
    ends = {chunks.chunk(number).stored.stop for number in range(chunks.count)}
    assert requested
    assert all(start in {0, *ends} and stop in ends for start, stop in requested)
    assert min(start or 0 for start, _ in requested) > segment.log_bytes // 4


@pytest.mark.parametrize("variant", ["enc", "enc-nocomp", "txn-enc"])
def test_read_without_the_encryption_key_names_the_key(
    variant: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store, rows = recorded_bucket(variant)
    assert {segment.key_id for segment in rows.segments} == {"key1"}
    with pytest.raises(KeyMissing, match="key 'key1'"):
        run(lambda: first_bytes(store, rows, tmp_path, NO_KEYS))
    assert "is encrypted with key 'key1'" in caplog.text


@pytest.mark.parametrize("variant", TRANSFORMED)
def test_corrupt_object_raises_instead_of_returning_data(variant: str, tmp_path: Path) -> None:
    store, rows = recorded_bucket(variant)
    for at in (0, 5, 1000):
        damage(store, rows.segments[0].log_key, at)
        rows.segments[0] = replace(rows.segments[0], log_etag=None)
        with pytest.raises(CorruptFile):
            run(lambda at=at: first_bytes(store, rows, tmp_path / str(at), recorded_ring()))  # type: ignore[misc]
        damage(store, rows.segments[0].log_key, at)


@pytest.mark.parametrize("variant", TRANSFORMED)
def test_range_corrupted_in_transit_is_fetched_again(
    variant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, rows = recorded_bucket(variant)
    expected = run(lambda: first_bytes(store, rows, tmp_path / "whole", recorded_ring()))
    get, seen = store.get, set[str]()

    def damaged_once(
        key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None
    ) -> bytes:
        raw = get(key, start, stop, if_match=if_match)
        if key in seen or key.endswith(".rsm-manifest"):
            return raw
        seen.add(key)
        return bytes(len(raw))

    monkeypatch.setattr(store, "get", damaged_once)
    assert run(lambda: first_bytes(store, rows, tmp_path / "again", recorded_ring())) == expected
    assert rows.segments[0].log_key in seen


def test_undecryptable_indexes_are_ignored_except_the_transaction_index(tmp_path: Path) -> None:
    store, rows = recorded_bucket("txn-enc")
    segment = rows.segments[0]
    expected = run(lambda: first_bytes(store, rows, tmp_path / "whole", recorded_ring(), segment.next_base - 1))
    for part in (segment.layout.offset, segment.layout.timestamp):
        damage(store, segment.indexes_key, part.start)
    rows.segments[0] = replace(segment, indexes_etag=None, layout=replace(segment.layout, transaction=None))
    found = run(lambda: first_bytes(store, rows, tmp_path / "without", recorded_ring(), segment.next_base - 1))
    assert found == expected
    assert segment.layout.transaction is not None
    damage(store, segment.indexes_key, segment.layout.transaction.start)
    rows.segments[0] = replace(segment, indexes_etag=None)
    with pytest.raises(CorruptFile):
        run(lambda: first_bytes(store, rows, tmp_path / "aborted", recorded_ring()))


@pytest.mark.parametrize("variant", VARIANTS)
def test_heads_and_listings_agree_on_stored_sizes(variant: str) -> None:
    store, _ = recorded_bucket(variant)
    listed = list_segments(store, KEYS, "tier/")
    rows = [row for found in listed if (row := load_row(store, KEYS, found, {})) is not None]
    named = {row.remote.segment_id: to_head_entry(row) for row in rows}
    assert [load_row(store, KEYS, found, named) for found in listed] == rows
    assert find_faults(rows, list_objects(store, KEYS, rows)) == {}
    assert all((row.remote.stored_bytes is None) == (variant not in TRANSFORMED) for row in rows)
    damage(store, rows[0].remote.log_key, 0)
    store.put(rows[-1].remote.log_key, b"", crc32c=0)
    assert set(find_faults(rows, list_objects(store, KEYS, rows))) == {rows[-1].remote.segment_id}


@pytest.mark.parametrize("variant", VARIANTS)
def test_producer_state_is_read_from_the_last_segment(variant: str) -> None:
    store, rows = recorded_bucket(variant)
    last = rows.segments[-1]
    local = golden("aiven") / f"local-{variant}" / f"{last.topic}-0"
    seed = load_seed(Bucket(store, KEYS, "memory:", recorded_ring()), rows.segments)
    assert seed.snapshot == (local / f"{last.next_base:020d}.snapshot").read_bytes()
    assert seed.leader_epochs.startswith(b"0\n")


def test_startup_is_refused_without_a_key_that_segments_use(tmp_path: Path) -> None:
    store, _ = recorded_bucket("enc")
    catalog = Catalog.open(tmp_path / "catalog.sqlite")
    rows = [row for found in list_segments(store, KEYS, "tier/") if (row := load_row(store, KEYS, found, {}))]
    catalog.mark_copy_finished(*rows)
    assert catalog.key_uses() == {"key1": (3, sum(row.remote.log_bytes for row in rows))}
    require_key_ids(catalog, recorded_ring())
    with pytest.raises(StartRefused, match="3 segments under 'key1'"):
        require_key_ids(catalog, NO_KEYS)
    catalog.mark_delete_started(*rows)
    require_key_ids(catalog, NO_KEYS)
    catalog.close()
