"""Initializing a partition at startup: it continues at the remote end offset, or waits for the bucket."""

import asyncio
import logging
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kit.builders.logs import SMALL, TP, DataDirectory, fill
from kit.fakes.clock import FakeClock
from tierd.base.errors import Exit, RemoteUnavailable, exit_code_for
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.retry import Backoff
from tierd.broker.maintenance import tierer_callbacks
from tierd.broker.maintenance.tierer_callbacks import TiererCallbacks
from tierd.broker.partitions import log_startup
from tierd.broker.partitions.log_startup import begin_partition, is_behind_remote
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.partitions.registry import Registry
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import TopicSettings
from tierd.remote.format.views import Claim, ClaimState, RemotePartition
from tierd.storage.format.file_names import LOG_START_CHECKPOINT
from tierd.storage.format.metadata_files import encode_epochs, parse_checkpoint
from tierd.storage.format.snapshot_file import encode_snapshot
from tierd.storage.view import LogSeed, PartitionView

TOPIC = Uuid(b"t" * 16)


class Tier:
    """A fake tier that returns empty producer state, or is unavailable."""

    def __init__(self) -> None:
        self.unavailable = True
        self.error = 0
        """The number of `seed` calls that fail even though the tier is available."""
        self.seeds: list[int] = []
        """The partition number of each `seed` call."""
        self.claim = Claim(state=ClaimState.HELD, epoch=3)
        self.gate: asyncio.Event | asyncio.Barrier | None = None

    def remote_partition(self, part: PartitionId) -> RemotePartition:
        return RemotePartition(id=part, start=0, copied_to=100, log_start=0, size_bytes=5, leader_epoch=None)

    async def seed(self, part: PartitionId) -> LogSeed:
        self.seeds.append(part.partition)
        if self.gate is not None:
            await self.gate.wait()
        self.error -= 1
        if self.unavailable or self.error >= 0:
            raise RemoteUnavailable("S3 503")
        return LogSeed(snapshot=encode_snapshot([]), leader_epochs=encode_epochs([]))

    def partition_changed(self, view: PartitionView) -> None:
        """Ignored."""


def test_partition_behind_the_bucket_begins_only_when_it_is_reachable(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path).open()
    local_log = directory.create(TopicPartition("t", 0), TOPIC, TopicSettings())
    partition = Partition(local_log, PartitionId(TOPIC, 0), internal=False)
    tier = Tier()
    partition.remote = tier.remote_partition(partition.id)
    assert is_behind_remote(partition)

    async def begin() -> None:
        await begin_partition(partition, 3, tier, diverged=False, start_known=True)  # type: ignore[arg-type]

    with pytest.raises(RemoteUnavailable, match=r"t-0: the local log is behind the bucket.*start again when") as caught:
        asyncio.run(begin())
    assert exit_code_for(caught.value) is Exit.BUCKET_SILENT
    assert local_log.log_end == 0
    tier.unavailable = False
    asyncio.run(begin())
    assert (local_log.log_end, local_log.leader_epoch) == (100, 3)
    assert not is_behind_remote(partition)
    directory.close(clean=True)


@pytest.mark.parametrize("taken", [True, False])
def test_restored_partition_logs_no_data_loss_warning(
    tmp_path: Path, taken: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """Disaster recovery creates partitions empty, so being behind the bucket is expected."""
    directory = DataDirectory(tmp_path).open()
    local_log = directory.create(TopicPartition("t", 0), TOPIC, TopicSettings())
    partition, tier = Partition(local_log, PartitionId(TOPIC, 0), internal=False), Tier()
    tier.unavailable, partition.restored = False, taken
    partition.remote = tier.remote_partition(partition.id)
    with caplog.at_level(logging.WARNING):
        asyncio.run(begin_partition(partition, 3, tier, diverged=False, start_known=False))  # type: ignore[arg-type]
    warnings = ["the local log is behind the bucket", "log start was lost, taken from the bucket"]
    assert [record.message for record in caplog.records] == ([] if taken else warnings)
    assert (local_log.log_start, local_log.log_end, directory.set_aside.count) == (0, 100, 0)
    directory.close(clean=True)


@pytest.mark.parametrize("copied_to", [100, None])
def test_offsets_deleted_before_upload_are_not_reused(tmp_path: Path, copied_to: int | None) -> None:
    """Otherwise new records would be below the log start offset after the next startup, and be deleted."""
    directory = DataDirectory(tmp_path).open()
    local_log = directory.create(TopicPartition("t", 0), TOPIC, TopicSettings())
    partition, tier = Partition(local_log, PartitionId(TOPIC, 0), internal=False), Tier()
    tier.unavailable = False
    partition.remote = replace(tier.remote_partition(partition.id), copied_to=copied_to, log_start=120)
    asyncio.run(begin_partition(partition, 3, tier, diverged=False, start_known=False))  # type: ignore[arg-type]
    assert (local_log.log_start, local_log.log_end) == (120, 120)
    directory.close(clean=True)


def test_unknown_log_start_is_not_checkpointed_before_begin(tmp_path: Path) -> None:
    data_dir = DataDirectory(tmp_path, replace(SMALL, remote_storage_enable=True))
    listing = data_dir.data / LOG_START_CHECKPOINT
    directory = data_dir.open()
    local_log = data_dir.new_log(directory)
    fill(local_log, 60)
    start = local_log.closed()[1].next_base
    local_log.move_log_start(start)
    directory.close(clean=True)
    listing.unlink()

    directory = data_dir.open()
    directory.write_checkpoints()
    directory.close(clean=True)
    assert parse_checkpoint(listing.read_bytes()) == {}, "the bucket has not answered"

    directory = data_dir.open()
    local_log = directory.logs[TP]
    partition = Partition(local_log, PartitionId(local_log.topic_id, 0), internal=False)
    asyncio.run(begin_partition(partition, 3, None, diverged=False, start_known=False))
    assert local_log.log_start == local_log.local_start == start
    directory.write_checkpoints()
    assert parse_checkpoint(listing.read_bytes()) == {TP: start}
    directory.close(clean=True)


@pytest.fixture
def two_partitions(tmp_path: Path) -> Iterator[PartitionManager]:
    """Two empty partitions, each with 100 records in the bucket."""
    directory = DataDirectory(tmp_path).open()
    for number in range(2):
        directory.create(TopicPartition("t", number), TOPIC, TopicSettings())
    registry = Registry.open(tmp_path / "registry.sqlite")
    partitions = PartitionManager(registry, [directory], TopicDefaults(tiering=True), FakeClock())
    partitions.load()
    yield partitions
    directory.close(clean=True)
    registry.close()


def _ends(partitions: PartitionManager) -> list[int]:
    return [partition.log.log_end for partition in partitions]


@pytest.fixture
def fast_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tierer_callbacks, "BACKOFF", Backoff(10, 10_000))
    monkeypatch.setattr(log_startup, "SEED_RETRY_DELAYS_S", (0.01, 0.01))


