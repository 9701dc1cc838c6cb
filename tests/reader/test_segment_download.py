"""Downloading the part of a segment that precedes an overlapping one."""

from pathlib import Path

from kit.builders.plugin_bucket import PartitionBuilder
from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.own_tierer import KEYS
from kit.harnesses.restore import RestoreHarness
from tierd.remote.stores.factory import Bucket


def test_batch_that_spans_the_start_of_the_next_segment_is_not_dropped_silently(tmp_path: Path) -> None:
    store, first = MemoryStore(FakeClock()), PartitionBuilder("orders")
    second = PartitionBuilder("orders", topic_id=first.topic_id)
    for _ in range(2):
        first.data(1000, records=3)
        second.data(1000, records=4)
    first.upload(store, (0, 6))
    second.upload(store, (4, 8))
    (restored,) = RestoreHarness(Bucket(store, KEYS, "memory:"), tmp_path)()
    assert [(lost.start, lost.stop) for lost in restored.lost] == [(0, 4)]
    assert "a batch spans offset 4" in restored.lost[0].reason
