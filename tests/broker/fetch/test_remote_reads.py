"""Remote reads: throttled logging of failures, and the file descriptor budget."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from kit.fakes.clock import FakeClock
from tierd.base import fd_limits
from tierd.base.errors import Archived, CorruptFile, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.broker.common.counters import Counters
from tierd.broker.fetch.remote_reads import RemoteReadManager, RemoteReadRequest
from tierd.broker.partitions.partition import CorruptReads
from tierd.storage.view import EMPTY_SLICE, FileSpan, LogSlice

PART = PartitionId(Uuid(b"t" * 16), 0)


class FailingTier:
    """A tier whose reads below *good_from* fail."""

    def __init__(self, error: TierdError, good_from: int) -> None:
        self.error, self.good_from = error, good_from

    async def read(self, part: PartitionId, offset: int, **_: object) -> LogSlice:
        if offset < self.good_from:
            raise self.error
        return EMPTY_SLICE


@pytest.mark.parametrize(
    "error", [RemoteUnavailable("unavailable"), CorruptFile("object", 0, "gone"), Archived("frozen")]
)
def test_repeated_failures_are_logged_at_powers_of_two(error: TierdError, caplog: pytest.LogCaptureFixture) -> None:
    partition: Any = FakePartition()
    partition.name = TopicPartition("orders", 0)
    counters, tier = Counters(), FailingTier(error, good_from=100)

    async def run() -> None:
        reads = RemoteReadManager(tier, FakeClock(), counters)  # type: ignore[arg-type]

        async def ask(offset: int) -> None:
            await reads.begin(RemoteReadRequest(partition, offset, 1000, 200, False)).task

        for _ in range(9):
            await ask(5)
            await ask(150)  # Other reads succeed meanwhile.
        assert [record.__dict__["times"] for record in caplog.records] == [1, 2, 4, 8]
        tier.good_from = 0
        await ask(5)
        tier.good_from = 100
        await ask(5)
        assert caplog.records[-1].__dict__["times"] == 1

    asyncio.run(run())
    assert counters.remote_reads_failed == 10
    found = [(read.offset, read.detail) for read in partition.corrupt_reads]
    assert found == ([(5, str(error))] if isinstance(error, CorruptFile) else [])
    assert (partition.frozen_read is not None) == isinstance(error, Archived)


class FakePartition:
    """The partition attributes that a remote read uses."""

    id = PART
    log = SimpleNamespace(local_start=700)
    unanswered_reads = frozen_read = None

    def __init__(self) -> None:
        self.corrupt_reads = CorruptReads()


class GatedTier:
    """A tier whose reads wait for an event and then each return one file descriptor."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.open_slices = self.peak = 0

    async def read(self, part: PartitionId, offset: int, **_: object) -> LogSlice:
        await self.gate.wait()
        self.open_slices += 1
        self.peak = max(self.peak, self.open_slices)
        return LogSlice((FileSpan(0, 0, 10),), 10, (), offset + 1, self._release)

    def _release(self) -> None:
        self.open_slices -= 1


def test_unclaimed_results_are_released_when_descriptors_are_scarce(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fd_limits, "max_remote_read_files", lambda: 64)
    partition: Any = FakePartition()

    async def run() -> None:
        tier = GatedTier()
        reads = RemoteReadManager(tier, FakeClock(), Counters())  # type: ignore[arg-type]
        wants = [RemoteReadRequest(partition, offset, 1000, 700, False) for offset in range(600)]
        tasks = [reads.begin(want).task for want in wants]  # All these clients have disconnected.
        tier.gate.set()
        await asyncio.wait(tasks)
        assert tier.peak <= 64
        assert reads.descriptor_budget.used == tier.open_slices
        wanted = reads.begin(RemoteReadRequest(partition, 650, 1000, 700, False))
        await wanted.task
        assert wanted.size_bytes == 10
        await reads.close()
        await asyncio.sleep(0)
        assert (tier.open_slices, reads.descriptor_budget.used) == (0, 0)

    asyncio.run(run())


def test_cancelled_waiter_passes_its_wakeup_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fd_limits, "max_remote_read_files", lambda: 1)
    partition: Any = FakePartition()

    async def run() -> None:
        tier = GatedTier()
        tier.gate.set()
        reads = RemoteReadManager(tier, FakeClock(), Counters())  # type: ignore[arg-type]
        first, second, third = (reads.begin(RemoteReadRequest(partition, at, 1000, 700, False)) for at in range(3))
        reads.claim(first)
        await first.task
        await asyncio.sleep(0)
        assert not second.task.done()
        reads.discard(first)
        second.task.cancel()  # Just after it was woken.
        await asyncio.wait_for(third.task, 60)
        reads.discard(third)
        assert reads.descriptor_budget.used == 0

    asyncio.run(run())


def test_result_that_expired_unclaimed_is_kept_longer_when_it_is_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client whose fetches return at once with local records may come back only after minutes."""
    partition: Any = FakePartition()

    async def run() -> None:
        tier, loop, timers = GatedTier(), asyncio.get_running_loop(), list[tuple[Any, ...]]()
        tier.gate.set()
        reads = RemoteReadManager(tier, FakeClock(), Counters())  # type: ignore[arg-type]
        monkeypatch.setattr(loop, "call_later", lambda *timer: timers.append(timer))
        for _ in range(5):
            await reads.begin(RemoteReadRequest(partition, 0, 1000, 700, False)).task
            _, expire, *arguments = timers[-1]
            expire(*arguments)
            assert tier.open_slices == 0
        assert [delay_s for delay_s, *_ in timers] == [5, 20, 80, 320, 320]

    asyncio.run(run())
