"""Durable acknowledgements: when Produce responds, what consumers see meanwhile, and how the journal is used."""

import asyncio
import errno
import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from broker.client import T0, Client, batch, offsets_of
from broker.file_tier import FileTier
from broker.running import RunningBroker, settings
from kit.fakes.clock import FakeClock
from kit.fakes.failing_disk import FailingDisk
from kit.harnesses.daemon_ops import until
from tierd.base.files import Disk
from tierd.broker.maintenance import housekeeping
from tierd.broker.maintenance.group_commit import MAX_ENTRY_BYTES
from tierd.broker.partitions.data_dirs import NoDirectoryLeft
from tierd.config.model import Settings
from tierd.protocol.codes import ApiKey, ErrorCode
from tierd.remote.format.wal.tables import CutResult
from tierd.storage.format.file_names import COMMIT_JOURNAL
from tierd.storage.logdir import commit_journal

CACHE = {"tierd_acks_durability": "cache"}
OFFSET_COMMIT = {
    "group_id": "g",
    "generation_id_or_member_epoch": -1,
    "topics": [
        {"name": "t", "partitions": [{"partition_index": 0, "committed_offset": 0, "committed_metadata": None}]}
    ],
}


class FlushGate:
    """Records the flushes of one kind of file, and holds them between `block` and `unblock`."""

    def __init__(self) -> None:
        self.paths: list[Path] = []
        self._is_open, self._is_reached = threading.Event(), threading.Event()
        self._is_open.set()

    def enter(self, path: Path) -> None:
        self.paths.append(path)
        self._is_reached.set()
        assert self._is_open.wait(60)

    def block(self) -> None:
        self._is_open.clear()
        self._is_reached.clear()

    def unblock(self) -> None:
        self._is_open.set()

    def wait_until_reached(self) -> None:
        assert self._is_reached.wait(60)


class SlowDisk(FailingDisk):
    """Flushes of the commit journal and of `.log` files pass a gate each."""

    def __init__(self) -> None:
        super().__init__()
        self.journal, self.segments = FlushGate(), FlushGate()
        self.without_descriptors = 0
        """The number of fsyncs of `.log` files that fail with EMFILE."""

    def check(self, step: str, *paths: Path) -> None:
        if step == "fsync" and paths[0].name in COMMIT_JOURNAL:
            self.journal.enter(paths[0])
        elif step in ("fsync", "fsync_file") and paths[0].suffix == ".log":
            self.segments.enter(paths[0])
            if self.without_descriptors:
                self.without_descriptors -= 1
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), str(paths[0]))
        super().check(step, *paths)


@pytest.fixture(autouse=True)
def manual_housekeeping(monkeypatch: pytest.MonkeyPatch) -> None:
    """Housekeeping runs only when a test calls `step_after`, so only group commits flush."""
    monkeypatch.setattr(housekeeping, "BUSY_TICK_S", 3600)
    monkeypatch.setattr(housekeeping, "IDLE_TICK_S", 3600)


@pytest.fixture
def disk() -> SlowDisk:
    return SlowDisk()


def start(config: Settings, disk: Disk, tier: FileTier | None = None) -> RunningBroker:
    broker = RunningBroker(config, tier, FakeClock())
    broker.disk = disk
    broker.start()
    return broker


@contextmanager
def running_on(disk: SlowDisk, config: Settings, tier: FileTier | None = None) -> Iterator[RunningBroker]:
    broker = start(config, disk, tier)
    try:
        yield broker
    finally:
        disk.journal.unblock()
        disk.segments.unblock()
        disk.clear_faults()
        broker.stop()


@pytest.fixture
def broker(tmp_path: Path, disk: SlowDisk) -> Iterator[RunningBroker]:
    with running_on(disk, settings(tmp_path, offsets_topic_partitions=1)) as started:
        yield started


def create_and_block(client: Client, disk: SlowDisk, partitions: int = 1, **config: str) -> None:
    """Create topic `t` with three acknowledged records, then block the flushes of the journal."""
    client.create("t", partitions, **config)
    assert client.produce("t", batch()).error_code == 0
    disk.journal.block()


