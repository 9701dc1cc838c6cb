"""The work for one more segment does not grow with the partition, and has the same result as the complete work."""

import asyncio
import random
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.kafka_log_dirs import remove_segment, write_partition, write_segment
from kit.builders.paged_partition import record_requests
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, WatchTiererHarness
from tierd.base.clock import SystemClock
from tierd.base.errors import TierdError
from tierd.base.ids import TopicPartition
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.schema import CopyState
from tierd.reader.catalog.segment_loader import to_head_entry
from tierd.reader.inventory.bucket_inventory import BucketInventory
from tierd.reader.inventory.partition_scanner import ScanDepth
from tierd.remote.format.heads import HEAD, Gap, Head, page_key, read_head
from tierd.tiering.retention.remote_deleter import delete_segments
from tierd.tiering.upload.head_writer import REPLACED_PAGE_DELAY_MS
from tierd.watch.leader import leadership

NAME = TopicPartition("orders", 0)
SEGMENTS, PAGE_ENTRIES = 30, 4


class LongPartition(WatchTiererHarness):
    """A partition whose segments have two records each."""

    def __init__(self, root: Path) -> None:
        self.end, self.cluster = 2 * SEGMENTS, FakeClusterClient()
        self.directory = write_partition(root / "data", str(NAME), (*range(0, self.end + 1, 2), self.end))
        self.cluster.lead(NAME, self.end)
        super().__init__(root, MemoryStore(SystemClock()), root / "data", 1, "127.0.0.1:1", "*")
        self.tierer.pipeline.poller.cluster = self.cluster  # type: ignore[assignment]
        self.catalog = self.tierer.context.catalog

    async def start(self) -> None:
        await self.tierer.join_archive()
        await self.run_cycle()
        (self.part,) = self.tierer.pipeline.broker.replicas
        for base in range(0, self.end, 2):
            remove_segment(self.directory, base)

    async def append(self) -> None:
        write_segment(self.directory, self.end, range(self.end, self.end + 2))
        self.end += 2
        write_segment(self.directory, self.end, ())
        self.cluster.lead(NAME, self.end)
        await self.run_cycle()
        remove_segment(self.directory, self.end - 2)

    async def expire(self) -> None:
        first, second, *_ = self.catalog.segments(self.part, CopyState.COPY_FINISHED)
        self.tierer.retention.record_log_start(self.part, second.remote.next_base)
        await self.delete(first)

    async def lose(self) -> None:
        """Lose a segment in the middle and accept that."""
        row = random.choice(self.catalog.segments(self.part, CopyState.COPY_FINISHED)[3:-1])
        await self.delete(row)
        await self.tierer.gaps.accept("orders", 0, None, None, who="a", why="b", dry=False)

    async def rewrap(self) -> None:
        row = random.choice(self.catalog.segments(self.part, CopyState.COPY_FINISHED))
        self.catalog.record_rewrap(row, "key", row.manifest_bytes)

    async def delete(self, row: object) -> None:
        await asyncio.to_thread(
            delete_segments, self.bucket, self.catalog, self.tierer.context.refusals, [row], now_ms=0
        )

    @property
    def head(self) -> Head:
        stored = read_head(self.store, KEYS, "orders", self.part.topic_id, 0)
        assert stored is not None
        return stored.head

    def require_head_matches_catalog(self) -> None:
        rows = self.catalog.segments(self.part, CopyState.COPY_FINISHED)
        assert self.head.entries == tuple(map(to_head_entry, rows))


async def archive_and_stop(root: Path) -> LongPartition:
    long = LongPartition(root)
    try:
        await long.start()
    finally:
        await long.close()
    return long


@asynccontextmanager
async def restart(root: Path, long: LongPartition):
    """Yield a new tierer that has taken over the partition of the stopped one."""
    again = WatchTiererHarness(root, long.store, root / "data", 1, "127.0.0.1:1", "*")
    again.tierer.pipeline.poller.cluster = long.cluster
    try:
        await again.tierer.join_archive()
        await again.run_cycle()
        yield again
    finally:
        await again.close()


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_PAGE_ENTRIES", PAGE_ENTRIES)
    monkeypatch.setattr("tierd.remote.format.head_pages.MAX_HEAD_ENTRIES", 2)