@pytest.mark.parametrize("is_late", [False, True])
def test_partitions_begin_concurrently(two_partitions: PartitionManager, is_late) -> None:
    tier = Tier()
    tier.unavailable = False
    remotes = {partition.id: tier.remote_partition(partition.id) for partition in two_partitions}

    async def begin() -> None:
        tier.gate = asyncio.Barrier(2)  # Neither request returns before both have been sent.
        await two_partitions.begin(3, remotes, tier, waiting=remotes if is_late else ())
        await two_partitions.begin_waiting(tier)

    asyncio.run(asyncio.wait_for(begin(), 10))
    assert _ends(two_partitions) == [100, 100]


def test_failed_seed_blocks_neither_startup_nor_other_partitions(
    two_partitions: PartitionManager, fast_retries: None
) -> None:
    tier, local = Tier(), TiererCallbacks(two_partitions, FakeClock())
    tier.unavailable, tier.error = False, 2
    local.tier = tier  # type: ignore[assignment]
    remotes = {partition.id: tier.remote_partition(partition.id) for partition in two_partitions}

    async def run() -> None:
        await two_partitions.begin(3, remotes, tier)  # type: ignore[arg-type]
        assert two_partitions.waiting == {partition.id for partition in two_partitions}
        tier.error = 1
        local.begin_waiting()
        local.begin_waiting()
        begun: list[asyncio.Event] = []
        for partition in two_partitions:
            begun.append(asyncio.Event())
            partition.add_waiter(begun[-1].set)
        await asyncio.wait_for(begun[1].wait(), 30)
        assert two_partitions.waiting == {PartitionId(TOPIC, 0)}, "a failing partition does not block the others"
        await asyncio.wait_for(begun[0].wait(), 30)

    asyncio.run(run())
    assert _ends(two_partitions) == [100, 100]
    assert tier.seeds == [0, 1, 0, 1, 0]


@pytest.mark.parametrize("failures", [2, 3])
def test_divergent_log_retries_the_seed_a_limited_number_of_times(
    two_partitions: PartitionManager, fast_retries: None, failures: int
) -> None:
    tier = Tier()
    tier.unavailable, tier.error = False, 2 * failures
    remotes = {partition.id: tier.remote_partition(partition.id) for partition in two_partitions}

    async def run() -> None:
        await two_partitions.begin(3, remotes, tier, diverged=set(remotes))  # type: ignore[arg-type]

    if failures == 2:
        asyncio.run(run())
        assert _ends(two_partitions) == [100, 100]
    else:
        with pytest.raises(RemoteUnavailable, match="start again when"):
            asyncio.run(run())


def test_claim_during_startup_does_not_begin_a_partition_twice(two_partitions: PartitionManager) -> None:
    tier = Tier()
    tier.unavailable = False
    remotes = {partition.id: tier.remote_partition(partition.id) for partition in two_partitions}

    async def run() -> None:
        tier.gate = asyncio.Event()
        beginning = asyncio.ensure_future(
            two_partitions.begin(3, remotes, tier, waiting=[PartitionId(TOPIC, 1)])  # type: ignore[arg-type]
        )
        while not tier.seeds:
            await asyncio.sleep(0)
        later = [asyncio.ensure_future(two_partitions.begin_waiting(tier)) for _ in range(2)]  # type: ignore[arg-type]
        await asyncio.sleep(0)
        tier.gate.set()
        await asyncio.gather(beginning, *later)

    asyncio.run(run())
    assert _ends(two_partitions) == [100, 100]
    assert tier.seeds == [0, 1]
