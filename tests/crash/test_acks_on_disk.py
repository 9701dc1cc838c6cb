"""A power cut at any step of the commit journal, or of its replay, loses nothing that was acknowledged or visible."""

import asyncio
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

from crash.power_cut_harness import has_complete_journal
from kit.builders.logs import SMALL, T0, TOPIC_ID, DataDirectory, batch
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.seeds import seeds
from tierd.base.ids import PartitionId, TopicPartition
from tierd.broker.common.counters import Counters
from tierd.broker.maintenance import group_commit
from tierd.broker.maintenance.group_commit import GroupCommitter, LogFlusher
from tierd.broker.partitions.partition import Partition
from tierd.config.topic_settings import TopicSettings
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.fs.node_and_topic_ids import placeholder_topic_id
from tierd.storage.log.log import Log
from tierd.storage.logdir import commit_journal
from tierd.storage.logdir.commit_journal import CommitJournal, read_journal
from tierd.storage.logdir.log_directory import LogDirectory

pytestmark = pytest.mark.slow

SETTINGS = replace(SMALL, internal_segment_bytes=1500, tierd_acks_durability=TopicSettings().tierd_acks_durability)
OFFSETS = TopicPartition("__consumer_offsets", 0)
CLIENTS, REQUESTS = 4, 3
MAX_ENTRY_BYTES = 800


@pytest.fixture(autouse=True)
def small_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = {"RESERVED_BYTES": 1024, "MAX_FILE_BYTES": 3072, "_GROWTH_BYTES": 512, "_SLACK_BYTES": 128}
    for name, size_bytes in sizes.items():
        monkeypatch.setattr(commit_journal, name, size_bytes)
    monkeypatch.setattr(group_commit, "MAX_ENTRY_BYTES", MAX_ENTRY_BYTES)


@pytest.fixture(autouse=True)
def stopped_cpu_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """The CPU time would decide when a flush yields, and so change the steps of a seed."""
    monkeypatch.setattr("time.thread_time", lambda: 0.0)


class SeededLoop(asyncio.SelectorEventLoop):
    """Runs the work of threads itself, after a random number of turns, so that a seed repeats its steps."""

    def __init__(self, rng: Random) -> None:
        super().__init__()
        self._rng = rng

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:  # type: ignore[override]
        async def work() -> Any:
            for _ in range(self._rng.randrange(8)):
                await asyncio.sleep(0)
            return func(*args)

        return self.create_task(work())


@dataclass
class Observed:
    """What the clients of one partition have observed."""

    log: Log
    batches: dict[int, bytes] = field(default_factory=dict)
    """The acknowledged batches by base offset."""
    outcomes: dict[int, bool] = field(default_factory=dict)
    """By producer id, whether its transaction was acknowledged as committed or as aborted."""

    def check(self, found: Log, trace: list[str]) -> None:
        stored = {header.base_offset: bytes(raw) for header, raw in found.batches(0, found.log_end)}
        assert self.batches.items() <= stored.items()
        assert found.high_watermark >= self.log.high_watermark
        assert found.last_stable >= self.log.last_stable
        aborted = {entry.producer_id for entry in found._reader.aborted(0, found.log_end)}
        assert not found._producers._open.keys() & self.outcomes.keys()
        assert aborted & self.outcomes.keys() == {producer for producer, commit in self.outcomes.items() if not commit}
        found.begin(found.leader_epoch + 1, 0)
        # A segment that was created after the last commit proves a loss, of records that acks=1 may have acknowledged.
        for start, stop in found.gaps:
            assert start >= self.log.durable_end
            assert f"create {stop:020}.log" in trace


class Workload:
    """Concurrent clients, each with one request in flight, and the broker's maintenance."""

    def __init__(self, root: Path, seed: int, dies_at: int | None = None) -> None:
        shutil.rmtree(root, ignore_errors=True)
        root.mkdir()
        self.disk = PowerCutDisk(root, dies_at)
        self.observed: dict[TopicPartition, Observed] = {}
        self._trace = self.disk.trace
        self._rng = Random(seed)
        self._producer_ids = count(1)
        self._partitions: list[Partition] = []

    def run(self) -> Workload:
        """Run until the clean shutdown, or until the power is cut."""
        with suppress(PowerCut, asyncio.CancelledError):
            directory = open_directory(self.disk)
            try:
                with asyncio.Runner(loop_factory=lambda: SeededLoop(self._rng)) as runner:
                    runner.run(self._serve(directory))
            except BaseException:
                directory.close(clean=False)
                raise
            directory.close(clean=True)
        return self

    async def _serve(self, directory: LogDirectory) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.disk.on_cut = task.cancel  # type: ignore[assignment]
        asyncio.get_running_loop().set_exception_handler(lambda _, context: _expect_cut(context["exception"]))
        flusher = LogFlusher(None, lambda _: None)
        self._commits = GroupCommitter([directory], flusher, Counters(), lambda _: None, _expect_cut)
        for name in (TopicPartition("t", 0), OFFSETS):
            self._create(directory, name)
        await self._run_clients()
        self._create(directory, TopicPartition("t", 1))
        await asyncio.gather(self._run_clients(), self._produce(self._partitions[0], batch(size=MAX_ENTRY_BYTES)))
        directory.write_checkpoints()
        await asyncio.gather(self._run_clients(), self._commits.empty_journal(directory))
        await asyncio.gather(self._run_clients(), flusher.flush(self._partitions))
        await self._commits.close()
        self.disk.on_cut = None

    def _create(self, directory: LogDirectory, name: TopicPartition) -> None:
        topic_id = placeholder_topic_id(name.topic) if name == OFFSETS else TOPIC_ID
        log = directory.create(name, topic_id, SETTINGS)
        log.begin(0, 0)
        self._partitions.append(Partition(log, PartitionId(topic_id, name.partition), internal=name == OFFSETS))
        self.observed[name] = Observed(log)

    async def _run_clients(self) -> None:
        await asyncio.gather(*(self._run_client() for _ in range(CLIENTS)))

    async def _run_client(self) -> None:
        rng = self._rng
        for _ in range(REQUESTS):
            partition = rng.choice(self._partitions)
            if rng.random() < 0.2:
                await self._transact(partition, commit=rng.random() < 0.5)
            else:
                await self._produce(partition, batch(2, size=rng.randint(10, 60), at_ms=T0 + rng.randrange(1000)))

    async def _produce(self, partition: Partition, raw: memoryview) -> None:
        done = partition.log.append(raw, now_ms=T0, in_transaction=True)
        await self._commits.wait(partition)
        self.observed[partition.name].batches[done.first_offset] = bytes(raw)

    async def _transact(self, partition: Partition, *, commit: bool) -> None:
        producer_id = next(self._producer_ids)
        await self._produce(partition, batch(producer=(producer_id, 0, 0), attributes=TRANSACTIONAL))
        partition.log.end_transaction(producer_id, 0, 0, commit=commit, now_ms=T0)
        await self._commits.wait(partition)
        self.observed[partition.name].outcomes[producer_id] = commit

    def check(self, root: Path) -> None:
        """Start on *root*, which has what a power cut has left of this run."""
        assert has_complete_journal(root / "data")
        directory = DataDirectory(root).open(settings=SETTINGS)
        try:
            for name, observed in self.observed.items():
                observed.check(directory.logs[name], self._trace)
        finally:
            directory.close(clean=False)


