"""Durable acknowledgements: when Produce responds, what consumers see meanwhile, and how fsyncs are shared."""

import asyncio
import errno
import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from broker.client import T0, Client, batch, offsets_of
from broker.running import RunningBroker, settings
from kit.fakes.clock import FakeClock
from kit.fakes.failing_disk import FailingDisk
from kit.harnesses.daemon_ops import until
from tierd.base.disk import fsync_each
from tierd.broker.maintenance import housekeeping
from tierd.broker.partitions.data_dirs import NoDirectoryLeft
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.wire.errors import ErrorCode

DISK = {"tierd_acks_durability": "disk"}


class SlowDisk(PosixDisk):
    """Each fsync of a `.log` file waits for an event, which is initially set."""

    def __init__(self) -> None:
        self.unblocked = threading.Event()
        self.unblocked.set()
        self.syncing = threading.Semaphore(0)
        self.syncs: list[Path] = []
        self.without_descriptors = 0
        """The number of fsyncs that fail with EMFILE."""

    def fsync_file(self, path: Path) -> None:
        if path.suffix == ".log":
            self.syncs.append(path)
            self.syncing.release()
            assert self.unblocked.wait(60)
            if self.without_descriptors:
                self.without_descriptors -= 1
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), str(path))
        super().fsync_file(path)

    fsync_files = fsync_each


@pytest.fixture
def disk() -> SlowDisk:
    return SlowDisk()


@pytest.fixture
def broker(tmp_path: Path, disk: SlowDisk, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunningBroker]:
    """Housekeeping is disabled, so only group commits flush."""
    monkeypatch.setattr(housekeeping, "BUSY_TICK_S", 3600)
    started = RunningBroker(settings(tmp_path), None, FakeClock())
    started.disk = disk
    started.start()
    yield started
    disk.unblocked.set()
    started.stop()


def create_and_block(broker: RunningBroker, client: Client, disk: SlowDisk, **config: str) -> None:
    """Create topic `t` with three durable records, then block all fsyncs."""
    client.create("t", **config)
    assert client.produce("t", batch()).error_code == 0
    disk.unblocked.clear()
    while disk.syncing.acquire(blocking=False):
        pass


