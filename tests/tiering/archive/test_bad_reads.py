"""What does not parse is never taken for nothing: it is read again, made anew from the records, or said."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from kit.clock import FakeClock
from kit.looking import KEYS, PLAIN, Looking, head_of
from kit.made_bucket import MadePartition, bucket_of
from tierd.remote.crc import crc32c
from tierd.remote.metadata.heads import HEAD
from tierd.storage.view import AbortedTxn
from tierd.tiering.catalog.catalog import Catalog
from tierd.tiering.inventory.bucket_inventory import BucketInventory
from tierd.tiering.reader import RemoteReader


@pytest.fixture
def looking(tmp_path: Path) -> Iterator[Looking]:
    made = Looking(tmp_path)
    with closing(made.catalog):
        yield made


def flipped(raw: bytes, at: int) -> bytes:
    return raw[:at] + bytes([raw[at] ^ 1]) + raw[at + 1 :]


@pytest.mark.parametrize("damaged", [1, 2])
def test_without_snapshots_the_batches_say_what_is_open(tmp_path: Path, damaged: int) -> None:
    made = MadePartition("t")
    made.data(1)
    first = made.data(2, producer=(7, 0))
    made.data(3)
    bucket = bucket_of([(made, [(0, 1), (1, 2), (2, 3)])])
    for info in [one for one in bucket.store.list("") if one.key.endswith(".indexes")][-damaged:]:
        bucket.store.put(info.key, bytes(info.size), crc32c=crc32c(bytes(info.size)))
    with closing(Catalog.open(tmp_path / "catalog")) as catalog:
        assert BucketInventory(bucket, catalog).scan()[made.topic_id].partitions[0].last_stable == first


@pytest.mark.parametrize(("times", "lost"), [(1, ()), (3, ((60, 120),))])
def test_a_manifest_that_came_damaged_is_no_gap_for_long(
    looking: Looking, monkeypatch: pytest.MonkeyPatch, times: int, lost: object
) -> None:
    sound, manifest, left = looking.store.get_with_info, looking.keys(60)[-1], iter(range(times))

    def on_the_way(key: str) -> Any:
        info, raw = sound(key)
        return info, flipped(raw, 0) if key == manifest and next(left, None) is not None else raw

    monkeypatch.setattr(looking.store, "get_with_info", on_the_way)
    assert looking.part().remote.lost == lost
    assert looking.part().remote.lost == ()


def test_a_head_that_rots_brings_no_deleted_record_back_in_silence(looking: Looking) -> None:
    looking.look()
    key = KEYS.head("plain", PLAIN, 0)
    HEAD.put(looking.store, key, replace(head_of(looking), log_start=70))
    looking.look()
    looking.put(key, b"{")
    assert looking.part().log_start == 70
    assert key in str(looking.survey.error)


@pytest.mark.parametrize("with_crc", [True, False])
def test_a_transaction_index_that_came_damaged_hides_no_abort(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, with_crc: bool
) -> None:
    looking = Looking(tmp_path, "txn")
    part, sound, spoilt = looking.part().remote.id, looking.store.get, set[str]()
    rows = looking.catalog.segments(part)
    if not with_crc:
        looking.catalog.mark_copy_finished(
            *(replace(row, remote=replace(row.remote, indexes_crc=None)) for row in rows)
        )
    else:
        crcs = [replace(row.remote, indexes_crc=crc32c(sound(row.remote.indexes_key))) for row in rows]
        looking.catalog.mark_copy_finished(*(replace(row, remote=one) for row, one in zip(rows, crcs, strict=True)))

    def on_the_way(key: str, *span: int, **how: Any) -> bytes:
        raw = sound(key, *span, **how)
        if not key.endswith(".indexes") or key in spoilt:
            return raw
        spoilt.add(key)
        return flipped(raw, len(raw) - 25)  # in the producer id of the last abort

    async def aborted(cache: str) -> tuple[AbortedTxn, ...]:
        reader = RemoteReader(looking.store, looking.catalog, tmp_path / cache, FakeClock())
        found = await reader.read(part, 0, max_bytes=1 << 20, stop=1 << 20, committed=True)
        found.release()
        await reader.close()
        return found.aborted

    with closing(looking.catalog):
        expected = asyncio.run(aborted("sound"))
        monkeypatch.setattr(looking.store, "get", on_the_way)
        assert expected
        assert asyncio.run(aborted("spoilt")) == expected