def test_last_page_is_extended_and_its_old_versions_are_deleted_after_a_delay(tmp_path: Path, monkeypatch) -> None:
    async def run() -> None:
        long = LongPartition(tmp_path)

        async def count_unused_pages() -> int:
            await long.tierer.publisher.replaced_pages.delete_due()
            long.require_head_matches_catalog()
            return len([*long.store.list(KEYS.pages_folder("orders", long.part.topic_id, 0))]) - len(long.head.pages)

        try:
            await long.start()
            for _ in range(6):
                await long.append()
            assert {page.entries for page in long.head.pages} == {PAGE_ENTRIES}
            assert await count_unused_pages() >= 2
            later_ms = SystemClock().monotonic_ms() + REPLACED_PAGE_DELAY_MS
            monkeypatch.setattr(SystemClock, "monotonic_ms", lambda _: later_ms)
            assert await count_unused_pages() == 0
            for _ in range(2):
                await long.expire()
                await long.tierer.publisher.flush()
            later_ms += REPLACED_PAGE_DELAY_MS
            assert await count_unused_pages() == 1, "the page of a head with a log start offset is left to the sweep"
        finally:
            await long.close()

    asyncio.run(run())


def test_new_segment_costs_no_work_for_the_older_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        long, counts = LongPartition(tmp_path), list[int]()
        try:
            await long.start()
            list_objects, read_rows = long.store.list, Catalog.segments_between

            def counted(found: list) -> list:
                counts.append(len(found))
                return found

            monkeypatch.setattr(long.store, "list", lambda *args, **kw: iter(counted([*list_objects(*args, **kw)])))
            monkeypatch.setattr(Catalog, "segments_between", lambda *args: counted(read_rows(*args)))
            await long.append()
            assert long.inventory.heads[long.part].copied_to == long.end
            assert max(counts) < SEGMENTS / 2
        finally:
            await long.close()

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_incremental_heads_and_scans_equal_complete_ones(tmp_path: Path, seed: int) -> None:
    async def run() -> None:
        long = LongPartition(tmp_path)
        try:
            await long.start()
            for step in random.choices([long.append, long.expire, long.lose], (6, 3, 1), k=20):
                await step()
                assert await long.tierer.publisher.flush() is None
                long.require_head_matches_catalog()
                with closing(Catalog.open(Path(":memory:"))) as catalog:
                    complete = BucketInventory(long.bucket, catalog)
                    assert long.inventory.scan(incremental=True) == complete.scan()
                    assert long.inventory.durable_ranges(long.part) == complete.durable_ranges(long.part)
                    assert long.inventory_catalog.segments(long.part) == catalog.segments(long.part)
        finally:
            await long.close()

    random.seed(seed)
    asyncio.run(run())


def test_idle_leader_adds_totals_to_the_pages_of_an_earlier_release(tmp_path: Path) -> None:
    async def run() -> None:
        long = await archive_and_stop(tmp_path)
        key, before = KEYS.head("orders", long.part.topic_id, 0), long.head
        stored = HEAD.get(long.store, key)[0]
        HEAD.put(long.store, key, replace(stored, pages=tuple(replace(page, totals=None) for page in stored.pages)))
        async with restart(tmp_path, long):
            pass
        assert [(page, page.totals) for page in long.head.pages] == [(page, page.totals) for page in before.pages]

    asyncio.run(run())


def test_new_leader_replaces_a_lost_page_and_keeps_the_log_start(tmp_path: Path) -> None:
    async def run() -> None:
        long = await archive_and_stop(tmp_path)
        before, folder = long.head, KEYS.partition_folder("orders", long.part.topic_id, 0)
        first_objects = [info.key for info in long.store.list(f"{folder}{0:020}")]
        long.store.delete([page_key(KEYS, before, before.pages[0]), *first_objects])
        async with restart(tmp_path, long) as again:
            await again.tierer.context.pages.tick()
            assert await again.tierer.publisher.flush() is None
        assert (long.head.log_start, long.head.entries) == (0, before.entries[1:])

    asyncio.run(run())


