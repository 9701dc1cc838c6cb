"""Other clients are served while topic changes and retention wait for a blocked disk."""

import asyncio
import threading
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from broker.client import Client, batch, offsets_of
from broker.running import RunningBroker, settings
from kit.fakes.blocking_disk import BlockingDisk
from tierd.base.clock import SystemClock
from tierd.base.errors import DiskFull
from tierd.broker.maintenance.housekeeping import Housekeeping
from tierd.config.topic_changes import RevisedConfig
from tierd.protocol.codes import ApiKey, ErrorCode


@pytest.fixture(autouse=True)
def no_periodic_work(monkeypatch: pytest.MonkeyPatch) -> None:
    """A periodic checkpoint could block first, holding the lock that the operation under test needs."""
    monkeypatch.setattr(Housekeeping, "step", AsyncMock())


@pytest.fixture
def disk() -> BlockingDisk:
    return BlockingDisk("topics")


@pytest.fixture
def broker(tmp_path: Path, disk: BlockingDisk) -> Iterator[RunningBroker]:
    with_disk = RunningBroker(settings(tmp_path), None, SystemClock())
    with_disk.disk = disk
    with_disk.start()
    try:
        yield with_disk
    finally:
        disk.gate.set()
        with_disk.stop()


def ping(client: Client) -> None:
    client.call(int(ApiKey.API_VERSIONS), 3, client_software_name="t", client_software_version="1")


def send_create(client: Client, topic: str, partitions: int) -> None:
    row = {"name": topic, "num_partitions": partitions, "replication_factor": 1, "assignments": (), "configs": ()}
    client.send(int(ApiKey.CREATE_TOPICS), 7, topics=[row], timeout=5000, validate_only=False)


def created(client: Client) -> Any:
    return client.receive(int(ApiKey.CREATE_TOPICS), 7).topics[0]


def send_delete(client: Client, topic: str) -> None:
    client.send(int(ApiKey.DELETE_TOPICS), 5, topic_names=[topic], timeout=5000)


def block_disk(disk: BlockingDisk, thread_prefix: str = "topics") -> None:
    disk.thread_prefix = thread_prefix
    disk.blocked.clear()
    disk.gate.clear()


@pytest.mark.slow
def test_others_are_served_while_1000_partitions_are_created_and_deleted(
    broker: RunningBroker, disk: BlockingDisk
) -> None:
    with Client(broker.address) as admin, Client(broker.address) as other:
        other.create("t")
        disk.threads.clear()
        for send, done in (
            (lambda: send_create(admin, "many", 1000), created),
            (lambda: send_delete(admin, "many"), deleted_topic),
        ):
            block_disk(disk)
            send()
            assert disk.blocked.wait(60)
            ping(other)
            assert other.produce("t", batch(1)).error_code == ErrorCode.NONE
            assert broker.call(broker.partitions.changes.lock.locked), "the change is still in progress"
            disk.gate.set()
            assert done(admin).error_code == ErrorCode.NONE
    assert len(list((broker.directories[0].path).glob("many*-delete"))) == 1000
    assert broker._thread.ident not in disk.threads


def deleted_topic(client: Client) -> Any:
    return client.receive(int(ApiKey.DELETE_TOPICS), 5).responses[0]


def test_others_are_served_during_delete_records(broker: RunningBroker, disk: BlockingDisk) -> None:
    with Client(broker.address) as first, Client(broker.address) as other:
        first.create("t", partitions=50)
        for number in range(50):
            assert first.produce("t", batch(3), partition=number).error_code == ErrorCode.NONE
        disk.threads.clear()
        block_disk(disk, "asyncio")
        send_delete_records(first, range(50), 2)
        assert disk.blocked.wait(60)
        ping(other)
        assert other.produce("t", batch(1)).base_offset == 3
        assert other.list_offsets("t", -2).offset == 0, "not durable yet"
        disk.gate.set()
        assert deleted_records(first) == [(ErrorCode.NONE, 2)] * 50
        assert other.list_offsets("t", -2).offset == 2
        assert broker._thread.ident not in disk.threads
    listed = (broker.directories[0].path / "log-start-offset-checkpoint").read_text()
    assert sorted(listed.splitlines()[2:]) == sorted(f"t {number} 2" for number in range(50))


