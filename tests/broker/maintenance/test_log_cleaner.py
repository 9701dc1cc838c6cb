"""Scheduling of log compaction, with a worker that runs in a thread."""

import asyncio
import errno
import itertools
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest

from kit.builders.logs import T0, TP, DataDirectory
from kit.checkers.log_model import client_batch
from kit.fakes.clock import FakeClock
from kit.fakes.power_cut_disk import PowerCutDisk
from kit.harnesses.compaction import COMPACTED, flush, records
from kit.workloads.keyed_records import KeyedWorkload
from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.files import Disk
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.broker.common.counters import Counters
from tierd.broker.maintenance.group_commit import LogFlusher
from tierd.broker.maintenance.log_cleaner import LogCleaner
from tierd.broker.partitions.partition import Partition
from tierd.config.model import CleanerSettings
from tierd.config.topic_settings import TopicSettings
from tierd.remote.format.views import Claim, ClaimState, RemotePartition
from tierd.storage.compaction.cleaner import Cleaner
from tierd.storage.compaction.job import CleanedGroup, CleanJob, CleanReport
from tierd.storage.format.file_names import MAX_OFFSET, Suffix
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.log.log import Log
from tierd.storage.logdir.log_directory import LogDirectory
from tierd.storage.view import PartitionView

TOPIC = Uuid(bytes(range(16)))


class ThreadWorker:
    """Cleans in a thread. `before` is called with each job first."""

    def __init__(self, disk: Disk) -> None:
        self.disk = disk
        self.jobs: list[CleanJob] = []
        self.before: Callable[[CleanJob], None] = lambda _: None
        self.closed = False

    async def clean(self, job: CleanJob, take: Callable[[CleanedGroup], bool]) -> CleanReport:
        self.jobs.append(job)
        self.before(job)
        groups: list[CleanedGroup] = []
        report = await asyncio.to_thread(Cleaner(job, self.disk, groups.append, lambda: False).run)
        for group in groups:
            if not take(group):
                break
        return report

    async def close(self) -> None:
        self.closed = True


class Tier:
    """The part of RemoteTier that the cleaner uses."""

    def __init__(self) -> None:
        self.claim = Claim(state=ClaimState.HELD, epoch=1)
        self.notifications: list[tuple[bool, int | None]] = []
        self.remote: RemotePartition | None = None
        self.unavailable = False

    async def hold_copies(self, part: PartitionId) -> RemotePartition | None:
        assert self.notifications[-1][0], "the tierer must be notified first"
        if self.unavailable:
            raise RemoteUnavailable("S3 503")
        return self.remote

    def partition_changed(self, view: PartitionView) -> None:
        self.notifications.append((view.cleaning, view.cleaned_to))


class Harness:
    """Partitions filled with random histories, and a LogCleaner for them."""

    def __init__(
        self, root: Path, *settings: TopicSettings, tier: Tier | None = None, disk: Disk | None = None
    ) -> None:
        data_dir = DataDirectory(root, disk=disk or PosixDisk())
        self.clock = FakeClock()
        self.directory: LogDirectory = data_dir.open()
        self.data_dirs = Mock(of=lambda _: Mock(directory=self.directory))
        self.partitions: list[Partition] = []
        self.waiting: set[PartitionId] = set()
        self.histories: list[KeyedWorkload] = []
        for number, topic_settings in enumerate(settings):
            log = self.directory.create(TopicPartition("t", number), TOPIC, topic_settings)
            log.begin(0, 0)
            history = KeyedWorkload(Random(number), clock_ms=self.clock.now_ms())
            history.write(log, 30 + 10 * number)
            history.finish(log)
            flush(log)
            self.partitions.append(Partition(log, PartitionId(TOPIC, number), internal=False))
            self.histories.append(history)
        self.worker, self.counters, self.tier = ThreadWorker(data_dir.disk), Counters(), tier
        self.flusher = LogFlusher(None, lambda _: None)
        self.generations: Iterator[int] = itertools.count()
        self.changed: list[Partition] = []
        self._until: Callable[[], bool] = lambda: False
        self.cleaning = LogCleaner(
            self,  # type: ignore[arg-type]
            self.worker,
            self.flusher,
            tier,  # type: ignore[arg-type]
            self.clock,
            self.counters,
            CleanerSettings(memory_bytes=1 << 20, backoff_ms=10),
            reserve_bytes=0,
            clock_guard=ClockGuard(self.clock),
            changed=self.changed.append,
        )

    @property
    def generation(self) -> int:
        """Changes at every read, so that the cleaner lists the partitions for each scan."""
        return next(self.generations)

    def __iter__(self) -> Any:
        """The cleaner iterates over this whenever it looks for work."""
        if not self._until():
            return iter(self.partitions)
        self.cleaning.stop()
        return iter(())

    def note(self, partition: Partition, error: BaseException) -> None:
        raise AssertionError(error)

    def drive(self, until: Callable[[], bool] = lambda: False, *, crash: bool = False) -> None:
        """Run the cleaner until *until* holds at the start of a scan, or until it is stopped. Then close the logs."""
        self._until = until

        async def run() -> None:
            async with asyncio.timeout(30):
                await self.cleaning.run()

        asyncio.run(run())
        assert self.worker.closed
        assert not any(partition.log.compaction.running for partition in self.partitions)
        self.flusher.close()
        self.directory.close(clean=not crash)


