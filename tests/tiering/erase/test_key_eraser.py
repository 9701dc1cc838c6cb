"""The tierer's share of `tierd erase --key`."""

from dataclasses import replace
from random import Random
from unittest.mock import AsyncMock

import pytest

from kit.harnesses.own_tierer import no_report
from kit.harnesses.rewriting import PLAIN, run_with_log
from tierd.base.errors import TierdError
from tierd.base.ids import Uuid
from tierd.query.archive_reader import ArchiveReader
from tierd.query.key_indexer import index_topic
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.remote.format.key_erasures import ErasureEnd, KeyErasure
from tierd.storage.compaction.erased_keys import ErasedKeys, hash_erased_key
from tierd.tiering.erase.key_eraser import KeyEraser
from tierd.tiering.erase.key_records import KeyErasureRecords
from tierd.tiering.erase.own_eraser import OwnEraser
from tierd.tiering.rewrite.repair import repair_segment

SALT = bytes(16)


async def erase(log, *keys, stop=None):
    tierer = log.tierer
    own = OwnEraser(tierer.context, tierer.publisher, tierer.scheduler, AsyncMock(), tierer.wal_eraser)
    eraser = KeyEraser(own, tierer.rewriter, tierer.retention.deleter, KeyErasureRecords(tierer.context.bucket))
    tierer.context.find_erased_keys = eraser.records.find_keys
    erasure = KeyErasure(
        erasure_id=Uuid(keys[0].ljust(16)),
        topic=log.log.name.topic,
        requested_ms=log.clock.now_ms(),
        ends=(ErasureEnd(topic_id=log.part.topic_id, partition=log.part.partition, stop=stop or log.log.log_end),),
        salt=SALT.hex(),
        digests=tuple(hash_erased_key(key, SALT).hex() for key in keys),
    )
    await eraser.record(erasure)
    result = await eraser.erase(erasure, keys, no_report)
    await eraser.record(replace(erasure, is_complete=True))
    return result


def list_logs(log):
    return [info.key for info in log.store.list("") if info.key.endswith(".log")]


async def write_segments(log, *keys):
    for key in keys:
        log.put((b"other", b"kept"), (key, b"value of " + key))
        log.roll()
    await log.upload()


@pytest.mark.parametrize("seed", range(3))
def test_only_the_keys_below_the_end_are_removed(tmp_path, seed):
    async def scenario(log):
        log.write_randomly(Random(seed), 40)
        await log.upload()
        await log.compact()
        log.write_randomly(Random(-seed), 20)
        await log.upload()
        stop = log.log.log_end - 10

        result = await erase(log, b"k1", b"k2", stop=stop)

        assert (result.remainders, result.is_settled) == ((), True)
        expected = [row for row in log.committed if row[2] not in (b"k1", b"k2") or row[0] >= stop]
        assert log.read_committed() == expected != log.committed
        assert list_logs(log) == [segment.log_key for segment in log.list_segments()]

    run_with_log(tmp_path, PLAIN, scenario)


def test_key_index_spares_the_download_of_other_segments(tmp_path):
    async def scenario(log):
        await write_segments(log, b"a", b"gone", b"b")
        await log.tierer.publisher.flush()
        inventory = BucketInventory(log.bucket, catalog := Catalog.open(IN_MEMORY))
        inventory.scan()
        index_topic(log.bucket, ArchiveReader(inventory), log.log.name.topic)
        catalog.close()
        first, second, third = list_logs(log)
        reads = set()
        log.store.before = lambda operation, key: reads.add(key) if operation.startswith(("get", "open")) else None

        result = await erase(log, b"gone")

        assert (result.records, reads & {first, second, third}) == ({log.part: 1}, {second})
        assert [info.key for info in log.store.list("") if info.key.endswith(".keys")] == []

    run_with_log(tmp_path, PLAIN, scenario)


def test_expired_segment_with_the_key_loses_its_delete_delay(tmp_path):
    async def scenario(log):
        await write_segments(log, b"gone", b"a", b"b")
        _, *others = list_logs(log)
        log.harness.local.set(log.part, log_start=4)
        await log.tierer.record_deletion(log.part, 4)

        result = await erase(log, b"gone")

        assert (result.remainders, list_logs(log)) == ((), others)

    run_with_log(tmp_path, PLAIN, scenario)


def test_repair_from_a_copy_with_the_key_leaves_it_out(tmp_path):
    async def scenario(log):
        await write_segments(log, b"gone")
        await erase(log, b"gone")
        context, replacer = log.tierer.context, log.tierer.rewriter.replacer
        (lost,) = context.catalog.segments(log.part)
        log.store.delete([lost.remote.log_key])

        async with replacer.session():
            await repair_segment(context, replacer, context.views[log.part], lost)

        assert [row[2] for row in log.read_committed()] == [b"other"]

    run_with_log(tmp_path, PLAIN, scenario)


def test_upload_with_an_erased_key_is_refused(tmp_path):
    async def scenario(log):
        await erase(log, b"gone", stop=2)
        log.put((b"other", b"kept"), (b"gone", b"value"))
        log.roll()
        view = log.log.view()

        with pytest.raises(TierdError, match="has erased records"):
            log.tierer.scheduler.runner.run(view, view.closed[0], set())

        assert list_logs(log) == []

    run_with_log(tmp_path, PLAIN, scenario)


def test_each_key_keeps_the_latest_of_its_ends():
    first, second = (hash_erased_key(key, SALT) for key in (b"a", b"b"))
    keys = ErasedKeys.of([(SALT, [first], 9), (SALT, [first, second], 5)])
    asked = [(8, b"a"), (9, b"a"), (4, b"b"), (5, b"b"), (0, b"c"), (0, None)]
    assert [keys.selects(*record) for record in asked] == [True, False, True, False, False, False]


def test_unknown_segment_is_kept_if_it_may_be_the_only_copy_of_archived_records(tmp_path):
    async def scenario(log):
        await write_segments(log, b"a")
        (committed,) = list_logs(log)
        folder = committed.rpartition("/")[0]
        covered, abandoned, uncovered = (f"{folder}/{base:020}-{str(base) * 21}A.log" for base in (1, 2, 3))
        for key in (covered, abandoned, uncovered, uncovered.replace(".log", ".rsm-manifest")):
            log.store.put(key, b"", crc32c=0)

        result = await erase(log, b"gone", stop=4)

        assert (list_logs(log), [item.failed for item in result.remainders]) == ([committed, uncovered], [True])

    run_with_log(tmp_path, PLAIN, scenario)