def send_produce(client: Client, records: bytes, *partitions: int, topic: str = "t", acks: int = -1) -> None:
    rows = [{"index": index, "records": records} for index in partitions or (0,)]
    client.send(ApiKey.PRODUCE, 9, acks=acks, topic_data=[{"name": topic, "partition_data": rows}])


def receive_offsets(client: Client) -> list[int]:
    """Return the base offsets in the next Produce response, which must have no error."""
    rows = client.receive(ApiKey.PRODUCE, 9, is_pipelined=True).responses[0].partition_responses
    assert not any(row.error_code for row in rows)
    return [row.base_offset for row in rows]


def step_after(broker: RunningBroker, delay_ms: int) -> None:
    assert isinstance(broker.clock, FakeClock)
    broker.clock.advance(delay_ms)
    broker.run(broker.broker.housekeeping.step())


def journal_paths(root: Path) -> list[Path]:
    return [root / "data" / name for name in COMMIT_JOURNAL]


def is_journaled(root: Path, value: bytes) -> bool:
    return any(value in path.read_bytes() for path in journal_paths(root))


def test_produce_responds_and_exposes_records_only_after_the_flush(
    broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    create_and_block(client, disk)
    assert broker.log("t").durable_end == 3
    with Client(broker.address) as producer, ThreadPoolExecutor(1) as threads:
        answer = threads.submit(producer.produce, "t", batch(t0=T0 + 100))
        disk.journal.wait_until_reached()
        assert broker.log("t").log_end == 6
        assert not answer.done()
        for isolation in (0, 1):
            got = client.fetch("t", 0, isolation_level=isolation)
            assert (offsets_of(got.records), got.high_watermark, got.last_stable_offset) == ([0, 1, 2], 3, 3)
            ahead = client.fetch("t", 4, isolation_level=isolation)
            assert (ahead.error_code, ahead.records or b"") == (0, b"")
            assert client.list_offsets("t", -1, isolation_level=isolation).offset == 3
        assert client.list_offsets("t", T0 + 100).offset == -1
        disk.journal.unblock()
        assert answer.result(60).base_offset == 3
    assert broker.log("t").durable_end == 6
    assert client.list_offsets("t", -1).offset == 6
    assert offsets_of(client.fetch("t", 3).records) == [3, 4, 5]


def test_flush_is_retried_when_out_of_file_descriptors(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    client.create("t")
    disk.without_descriptors = 2
    assert client.produce("t", batch(size=MAX_ENTRY_BYTES)).error_code == 0
    assert disk.without_descriptors == 0
    assert broker.log("t").failed is None
    assert broker.log("t").recovery_point == 3


def test_cache_durability_responds_without_fsync(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    client.create("t", **CACHE)
    disk.journal.block()
    assert client.produce("t", batch()).error_code == 0
    assert client.list_offsets("t", -1).offset == 3
    assert disk.journal.paths == disk.segments.paths == []


def test_flush_wakes_a_waiting_fetch(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    create_and_block(client, disk)
    with Client(broker.address) as producer, Client(broker.address) as consumer, ThreadPoolExecutor(1) as threads:
        consumer.send_fetch([("t", 0, 3, 1000)], max_wait=20_000)
        answer = threads.submit(producer.produce, "t", batch())
        disk.journal.wait_until_reached()
        disk.journal.unblock()
        assert offsets_of(consumer.fetched()[0].records) == [3, 4, 5]
        assert answer.result(60).error_code == 0


@pytest.mark.parametrize("acks", [0, 1])
def test_acks_0_and_1_do_not_wait_but_records_stay_hidden_until_fsync(
    acks: int, broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    create_and_block(client, disk)
    if acks:
        assert client.produce("t", batch(), acks=1).base_offset == 3
    else:
        send_produce(client, batch(), acks=0)
        disk.journal.wait_until_reached()
    assert client.list_offsets("t", -1).offset == 3
    client.send_fetch([("t", 0, 3, 1000)], max_wait=20_000)
    disk.journal.unblock()
    assert offsets_of(client.fetched()[0].records) == [3, 4, 5]


def test_waiting_requests_share_one_fsync(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    """Requests that arrive during the first fsync share the second."""
    create_and_block(client, disk)
    before = len(disk.journal.paths)
    with ThreadPoolExecutor(20) as threads:
        clients = [Client(broker.address) for _ in range(20)]
        first = threads.submit(clients[0].produce, "t", batch())
        disk.journal.wait_until_reached()
        others = [threads.submit(producer.produce, "t", batch()) for producer in clients[1:]]
        until("all appends", lambda: broker.log("t").log_end == 3 + 20 * 3)
        disk.journal.unblock()
        firsts = {done.result(60).base_offset for done in (first, *others)}
        for producer in clients:
            producer.__exit__()
    assert firsts == set(range(3, 63, 3))
    assert len(disk.journal.paths) - before == 2
    counters = broker.broker.counters
    print(f"{counters.committed_requests / counters.commits:.1f} appends per fsync")
    assert (counters.committed_requests, counters.commits) == (21, 3)


def test_one_flush_commits_many_partitions_and_no_segment(
    broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    client.create("t", partitions=50)
    send_produce(client, batch(), *range(50))
    assert receive_offsets(client) == [0] * 50
    assert {broker.log("t", number).high_watermark for number in range(50)} == {3}
    assert (len(disk.journal.paths), disk.segments.paths) == (1, [])


def test_later_requests_of_a_connection_are_appended_meanwhile_and_keep_their_order(
    broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    client.create("cached", **CACHE)
    create_and_block(client, disk)
    send_produce(client, batch())
    disk.journal.wait_until_reached()
    for topic in ("t", "cached", "t"):
        send_produce(client, batch(), topic=topic)
    until("all appends", lambda: broker.log("t").log_end == 12)
    assert (broker.log("cached").high_watermark, client.has_response()) == (3, False)
    disk.journal.unblock()
    assert [receive_offsets(client) for _ in range(4)] == [[3], [6], [0], [9]]
    assert len(disk.journal.paths) == 3, "the later requests share a flush"


def test_next_request_is_not_read_early_after_a_wide_one(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    client.create("t", partitions=257)
    disk.journal.block()
    rows = [{"index": index, "records": batch()} for index in range(257)]
    client.send(0, 9, acks=-1, topic_data=[{"name": "t", "partition_data": rows}])
    send_produce(client, batch())
    disk.journal.wait_until_reached()
    (connection,) = broker.broker.server._connections
    assert broker.call(lambda: (connection.busy, broker.log("t").log_end)) == (True, 3)
    assert connection._sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 2 * 100 * 1024  # Linux doubles it
    disk.journal.unblock()
    assert [receive_offsets(client) for _ in range(2)] == [[0] * 257, [3]]


def test_large_batch_is_flushed_in_its_segment_and_delays_no_other_partition(
    broker: RunningBroker, client: Client, disk: SlowDisk, tmp_path: Path
) -> None:
    client.create("t", partitions=2)
    disk.segments.block()
    send_produce(client, batch(1, size=MAX_ENTRY_BYTES))
    disk.segments.wait_until_reached()
    with Client(broker.address) as other:
        assert other.produce("t", batch(), 1).error_code == 0
    assert (broker.log("t").high_watermark, client.has_response()) == (0, False)
    disk.segments.unblock()
    assert receive_offsets(client) == [0]
    assert client.produce("t", batch(size=50)).base_offset == 1
    assert [path.parent.name for path in disk.segments.paths] == ["t-0"], "the next batch is journaled again"
    assert (is_journaled(tmp_path, b"v" * 50), is_journaled(tmp_path, b"v" * 51)) == (True, False)


@pytest.mark.parametrize("version", [9, 12])
def test_duplicate_waits_until_the_original_is_durable(
    version: int, broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    create_and_block(client, disk)
    raw = batch(producer_id=7, producer_epoch=0, base_sequence=0)
    with Client(broker.address) as one, Client(broker.address) as two, ThreadPoolExecutor(2) as threads:
        first = threads.submit(one.produce, "t", raw, version=version)
        disk.journal.wait_until_reached()
        again = threads.submit(two.produce, "t", raw, version=version)
        until("the duplicate", lambda: broker.broker.counters.requests[0] >= 3)
        assert not again.done()
        disk.journal.unblock()
        assert first.result(60).base_offset == again.result(20).base_offset == 3
    assert broker.log("t").log_end == 6


@pytest.mark.parametrize(("messages", "waits"), [(1, [True, True, True]), (6, [False, True, False])])
def test_flush_messages_is_honored_before_the_response(
    messages: int, waits: list[bool], broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    """As in Kafka, the append that reaches the count flushes before it is acknowledged."""
    client.create("t", flush_messages=str(messages), **CACHE)
    for waited in waits:
        before = len(disk.journal.paths)
        assert client.produce("t", batch(), acks=1).error_code == 0
        assert (len(disk.journal.paths) > before) is waited
        assert (broker.log("t").durable_end == broker.log("t").log_end) is waited


def test_changing_durability_never_lowers_the_high_watermark(
    broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    create_and_block(client, disk, **CACHE)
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
    disk.journal.unblock()


@pytest.mark.parametrize(("name", "value"), [("flush.ms", "5000"), ("tierd.acks.durability", "disk")])
def test_new_flush_settings_apply_without_another_append(
    broker: RunningBroker, client: Client, name: str, value: str
) -> None:
    client.create("t", **CACHE)
    client.produce("t", batch(3))
    log, topic = broker.log("t"), broker.partitions.topic("t")
    assert topic is not None
    step_after(broker, 0)
    assert log.durable_end < log.log_end
    broker.run(broker.broker.topics.reconfigure(topic, {"tierd.acks.durability": "cache", name: value}))
    step_after(broker, 20_000)
    assert log.durable_end == log.log_end


@pytest.mark.parametrize(("failing", "size"), [(COMMIT_JOURNAL[0], 20), ("t-0", MAX_ENTRY_BYTES)])
def test_fsync_failure_rejects_the_unflushed_batch(tmp_path: Path, disk: SlowDisk, failing: str, size: int) -> None:
    broker = start(settings(tmp_path), disk)
    with Client(broker.address) as client:
        client.create("t")
        assert client.produce("t", batch()).error_code == 0
        log = broker.log("t")
        disk.fail(errno.EIO, "fsync", "fsync_file", below=tmp_path / "data" / failing)
        assert client.produce("t", batch(size=size)).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert (log.high_watermark, log.log_end) == (3, 6)
        assert client.produce("t", batch()).error_code == ErrorCode.KAFKA_STORAGE_ERROR
    disk.clear_faults()
    with pytest.raises(NoDirectoryLeft):
        broker.run(broker.broker.stop())
    broker.call(lambda: broker.directories[0].close(clean=False))
    broker.registry.close()
    broker.end()


def test_disconnect_during_a_commit_loses_no_records(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    create_and_block(client, disk)
    leaver = Client(broker.address)
    send_produce(leaver, batch())
    disk.journal.wait_until_reached()
    leaver.__exit__()
    until("the disconnect", lambda: broker.broker.server.connections == 1)
    disk.journal.unblock()
    assert client.produce("t", batch()).base_offset == 6
    assert offsets_of(client.fetch("t", 3).records) == [3, 4, 5, 6, 7, 8]


def test_records_are_flushed_at_startup_after_an_unclean_shutdown(tmp_path: Path, disk: SlowDisk) -> None:
    broker = start(settings(tmp_path), SlowDisk())
    with Client(broker.address) as client:
        client.create("t")
        client.produce("t", batch())
    broker.stop(clean=False)
    with running_on(disk, settings(tmp_path)) as again:
        assert [path.parent.name for path in disk.segments.paths] == ["t-0"]
        assert again.log("t").high_watermark == again.log("t").recovery_point == 3


def test_event_loop_stays_responsive_during_fsync(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    create_and_block(client, disk)
    with Client(broker.address) as producer, ThreadPoolExecutor(1) as threads:
        answer = threads.submit(producer.produce, "t", batch())
        disk.journal.wait_until_reached()
        broker.run(asyncio.sleep(0))
        assert client.call(3, 12, topics=None).brokers
        disk.journal.unblock()
        answer.result(60)


def test_offset_commit_waits_for_the_flush(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    client.create("t")
    assert client.call(8, 8, **OFFSET_COMMIT).topics[0].partitions[0].error_code == 0
    disk.journal.block()
    client.send(8, 8, **OFFSET_COMMIT)
    disk.journal.wait_until_reached()
    broker.run(asyncio.sleep(0.02))
    assert not client.has_response()
    disk.journal.unblock()
    assert client.receive(8, 8).topics[0].partitions[0].error_code == 0


def test_transaction_state_waits_for_the_flush(broker: RunningBroker, client: Client, disk: SlowDisk) -> None:
    client.create("t")
    request = {"transactional_id": "x", "transaction_timeout": 60_000, "producer_id": -1, "producer_epoch": -1}
    producer = client.call(ApiKey.INIT_PRODUCER_ID, 5, **request)
    disk.journal.block()
    client.send(
        ApiKey.ADD_PARTITIONS_TO_TXN,
        3,
        v3_and_below_transactional_id="x",
        v3_and_below_producer_id=producer.producer_id,
        v3_and_below_producer_epoch=producer.producer_epoch,
        v3_and_below_topics=[{"name": "t", "partitions": [0]}],
    )
    disk.journal.wait_until_reached()
    broker.run(asyncio.sleep(0.02))
    assert not client.has_response()
    disk.journal.unblock()
    [topic] = client.receive(ApiKey.ADD_PARTITIONS_TO_TXN, 3).results_by_topic_v3_and_below
    assert topic.results_by_partition[0].partition_error_code == 0


def test_disconnect_does_not_cancel_the_shared_flush_of_other_groups(
    broker: RunningBroker, client: Client, disk: SlowDisk
) -> None:
    """All groups await the same futures, so cancelling one waiter must not cancel them."""
    waiting = broker.broker.components.offsets._pending_flushes
    client.create("t")
    assert client.call(8, 8, **OFFSET_COMMIT).topics[0].partitions[0].error_code == 0
    disk.journal.block()
    with Client(broker.address) as leaves:
        client.send(8, 8, **OFFSET_COMMIT)
        until("the first commit", lambda: len(waiting) == 1)
        leaves.send(8, 8, **OFFSET_COMMIT)
        until("the second commit", lambda: len(waiting) == 2)
    until("the disconnect", lambda: broker.broker.server.connections == 1)
    disk.journal.unblock()
    assert client.receive(8, 8).topics[0].partitions[0].error_code == 0


def test_replay_waits_for_unflushed_records(broker: RunningBroker, disk: SlowDisk) -> None:
    """Coordinators must load the whole log, including records above the high watermark."""
    topic = broker.broker.components.offsets
    broker.run(topic.ensure())
    disk.journal.block()
    broker.call(lambda: topic.append(0, batch()))

    async def read() -> list[bytes]:
        return [piece async for piece in topic.replay(0)]

    reading = asyncio.run_coroutine_threadsafe(read(), broker._loop)
    disk.journal.unblock()
    assert len(reading.result(60)) == 1


def test_full_journal_is_reused_after_a_background_flush(
    tmp_path: Path, disk: SlowDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_bytes, records = 2 * commit_journal.RESERVED_BYTES, batch(1, size=MAX_ENTRY_BYTES // 2)
    monkeypatch.setattr(commit_journal, "MAX_FILE_BYTES", limit_bytes)
    first, second = journal_paths(tmp_path)
    with running_on(disk, settings(tmp_path)) as broker, Client(broker.address) as client:
        client.create("t")
        log, journal = broker.log("t"), broker.directories[0].journal
        for target in (second, first, second, first):
            flushed = log.recovery_point
            disk.segments.block()
            disk.journal.paths.clear()
            while disk.journal.paths.count(target) < 3:
                assert client.produce("t", records).error_code == 0
            disk.segments.wait_until_reached()
            assert (log.recovery_point, journal.is_spare_released) == (flushed, False)
            disk.segments.unblock()
            until("the release", lambda: journal.is_spare_released)
            assert log.recovery_point > flushed
        assert max(first.stat().st_size, second.stat().st_size) <= limit_bytes < log.size_bytes / 3


def test_journal_without_space_does_not_block_a_commit(
    broker: RunningBroker, client: Client, disk: SlowDisk, tmp_path: Path
) -> None:
    client.create("t")
    log = broker.log("t")
    assert client.produce("t", batch()).error_code == 0
    disk.fail(errno.ENOSPC, "pwrite", below=journal_paths(tmp_path)[0])
    assert client.produce("t", batch()).base_offset == 3
    assert (log.recovery_point, log.high_watermark) == (6, 6)
    disk.clear_faults()
    assert client.produce("t", batch()).base_offset == 6
    assert (log.recovery_point, log.durable_end) == (6, 9)


def test_journal_keeps_its_reserved_size_on_a_full_disk(
    tmp_path: Path, disk: SlowDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The disk reports no free space to the journal only, because the broker would refuse the appends."""
    monkeypatch.setattr(commit_journal, "_FREE_SPACE_DIVISOR", 1 << 62)
    with running_on(disk, settings(tmp_path)) as broker, Client(broker.address) as client:
        client.create("t")
        for offset in range(100):
            assert client.produce("t", batch(1, size=MAX_ENTRY_BYTES // 2)).base_offset == offset
        assert {path.stat().st_size for path in journal_paths(tmp_path)} == {commit_journal.RESERVED_BYTES}
        assert set(disk.journal.paths) == set(journal_paths(tmp_path))


@pytest.fixture
def broker_without_journal(tmp_path: Path, disk: SlowDisk) -> Iterator[RunningBroker]:
    """The disk was full when the journal was to be created."""
    disk.fail(errno.ENOSPC, "replace", below=journal_paths(tmp_path)[1])
    with running_on(disk, settings(tmp_path)) as started:
        assert not any(path.exists() for path in journal_paths(tmp_path))
        yield started


def test_journal_that_had_no_space_at_startup_is_created_later(
    broker_without_journal: RunningBroker, disk: SlowDisk
) -> None:
    broker = broker_without_journal
    with Client(broker.address) as client:
        client.create("t")
        assert client.produce("t", batch()).error_code == 0
        assert broker.log("t").recovery_point == 3
        disk.clear_faults()
        step_after(broker, housekeeping.JOURNAL_MS)
        until("the journal is open", lambda: broker.directories[0].journal.is_open)
        assert client.produce("t", batch()).error_code == 0
        assert (broker.log("t").recovery_point, broker.log("t").durable_end) == (3, 6)


def test_duplicate_is_acknowledged_without_a_journal(broker_without_journal: RunningBroker) -> None:
    """Its commit has nothing to write."""
    records = batch(producer_id=7, producer_epoch=0, base_sequence=0)
    with Client(broker_without_journal.address) as client:
        client.create("t")
        assert [client.produce("t", records).base_offset for _ in range(2)] == [0, 0]
        assert client.produce("t", batch()).base_offset == 3


def test_quiet_journal_is_emptied(broker: RunningBroker, client: Client, tmp_path: Path) -> None:
    client.create("t")
    assert client.produce("t", batch(size=50)).error_code == 0
    step_after(broker, housekeeping.JOURNAL_MS - 1)
    assert (is_journaled(tmp_path, b"v" * 50), broker.log("t").recovery_point) == (True, 0)
    step_after(broker, 1)
    until("the journal is empty", lambda: not broker.directories[0].journal.has_records)
    assert (is_journaled(tmp_path, b"v" * 50), broker.log("t").recovery_point) == (False, 3)


class WalTier(FileTier):
    """Its write-ahead log confirms every cut."""

    def connect_wal(self, *_: object) -> WalTier:
        return self

    async def open(self) -> dict:
        return {}

    async def write(self, *_: object) -> CutResult:
        return CutResult()

    async def select_uploading(self, _: tuple) -> tuple:
        return ()


def test_cut_journals_cached_topics_and_flushes_no_segment(tmp_path: Path, disk: SlowDisk) -> None:
    config = settings(tmp_path, remote=True)
    config = config.model_copy(update={"remote": config.remote.model_copy(update={"wal_interval_ms": 3_600_000})})
    with running_on(disk, config, WalTier(tmp_path / "tier")) as broker, Client(broker.address) as client:
        client.create("t", partitions=20, **CACHE)
        send_produce(client, batch(), *range(20))
        assert (receive_offsets(client), disk.journal.paths) == ([0] * 20, [])
        assert broker.run(broker.broker.wal.sync()) is None
        assert {broker.log("t", number).durable_end for number in range(20)} == {3}
        assert (len(disk.journal.paths), disk.segments.paths) == (1, [])
