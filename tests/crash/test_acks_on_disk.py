"""With tierd.acks.durability=disk, a power cut at any step loses nothing that was acknowledged or visible."""

import asyncio
import shutil
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

import pytest

from kit.builders.logs import SMALL, T0, TOPIC_ID, DataDirectory, batch
from kit.fakes.power_cut_disk import PowerCut, PowerCutDisk
from kit.seeds import seeds
from tierd.base.ids import PartitionId, TopicPartition
from tierd.broker.common.counters import Counters
from tierd.broker.maintenance.group_commit import GroupCommitter
from tierd.broker.partitions.partition import Partition
from tierd.storage.logdir.log_directory import LogDirectory

pytestmark = pytest.mark.slow

DISK = replace(SMALL, internal_segment_bytes=900, tierd_acks_durability="disk")
PARTITIONS, CLIENTS, REQUESTS = 3, 5, 6


@dataclass
class Observed:
    """What the clients have observed."""

    acked: dict[tuple[int, int], bytes] = field(default_factory=dict)
    """Batch by partition and base offset."""
    seen: dict[int, int] = field(default_factory=dict)
    """The largest high watermark of each partition."""
    counters: Counters = field(default_factory=Counters)
    appends: int = 0


class Producers:
    """CLIENTS producers that write to all partitions, each with one request in flight."""

    def __init__(self, directory: LogDirectory, observed: Observed) -> None:
        self._observed = observed
        self._parts = []
        for number in range(PARTITIONS):
            log = directory.create(TopicPartition("t", number), TOPIC_ID, DISK)
            log.begin(0, 0)
            self._parts.append(Partition(log, PartitionId(TOPIC_ID, number), internal=False))
        self._commits = GroupCommitter(
            observed.counters, committed=self._record_high_watermark, on_fatal_error=lambda _: None
        )

    def _record_high_watermark(self, partition: Partition) -> None:
        number = partition.name.partition
        self._observed.seen[number] = max(self._observed.seen.get(number, 0), partition.log.high_watermark)

    async def run(self) -> None:
        clients = [asyncio.ensure_future(self._client(number)) for number in range(CLIENTS)]
        try:
            await asyncio.gather(*clients)
        finally:
            for client in clients:
                client.cancel()
            await self._commits.close()

    async def _client(self, client: int) -> None:
        for request in range(REQUESTS):
            partition = self._parts[(client + request) % PARTITIONS]
            raw = batch(2, size=50, at_ms=T0 + client * 1000 + request)
            done = partition.log.append(raw, now_ms=T0)
            self._observed.appends += 1
            await self._commits.wait(partition)
            self._observed.acked[partition.name.partition, done.first_offset] = bytes(raw)


async def run_workload(data_dir: DataDirectory, observed: Observed, disk: PowerCutDisk) -> None:
    """Produce until everything is sent or the power is cut."""
    off = asyncio.Event()
    loop = asyncio.get_running_loop()
    disk.on_cut = lambda: loop.call_soon_threadsafe(off.set)
    directory = data_dir.open()
    running = asyncio.ensure_future(Producers(directory, observed).run())
    gone = asyncio.ensure_future(off.wait())
    await asyncio.wait({running, gone}, return_when=asyncio.FIRST_COMPLETED)
    gone.cancel()
    if not running.done():
        running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    if disk.dies_at is None:
        directory.close(clean=True)


def check(data_dir: DataDirectory, observed: Observed) -> None:
    directory = data_dir.open()
    for (number, base), raw in observed.acked.items():
        log = directory.logs[TopicPartition("t", number)]
        assert [bytes(found) for _, found in log.batches(base, base + 2)] == [raw]
    for number, seen in observed.seen.items():
        assert directory.logs[TopicPartition("t", number)].log_end >= seen
    directory.close(clean=False)


def test_concurrent_producers_share_an_fsync(tmp_path: Path) -> None:
    disk, observed = PowerCutDisk(tmp_path), Observed()
    data_dir = DataDirectory(tmp_path, DISK, disk=disk)
    asyncio.run(run_workload(data_dir, observed, disk))
    assert len(observed.acked) == observed.appends == CLIENTS * REQUESTS
    assert observed.counters.commits < observed.appends
    print(f"{observed.appends / observed.counters.commits:.1f} appends per flush")


@pytest.mark.parametrize("part", seeds(4, in_ci=1))
def test_acknowledged_or_visible_records_survive_a_power_cut(part: int, tmp_path: Path) -> None:
    whole = tmp_path / "whole"
    whole.mkdir()
    disk = PowerCutDisk(whole)
    asyncio.run(run_workload(DataDirectory(whole, DISK, disk=disk), Observed(), disk))
    assert disk.steps > 100
    acked = 0
    for dies_at in range(1 + 2 * part, disk.steps, 8):
        for chance in (None, Random(dies_at)):
            root = tmp_path / "life"
            root.mkdir()
            dying, observed = PowerCutDisk(root, dies_at), Observed()
            with suppress(PowerCut):
                asyncio.run(run_workload(DataDirectory(root, DISK, disk=dying), observed, dying))
            dying.lose_unsynced(chance)
            try:
                check(DataDirectory(root, DISK, disk=PowerCutDisk(root)), observed)
            except Exception as error:
                error.add_note(f"step {dies_at}: {dying.trace[-8:]}")
                raise
            acked += len(observed.acked)
            shutil.rmtree(root)
    assert acked > 500