RETENTION_KINDS = ("total retention", "total retention of a tiered partition", "local retention")


@pytest.mark.parametrize("way", RETENTION_KINDS)
def test_others_are_served_during_retention(broker: RunningBroker, disk: BlockingDisk, way: str) -> None:
    with Client(broker.address) as client:
        client.create("t", internal_segment_bytes="1000", retention_bytes="0")
        for _ in range(20):
            client.produce("t", batch(3))
        partition = broker.partitions.get("t", 0)
        assert partition is not None
        broker.run(broker.broker.housekeeping.flush([partition]))
        target = broker.call(partition.view).active_base
        works = {
            RETENTION_KINDS[0]: lambda: broker.broker.housekeeping._apply_retention([partition]),
            RETENTION_KINDS[1]: lambda: broker.local.move_log_start(partition.id, target),
            RETENTION_KINDS[2]: lambda: broker.local.evict(partition.id, target),
        }
        disk.threads.clear()
        block_disk(disk, "asyncio")
        working = asyncio.run_coroutine_threadsafe(works[way](), broker._loop)
        assert disk.blocked.wait(60)
        ping(client)
        assert offsets_of(client.fetch("t", 0).records)[0] == 0
        assert client.produce("t", batch(1)).base_offset == 60
        disk.gate.set()
        working.result(60)
        assert partition.log.local_start == target
        assert client.list_offsets("t", -2).offset == (0 if way == RETENTION_KINDS[2] else target)
        assert broker._thread.ident not in disk.threads


def test_topic_deleted_during_delete_records(broker: RunningBroker, disk: BlockingDisk) -> None:
    """A new topic with the same name keeps all its records."""
    with Client(broker.address) as first, Client(broker.address) as other:
        first.create("t")
        first.produce("t", batch(3))
        block_disk(disk, "asyncio")
        send_delete_records(first, [0], 2)
        assert disk.blocked.wait(60)
        send_delete(other, "t")
        while broker.partitions.get("t", 0) is not None:
            pass
        disk.gate.set()
        assert deleted_records(first) == [(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1)]
        assert deleted_topic(other).error_code == ErrorCode.NONE
        first.create("t")
        first.produce("t", batch(3))
        assert first.list_offsets("t", -2).offset == 0
    assert "t 0" not in (broker.directories[0].path / "log-start-offset-checkpoint").read_text()


def test_concurrent_checkpoint_does_not_revert_the_log_start(broker: RunningBroker, disk: BlockingDisk) -> None:
    with Client(broker.address) as first:
        first.create("t")
        first.produce("t", batch(3))
        block_disk(disk, "asyncio")
        send_delete_records(first, [0], 2)
        assert disk.blocked.wait(60)
        write = broker.call(broker.directories[0].checkpoint_job)
        disk.gate.set()
        assert deleted_records(first) == [(ErrorCode.NONE, 2)]
        write()
    assert "t 0 2" in (broker.directories[0].path / "log-start-offset-checkpoint").read_text()


def block_registry(
    broker: RunningBroker, monkeypatch: pytest.MonkeyPatch, method: str = "set_config"
) -> tuple[threading.Event, threading.Event]:
    """Block the registry's *method*. Return an event that is set when it is called, and one that releases it."""
    write, begun, gate = getattr(broker.registry, method), threading.Event(), threading.Event()

    def still(*args: Any) -> None:
        begun.set()
        assert gate.wait(60)
        write(*args)

    monkeypatch.setattr(broker.registry, method, still)
    return begun, gate


