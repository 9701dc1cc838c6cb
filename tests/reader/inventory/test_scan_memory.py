"""A node keeps no objects for each archived segment, and that costs no requests."""

import asyncio
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from kit.builders.small_partitions import RequestLog
from kit.harnesses.long_archive import TOPIC, TOPIC_ID, LongArchive, measure_node
from kit.harnesses.watch_tierer import KEYS
from tierd.base.ids import PartitionId
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.head_summary import SpillFile
from tierd.remote.format.heads import read_head, update_head
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup

PART = PartitionId(TOPIC_ID, 0)


@pytest.mark.slow
@pytest.mark.full
def test_memory_of_a_leader_does_not_grow_with_the_segments(tmp_path: Path) -> None:
    """A leader has everything that a follower has. An entry takes over 600 bytes, and a listed object over 300.

    Bounded caches in the libraries count too: the JSON parser keeps up to 71 bytes for each segment id, and sqlite3
    keeps up to 200 references to cursors. The archive must be long enough for the latter to be negligible.
    """
    segments = 1_800  # one page, and 800 entries in the head itself
    _, short, long = (
        asyncio.run(measure_node(tmp_path / str(count), LongArchive(1, count), is_leader=True)).retained_bytes
        for count in (1, 2, segments)  # the first fills caches
    )
    assert long - short < segments * 150


@pytest.mark.parametrize("segments", [8, 10])
def test_rescans_neither_read_pages_nor_write_unchanged_listings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, segments: int
) -> None:
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 4)
    monkeypatch.setattr("tierd.reader.inventory.archived_topics._MAX_CHUNK_OBJECTS", 7)
    archive = LongArchive(1, segments)
    with closing(Catalog.open(tmp_path / "catalog.sqlite")) as catalog:
        inventory = BucketInventory(Bucket(archive, KEYS, "memory:"), catalog)
        topics = inventory.scan()
        with patch.object(SpillFile, "put", side_effect=AssertionError):
            assert inventory.scan() == topics
        stored = read_head(archive, KEYS, TOPIC, TOPIC_ID, 0)
        assert stored is not None
        head = replace(stored.head, epoch=1)
        update_head(archive, KEYS, lambda _: head, topic=TOPIC, topic_id=TOPIC_ID, partition=0)
        requests = RequestLog(archive)
        assert inventory.scan(incremental=True) == topics
        assert set(requests.gets) == {KEYS.archive, KEYS.head(TOPIC, TOPIC_ID, 0)}
        summary, durable = inventory.durable_ranges(PART)
        assert summary is not None
        assert (summary.read_head(), summary.spans, durable) == (head, ((0, archive.end),), ((0, archive.end),))
        assert tuple(summary.read_newest_first()) == head.entries[::-1]


def test_long_partitions_are_scanned_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tierd.reader.inventory.bucket_inventory._MAX_SEGMENTS_IN_FLIGHT", 256)
    with (
        closing(Catalog.open(Path(":memory:"))) as catalog,
        patch.object(TaskGroup, "imap_unordered", autospec=True, side_effect=TaskGroup.imap_unordered) as run,
    ):
        BucketInventory(Bucket(LongArchive(3, 100), KEYS, "memory:"), catalog).scan()
    _, _, partitions, window = run.call_args_list[0].args
    assert (len(partitions), window) == (3, 2)