def test_disk_durability_responds_and_exposes_records_only_after_fsync(
    broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    create_and_block(broker, client, disk, **DISK)
    assert broker.log("t").recovery_point == 3
    with Client(broker.address) as producer, ThreadPoolExecutor(1) as threads:
        answer = threads.submit(producer.produce, "t", batch(t0=T0 + 100))
        assert disk.syncing.acquire(timeout=60)
        assert broker.log("t").log_end == 6
        assert not answer.done()
        for isolation in (0, 1):
            got = client.fetch("t", 0, isolation_level=isolation)
            assert (offsets_of(got.records), got.high_watermark, got.last_stable_offset) == ([0, 1, 2], 3, 3)
            ahead = client.fetch("t", 4, isolation_level=isolation)
            assert (ahead.error_code, ahead.records or b"") == (0, b"")
            assert client.list_offsets("t", -1, isolation_level=isolation).offset == 3
        assert client.list_offsets("t", T0 + 100).offset == -1
        disk.unblocked.set()
        assert answer.result(60).base_offset == 3
    assert broker.log("t").recovery_point == 6
    assert client.list_offsets("t", -1).offset == 6
    assert offsets_of(client.fetch("t", 3).records) == [3, 4, 5]


def test_flush_is_retried_when_out_of_file_descriptors(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    client.create("t", **DISK)
    disk.without_descriptors = 2
    assert client.produce("t", batch()).error_code == 0
    assert disk.without_descriptors == 0
    assert broker.log("t").failed is None
    assert broker.log("t").recovery_point == 3


def test_cache_durability_responds_without_fsync(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    client.create("t")
    disk.unblocked.clear()
    assert client.produce("t", batch()).error_code == 0
    assert client.list_offsets("t", -1).offset == 3
    assert disk.syncs == []


def test_flush_wakes_a_waiting_fetch(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    create_and_block(broker, client, disk, **DISK)
    with Client(broker.address) as producer, Client(broker.address) as consumer, ThreadPoolExecutor(1) as threads:
        consumer.send_fetch([("t", 0, 3, 1000)], max_wait=20_000)
        answer = threads.submit(producer.produce, "t", batch())
        assert disk.syncing.acquire(timeout=60)
        disk.unblocked.set()
        assert offsets_of(consumer.fetched()[0].records) == [3, 4, 5]
        assert answer.result(60).error_code == 0


@pytest.mark.parametrize("acks", [0, 1])
def test_acks_0_and_1_do_not_wait_but_records_stay_hidden_until_fsync(
    acks: int, broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    create_and_block(broker, client, disk, **DISK)
    if acks:
        assert client.produce("t", batch(), acks=1).base_offset == 3
    else:
        client.send(0, 9, acks=0, topic_data=[{"name": "t", "partition_data": [{"index": 0, "records": batch()}]}])
        assert disk.syncing.acquire(timeout=60)
    assert client.list_offsets("t", -1).offset == 3
    client.send_fetch([("t", 0, 3, 1000)], max_wait=20_000)
    disk.unblocked.set()
    assert offsets_of(client.fetched()[0].records) == [3, 4, 5]


def test_waiting_requests_share_one_fsync(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    """Requests that arrive during the first fsync share the second."""
    create_and_block(broker, client, disk, **DISK)
    before = len(disk.syncs)
    with ThreadPoolExecutor(20) as threads:
        clients = [Client(broker.address) for _ in range(20)]
        first = threads.submit(clients[0].produce, "t", batch())
        assert disk.syncing.acquire(timeout=60)
        others = [threads.submit(producer.produce, "t", batch()) for producer in clients[1:]]
        until("all appends", lambda: broker.log("t").log_end == 3 + 20 * 3)
        disk.unblocked.set()
        firsts = {done.result(60).base_offset for done in (first, *others)}
        for producer in clients:
            producer.__exit__()
    assert firsts == set(range(3, 63, 3))
    assert len(disk.syncs) - before == 2
    counters = broker.broker.counters
    print(f"{counters.committed_requests / counters.commits:.1f} appends per fsync")
    assert (counters.committed_requests, counters.commits) == (21, 3)


def test_partitions_of_one_request_share_a_commit_round(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    client.create("t", partitions=3, **DISK)
    data = [{"name": "t", "partition_data": [{"index": index, "records": batch()} for index in range(3)]}]
    rows = client.call(0, 9, acks=-1, topic_data=data).responses[0].partition_responses
    assert [(row.index, row.error_code, row.base_offset) for row in rows] == [(0, 0, 0), (1, 0, 0), (2, 0, 0)]
    assert sorted(path.parent.name for path in disk.syncs) == ["t-0", "t-1", "t-2"]


@pytest.mark.parametrize("version", [9, 12])
def test_duplicate_waits_until_the_original_is_durable(
    version: int, broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    create_and_block(broker, client, disk, **DISK)
    raw = batch(producer_id=7, producer_epoch=0, base_sequence=0)
    with Client(broker.address) as one, Client(broker.address) as two, ThreadPoolExecutor(2) as threads:
        first = threads.submit(one.produce, "t", raw, version=version)
        assert disk.syncing.acquire(timeout=60)
        again = threads.submit(two.produce, "t", raw, version=version)
        until("the duplicate", lambda: broker.broker.counters.requests[0] >= 3)
        assert not again.done()
        disk.unblocked.set()
        assert first.result(60).base_offset == again.result(20).base_offset == 3
    assert broker.log("t").log_end == 6


@pytest.mark.parametrize(("messages", "waits"), [(1, [True, True, True]), (6, [False, True, False])])
def test_flush_messages_is_honored_before_the_response(
    messages: int, waits: list[bool], broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    """As in Kafka, the append that reaches the count flushes before it is acknowledged."""
    client.create("t", flush_messages=str(messages))
    for waited in waits:
        before = len(disk.syncs)
        assert client.produce("t", batch(), acks=1).error_code == 0
        assert (len(disk.syncs) > before) is waited
        assert (broker.log("t").recovery_point == broker.log("t").log_end) is waited


def test_changing_durability_never_lowers_the_high_watermark(
    broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    create_and_block(broker, client, disk)
    log = broker.log("t")
    assert client.produce("t", batch()).error_code == 0
    assert log.high_watermark == 6, "visible records stay visible"
    plain = log.settings
    broker.call(lambda: setattr(log, "settings", replace(plain, tierd_acks_durability="disk")))
    assert log.high_watermark == 6
    client.produce("t", batch(), acks=1)
    assert (log.high_watermark, log.log_end) == (6, 9)
    broker.call(lambda: setattr(log, "settings", plain))
    assert log.high_watermark == 9
    disk.unblocked.set()


@pytest.mark.parametrize(("name", "value"), [("flush.ms", "5000"), ("tierd.acks.durability", "disk")])
def test_new_flush_settings_apply_without_another_append(
    broker: RunningBroker, client: Client, name: str, value: str
) -> None:
    client.create("t")
    client.produce("t", batch(3))
    maintenance, clock, log, topic = (
        broker.broker.housekeeping,
        broker.clock,
        broker.log("t"),
        broker.partitions.topic("t"),
    )
    assert isinstance(clock, FakeClock)
    assert topic is not None
    broker.run(maintenance.step())
    assert log.recovery_point < log.log_end
    broker.run(broker.broker.topics.reconfigure(topic, {name: value}))
    clock.advance(20_000)
    broker.run(maintenance.step())
    assert log.recovery_point == log.log_end


def test_fsync_failure_rejects_the_unflushed_batch(tmp_path: Path) -> None:
    broker = RunningBroker(settings(tmp_path), None, FakeClock())
    broker.disk = disk = FailingDisk()
    broker.start()
    with Client(broker.address) as client:
        client.create("t", **DISK)
        assert client.produce("t", batch()).error_code == 0
        log = broker.log("t")
        disk.fail(errno.EIO, "fsync_file", below=tmp_path / "data" / "t-0")
        assert client.produce("t", batch()).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert (log.high_watermark, log.log_end) == (3, 6)
        assert client.produce("t", batch()).error_code == ErrorCode.KAFKA_STORAGE_ERROR
    disk.clear_faults()
    with pytest.raises(NoDirectoryLeft):
        broker.run(broker.broker.stop())
    broker.call(lambda: broker.directories[0].close(clean=False))
    broker.registry.close()
    broker.end()


def test_disconnect_during_a_commit_loses_no_records(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    create_and_block(broker, client, disk, **DISK)
    leaver = Client(broker.address)
    leaver.send(0, 9, acks=-1, topic_data=[{"name": "t", "partition_data": [{"index": 0, "records": batch()}]}])
    assert disk.syncing.acquire(timeout=60)
    leaver.__exit__()
    until("the disconnect", lambda: broker.broker.server.connections == 1)
    disk.unblocked.set()
    assert client.produce("t", batch()).base_offset == 6
    assert offsets_of(client.fetch("t", 3).records) == [3, 4, 5, 6, 7, 8]


def test_records_are_flushed_at_startup_after_an_unclean_shutdown(tmp_path: Path, disk: SlowDisk) -> None:
    broker = RunningBroker(settings(tmp_path), None, FakeClock())
    broker.start()
    with Client(broker.address) as client:
        client.create("t", **DISK)
        client.produce("t", batch())
    broker.stop(clean=False)
    again = RunningBroker(settings(tmp_path), None, FakeClock())
    again.disk = disk
    again.start()
    assert [path.parent.name for path in disk.syncs] == ["t-0"]
    assert again.log("t").high_watermark == again.log("t").recovery_point == 3
    again.stop()


def test_event_loop_stays_responsive_during_fsync(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    create_and_block(broker, client, disk, **DISK)
    with Client(broker.address) as producer, ThreadPoolExecutor(1) as threads:
        answer = threads.submit(producer.produce, "t", batch())
        assert disk.syncing.acquire(timeout=60)
        broker.run(asyncio.sleep(0))
        assert client.call(3, 12, topics=None).brokers
        disk.unblocked.set()
        answer.result(60)


def test_offset_commit_waits_for_fsync_if_its_topic_requires_it(tmp_path: Path, disk: SlowDisk) -> None:
    durable = {"__consumer_offsets": {"tierd.acks.durability": "disk"}}
    broker = RunningBroker(settings(tmp_path, topics=durable, offsets_topic_partitions=1), None, FakeClock())
    broker.disk = disk
    broker.start()
    with Client(broker.address) as client, ThreadPoolExecutor(1) as threads:
        client.create("t")
        rows = [{"partition_index": 0, "committed_offset": 0, "committed_metadata": None}]
        request = {"group_id": "g", "generation_id_or_member_epoch": -1, "topics": [{"name": "t", "partitions": rows}]}
        assert client.call(8, 8, **request).topics[0].partitions[0].error_code == 0
        disk.unblocked.clear()
        while disk.syncing.acquire(blocking=False):
            pass
        answer = threads.submit(client.call, 8, 8, **request)
        assert disk.syncing.acquire(timeout=60)
        assert not answer.done()
        disk.unblocked.set()
        assert answer.result(60).topics[0].partitions[0].error_code == 0
    broker.stop()


def test_disconnect_does_not_cancel_the_shared_flush_of_other_groups(tmp_path: Path, disk: SlowDisk) -> None:
    """All groups await the same futures, so cancelling one waiter must not cancel them."""
    durable = {"__consumer_offsets": {"tierd.acks.durability": "disk"}}
    broker = RunningBroker(settings(tmp_path, topics=durable, offsets_topic_partitions=1), None, FakeClock())
    broker.disk = disk
    broker.start()
    rows = [{"partition_index": 0, "committed_offset": 0, "committed_metadata": None}]
    request = {"group_id": "g", "generation_id_or_member_epoch": -1, "topics": [{"name": "t", "partitions": rows}]}
    waiting = broker.broker.components.offsets._pending_flushes
    with Client(broker.address) as stays:
        stays.create("t")
        assert stays.call(8, 8, **request).topics[0].partitions[0].error_code == 0
        disk.unblocked.clear()
        with Client(broker.address) as leaves:
            stays.send(8, 8, **request)
            until("the first commit", lambda: len(waiting) == 1)
            leaves.send(8, 8, **request)
            until("the second commit", lambda: len(waiting) == 2)
        until("the disconnect", lambda: broker.broker.server.connections == 1)
        disk.unblocked.set()
        assert stays.receive(8, 8).topics[0].partitions[0].error_code == 0
    broker.stop()


def test_replay_waits_for_unflushed_records(tmp_path: Path, disk: SlowDisk) -> None:
    """Coordinators must load the whole log, including records above the high watermark."""
    durable = {"__consumer_offsets": {"tierd.acks.durability": "disk"}}
    broker = RunningBroker(settings(tmp_path, topics=durable, offsets_topic_partitions=1), None, FakeClock())
    broker.disk = disk
    broker.start()
    topic = broker.broker.components.offsets
    broker.run(topic.ensure())
    disk.unblocked.clear()
    broker.call(lambda: topic.append(0, batch()))

    async def read() -> list[bytes]:
        return [piece async for piece in topic.replay(0)]

    reading = asyncio.run_coroutine_threadsafe(read(), broker._loop)
    disk.unblocked.set()
    assert len(reading.result(60)) == 1
    broker.stop()
