"""The watch pipeline with a fake cluster: work follows what has changed, and partitions are taken over in parallel."""

import asyncio
import shutil
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from kit.builders.kafka_log_dirs import write_partition, write_segment
from kit.fakes.kafka_cluster import FakeClusterClient
from kit.fakes.memory_store import MemoryStore
from kit.harnesses.watch_tierer import KEYS, WatchTiererHarness
from tierd.base.clock import SystemClock
from tierd.base.ids import PartitionId, TopicPartition
from tierd.daemon.tierer.watch import WatchModeHandlers
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.tiering.interface.command_results import CommandOutcome
from tierd.watch import broker_state
from tierd.watch.model.replicas import Depth, Round

PARTITIONS = 6
FIRST = TopicPartition("orders", 0)
NO_AGE_LIMIT = {"tierd.archive.max.age.ms": "-1"}


class Watched(WatchTiererHarness):
    """A broker that leads PARTITIONS partitions, each with one closed segment."""

    def __init__(self, root: Path) -> None:
        self.log_dir, self.cluster = root / "data", FakeClusterClient()
        for name in (TopicPartition("orders", number) for number in range(PARTITIONS)):
            write_partition(self.log_dir, str(name), (0, 4, 6))
            self.cluster.lead(name, 6)
        super().__init__(root, MemoryStore(SystemClock()), self.log_dir, 1, "127.0.0.1:1", "*", defaults=NO_AGE_LIMIT)
        self.pipeline = self.tierer.pipeline
        self.pipeline.poller.cluster = self.cluster  # type: ignore[assignment]
        self.terms = self.pipeline.leadership.ownership.terms

    def part(self, name: TopicPartition) -> PartitionId:
        return next(part for part, replica in self.pipeline.broker.replicas.items() if replica.name == name)

    def copied_to(self, name: TopicPartition) -> int | None:
        row = self.tierer.context.catalog.partition(self.part(name))
        return None if row is None else row.copied_to

    def roll(self, name: TopicPartition) -> Round:
        write_segment(self.log_dir / str(name), 4, range(4, 7))
        write_segment(self.log_dir / str(name), 7, range(7, 8))
        return Round(Depth.ROLLED, [str(self.log_dir / str(name))])

    async def run_round(self, scope: Round) -> None:
        await self.pipeline.update_pins(scope)
        await self.pipeline.poll_cluster(scope.depth)
        await self.pipeline.leadership.acquire_led(retry=False)


@asynccontextmanager
async def watching(root: Path, *, archived: bool = True) -> AsyncIterator[Watched]:
    watched = Watched(root)
    try:
        await watched.tierer.join_archive()
        for _ in range(3 if archived else 0):
            await watched.run_cycle()
        yield watched
    finally:
        await watched.close()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.01)


def record_examined(monkeypatch: pytest.MonkeyPatch) -> set[TopicPartition]:
    """Collect the partitions whose placement is looked up, which every stage does for those that it processes."""
    examined: set[TopicPartition] = set()
    real = broker_state.BrokerState._get_topic
    monkeypatch.setattr(
        broker_state.BrokerState, "_get_topic", lambda self, replica: examined.add(replica.name) or real(self, replica)
    )
    return examined