def test_few_partitions_with_pages_are_taken_over_at_once(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(leadership, "_MAX_PAGED_TAKEOVERS", 2)
    store, cluster = MemoryStore(SystemClock()), FakeClusterClient()
    take_over, running, counts = leadership.LeadershipManager._take_over, set(), []
    for name in (TopicPartition("orders", number) for number in range(4)):
        write_partition(tmp_path / "data", str(name), (*range(0, 13, 2), 12))
        cluster.lead(name, 12)

    async def count(manager, takeover, replica, *arguments, **options):
        running.add(replica.name)
        counts.append(len(running))
        try:
            return await take_over(manager, takeover, replica, *arguments, **options)
        finally:
            running.remove(replica.name)

    async def run() -> int:
        node = WatchTiererHarness(tmp_path, store, tmp_path / "data", 1, "127.0.0.1:1", "*")
        node.tierer.pipeline.poller.cluster = cluster
        counts.clear()
        try:
            await node.tierer.join_archive()
            node.inventory.scan()
            await node.run_cycle()
        finally:
            await node.close()
        return max(counts)

    monkeypatch.setattr(leadership.LeadershipManager, "_take_over", count)
    assert [asyncio.run(run()), asyncio.run(run())] == [4, 2]


def test_changed_pages_are_rebuilt_and_another_writer_is_noticed(tmp_path: Path) -> None:
    async def run() -> None:
        long = LongPartition(tmp_path)
        try:
            await long.start()
            for _ in range(5):
                await long.rewrap()
                assert await long.tierer.publisher.flush() is None
                long.require_head_matches_catalog()
            key = KEYS.head("orders", long.part.topic_id, 0)
            HEAD.put(long.store, key, later := replace(HEAD.get(long.store, key)[0], epoch=5))
            assert not await long.tierer.publisher.write_heads([long.part])
            assert HEAD.get(long.store, key)[0] == later
        finally:
            await long.close()

    asyncio.run(run())


def test_recording_a_gap_does_not_recreate_a_deleted_head(tmp_path: Path) -> None:
    async def run() -> None:
        long = LongPartition(tmp_path)
        try:
            await long.start()
            long.store.delete([KEYS.head("orders", long.part.topic_id, 0)])
            with pytest.raises(TierdError, match="head has been deleted"):
                long.tierer.pipeline.gap_filler.filler(NAME, long.part).record([Gap(start=0, stop=2, reason="full")])
        finally:
            await long.close()

    asyncio.run(run())


def test_start_downloads_only_the_pages_that_pinning_compares(tmp_path: Path) -> None:
    local_start = 2 * (SEGMENTS - 10)

    async def run() -> None:
        long = LongPartition(tmp_path)
        try:
            await long.tierer.join_archive()
            await long.run_cycle()
            (long.part,) = long.tierer.pipeline.broker.replicas
        finally:
            await long.close()
        for base in range(0, local_start, 2):
            remove_segment(long.directory, base)
        again = WatchTiererHarness(tmp_path, long.store, tmp_path / "data", 1, "127.0.0.1:1", "*")
        again.tierer.pipeline.poller.cluster = long.cluster  # type: ignore[assignment]
        try:
            await again.pin()
            with record_requests(long.store) as requests:
                again.inventory.scan(depth=ScanDepth(partition_entries=5, is_serving=True))
            head, keys = long.head, {key for _, key in requests}
            downloaded = [page for page in head.pages if page_key(KEYS, head, page) in keys]
            assert downloaded == [page for page in head.pages if page.stop >= local_start] != list(head.pages)
            with record_requests(long.store) as requests:
                assert len([*again.inventory.heads[long.part].read_between(local_start - 1, long.end)]) == 11
            assert requests == []
        finally:
            await again.close()

    asyncio.run(run())


@pytest.mark.parametrize("leads_again_at_once", [False, True])
def test_loss_of_leadership_deletes_the_rows_off_the_event_loop(tmp_path: Path, leads_again_at_once) -> None:
    async def run() -> None:
        long = LongPartition(tmp_path)
        try:
            await long.start()
            catalog, part, leader = long.catalog, long.part, long.tierer.leadership
            first, second, *rest = catalog.segments(part)
            catalog.mark_delete_started(first)
            catalog.release(part, second.remote.next_base, 0)
            leader.ownership.mark_fenced(part, "another broker leads it")
            leader.release_lost()
            assert (catalog.partition(part), catalog.segments(part)) == (None, rest)
            if leads_again_at_once:
                await long.append()
                await long.tierer.context.pages.load_all()
                assert catalog.list_spans(part) == [(0, long.end)]
                long.require_head_matches_catalog()
            else:
                await asyncio.sleep(0)
                await leader.released.withdraw(part)
                assert catalog.segments(part) == []
        finally:
            await long.close()

    asyncio.run(run())
