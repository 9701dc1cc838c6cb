"""Incremental scans agree with complete ones, whatever the writers of a watch mode cluster do to a partition."""

import asyncio
import random
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.kafka_log_dirs import write_partition
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, WatchTiererHarness
from tierd.base.clock import SystemClock
from tierd.base.ids import PartitionId, TopicPartition
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CopyState
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.partition_scanner import ScanDepth
from tierd.reader.listing.page_loader import PageLoader
from tierd.remote.format.head_pages import HeadEntry
from tierd.remote.format.heads import Gap, Head, list_heads, read_head, update_head
from tierd.remote.stores.factory import Bucket
from tierd.watch.model.head_coverage import missing_ranges, with_entries, with_lower_log_start

NAME, SEGMENTS = TopicPartition("orders", 0), 40
REFRESH = ScanDepth(partition_entries=0, is_serving=True)


@pytest.fixture(scope="module")
def uploaded(tmp_path_factory: pytest.TempPathFactory) -> MemoryStore:
    """A bucket with one partition, whose segment n has the offsets [2n, 2n + 2)."""

    async def upload() -> None:
        write_partition(root / "data", str(NAME), (*range(0, 2 * SEGMENTS + 1, 2), 2 * SEGMENTS))
        harness, cluster = WatchTiererHarness(root, store, root / "data", 1, "127.0.0.1:1", "*"), FakeClusterClient()
        cluster.lead(NAME, 2 * SEGMENTS)
        harness.tierer.pipeline.poller.cluster = cluster  # type: ignore[assignment]
        try:
            await harness.tierer.join_archive()
            await harness.run_cycle()
        finally:
            await harness.close()

    root, store = tmp_path_factory.mktemp("uploaded"), MemoryStore(SystemClock())
    asyncio.run(upload())
    return store