def _expect_cut(error: BaseException) -> None:
    if not isinstance(error, PowerCut | asyncio.CancelledError):
        pytest.fail(repr(error))


def open_directory(disk: PowerCutDisk) -> LogDirectory:
    return DataDirectory(disk.root, disk=disk).open(settings=SETTINGS)


def check_after_cut(workload: Workload, disk: PowerCutDisk, chance: Random | None) -> None:
    disk.lose_unsynced(chance)
    try:
        workload.check(disk.root)
    except Exception as error:
        error.add_note(f"step {workload.disk.dies_at}, then {disk.dies_at}: {disk.trace[: disk.dies_at][-8:]}")
        raise


def test_workload_covers_the_steps_of_the_journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: Counter[str] = Counter()
    sizes = set()

    def count_calls(name: str, method: Callable[..., None]) -> Callable[..., None]:
        def call(journal: CommitJournal, *arguments: object) -> None:
            calls[name] += 1
            method(journal, *arguments)
            sizes.update(path.stat().st_size for path in tmp_path.glob("*/data/tierd-journal-?"))

        return call

    names = {"create", "write", "switch", "release_spare", "wipe_spare", "remove"}
    for name in names:
        monkeypatch.setattr(CommitJournal, name, count_calls(name, getattr(CommitJournal, name)))
    workload = Workload(tmp_path / "host", 0).run()
    assert calls.keys() == names
    assert calls["switch"] > 2
    assert calls["write"] < sum(len(observed.batches) for observed in workload.observed.values())
    assert max(sizes) > commit_journal.RESERVED_BYTES
    assert all(observed.log.durability.mark_end().base for observed in workload.observed.values())
    assert {commit for one in workload.observed.values() for commit in one.outcomes.values()} == {False, True}
    assert Workload(tmp_path / "host", 0).run().disk.steps == workload.disk.steps


@pytest.mark.parametrize("loses_all", [True, False])
@pytest.mark.parametrize("seed", seeds(4, in_ci=1))
def test_acknowledged_or_visible_records_survive_a_power_cut(tmp_path: Path, seed: int, loses_all: bool) -> None:
    root = tmp_path / "host"
    for step in range(1, Workload(root, seed).run().disk.steps + 2):
        workload = Workload(root, seed, step).run()
        check_after_cut(workload, workload.disk, None if loses_all else Random(step))


def iter_interrupted_startups(prepare: Callable[[], PowerCutDisk]) -> Iterator[PowerCutDisk]:
    """Yield a prepared disk after a cut at each step of its startup, and after a complete one."""
    for step in count(1):
        disk = prepare()
        disk.power_on(step)
        with suppress(PowerCut):
            open_directory(disk).close(clean=False)
        is_complete = disk.steps < step
        yield disk
        if is_complete:
            return


@pytest.mark.parametrize("first_failure", ["power cut", "kill"])
@pytest.mark.parametrize("seed", seeds(8, in_ci=2))
def test_power_cut_at_every_step_of_the_replay(tmp_path: Path, seed: int, first_failure: str) -> None:
    """After a kill, the replay finds everything in the page cache, which the following power cut empties."""
    root, rng = tmp_path / "host", Random(seed)
    steps = Workload(root, seed).run().disk.steps
    first_step = rng.randrange(steps // 5, steps * 4 // 5)
    workloads = []

    def prepare() -> PowerCutDisk:
        workloads.append(Workload(root, seed, first_step).run())
        assert read_journal(root / "data").entries
        if first_failure == "kill":
            return workloads[-1].disk
        workloads[-1].disk.lose_unsynced(Random(seed) if seed % 2 else None)
        return PowerCutDisk(root)

    for disk in iter_interrupted_startups(prepare):
        check_after_cut(workloads.pop(), disk, rng.choice([None, rng]))
