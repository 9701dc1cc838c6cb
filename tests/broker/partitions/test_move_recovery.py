"""A move between data directories leaves one complete copy after a crash at any step, or after a disk failure."""

import asyncio
import errno
import itertools
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from kit.builders.logs import SMALL, T0, log_bytes
from kit.builders.logs import batch as log_batch
from kit.fakes.clock import FakeClock
from kit.fakes.failing_disk import FailingDisk
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from tierd.base.errors import DiskFull
from tierd.base.files import Disk
from tierd.base.ids import TopicPartition, Uuid
from tierd.broker.common.counters import Counters
from tierd.broker.maintenance.group_commit import GroupCommitter, LogFlusher
from tierd.broker.maintenance.log_dir_moves import LogDirMover
from tierd.broker.partitions.data_dirs import unusable_data_dir
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import MoveRow, Registry, TopicRow
from tierd.config.topic_precedence import TopicDefaults
from tierd.protocol.codes import ErrorCode
from tierd.storage.format.batch import iter_batches
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.logdir.log_directory import LogDirectory

pytestmark = pytest.mark.slow

TOPIC = Uuid(b"t" * 16)
NAME = TopicPartition("t", 0)


class InlineMover(LogDirMover):
    """Copies on the event loop and appends after each round, so that the steps are deterministic."""

    def __init__(self, partitions, tier, **options):
        commits = GroupCommitter(partitions.directories, LogFlusher(tier, Mock()), Counters(), Mock(), Mock())
        super().__init__(partitions, tier, commits, **options)

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        done = work()
        for move in self:
            move.partition.log.append(log_batch(2, size=100), now_ms=T0)
        return done


class TwoDirectories:
    """Two data directories with one partition. A new instance simulates a restart."""

    def __init__(self, root: Path, disk: Disk, *, away: str = "") -> None:
        self.root = root
        self.registry = Registry.open(root.parent / "registry.sqlite")
        if not self.registry.topics():
            config = {"segment.bytes": "1048576", "internal.segment.bytes": "4096", "tierd.acks.durability": "cache"}
            self.registry.add(TopicRow(id=TOPIC, name="t", partitions=1, created_ms=1, config=config))
        self.directories = [self._open(root / name, disk) for name in ("a", "b") if name != away]
        ids = {self.registry.get(name): name for name in ("a", "b")}
        for directory in self.directories:
            self.registry.put(directory.path.name, str(directory.directory_id))
        missing = [unusable_data_dir(root / name, known, "away") for known, name in ids.items() if name == away]
        layers = TopicDefaults(tiering=False)
        self.partitions = PartitionManager(self.registry, self.directories, layers, FakeClock(), unusable=missing)
        self.partitions.load()

    def _open(self, path: Path, disk: Disk) -> LogDirectory:
        return LogDirectory.open(
            path,
            disk,
            FakeClock(),
            settings_for=lambda _: SMALL,
            node_id=1,
            cluster_id=None,
            set_aside=self.root / "aside",
            reserve_bytes=0,
        )

    async def begin(self) -> None:
        await self.partitions.begin(1 + max((p.log.leader_epoch for p in self.partitions), default=-1), {}, None)

    @property
    def partition(self) -> Partition:
        found = self.partitions.get("t", 0)
        assert found is not None
        return found

    async def move(self, moves: LogDirMover | None = None) -> None:
        moves = moves or InlineMover(self.partitions, None, swap_bytes=300)
        await moves.resume()
        if not list(moves):
            source = self.partitions.data_dirs.of(self.partition.log)
            await moves.begin(
                self.partition, next(data_dir for data_dir in self.partitions.data_dirs if data_dir is not source)
            )
        running, idle = asyncio.ensure_future(moves.run()), asyncio.ensure_future(moves.idle.wait())
        await asyncio.wait({running, idle}, return_when=asyncio.FIRST_COMPLETED)
        idle.cancel()
        moves.stop()
        await running

    def close(self) -> None:
        for directory in self.directories:
            directory.close(clean=True)
        self.registry.close()

    def crash(self) -> None:
        for directory in self.directories:
            directory._lock.release()
            directory._fds.close()
        self.registry.close()


def record_count(raw: bytes) -> int:
    return sum(header.count for _, header in iter_batches(raw))


def plain(root: Path) -> list[str]:
    return [path.parent.name for path in sorted(root.glob("?/t-0"))]


async def crash_at_step(root: Path, at: int, power: Random | str | None) -> bool:
    """Crash at step *at* of a move, and check that no data is lost or duplicated and that the move can be redone.
    Return whether the move reached that step."""
    root.mkdir(parents=True)
    disk = PowerCutDisk(root)
    dirs = TwoDirectories(root, disk)
    await dirs.begin()
    local_log = dirs.partition.log
    for _ in range(8):
        local_log.append(log_batch(3, size=400), now_ms=T0)
    job = local_log.durability.unflushed(active=True)
    assert job is not None
    job.run()
    local_log.durability.flushed(job)
    local_log.move_log_start(4)
    for directory in dirs.directories:
        directory.write_checkpoints()
    flushed = log_bytes(local_log)
    disk.dies_at = disk.steps + at
    stopped = False
    try:
        await dirs.move()
    except PowerCut:
        stopped = True
    acked = log_bytes(local_log) if power is None else flushed
    dirs.crash()
    if power is not None:
        disk.lose_unsynced(None if isinstance(power, str) else power)
    restarted = TwoDirectories(root, PosixDisk())
    found = log_bytes(restarted.partition.log)
    assert (restarted.partition.log.log_start, found[: len(acked)]) == (4, acked), (at, len(found), len(acked))
    await restarted.begin()
    restarted.partition.log.append(log_batch(1), now_ms=T0)
    if restarted.partitions.offline_partitions.unfinished or not stopped:
        await restarted.move()
    for directory in restarted.directories:
        directory.purge()
    assert len(plain(root)) == 1
    left = sorted(path.name for path in root.glob("?/t-0?*") if not path.name.endswith("-delete"))
    assert left == [], at
    assert restarted.registry.moves() == []
    assert record_count(log_bytes(restarted.partition.log)) > record_count(acked)
    restarted.close()
    return stopped