def cleaned(partition: Partition) -> bool:
    return partition.log.compaction.cleaned_to == partition.log.view().active_base


def test_idle_scans_do_not_list_the_partitions_again(tmp_path: Path) -> None:
    harness, listings = Harness(tmp_path, TopicSettings()), itertools.count()

    def unchanged() -> Iterator[int]:
        yield from [0] * 5
        harness.cleaning.stop()
        yield from itertools.repeat(0)

    harness.generations = unchanged()
    harness.drive(lambda: next(listings) < 0)
    assert next(listings) == 1


def test_missing_transaction_index_does_not_block_compaction(tmp_path: Path) -> None:
    harness = Harness(tmp_path, COMPACTED)
    [partition] = harness.partitions
    log, indexes = partition.log, sorted(partition.log.directory.glob("*.txnindex"))
    assert indexes
    for segment, path in ((closed, closed.path(Suffix.TXN_INDEX)) for closed in log._segments.closed):
        path.unlink(missing_ok=True)
        segment.has_txn_index = False  # As after a startup without the list of transaction indexes.
        log._context.indexes.forget(segment)
    harness.drive(lambda: cleaned(partition))
    assert harness.counters.cleanings_failed == 0
    assert len(harness.worker.jobs) > 1
    left = {record.key: record.value for record in records(log.directory)}
    assert {key: value for key, value in left.items() if value is not None} == harness.histories[0].latest_values()


def test_only_compacted_partitions_are_cleaned(tmp_path: Path) -> None:
    harness = Harness(tmp_path, COMPACTED, replace(COMPACTED, cleanup_policy=frozenset({"delete"})), COMPACTED)
    first, plain, last = harness.partitions
    harness.drive(lambda: cleaned(first) and cleaned(last))
    assert plain.log.compaction.cleaned_to is None
    assert harness.counters.cleanings == 2
    assert harness.counters.kept_bytes < harness.counters.cleaned_bytes
    assert sorted(map(str, harness.changed)) == ["t-0", "t-2"]


def test_failing_partition_backs_off_and_does_not_block_others(tmp_path: Path) -> None:
    harness = Harness(tmp_path, COMPACTED, COMPACTED)
    bad, good = harness.partitions

    def before(job: CleanJob) -> None:
        if job.directory == bad.log.directory:
            raise CorruptFile("a segment", 7, "the CRC does not match")

    harness.worker.before = before
    harness.drive(lambda: cleaned(good) and harness.counters.cleanings_failed > 0)
    assert harness.counters.cleanings_failed == 1
    assert bad.log.compaction.cleaned_to is None


def test_eviction_during_cleaning_is_no_failure(tmp_path: Path) -> None:
    harness = Harness(tmp_path, COMPACTED)
    [partition] = harness.partitions

    def evict(job: CleanJob) -> None:
        if len(harness.worker.jobs) == 1:
            partition.log.evict(job.sources[1].base)

    harness.worker.before = evict
    harness.drive(lambda: cleaned(partition) or harness.counters.cleanings_failed > 0)
    assert harness.counters.cleanings_failed == 0


def test_failure_ends_when_nothing_is_left_to_clean(tmp_path: Path) -> None:
    harness = Harness(tmp_path, COMPACTED)
    [partition] = harness.partitions
    partition.log.compaction.problem = "the CRC does not match"
    partition.log.evict(partition.log.view().active_base)
    harness.drive(lambda: partition.log.compaction.problem is None)
    assert not harness.worker.jobs


def test_partition_deleted_during_cleaning_is_not_swapped(tmp_path: Path) -> None:
    harness = Harness(tmp_path, COMPACTED)
    [partition] = harness.partitions

    def before(job: CleanJob) -> None:
        partition.deleted = True

    harness.worker.before = before
    harness.drive(lambda: bool(harness.worker.jobs) and not partition.log.compaction.running)
    assert partition.log.compaction.cleaned_to is None
    assert harness.counters.cleanings == 0


def write_transaction_with_unflushed_marker(log: Log, *, commit: bool) -> None:
    """Write a record, then a transaction that overwrites it. Only the marker is left in the active segment."""
    for producer in (None, 900):
        raw = client_batch([0], size=1, at_ms=T0, codec=0, producer=producer, sequence=0, transactional=True)
        log.append(memoryview(bytearray(raw)), now_ms=T0, in_transaction=producer is not None)
    log.roll()
    flush(log)
    assert log.end_transaction(900, 0, 0, commit=commit, now_ms=T0)


