"""Offsets lost from the disk are served from the bucket only once it is known to cover the whole range."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from kit.builders.logs import SMALL, T0, TP, DataDirectory, batch, fill, slice_bytes
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId
from tierd.broker.monitoring.problems import collect_stored_offsets
from tierd.broker.partitions import log_startup
from tierd.broker.partitions.log_startup import UNCORRECTED, begin_partition, defer_startup
from tierd.broker.partitions.partition import Partition
from tierd.remote.format.views import RemotePartition
from tierd.status.problems import ProblemKind
from tierd.status.stored_problems import find_stored_problems
from tierd.storage.errors import RepairInProgress
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.file_names import CLEAN_SHUTDOWN, RECOVERY_POINT_CHECKPOINT, Suffix, segment_file
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.segment.index_rebuild import RepairTask
from tierd.storage.state.segment_inventory import INVENTORY_FILE
from tierd.storage.view import LogSeed, PartitionView

TIERED = replace(SMALL, remote_storage_enable=True)
Gap = tuple[int, int]


@dataclass
class Tier:
    """Responds to range checks from a list, where None means unavailable. After that, every range is intact."""

    answers: list[bool | None] = field(default_factory=list)
    asked: list[Gap] = field(default_factory=list)

    async def verify_remote_range(self, part: PartitionId, start: int, stop: int) -> bool:
        self.asked.append((start, stop))
        answer = self.answers.pop(0) if self.answers else True
        if answer is None:
            raise RemoteUnavailable("unavailable")
        return answer

    def partition_changed(self, view: PartitionView) -> None:
        """Ignored."""


Work = Callable[[Partition, Gap], Awaitable[None]]


def _torn(root: Path, tier: Tier, work: Work, *, read_again: bool, lost: tuple[Gap, ...] = ()) -> None:
    """Run *work* on a log whose second segment has lost its last batch. All closed segments were uploaded."""
    data_dir = DataDirectory(root, TIERED)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    fill(log, 60)
    closed = log.closed()
    directory.close(clean=True)
    (log.directory / INVENTORY_FILE).unlink()  # otherwise startup finds the damage
    second = data_dir.data / f"{TP}" / segment_file(closed[1].base, Suffix.LOG)
    os.truncate(second, second.stat().st_size - 100)
    if read_again:
        (data_dir.data / CLEAN_SHUTDOWN).unlink()
        (data_dir.data / RECOVERY_POINT_CHECKPOINT).unlink()
    directory = data_dir.open()
    local_log = directory.logs[TP]
    partition = Partition(local_log, PartitionId(local_log.topic_id, 0), internal=False)
    partition.remote = RemotePartition(
        id=partition.id,
        start=0,
        copied_to=closed[-1].next_base,
        log_start=0,
        size_bytes=5,
        leader_epoch=None,
        lost=lost,
    )

    async def run() -> None:
        await begin_partition(partition, 3, tier, diverged=False, start_known=True)  # type: ignore[arg-type]
        await asyncio.wait_for(work(partition, (closed[1].next_base - 2, closed[1].next_base)), 30)

    asyncio.run(run())
    directory.close(clean=True)


async def _until_moved(partition: Partition) -> None:
    moved = asyncio.Event()
    partition.add_waiter(moved.set)
    await moved.wait()


@pytest.fixture
def fast_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_startup, "RETRY_DELAY_S", 0.01)


@pytest.mark.parametrize("read_again", [True, False])
def test_nothing_is_evicted_until_a_list_shows_intact_copies(
    tmp_path: Path, fast_retries: None, read_again: bool
) -> None:
    tier = Tier([None, False, False])

    async def work(partition: Partition, gap: Gap) -> None:
        local_log = partition.log
        assert slice_bytes(local_log, gap[0]) == b"", "consumers must not skip offsets that the bucket may have"
        assert slice_bytes(local_log, 0), "local data is still readable"
        assert (local_log.local_start, local_log.found_gaps) == (0, (gap,))
        await _until_moved(partition)
        assert (local_log.log_start, local_log.local_start, local_log.gaps) == (0, gap[1], ())
        assert set(tier.asked) == {(0, gap[1])}
        assert len(tier.asked) == 4

    _torn(tmp_path, tier, work, read_again=read_again)


@pytest.mark.parametrize("read_again", [True, False])
def test_offsets_missing_from_both_tiers_are_lost(tmp_path: Path, read_again: bool) -> None:
    tier = Tier()

    async def work(partition: Partition, gap: Gap) -> None:
        local_log = partition.log
        if not read_again:
            assert slice_bytes(local_log, gap[0]) == b""
            await _until_moved(partition)
        assert (local_log.local_start, local_log.found_gaps, local_log.gaps) == (0, (), (gap,))
        assert slice_bytes(local_log, gap[0]), "consumers skip the gap"
        assert tier.asked == []

    _torn(tmp_path, tier, work, read_again=read_again, lost=((0, 1_000_000),))


def test_segment_evicted_during_its_repair_leaves_no_gap(tmp_path: Path) -> None:
    async def work(partition: Partition, gap: Gap) -> None:
        local_log, repairs = partition.log, list[RepairTask]()
        local_log._context.repairs.hand_over = repairs.append
        while not local_log.found_gaps:
            for repair in repairs[-1:]:  # The index repair.
                repair.work()()
                local_log._context.repairs.end(repair)
            with suppress(RepairInProgress):
                slice_bytes(local_log, gap[0])
        partition.evict(gap[1])
        await _until_moved(partition)
        assert local_log.gaps == ()

    _torn(tmp_path, Tier(), work, read_again=False)


def _two_torn(root: Path, *, side_by_side: bool = False) -> tuple[Partition, tuple[Gap, Gap]]:
    """Truncate the second and fourth segments; with *side_by_side*, truncate the second and empty the third."""
    data_dir = DataDirectory(root, TIERED)
    directory = data_dir.open()
    fill(data_dir.new_log(directory), 90)
    closed = directory.logs[TP].closed()
    directory.close(clean=True)
    (data_dir.data / f"{TP}" / INVENTORY_FILE).unlink()
    last = closed[2 if side_by_side else 3]
    for segment in (closed[1], last):
        torn = data_dir.data / f"{TP}" / segment_file(segment.base, Suffix.LOG)
        os.truncate(torn, 0 if side_by_side and segment is last else torn.stat().st_size - 100)
    local_log = data_dir.open().logs[TP]
    partition = Partition(local_log, PartitionId(local_log.topic_id, 0), internal=False)
    partition.remote = RemotePartition(
        id=partition.id, start=0, copied_to=closed[-1].next_base, log_start=0, size_bytes=5, leader_epoch=None
    )
    first, second = ((segment.next_base - 2, segment.next_base) for segment in (closed[1], last))
    return partition, (first, (last.base, last.next_base) if side_by_side else second)


def test_gap_found_during_the_list_is_resolved_too(tmp_path: Path, fast_retries: None) -> None:
    partition, (first, second) = _two_torn(tmp_path)
    local_log = partition.log

    class Slow(Tier):
        async def verify_remote_range(self, part: PartitionId, start: int, stop: int) -> bool:
            if not self.asked:
                assert slice_bytes(local_log, second[0]) == b""
                assert local_log.found_gaps == (first, second)
            return await super().verify_remote_range(part, start, stop)

    async def run() -> None:
        await begin_partition(partition, 3, Slow(), diverged=False, start_known=True)  # type: ignore[arg-type]
        assert slice_bytes(local_log, first[0]) == b""
        await asyncio.wait_for(_until_moved(partition), 30)

    asyncio.run(run())
    assert (local_log.gaps, local_log.local_start) == ((), second[1])


def test_evicted_gap_is_resolved_without_the_bucket(tmp_path: Path, fast_retries: None) -> None:
    partition, (first, second) = _two_torn(tmp_path)
    local_log = partition.log

    class Unavailable(Tier):
        async def verify_remote_range(self, part: PartitionId, start: int, stop: int) -> bool:
            await super().verify_remote_range(part, start, stop)
            if len(self.asked) > 1:
                return start < stop
            local_log.evict(second[1])
            raise RemoteUnavailable("unavailable")

    async def run() -> None:
        await begin_partition(partition, 3, Unavailable(), diverged=False, start_known=True)  # type: ignore[arg-type]
        assert slice_bytes(local_log, first[0]) == b""
        await asyncio.wait_for(_until_moved(partition), 5)

    asyncio.run(run())
    assert (local_log.gaps, local_log.local_start) == ((), second[1])


def test_gap_is_not_skipped_while_the_partition_waits_for_the_bucket(tmp_path: Path) -> None:
    partition, (first, _) = _two_torn(tmp_path)
    asyncio.run(defer_startup(partition, UNCORRECTED))
    assert slice_bytes(partition.log, first[0]) == b""
    assert slice_bytes(partition.log, first[0]) == b""


def test_gap_without_remote_data_is_skipped_immediately(tmp_path: Path) -> None:
    """A coordinator that loads an internal topic would take an empty read for the end of the log."""
    partition, (first, _) = _two_torn(tmp_path)
    partition.remote = None

    async def run() -> None:
        await begin_partition(partition, 3, Tier(), diverged=False, start_known=True)  # type: ignore[arg-type]
        assert slice_bytes(partition.log, first[0])
        assert first in partition.log.gaps
        assert partition.log.found_gaps == ()

    asyncio.run(run())


def test_adjacent_gaps_are_resolved_separately(tmp_path: Path, fast_retries: None) -> None:
    partition, (first, second) = _two_torn(tmp_path, side_by_side=True)
    local_log = partition.log
    assert partition.remote is not None
    partition.remote = replace(partition.remote, copied_to=second[0])

    async def run() -> None:
        await begin_partition(partition, 3, Tier(), diverged=False, start_known=True)  # type: ignore[arg-type]
        moved = asyncio.Event()
        partition.add_waiter(moved.set)
        assert slice_bytes(local_log, second[0]) == b""
        assert slice_bytes(local_log, first[0]) == b""
        await asyncio.wait_for(moved.wait(), 30)
        assert slice_bytes(local_log, second[0]), "consumers skip the gap"

    asyncio.run(run())
    assert (local_log.local_start, local_log.gaps) == (second[0], (second,))


def test_unexpected_error_during_resolution_is_reported(tmp_path: Path) -> None:
    partition, (first, _) = _two_torn(tmp_path)

    class Broken(Tier):
        async def verify_remote_range(self, part: PartitionId, start: int, stop: int) -> bool:
            raise ZeroDivisionError("a bug")

    async def run() -> None:
        reported: asyncio.Future[dict[str, object]] = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.set_result(context))
        await begin_partition(partition, 3, Broken(), diverged=False, start_known=True)  # type: ignore[arg-type]
        assert slice_bytes(partition.log, first[0]) == b""
        assert isinstance((await asyncio.wait_for(reported, 30))["exception"], ZeroDivisionError)

    asyncio.run(run())


def test_unresolved_gap_problem_explains_the_wait(tmp_path: Path) -> None:
    partition, (first, _) = _two_torn(tmp_path)

    async def run() -> None:
        await begin_partition(partition, 3, Tier([False]), diverged=False, start_known=True)  # type: ignore[arg-type]
        assert slice_bytes(partition.log, first[0]) == b""

    asyncio.run(run())
    local_log = partition.log

    def detail() -> str:
        problems = find_stored_problems(collect_stored_offsets(partition))
        (problem,) = (problem for problem in problems if problem.kind is ProblemKind.UNDECIDED)
        return problem.detail

    assert detail().endswith("reads there wait until the bucket is checked")
    assert partition.remote is not None
    partition.remote = replace(partition.remote, lost=((0, 10),))
    assert "has lost offsets 0 to 9; they will be uploaded again" in detail()
    local_log.settings = replace(local_log.settings, remote_log_copy_disable=True)
    assert detail().endswith("not uploaded again as long as remote.log.copy.disable=true")


def test_gap_with_lost_aborts_waits_until_the_bucket_returns_its_snapshot(tmp_path):
    data_dir = DataDirectory(tmp_path, TIERED)
    directory = data_dir.open()
    log = data_dir.new_log(directory)
    log.append(batch(1, producer=(7, 0, 0), attributes=TRANSACTIONAL), now_ms=T0, in_transaction=True)
    log.roll()
    log.end_transaction(7, 0, 0, commit=False, now_ms=T0)
    log.roll()
    snapshot = (log.directory / segment_file(1, Suffix.SNAPSHOT)).read_bytes()
    job = log.durability.unflushed()
    job.run()
    log.durability.flushed(job)
    assert log.evict(1) == 1
    directory.close(clean=True)
    for path in log.directory.glob(f"{1:020d}.*"):
        path.unlink()
    directory = data_dir.open()
    log = directory.logs[TP]
    partition = Partition(log, PartitionId(log.topic_id, 0), internal=False)
    partition.remote = RemotePartition(
        id=partition.id, start=0, copied_to=1, log_start=0, size_bytes=5, leader_epoch=None
    )
    seeds = [RemoteUnavailable("down"), LogSeed(encode_snapshot([]), b"", needs_thaw=True), LogSeed(snapshot, b"")]
    resolver = log_startup.GapResolver(partition, Mock(seed=AsyncMock(side_effect=seeds)))
    assert [asyncio.run(resolver.resolve()) for _ in seeds] == [False, False, True]
    assert (log.gaps, log.undecided_ranges) == (((1, 2),), ((0, 1),))
    directory.close(clean=False)
