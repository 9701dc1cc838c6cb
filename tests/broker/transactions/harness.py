"""A transaction coordinator on an in-memory log and partitions, which can fail, delay fsync or crash."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from typing import Any

import pytest

from kit.fakes.clock import FakeClock
from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import CorruptFile, DiskFull, TierdError
from tierd.base.ids import TopicPartition
from tierd.broker.transactions.coordinator import TransactionCoordinator, TransactionLimits
from tierd.broker.transactions.ports import Marker
from tierd.broker.transactions.state_machine import TV2, Producer, State, TransactionError, TransactionMetadata
from tierd.broker.transactions.state_store import decode_key, decode_transaction
from tierd.protocol.codes import ErrorCode
from tierd.storage.format.batch import assign_offset_and_epoch, iter_batches
from tierd.storage.format.records import iter_records

PARTITIONS = 2
A, B = TopicPartition("t", 0), TopicPartition("t", 1)
TIMEOUT_MS = 60_000
S = State


class Crash(Exception):
    """A simulated crash."""


class Steps:
    """Counts durable writes, and crashes just before or after write number *dies_at*."""

    def __init__(self, dies_at: int | None = None, *, after: bool = False) -> None:
        self.dies_at = dies_at
        self.after = after
        self.count = 0
        self.dead = False

    def before(self) -> None:
        self.count += 1
        if self.dead or (self.count == self.dies_at and not self.after):
            self.dead = True
            raise Crash

    def done(self) -> None:
        if self.count == self.dies_at:
            self.dead = True
            raise Crash


class MemoryLog:
    """An in-memory `__transaction_state`."""

    def __init__(self) -> None:
        self.raw: dict[int, bytearray] = {}
        self.steps = Steps()
        self.error: TierdError | None = None
        self.unreadable = False
        self.slow: list[asyncio.Future[None]] | None = None
        """If set, each append adds a future here and waits for it, as for an fsync."""
        self.made = False
        self.load_errors: dict[int, tuple[str, ...]] = {}
        self.durable: list[bool] = []
        """The *durable* argument of each append."""

    def count(self) -> int | None:
        return PARTITIONS if self.made else None

    async def ensure(self) -> int:
        if self.unreadable and not self.made:
            raise DiskFull("no space for the topic")
        self.made = True
        return PARTITIONS

    def append(self, partition: int, batch: bytes, *, durable: bool) -> Awaitable[None] | None:
        self.durable.append(durable)
        if self.error is not None:
            raise self.error
        self.steps.before()
        held = self.raw.setdefault(partition, bytearray())
        end = 0
        for _, header in iter_batches(bytes(held)):
            end = header.next_offset
        placed = bytearray(batch)
        assign_offset_and_epoch(placed, 0, end, 1)
        held += placed
        self.steps.done()
        if self.slow is None:
            return None
        self.slow.append(asyncio.get_running_loop().create_future())
        return self.slow[-1]

    def report_load_errors(self, partition: int, errors: Iterable[str]) -> None:
        self.load_errors[partition] = tuple(errors)

    async def replay(self, partition: int) -> AsyncIterator[bytes]:
        if self.unreadable:
            raise CorruptFile(f"partition {partition}", 0, "bad batch")
        raw = bytes(self.raw.get(partition, b""))
        for position, header in iter_batches(raw):
            yield raw[position : position + header.size_bytes]

    def records(self) -> list[tuple[str, TransactionMetadata | None]]:
        """Return the records of all partitions, each in log order."""
        found = []
        for raw in self.raw.values():
            for position, header in iter_batches(bytes(raw)):
                for record in iter_records(memoryview(raw)[position : position + header.size_bytes], header):
                    name = decode_key(bytes(record.key or b""), "")
                    assert name is not None
                    value = None if record.value is None else decode_transaction(bytes(record.value), "")
                    found.append((name, value))
        return found

    def states(self) -> list[State | None]:
        return [None if value is None else value.state for _, value in self.records()]


class MemoryMarkers:
    """Records the markers of all partitions. A repeated marker is recorded once."""

    def __init__(self) -> None:
        self.steps = Steps()
        self.written: dict[TopicPartition, list[tuple[int, int, bool]]] = {}
        """(producer id, epoch, is commit) for each partition."""
        self.errors: dict[TopicPartition, ErrorCode] = {}
        self.calls = 0
        self.epochs: list[int] = []

    async def write(self, marker: Marker, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, ErrorCode]:
        self.calls += 1
        self.epochs.append(marker.coordinator_epoch)
        row = marker.producer_id, marker.producer_epoch, marker.commit
        answers = {}
        for tp in partitions:
            await asyncio.sleep(0)
            answers[tp] = self.errors.get(tp, ErrorCode.NONE)
            if answers[tp] is ErrorCode.NONE and row not in self.written.setdefault(tp, []):
                self.steps.before()
                self.written[tp].append(row)
                self.steps.done()
        return answers


class CoordinatorHarness:
    """`restart` returns a new coordinator on the same log and partitions."""

    def __init__(
        self,
        log: MemoryLog | None = None,
        markers: MemoryMarkers | None = None,
        *,
        start: int = 1,
        memory_bytes: int = 1_000_000,
    ) -> None:
        self.log = log or MemoryLog()
        self.markers = markers or MemoryMarkers()
        self.clock = FakeClock()
        self.start = start
        self.broken: list[BaseException] = []
        self.on_disk: set[TopicPartition] = set()
        ids = itertools.count(1000 * start)
        self.transactions = TransactionCoordinator(
            self.log,
            self.markers,
            self.clock,
            lambda: next(ids),
            clock_guard=ClockGuard(self.clock),
            epoch=lambda: start,
            on_disk=lambda tp: tp in self.on_disk,
            limits=TransactionLimits(unused_ms=1_000_000, memory_bytes=memory_bytes),
            on_fatal_error=self.broken.append,
        )
        self.running = asyncio.create_task(self.transactions.run())

    async def restart(self) -> CoordinatorHarness:
        await self.stop()
        self.log.steps, self.markers.steps = Steps(), Steps()
        return CoordinatorHarness(self.log, self.markers, start=self.start + 1)

    async def stop(self) -> None:
        await self.transactions.close()
        await asyncio.wait({self.running})

    async def until(self, transactional_id: str, *states: State) -> TransactionMetadata:
        """Wait until the id is in one of *states*. Raise any unexpected error of the coordinator."""
        while True:
            if self.broken:
                raise self.broken[0]
            found = await self.transactions.describe(transactional_id)
            if found is not None and found.state in states:
                return found
            await asyncio.sleep(0)


def run(work: Callable[[CoordinatorHarness], Coroutine[Any, Any, None]], **limits: int) -> None:
    """Run *work* with a coordinator, and stop it afterwards."""

    async def whole() -> None:
        harness = CoordinatorHarness(**limits)
        try:
            await work(harness)
        finally:
            await harness.stop()
        assert harness.broken == []

    asyncio.run(asyncio.wait_for(whole(), 60))


async def begin(harness: CoordinatorHarness, name: str = "x", *, version: int = TV2) -> Producer:
    producer = Producer(*await harness.transactions.init(name, TIMEOUT_MS, None))
    await harness.transactions.add(name, producer, [A, B], version=version)
    return producer


async def error_code_of(work: Awaitable[object]) -> ErrorCode:
    with pytest.raises(TransactionError) as refused:
        await work
    return refused.value.code
