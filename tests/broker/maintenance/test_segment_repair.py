"""A damaged segment is repaired in a thread on a slow disk, while the event loop serves other requests."""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.client import Client, batch, offsets_of
from broker.file_tier import FileTier
from broker.running import RunningBroker, running, settings
from kit.fakes.blocking_disk import BlockingDisk
from kit.fakes.clock import FakeClock
from kit.harnesses.daemon_ops import until
from tierd.base.clock import SystemClock
from tierd.broker.maintenance import housekeeping
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.storage.format.file_names import COMMIT_JOURNAL
from tierd.storage.fs.posix_disk import PosixDisk, PosixFile
from tierd.storage.state.segment_inventory import INVENTORY_FILE
from tierd.tiering.context.expiry_plan import log_start_target

_MIB = 1024 * 1024
BATCHES = 24
"""Each is 1 MiB, and a segment holds sixteen. The first segment loses its last batch."""


class SlowSegmentDisk(BlockingDisk):
    """Flushes of the commit journal do not block."""

    def open(self, path: Path, *, create: bool = False) -> PosixFile:
        return (PosixDisk() if path.name in COMMIT_JOURNAL else super()).open(path, create=create)


@pytest.fixture
def disk() -> BlockingDisk:
    return SlowSegmentDisk("repairs", open_files=True)


