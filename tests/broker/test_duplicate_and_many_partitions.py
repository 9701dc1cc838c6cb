"""Requests with duplicate or very many partitions. The expected responses are those of Kafka 4.3.1, except for
Produce."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker.client import Client, batch
from broker.file_tier import FileTier
from broker.running import RunningBroker, running
from tierd.broker.fetch import handler, partition_reader
from tierd.broker.fetch.partition_reader import MAX_REMOTE_READS, PARTITIONS_PER_YIELD
from tierd.protocol.codes import ErrorCode
from tierd.protocol.fetch import MAX_ROWS

SMALL = {"internal_segment_bytes": "1000", "index_interval_bytes": "100"}


@pytest.fixture
def started(tmp_path: Path) -> Iterator[RunningBroker]:
    with running(tmp_path) as broker:
        yield broker


@pytest.fixture
def client(started: RunningBroker) -> Iterator[Client]:
    with Client(started.address) as connected:
        connected.create("t", 2)
        for _ in range(2):
            connected.produce("t", batch(3))
        yield connected


def fetched(client: Client, *topics: list[tuple[int, int]], **fields: Any) -> list[tuple[str, list[tuple[int, int]]]]:
    """Fetch each list of (partition, offset) as an entry for topic "t". Return (topic, [(partition, bytes)])."""
    rest = {"partition_max_bytes": 1 << 20, "current_leader_epoch": -1}
    wanted = [
        {"topic": "t", "partitions": [{"partition": n, "fetch_offset": at, **rest} for n, at in rows]}
        for rows in topics
    ]
    limits = {"max_wait": 100, "min_bytes": 1, "max_bytes": 1 << 26, "isolation_level": 0, **fields}
    answer = client.call(1, 12, replica_id=-1, session_epoch=-1, topics=wanted, **limits)
    return [
        (topic.topic, [(row.partition_index, len(row.records or b"")) for row in topic.partitions])
        for topic in answer.responses
    ]


def test_fetch_uses_the_last_entry_of_a_duplicate_partition(client: Client) -> None:
    batch_bytes = len(batch(3))
    assert fetched(client, [(0, 0), (1, 0), (0, 3)]) == [("t", [(0, batch_bytes), (1, 0)])]
    assert fetched(client, [(0, 3)], [(1, 0), (0, 0)]) == [("t", [(0, 2 * batch_bytes), (1, 0)])]


def test_list_offsets_rejects_a_duplicate_partition(client: Client) -> None:
    rows = [{"partition_index": n, "timestamp": -1, "current_leader_epoch": -1} for n in (0, 1, 0)]
    answer = client.call(2, 8, replica_id=-1, isolation_level=0, topics=[{"name": "t", "partitions": rows}])
    found = {row.partition_index: (row.error_code, row.offset) for row in answer.topics[0].partitions}
    assert found == {0: (ErrorCode.INVALID_REQUEST, -1), 1: (0, 0)}


def test_produce_with_a_duplicate_partition_is_rejected_entirely(client: Client) -> None:
    rows = [{"index": n, "records": batch(1)} for n in (0, 1, 0)]
    data = [{"name": "t", "partition_data": rows}]
    answer = client.call(0, 9, transactional_id=None, acks=-1, timeout=5000, topic_data=data)
    assert {row.error_code for row in answer.responses[0].partition_responses} == {ErrorCode.INVALID_REQUEST}
    assert client.list_offsets("t", -1).offset == 6


def test_large_fetch_waits_and_wakes_like_a_small_one(started: RunningBroker, client: Client) -> None:
    assert client.create("wide", PARTITIONS_PER_YIELD + 5).error_code == 0
    names = [("wide", n, 0, 1 << 20) for n in range(PARTITIONS_PER_YIELD + 5)]
    assert [len(row.records or b"") for row in client.fetch_many(names, max_wait=50)] == [0] * len(names)
    client.send_fetch(names, max_wait=20_000)
    with Client(started.address) as producer:
        producer.produce("wide", batch(1), PARTITIONS_PER_YIELD + 3)
    assert [n for n, row in enumerate(client.fetched()) if row.records] == [PARTITIONS_PER_YIELD + 3]


def test_fetch_with_too_many_partitions_closes_the_connection(client: Client) -> None:
    partitions = [{"partition": n, "fetch_offset": 0, "partition_max_bytes": 1} for n in range(MAX_ROWS)]
    client.send(1, 4, replica_id=-1, max_wait=0, topics=[{"topic": "t", "partitions": partitions}])
    assert client.closed()


@pytest.mark.slow
@pytest.mark.parametrize("is_large", [False, True])
def test_remote_reads_per_request_are_limited(tmp_path: Path, monkeypatch, is_large) -> None:
    """Small partitions reserve only their size, so the byte budget of a few partitions admits all of them."""
    count = MAX_REMOTE_READS + 4
    monkeypatch.setattr(handler, "REMOTE_WAIT_WITH_DATA_MS", 5000)
    if is_large:
        monkeypatch.setattr(partition_reader, "_PARTITIONS_PER_REMOTE_READ", 1)
    tier = FileTier(tmp_path / "held")
    with running(tmp_path, tier) as started, Client(started.address) as client:
        client.create("t", count, **SMALL)
        for partition in range(count):
            for _ in range(4):
                client.produce("t", batch(size=200), partition)
            stop = started.log("t", partition).closed()[-1].base
            started.copy_and_evict("t", stop, partition)
        rows = client.fetch_many([("t", n, 0, 1 << 20) for n in range(count)], max_wait=5000, max_bytes=4 << 20)
        assert sum(bool(row.records) for row in rows) == tier.reads == (count if is_large else MAX_REMOTE_READS)