@pytest.mark.parametrize("commit", [True, False])
def test_marker_that_compaction_has_acted_on_survives_a_power_cut(tmp_path: Path, commit: bool) -> None:
    """Otherwise a committed transaction could be aborted after the records that it superseded were removed."""
    disk = PowerCutDisk(tmp_path)
    harness = Harness(tmp_path, COMPACTED, disk=disk)
    [partition] = harness.partitions
    write_transaction_with_unflushed_marker(partition.log, commit=commit)
    end = partition.log.log_end
    harness.drive(lambda: cleaned(partition), crash=True)
    disk.lose_unsynced()
    directory = DataDirectory(tmp_path, COMPACTED).open()
    log = directory.logs[TP]
    directory.close(clean=False)
    assert (log.log_end, log.first_open) == (end, None)


@pytest.mark.parametrize("code", [errno.EIO, errno.EMFILE])
def test_nothing_is_cleaned_if_the_log_cannot_be_flushed(tmp_path: Path, code: int) -> None:
    disk = PowerCutDisk(tmp_path)
    harness = Harness(tmp_path, COMPACTED, disk=disk)
    [partition] = harness.partitions
    write_transaction_with_unflushed_marker(partition.log, commit=True)

    def fail(path: Path) -> None:
        raise OSError(code, "injected")

    disk.fsync_file = fail
    harness.drive(lambda: bool(harness.counters.cleanings_failed or harness.worker.jobs), crash=True)
    assert not harness.worker.jobs
    assert "flush" in partition.log.compaction.problem


TIERED = replace(COMPACTED, remote_storage_enable=True)


def remote(start: int | None, copied_to: int | None) -> RemotePartition:
    return RemotePartition(
        id=PartitionId(TOPIC, 0), start=start, copied_to=copied_to, log_start=None, size_bytes=1, leader_epoch=0
    )


def with_tier(root: Path, known: RemotePartition | None) -> Harness:
    harness = Harness(root, TIERED, tier=Tier())
    assert harness.tier is not None
    harness.partitions[0].remote = harness.tier.remote = known
    return harness


def test_tierer_is_notified_before_and_after_cleaning(tmp_path: Path) -> None:
    harness = with_tier(tmp_path, remote(None, None))
    harness.drive(lambda: cleaned(harness.partitions[0]))
    assert harness.tier is not None
    end = harness.partitions[0].log.compaction.cleaned_to
    assert harness.tier.notifications == [(True, None), (False, end)]
    assert harness.worker.jobs[0].keep_deletes_from == MAX_OFFSET


def test_partition_without_remote_state_is_cleaned(tmp_path: Path) -> None:
    harness = with_tier(tmp_path, remote(None, None))
    harness.partitions[0].remote = None
    harness.drive(lambda: cleaned(harness.partitions[0]))
    assert len(harness.worker.jobs) == 1


def test_uploaded_range_is_cleaned_and_its_tombstones_are_kept(tmp_path: Path) -> None:
    harness = with_tier(tmp_path, remote(0, 0))
    copied_to = harness.partitions[0].log.closed()[1].base
    assert harness.tier is not None
    harness.tier.remote = remote(0, copied_to)  # An upload finished during the wait.
    harness.drive(lambda: cleaned(harness.partitions[0]))
    [job] = harness.worker.jobs
    assert (job.sources[0].base, job.uploaded_to, job.keep_deletes_from) == (0, copied_to, 0)


@pytest.mark.parametrize("jump_ms", [0, 365 * 86_400_000])
def test_clock_jump_keeps_tombstones_and_markers(tmp_path: Path, jump_ms: int) -> None:
    harness = Harness(tmp_path, COMPACTED)
    harness.clock.step_wall(jump_ms)
    harness.drive(lambda: cleaned(harness.partitions[0]))
    assert [job.keep_deletes_from for job in harness.worker.jobs] == [0 if jump_ms else MAX_OFFSET]


def test_nothing_is_cleaned_while_the_remote_state_is_unknown(tmp_path: Path) -> None:
    for number, prepare in enumerate((_pending, _unavailable)):
        harness = with_tier(tmp_path / str(number), remote(0, 0))
        prepare(harness)
        scans = iter(range(20))
        harness.drive(lambda scans=scans: next(scans, None) is None)  # type: ignore[misc]
        assert not harness.worker.jobs
        assert harness.counters.cleanings_failed == 0


def _pending(harness: Harness) -> None:
    assert harness.tier is not None
    harness.tier.claim = Claim(state=ClaimState.PENDING, epoch=1)


def _unavailable(harness: Harness) -> None:
    assert harness.tier is not None
    harness.tier.unavailable = True


def test_stop_aborts_the_cleaning_in_progress(tmp_path: Path) -> None:
    harness = Harness(tmp_path, COMPACTED)

    async def forever(job: CleanJob, take: Callable[[CleanedGroup], bool]) -> CleanReport:
        harness.cleaning.stop()
        waiting: Awaitable[Any] = asyncio.Event().wait()
        await waiting
        raise AssertionError

    harness.worker.clean = forever  # type: ignore[method-assign]
    harness.drive()
    assert harness.partitions[0].log.compaction.cleaned_to is None