def test_idle_round_examines_no_partition(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            examined, watched.cluster.queried = record_examined(monkeypatch), []
            await watched.pipeline.run_once()
            assert watched.pipeline.unarchived.list_failures() == []
            assert (examined, watched.cluster.queried) == (set(), [])

    asyncio.run(run())


def test_checkpoint_round_looks_for_writes_only_if_a_high_watermark_has_moved(tmp_path: Path) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            checkpoint = watched.log_dir / "replication-offset-checkpoint"
            checkpoint.write_text("0\n1\norders 0 5\n")
            await watched.pipeline.run_once()
            watched.cluster.queried = []
            write_segment(watched.log_dir / str(FIRST), 4, range(4, 7))
            await watched.run_round(Round(Depth.ENDS))
            assert watched.cluster.queried == []
            checkpoint.write_text("0\n1\norders 0 7\n")
            await watched.run_round(Round(Depth.ENDS))
            assert watched.cluster.queried == [FIRST]
            await watched.run_round(Round(Depth.ENDS))
            assert watched.cluster.queried == [FIRST, FIRST]  # once more after the last write

    asyncio.run(run())


def test_periodic_check_pins_again_what_the_bucket_has_lost(tmp_path: Path) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            manager, first = watched.pipeline.pin_manager, watched.part(FIRST)
            durable = manager.durable_ranges
            manager.durable_ranges = lambda part: (durable(part)[0], ()) if part == first else durable(part)
            manager._full_check_at_ms = 0
            await watched.pipeline.update_pins()
            assert manager.pins.parts == (first,)

    asyncio.run(run())


def test_roll_examines_only_its_partition(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            cluster, examined = watched.cluster, record_examined(monkeypatch)
            cluster.queried, cluster.metadata_requests = [], 0
            cluster.lead(FIRST, 8)
            await watched.run_round(watched.roll(FIRST))
            await until(lambda: watched.copied_to(FIRST) == 7)
            assert (examined, cluster.queried, cluster.metadata_requests) == ({FIRST}, [FIRST], 0)

    asyncio.run(run())


def test_rolled_segment_is_uploaded_when_it_becomes_stable_without_another_round(tmp_path: Path) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            rounds = asyncio.Queue[Round]()
            running = asyncio.ensure_future(watched.pipeline.run(rounds.get, lambda: asyncio.sleep(0)))
            requests = watched.cluster.metadata_requests
            await until(lambda: watched.cluster.metadata_requests > requests)
            await watched.pipeline.poll_cluster()
            watched.cluster.queried = []
            rounds.put_nowait(watched.roll(FIRST))
            await until(lambda: FIRST in watched.cluster.queried)
            assert watched.copied_to(FIRST) == 4
            watched.cluster.lead(FIRST, 8)
            await until(lambda: watched.copied_to(FIRST) == 7)
            running.cancel()

    asyncio.run(run())


def test_new_epoch_is_not_acquired_on_the_strength_of_old_metadata(tmp_path: Path) -> None:
    """A head under the new leader's epoch would fence that leader."""

    async def run() -> None:
        async with watching(tmp_path) as watched:
            watched.cluster.lead(FIRST, 7, node=2, epoch=1)
            (watched.log_dir / str(FIRST) / "leader-epoch-checkpoint").write_text("0\n2\n0 0\n1 6\n")
            await watched.pipeline.tail([watched.part(FIRST)])
            await watched.pipeline.leadership.acquire_led()
            assert watched.part(FIRST) not in watched.terms
            await watched.run_round(watched.roll(FIRST))
            assert len(watched.terms) == PARTITIONS - 1

    asyncio.run(run())


def test_changes_of_placement_and_ownership_are_noticed(tmp_path: Path) -> None:
    async def run() -> None:
        async with watching(tmp_path) as watched:
            watched.pipeline.leadership.ownership.mark_fenced(watched.part(FIRST), "another head")
            for _ in range(3):
                await watched.pipeline.run_once()
            assert len(watched.terms) == PARTITIONS
            watched.cluster.leaders[FIRST] = 2
            await watched.pipeline.run_once()
            assert watched.part(FIRST) not in watched.terms
            watched.cluster.lead(elsewhere := TopicPartition("orders", PARTITIONS), 0)
            await watched.pipeline.run_once()
            assert [finding.name for finding in watched.pipeline.unarchived.refresh()] == [elsewhere]
            write_partition(watched.log_dir, str(elsewhere), (0, 0))
            await watched.pipeline.run_once()
            assert watched.pipeline.unarchived.refresh() == []

    asyncio.run(run())


def test_new_partitions_are_taken_over_in_parallel_with_one_request_each(tmp_path: Path) -> None:
    requests: Counter[str] = Counter()
    writing = threading.Barrier(PARTITIONS, timeout=30)

    def before(operation: str, key: Any) -> None:
        if key.startswith(KEYS.partitions_folder) and operation == "put":
            writing.wait()
        requests[operation] += 1

    async def run() -> None:
        async with watching(tmp_path, archived=False) as watched:
            watched.tierer.scheduler.wake = lambda part: None  # type: ignore[method-assign]
            await watched.pin()
            await watched.pipeline.resolve_ids()
            watched.store.before = before
            await watched.pipeline.leadership.acquire_led()
            watched.store.before = lambda *_: None
            assert len(watched.terms) == PARTITIONS

    asyncio.run(run())
    assert requests["put"] == PARTITIONS
    assert requests.total() <= PARTITIONS + 3, requests


def test_fsyncs_of_different_partitions_overlap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    syncing = threading.Barrier(PARTITIONS, timeout=30)

    async def run() -> None:
        async with watching(tmp_path, archived=False) as watched:
            monkeypatch.setattr(PosixDisk, "fsync_file", lambda self, path: syncing.wait())
            await watched.pin()
            assert len(watched.pipeline.pin_manager.pins.parts) == PARTITIONS
            assert not watched.pipeline.pin_manager.pins.unconfirmed_ends

    asyncio.run(run())


def test_archived_partitions_are_not_taken_for_vacant(tmp_path: Path) -> None:
    """The last bucket scan may be older than another instance's uploads."""

    async def run() -> None:
        async with watching(tmp_path) as watched:
            watched.store.delete([KEYS.head(FIRST.topic, watched.part(FIRST).topic_id, 0)])
            watched.inventory.heads = {}
            for part in list(watched.terms):
                watched.pipeline.leadership.ownership.mark_fenced(part, "another head")
            watched.tierer.scheduler.wake = lambda part: None  # type: ignore[method-assign]
            await watched.pipeline.run_once()
            assert [watched.copied_to(name) for name in watched.cluster.leaders] == [4] * PARTITIONS

    asyncio.run(run())


def test_pin_limit_does_not_count_segments_that_the_bucket_has(tmp_path: Path) -> None:
    async def run() -> None:
        async with watching(tmp_path, archived=False) as watched:
            manager = watched.pipeline.pin_manager
            await watched.pin()
            first = watched.part(FIRST)
            for log in watched.log_dir.glob(f"*/{0:020}.log"):
                log.unlink()
            await watched.pin()
            manager.max_bytes = manager.sole_copy_bytes // PARTITIONS
            manager.durable_ranges = lambda part: (None, () if part == first else ((0, 4),))
            await watched.pipeline.update_pins(Round(Depth.RETRY))
            assert manager.pins.parts == (first,)
            assert not manager.dropped

    asyncio.run(run())


def test_replica_found_by_a_partial_round_refreshes_the_metadata(tmp_path: Path) -> None:
    """The cached id and settings may be those of a deleted topic with the same name."""

    async def run() -> None:
        async with watching(tmp_path) as watched:
            directory = watched.log_dir / str(FIRST)
            shutil.copytree(directory, tmp_path / "new", ignore=shutil.ignore_patterns("partition.metadata"))
            shutil.rmtree(directory)
            (tmp_path / "new").rename(directory)
            watched.cluster.metadata_requests = 0
            await watched.run_round(Round(Depth.RETRY, [str(directory)]))
            assert watched.cluster.metadata_requests == 1

    asyncio.run(run())


def test_copy_waits_for_the_segments_after_a_partial_one(tmp_path: Path) -> None:
    """A new leader's segments end at other offsets than the archived ones."""

    async def run() -> None:
        async with watching(tmp_path) as watched:
            write_partition(watched.log_dir, str(FIRST), (0, 5, 7, 9, 10))
            watched.cluster.lead(FIRST, 10)
            handlers = WatchModeHandlers(Mock(), watched.tierer, Mock())
            result = await handlers._copy(Mock(), wait=True, timeout_ms=30_000, roll=False)
            assert (result.outcome, result.segments, watched.copied_to(FIRST)) == (CommandOutcome.DONE, 3, 9)

    asyncio.run(run())