@pytest.fixture
def memory(tmp_path: Path) -> Iterator[Path]:
    """A directory on tmpfs, if available, which keeps hundreds of restarts fast."""
    shared = Path("/dev/shm")
    if not shared.is_dir():
        yield tmp_path
        return
    path = Path(tempfile.mkdtemp(dir=shared))
    yield path
    shutil.rmtree(path)


@pytest.mark.parametrize(
    "power",
    [None, pytest.param("all", marks=pytest.mark.full), 1, pytest.param(2, marks=pytest.mark.full)],
    ids=["kill", "power, all lost", "power, some", "power, others"],
)
def test_crash_at_every_step_leaves_one_complete_copy(memory: Path, power: Any) -> None:
    steps = 0
    for at in itertools.count(1, 3 if isinstance(power, int) else 1):
        chance = Random(power * 1000 + at) if isinstance(power, int) else power
        if not asyncio.run(crash_at_step(memory / str(at) / "disk", at, chance)):
            break
        steps = at
    assert steps > 40, "a move has at least this many steps"


class FailsAtSwap(InlineMover):
    """Injects a disk failure just before the swap."""

    fault: Callable[[], None]

    def _swap(self, *how: Any) -> None:
        self.fault()
        super()._swap(*how)


@pytest.mark.parametrize("failing", ["source", "target"])
def test_disk_failure_during_the_swap_loses_no_later_appends(tmp_path: Path, failing: str) -> None:
    """Both directories remain. The next startup must choose the one that received the later appends."""

    async def scenario() -> None:
        root = tmp_path / "disk"
        root.mkdir()
        disk = FailingDisk()
        dirs = TwoDirectories(root, disk)
        await dirs.begin()
        local_log = dirs.partition.log
        local_log.append(log_batch(3), now_ms=T0)
        source = local_log.directory.parent
        target = root / ("b" if source.name == "a" else "a")
        step, below = ("replace", source) if failing == "source" else ("fsync_dir", target)
        moves = FailsAtSwap(dirs.partitions, None)
        moves.fault = lambda: disk.fail(errno.EIO, step, below=below, exactly=failing == "target")
        await dirs.move(moves)
        assert plain(root) == ["a", "b"]
        local_log.append(log_batch(5), now_ms=T0)  # Reaches only the live copy.
        expected = log_bytes(local_log)
        assert local_log.directory.parent == (target if failing == "source" else source)
        disk.clear_faults()
        dirs.crash()
        restarted = TwoDirectories(root, PosixDisk())
        assert log_bytes(restarted.partition.log) == expected
        assert restarted.partition.log.directory == local_log.directory
        assert len(plain(root)) == 1
        restarted.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("noting", ["place", "end_move"])
def test_full_registry_after_the_swap_leaves_one_authoritative_copy(
    tmp_path: Path, noting: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Once the log has switched to the target it stays there, and the next startup succeeds."""

    async def scenario() -> None:
        root = tmp_path / "disk"
        root.mkdir()
        dirs = TwoDirectories(root, PosixDisk())
        await dirs.begin()
        local_log = dirs.partition.log
        local_log.append(log_batch(3), now_ms=T0)
        source = local_log.directory.parent

        def full(*_: object) -> None:
            raise DiskFull("no space")

        monkeypatch.setattr(dirs.registry, noting, full)
        await dirs.move()
        local_log.append(log_batch(5), now_ms=T0)
        expected = log_bytes(local_log)
        assert local_log.directory.parent != source
        assert [len(directory.logs) for directory in dirs.directories if directory.path == source] == [0]
        dirs.close()
        restarted = TwoDirectories(root, PosixDisk())
        assert log_bytes(restarted.partition.log) == expected
        assert restarted.partition.log.directory == local_log.directory
        assert len(plain(root)) == 1
        assert restarted.registry.moves() == []
        restarted.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("away", ["a", "b"])
def test_copy_is_not_served_while_the_authoritative_directory_is_offline(tmp_path: Path, away: str) -> None:
    """Serving the other copy would lose records or fork the log."""
    root = tmp_path / "disk"
    root.mkdir()

    async def scenario() -> None:
        dirs = TwoDirectories(root, PosixDisk())
        await dirs.begin()
        dirs.partition.log.append(log_batch(3), now_ms=T0)
        source = dirs.partition.log.directory.parent.name
        target = "b" if source == "a" else "a"
        ids = {name: dirs.registry.get(name) or "" for name in ("a", "b")}
        row = MoveRow(
            part=dirs.partition.id,
            source=ids[source],
            target=ids[target],
            folder=f"t-0.{'0' * 32}-future",
            swapped=away == target,
        )
        dirs.registry.save_move(row)
        dirs.close()
        os.rename(root / source / "t-0", root / ("b" if away == "a" else "a") / "t-0")
        restarted = TwoDirectories(root, PosixDisk(), away=away)
        assert restarted.partitions.get("t", 0) is None
        assert restarted.partitions.missing_error("t", 0) == ErrorCode.KAFKA_STORAGE_ERROR
        assert plain(root) == ["b" if away == "a" else "a"]
        restarted.close()

    asyncio.run(scenario())
