"""An unparsable object is never treated as absent: it is read again, rebuilt from the batches, or reported."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kit.builders.plugin_bucket import PartitionBuilder, bucket_of
from kit.fakes.clock import FakeClock
from kit.harnesses.inventory import KEYS, PLAIN, InventoryHarness, head_of
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.crc import crc32c
from tierd.remote.format.heads import HEAD
from tierd.storage.view import AbortedTxn
from tierd.tiering.fetch.remote_reader import RemoteReader


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[InventoryHarness]:
    made = InventoryHarness(tmp_path)
    with closing(made.catalog):
        yield made


def flipped(raw: bytes, at: int) -> bytes:
    return raw[:at] + bytes([raw[at] ^ 1]) + raw[at + 1 :]


@pytest.mark.parametrize("damaged", [1, 2])
def test_open_transactions_are_rebuilt_from_batches_if_snapshots_are_corrupt(tmp_path: Path, damaged: int) -> None:
    partition = PartitionBuilder("t")
    partition.data(1)
    first = partition.data(2, producer=(7, 0))
    partition.data(3)
    bucket = bucket_of([(partition, [(0, 1), (1, 2), (2, 3)])])
    for info in [listed for listed in bucket.store.list("") if listed.key.endswith(".indexes")][-damaged:]:
        bucket.store.put(info.key, bytes(info.size), crc32c=crc32c(bytes(info.size)))
    with closing(Catalog.open(tmp_path / "catalog")) as catalog:
        assert BucketInventory(bucket, catalog).scan()[partition.topic_id].partitions[0].last_stable == first


@pytest.mark.parametrize(("times", "lost"), [(1, ()), (3, ((60, 120),))])
def test_manifest_corrupted_in_transit_is_retried_by_the_next_scan(
    harness: InventoryHarness, monkeypatch: pytest.MonkeyPatch, times: int, lost: object
) -> None:
    real_get, manifest, left = harness.store.get_with_info, harness.keys(60)[-1], iter(range(times))

    def corrupt_in_transit(key: str) -> Any:
        info, raw = real_get(key)
        return info, flipped(raw, 0) if key == manifest and next(left, None) is not None else raw

    monkeypatch.setattr(harness.store, "get_with_info", corrupt_in_transit)
    assert harness.partition().remote.lost == lost
    assert harness.partition().remote.lost == ()


def test_corrupt_head_keeps_the_last_log_start_and_is_reported(harness: InventoryHarness) -> None:
    harness.scan()
    key = KEYS.head("plain", PLAIN, 0)
    HEAD.put(harness.store, key, replace(head_of(harness), log_start=70))
    harness.scan()
    harness.put(key, b"{")
    assert harness.partition().log_start == 70
    assert key in str(harness.inventory.error)


@pytest.mark.parametrize("with_crc", [True, False])
def test_transaction_index_corrupted_in_transit_hides_no_abort(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, with_crc: bool
) -> None:
    harness = InventoryHarness(tmp_path, "txn")
    part, real_get, corrupted = harness.partition().remote.id, harness.store.get, set[str]()
    rows = harness.catalog.segments(part)
    if not with_crc:
        harness.catalog.mark_copy_finished(
            *(replace(row, remote=replace(row.remote, indexes_crc=None)) for row in rows)
        )
    else:
        crcs = [replace(row.remote, indexes_crc=crc32c(real_get(row.remote.indexes_key))) for row in rows]
        harness.catalog.mark_copy_finished(
            *(replace(row, remote=remote) for row, remote in zip(rows, crcs, strict=True))
        )

    def corrupt_in_transit(key: str, *span: int, **kwargs: Any) -> bytes:
        raw = real_get(key, *span, **kwargs)
        if not key.endswith(".indexes") or key in corrupted:
            return raw
        corrupted.add(key)
        return flipped(raw, len(raw) - 25)  # in the producer id of the last abort

    async def aborted(cache: str) -> tuple[AbortedTxn, ...]:
        reader = RemoteReader(harness.store, harness.catalog, tmp_path / cache, FakeClock())
        found = await reader.read(part, 0, max_bytes=1 << 20, stop=1 << 20, committed=True)
        found.release()
        await reader.close()
        return found.aborted

    with closing(harness.catalog):
        expected = asyncio.run(aborted("sound"))
        monkeypatch.setattr(harness.store, "get", corrupt_in_transit)
        assert expected
        assert asyncio.run(aborted("spoilt")) == expected