class Writers:
    """Replays the segments of *source* into an empty bucket. Each action returns the next head."""

    def __init__(self, source: MemoryStore, seed: int) -> None:
        (key,) = list_heads(source, KEYS)
        stored = read_head(source, KEYS, key.topic, key.topic_id, 0)
        assert stored is not None
        self.source, self.store, self.random = source, MemoryStore(SystemClock()), random.Random(seed)
        self.part, self.entries = PartitionId(key.topic_id, 0), stored.head.entries
        self.head = replace(stored.head, entries=(), log_start=4, begun_at=4, copied_to=4)

    def publish(self, head: Head) -> None:
        self.head = new = replace(head, updated_ms=self.head.updated_ms + 1)
        update_head(self.store, KEYS, lambda _: new, topic=NAME.topic, topic_id=self.part.topic_id, partition=0)

    def append(self, skipped: int = 0) -> Head:
        """The head may lag behind the manifests."""
        start = (self.head.copied_to or 0) // 2 + skipped
        added = self._upload(self.entries[start : start + self.random.randint(1, 3)])
        return with_entries(self.head, added[: self.random.randint(1, 3)])

    def skip(self) -> Head:
        return self.append(skipped=1)

    def fill(self) -> Head:
        missing = missing_ranges(self.head, [(0, 2 * SEGMENTS)], beyond_end=False)
        if not missing:
            return self.head
        start = self.random.choice(missing)[0]
        return with_entries(with_lower_log_start(self.head, start), self._upload(self.entries[start // 2 :][:1]))

    def accept(self) -> Head:
        missing = missing_ranges(self.head, [(self.head.log_start, 2 * SEGMENTS)], beyond_end=False)
        return replace(self.head, gaps=tuple(Gap(start=start, stop=stop, reason="lost") for start, stop in missing))

    def lose(self) -> Head:
        """The leader finds that a segment's objects are gone. `fill` may upload it again."""
        lost = self.random.sample(self.head.entries, min(1, len(self.head.entries)))
        self._delete(lost)
        return replace(self.head, entries=tuple(entry for entry in self.head.entries if entry not in lost))

    def expire(self) -> Head:
        log_start = min(self.head.log_start + self.random.randint(1, 6), self.head.copied_to or 0)
        return replace(self.head, log_start=log_start)

    def delete_expired(self) -> Head:
        self._delete([entry for entry in self.entries if entry.next_base <= self.head.log_start])
        return replace(self.head, entries=tuple(e for e in self.head.entries if e.next_base > self.head.log_start))

    def rewind(self) -> Head:
        """An unclean election. The discarded segments stay in the bucket."""
        kept = self.head.entries[: -self.random.randint(1, 5)]
        end = max(kept[-1].next_base if kept else 0, self.head.log_start)
        return replace(self.head, epoch=self.head.epoch + 1, entries=kept, copied_to=end)

    def _upload(self, entries: tuple[HeadEntry, ...]) -> tuple[HeadEntry, ...]:
        for key in self._list_keys(entries):
            info, raw = self.source.get_with_info(key)
            self.store.put(key, raw, crc32c=info.crc32c, metadata=info.metadata)
        return entries

    def _delete(self, entries: list[HeadEntry]) -> None:
        self.store.delete(self._list_keys(tuple(entries)))

    def _list_keys(self, entries: tuple[HeadEntry, ...]) -> list[str]:
        folder = KEYS.partition_folder(NAME.topic, self.part.topic_id, 0)
        stems = tuple(f"{folder}{entry.base:020}" for entry in entries)
        return [info.key for info in self.source.list(folder) if info.key.startswith(stems)]


def scan(inventory: BucketInventory, part: PartitionId, depth: ScanDepth | None = None) -> object:
    (topic,) = inventory.scan(incremental=depth is None, depth=depth).values()
    (view,) = topic.partitions
    pages = PageLoader(inventory.catalog, inventory.bucket, inventory.older)
    rows = pages.read(lambda: inventory.catalog.segments(part, CopyState.COPY_FINISHED))
    live = [row.remote for row in rows if row.remote.next_base > view.log_start]
    if inventory.listed_from(part):  # these two are estimates
        size_bytes = sum(segment.size_bytes for segment in live)
        view = replace(view, remote=replace(view.remote, start=live[0].base, size_bytes=size_bytes))
    return view, inventory.durable_ranges(part)[1], [segment.segment_id for segment in live]


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "depth"), [(0, None), (1, None), (2, None), (3, REFRESH), (4, REFRESH)])
def test_incremental_scan_equals_complete_scan(
    uploaded: MemoryStore, seed: int, depth: ScanDepth | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", 4)
    writers = Writers(uploaded, seed)
    if seed == 4:  # as in own mode
        writers.head = replace(writers.head, node=None, begun_at=None)
    bucket = Bucket(writers.store, KEYS, "memory:")
    actions = [writers.append] * 6 + [writers.skip, writers.fill, writers.fill, writers.accept]
    actions += [writers.lose, writers.expire, writers.delete_expired, writers.rewind]
    with closing(Catalog.open(Path(":memory:"))) as catalog:
        inventory = BucketInventory(bucket, catalog)
        for _ in range(25):
            for action in writers.random.choices(actions, k=writers.random.randint(1, 2)):
                writers.publish(action())
            with closing(Catalog.open(Path(":memory:"))) as empty:
                assert scan(inventory, writers.part, depth) == scan(BucketInventory(bucket, empty), writers.part)


def test_refresh_finds_new_and_restored_segments_at_once_and_old_damage_after_a_failed_read(uploaded) -> None:
    writers = Writers(uploaded, 0)
    writers.publish(replace(with_entries(writers.head, writers._upload(writers.entries[2:30])), node=None))
    with closing(Catalog.open(Path(":memory:"))) as catalog:
        inventory = BucketInventory(Bucket(writers.store, KEYS, "memory:"), catalog)

        def refresh() -> object:
            (view,) = inventory.scan(depth=REFRESH)[writers.part.topic_id].partitions
            return view.log_end, view.remote.lost

        assert refresh() == (60, ())
        writers._upload(writers.entries[30:31])
        writers._delete([writers.entries[5]])
        assert refresh() == (62, ())
        inventory.damaged.add(writers.part)
        assert refresh() == refresh() == (62, ((10, 12),))
        writers._upload([writers.entries[5]])
        assert refresh() == (62, ())