def test_config_change_waits_for_the_registry_without_blocking_others(
    broker: RunningBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, gate = block_registry(broker, monkeypatch)
    with Client(broker.address) as first, Client(broker.address) as other:
        first.create("t")
        change = {"name": "retention.ms", "config_operation": 0, "value": "86400000"}
        request = {"resource_type": 2, "resource_name": "t", "configs": [change]}
        first.send(int(ApiKey.INCREMENTAL_ALTER_CONFIGS), 1, resources=[request], validate_only=False)
        assert begun.wait(60)
        assert other.produce("t", batch(1)).error_code == ErrorCode.NONE
        assert broker.log("t").settings.retention_ms != 86_400_000, "the registry does not have it yet"
        gate.set()
        answer = first.receive(int(ApiKey.INCREMENTAL_ALTER_CONFIGS), 1)
        assert answer.responses[0].error_code == ErrorCode.NONE
    assert broker.log("t").settings.retention_ms == 86_400_000


def test_topic_updates_from_the_bucket_apply_in_order_with_a_blocked_registry(
    broker: RunningBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, gate = block_registry(broker, monkeypatch, "update")
    with Client(broker.address) as first, Client(broker.address) as other:
        first.create("t")
        topic = broker.partitions.topic("t")
        assert topic is not None
        broker.call(lambda: broker.local.topic_is_newer(topic.id, RevisedConfig({"retention.ms": "1000"}, {})))
        broker.call(lambda: broker.local.tombstone_written(topic.id))
        assert begun.wait(60)
        assert other.produce("t", batch(1)).error_code == ErrorCode.NONE
        assert topic.settings.retention_ms == 1000, "applied immediately, because stale limits could delete data"
        assert broker.partitions.topic("t") is topic, "the deletion waits for the earlier change"
        gate.set()
        broker.run(broker.partitions.changes.drain())
        assert broker.partitions.topic("t") is None
        assert [row.id for row in broker.registry.deleted()] == [topic.id]


def test_newer_settings_stay_in_effect_if_the_registry_is_full(
    broker: RunningBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(row: Any) -> None:
        raise DiskFull("no space")

    with Client(broker.address) as client:
        client.create("t")
    topic = broker.partitions.topic("t")
    assert topic is not None
    monkeypatch.setattr(broker.registry, "update", full)
    broker.call(lambda: broker.local.topic_is_newer(topic.id, RevisedConfig({"retention.ms": "1000"}, {})))
    broker.run(broker.partitions.changes.drain())
    assert topic.settings.retention_ms == 1000


def test_producer_id_allocation_waits_for_the_registry_without_blocking_others(
    broker: RunningBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    put, begun, gate = broker.registry.put, threading.Event(), threading.Event()

    def still(key: str, value: str) -> None:
        begun.set()
        assert gate.wait(60)
        put(key, value)

    monkeypatch.setattr(broker.registry, "put", still)
    init = int(ApiKey.INIT_PRODUCER_ID)
    with Client(broker.address) as first, Client(broker.address) as second, Client(broker.address) as other:
        other.create("t")
        for client in (first, second):
            client.send(init, 4, transactional_id=None, transaction_timeout=1000, producer_id=-1, producer_epoch=-1)
        assert begun.wait(60)
        assert other.produce("t", batch(1)).error_code == ErrorCode.NONE
        gate.set()
        given = [client.receive(init, 4) for client in (first, second)]
        assert [answer.error_code for answer in given] == [ErrorCode.NONE] * 2
        assert abs(given[0].producer_id - given[1].producer_id) == 1, "of one block"


def send_delete_records(client: Client, numbers: Iterable[int], offset: int) -> None:
    rows = [{"partition_index": number, "offset": offset} for number in numbers]
    client.send(int(ApiKey.DELETE_RECORDS), 2, topics=[{"name": "t", "partitions": rows}], timeout=5000)


def deleted_records(client: Client) -> list[tuple[int, int]]:
    rows = client.receive(int(ApiKey.DELETE_RECORDS), 2).topics[0].partitions
    return [(row.error_code, row.low_watermark) for row in rows]


def test_blocked_topic_creation_and_deletion_do_not_block_others(broker: RunningBroker, disk: BlockingDisk) -> None:
    with Client(broker.address) as first, Client(broker.address) as second, Client(broker.address) as other:
        other.create("t")
        block_disk(disk)
        send_create(first, "new", 3)
        assert disk.blocked.wait(60)
        ping(other)
        assert other.produce("t", batch(1)).base_offset == 0
        assert other.fetch("t", 0).error_code == ErrorCode.NONE
        metadata = other.call(int(ApiKey.METADATA), 9, topics=[{"name": "new"}], allow_auto_topic_creation=False)
        assert [row.error_code for row in metadata.topics[0].partitions] == [ErrorCode.LEADER_NOT_AVAILABLE] * 3
        disk.gate.set()
        assert created(first).error_code == ErrorCode.NONE
        block_disk(disk)
        send_delete(second, "new")
        while broker.partitions.topic("new") is not None:
            pass
        ping(other)
        assert other.produce("new", batch(1)).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        disk.gate.set()
        assert deleted_topic(second).error_code == ErrorCode.NONE
        assert other.create("new").error_code == ErrorCode.NONE


def test_auto_creation_is_limited_per_request_and_does_not_block_others(
    broker: RunningBroker, disk: BlockingDisk
) -> None:
    with Client(broker.address) as first, Client(broker.address) as other:
        block_disk(disk)
        names = [{"name": f"t{n}"} for n in range(150)]
        first.send(int(ApiKey.METADATA), 9, topics=names, allow_auto_topic_creation=True)
        assert disk.blocked.wait(60)
        ping(other)
        disk.gate.set()
        errors = [row.error_code for row in first.receive(int(ApiKey.METADATA), 9).topics]
        assert errors == [ErrorCode.NONE] * 100 + [ErrorCode.UNKNOWN_TOPIC_OR_PARTITION] * 50
        again = first.call(int(ApiKey.METADATA), 9, topics=names, allow_auto_topic_creation=True)
        assert {row.error_code for row in again.topics} == {ErrorCode.NONE}


def test_disconnect_does_not_leave_a_half_created_topic(broker: RunningBroker, disk: BlockingDisk) -> None:
    with Client(broker.address) as first, Client(broker.address) as other:
        block_disk(disk)
        send_create(first, "new", 200)
        assert disk.blocked.wait(60)
    with Client(broker.address) as other:
        disk.gate.set()
        assert other.create("new").error_code == ErrorCode.TOPIC_ALREADY_EXISTS
        assert other.produce("new", batch(1), partition=199).base_offset == 0


def test_existing_topic_is_found_while_another_is_being_created(broker: RunningBroker, disk: BlockingDisk) -> None:
    with Client(broker.address) as first, Client(broker.address) as other:
        other.create("t")
        block_disk(disk)
        send_create(first, "new", 1)
        assert disk.blocked.wait(60)
        response = other.call(int(ApiKey.METADATA), 9, topics=[{"name": "t"}], allow_auto_topic_creation=True)
        assert response.topics[0].error_code == ErrorCode.NONE
        assert broker.run(broker.broker.topics.ensure("t", 1)).name == "t"
        disk.gate.set()
        assert created(first).error_code == ErrorCode.NONE


def test_shutdown_waits_for_topic_creation(tmp_path: Path, disk: BlockingDisk) -> None:
    broker = RunningBroker(settings(tmp_path), None, SystemClock())
    broker.disk = disk
    broker.start()
    with Client(broker.address) as first:
        block_disk(disk)
        send_create(first, "new", 100)
        assert disk.blocked.wait(60)
        stopping = asyncio.run_coroutine_threadsafe(broker.broker.stop(quick=True), broker._loop)
        disk.gate.set()
        stopping.result(60)
    topic = broker.partitions.topic("new")
    assert topic is not None
    assert len(topic.partitions) == 100
    broker.stop()