@pytest.fixture
def broker(tmp_path: Path, disk: BlockingDisk) -> Iterator[RunningBroker]:
    with_disk = start_broker(tmp_path, BlockingDisk())
    with Client(with_disk.address) as client:
        client.create("t", segment_bytes=str(16 * _MIB + 1000))
        client.create("other")
        for _ in range(BATCHES):
            assert client.produce("t", batch(16, size=_MIB // 16 - 100)).error_code == ErrorCode.NONE
    with_disk.stop()
    log = first_log(tmp_path)
    os.truncate(log, log.stat().st_size - 100)
    (log.parent / INVENTORY_FILE).unlink()  # as in a directory of Kafka, so that only a read finds the damage
    damaged = start_broker(tmp_path, disk)
    try:
        yield damaged
    finally:
        disk.gate.set()
        damaged.stop()


def start_broker(root: Path, disk: BlockingDisk) -> RunningBroker:
    running = RunningBroker(settings(root, data_dirs=(root / "data", root / "data2")), None, SystemClock())
    running.disk = disk
    running.start()
    return running


def first_log(root: Path) -> Path:
    return root / "data" / "t-0" / f"{0:020d}.log"


def start_repair(client: Client, disk: BlockingDisk) -> None:
    """Fetch the damaged segment, and wait until its repair is blocked on the disk."""
    disk.threads.clear()
    disk.gate.clear()
    client.send_fetch([("t", 0, 0, _MIB)], max_wait=60_000)
    assert disk.blocked.wait(60)


def read(client: Client, offset: int, end: int) -> list[int]:
    found: list[int] = []
    while offset < end:
        answer = client.fetch("t", offset, max_wait=60_000, partition_max_bytes=4 * _MIB)
        assert answer.error_code == ErrorCode.NONE
        found += offsets_of(answer.records)
        offset = found[-1] + 1
    return found


def kept(end: int) -> list[int]:
    return [offset for offset in range(end) if not 240 <= offset < 256]


def test_other_requests_are_served_during_a_repair(broker: RunningBroker, disk: BlockingDisk, tmp_path: Path) -> None:
    with Client(broker.address) as first, Client(broker.address) as other:
        start_repair(first, disk)
        assert other.produce("other", batch(3)).error_code == ErrorCode.NONE
        assert offsets_of(other.fetch("other", 0).records) == [0, 1, 2]
        assert other.produce("t", batch(3)).base_offset == BATCHES * 16, "appends go on"
        assert offsets_of(other.fetch("t", 256).records)[0] == 256
        waits = other.fetch("t", 0)
        assert (waits.error_code, waits.records or b"") == (ErrorCode.NONE, b"")
        other.call(int(ApiKey.METADATA), 9, topics=[{"name": "t"}], allow_auto_topic_creation=False)
        assert not first.has_response()
        assert broker._thread.ident not in disk.threads
        disk.gate.set()
        [answer] = first.fetched()
        assert offsets_of(answer.records)[0] == 0
        assert read(other, 0, BATCHES * 16 + 3) == kept(BATCHES * 16 + 3)
    assert broker.log("t").gaps == ((240, 256),)
    assert first_log(tmp_path).stat().st_size == broker.log("t").closed()[0].size_bytes


def test_timestamp_lookup_waits_for_the_repair(broker: RunningBroker, disk: BlockingDisk) -> None:
    with Client(broker.address) as first, Client(broker.address) as other:
        start_repair(first, disk)
        request = {"partition_index": 0, "timestamp": 1, "current_leader_epoch": -1}
        other.send(2, 8, replica_id=-1, topics=[{"name": "t", "partitions": [request]}])
        with Client(broker.address) as third:
            assert third.list_offsets("t", -1).offset == BATCHES * 16
        disk.gate.set()
        [row] = other.receive(2, 8).topics[0].partitions
        assert (row.error_code, row.offset) == (ErrorCode.NONE, 0)
        first.fetched()


def test_topic_can_be_deleted_during_a_repair(broker: RunningBroker, disk: BlockingDisk, tmp_path: Path) -> None:
    with Client(broker.address) as first, Client(broker.address) as other:
        start_repair(first, disk)
        other.send(int(ApiKey.DELETE_TOPICS), 5, topic_names=["t"], timeout=60_000)
        assert first.fetched()[0].error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        disk.gate.set()
        assert other.receive(int(ApiKey.DELETE_TOPICS), 5).responses[0].error_code == ErrorCode.NONE
        other.create("t")
        assert other.produce("t", batch(3)).base_offset == 0
        broker.run(broker.broker.components.segment_repairer.close())
        assert read(other, 0, 3) == [0, 1, 2]
    assert not list((tmp_path / "data" / "t-0").glob("*.tmp"))


def test_partition_can_be_moved_during_a_repair(broker: RunningBroker, disk: BlockingDisk, tmp_path: Path) -> None:
    target = tmp_path / "data2"
    request = [{"path": str(target), "topics": [{"name": "t", "partitions": (0,)}]}]
    with Client(broker.address) as first, Client(broker.address) as other:
        start_repair(first, disk)
        answer = other.call(int(ApiKey.ALTER_REPLICA_LOG_DIRS), 2, dirs=request).results[0].partitions[0]
        assert answer.error_code == ErrorCode.NONE
        disk.gate.set()
        broker.run(broker.broker.moves.idle.wait())
        assert first.fetched()[0].error_code == ErrorCode.NONE
        assert broker.log("t").directory.parent == target
        assert read(other, 0, BATCHES * 16) == kept(BATCHES * 16)
        assert len(list(target.glob("t-0/*.log"))) == 2
    assert broker.log("t").gaps == ((240, 256),)


def test_shutdown_waits_for_the_repair(broker: RunningBroker, disk: BlockingDisk, tmp_path: Path) -> None:
    with Client(broker.address) as first:
        start_repair(first, disk)
        stopping = asyncio.run_coroutine_threadsafe(broker.broker.stop(quick=True), broker._loop)
        disk.gate.set()
        stopping.result(60)
    assert not broker.log("t").integrity.repairing
    broker.call(broker.log("t").close)
    assert not list((tmp_path / "data" / "t-0").glob("*.tmp"))


def test_corrupt_time_index_does_not_cause_early_retention(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Retention validates the segments that it is about to delete."""
    monkeypatch.setattr(housekeeping, "BUSY_TICK_S", 3600.0)
    monkeypatch.setattr(housekeeping, "IDLE_TICK_S", 3600.0)
    clock = FakeClock()
    with running(tmp_path, clock=clock) as broker, Client(broker.address) as client:
        client.create("t", internal_segment_bytes="1000", index_interval_bytes="100", retention_ms="3600000")
        for n in range(20):
            client.produce("t", batch(t0=clock.now_ms() + n))
        folder = broker.log("t").directory
    path = min(folder.glob("*.timeindex"))
    raw = bytearray(path.read_bytes())
    raw[-10] ^= 0x01  # its largest timestamp is decades earlier
    path.write_bytes(raw)
    with running(tmp_path, clock=clock) as broker:
        for due_ms, gone in ((0, False), (60_000, False), (3_600_000, True)):
            clock.advance(due_ms)
            broker.run(broker.broker.housekeeping.step())
            until("no repair", lambda: not broker.call(lambda: broker.log("t").integrity.repairing))
            assert (broker.log("t").log_start > 0) is gone, due_ms


def test_corrupt_time_index_does_not_cause_early_tiered_retention(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tierer plans from the reported view. The broker validates it, reports the correction and moves nothing."""
    monkeypatch.setattr(housekeeping, "BUSY_TICK_S", 3600.0)
    monkeypatch.setattr(housekeeping, "IDLE_TICK_S", 3600.0)
    clock = FakeClock()
    with running(tmp_path, FileTier(tmp_path / "held"), clock=clock) as broker, Client(broker.address) as client:
        client.create("t", internal_segment_bytes="1000", index_interval_bytes="100", retention_ms="3600000")
        for n in range(20):
            client.produce("t", batch(t0=clock.now_ms() + n))
        folder = broker.log("t").directory
    path = min(folder.glob("*.timeindex"))
    raw = bytearray(path.read_bytes())
    raw[-10] ^= 0x01
    path.write_bytes(raw)
    with running(tmp_path, FileTier(tmp_path / "held"), clock=clock) as broker:
        partition = broker.partitions.get("t", 0)
        assert partition is not None

        def planned_start() -> int:
            return broker.call(lambda: log_start_target(partition.view(), (), now_ms=clock.now_ms()))

        assert planned_start() > 0, "the first view makes records look expired"
        for _ in range(3):
            if target := planned_start():
                assert broker.run(broker.local.move_log_start(partition.id, target)) == 0
                until("no repair", lambda: not broker.call(lambda: broker.log("t").integrity.repairing))
        assert planned_start() == 0
