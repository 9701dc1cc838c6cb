"""Loads a partition from the bucket into a catalog that already knows it."""

from contextlib import closing

import pytest

from kit.builders.competing_segments import PART, CompetingSegments
from kit.builders.remote_log import list_segments
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.overlap_resolution import RunStart
from tierd.reader.catalog.partition_loader import PartitionLoader
from tierd.remote.format.heads import read_head
from tierd.remote.stores.factory import Bucket


def test_claim_does_not_supersede_a_segment_that_a_lost_head_had_confirmed(tmp_path):
    """The run of epoch 2 claimed offset 10, but lost its records. The run of epoch 3 has listed the older ones."""
    bucket = Bucket(MemoryStore(FakeClock()), KEYS, "memory:")
    log = CompetingSegments(bucket)
    log.write_head(3, [log.upload(0, 10, {1: 0}, owner_epoch=1), log.upload(10, 25, {1: 0}, owner_epoch=1)])
    head = read_head(bucket.store, KEYS, "t", PART.topic_id, 0).head
    runs = [RunStart(1, 0), RunStart(2, 10), RunStart(3, 25)]
    listed = list_segments(bucket.store, KEYS, "")
    with closing(Catalog.open(tmp_path / "catalog.sqlite")) as catalog:
        loader = PartitionLoader(bucket, catalog, lambda: 0)
        for current_head in (head, None):
            loaded = loader.load(PART, listed, current_head, runs)
            assert ([row.remote.base for row in loaded.authoritative], loaded.superseded) == ([0, 10], ())


@pytest.mark.parametrize(
    ("runs", "bases"),
    [
        ([RunStart(1, 0), RunStart(2, 30)], [0, 10, 20]),
        ([RunStart(1, 0), RunStart(2, 15)], [0, 20]),
        ([], [0, 20]),
    ],
    ids=["same history", "a later run has reused its offsets", "no claims"],
)
def test_owner_takes_back_a_segment_that_its_head_omits(tmp_path, runs, bases):
    bucket = Bucket(MemoryStore(FakeClock()), KEYS, "memory:")
    log = CompetingSegments(bucket)
    first, _, last = (log.upload(base, base + 10, {1: 0}, owner_epoch=1) for base in (0, 10, 20))
    log.write_head(2, [first, last])
    head = read_head(bucket.store, KEYS, "t", PART.topic_id, 0).head
    with closing(Catalog.open(tmp_path / "catalog.sqlite")) as catalog:
        loader = PartitionLoader(bucket, catalog, lambda: 0)
        loaded = loader.load(PART, list_segments(bucket.store, KEYS, ""), head, runs)
    assert [row.remote.base for row in loaded.authoritative] == bases
