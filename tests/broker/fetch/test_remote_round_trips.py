"""Remote fetches and lookups make few calls to the tierer, and one slow partition does not hold up the others."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from broker.client import T0, Client, batch, offsets_of
from broker.file_tier import FileTier
from broker.running import RunningBroker, running
from tierd.broker.fetch import handler, remote_reads

SIZE = len(batch())
TOPICS = ("a", "b")


@pytest.fixture
def tier(tmp_path: Path) -> FileTier:
    return FileTier(tmp_path / "held")


@pytest.fixture
def broker(tmp_path: Path, tier: FileTier) -> Iterator[RunningBroker]:
    """Each topic has offsets 0-59 in 20 batches; at least 0-29 are only in the bucket."""
    with running(tmp_path, tier) as started:
        with Client(started.address) as client:
            for name in TOPICS:
                client.create(name, internal_segment_bytes="1000")
                for _ in range(20):
                    client.produce(name, batch())
                started.copy_and_evict(name, next(s.base for s in started.log(name).closed() if s.base >= 30))
        yield started
    assert tier.open_slices == 0


@pytest.mark.parametrize("topics", [TOPICS[:1], TOPICS], ids=["fast path", "two partitions"])
@pytest.mark.parametrize("isolation_level", [0, 1])
def test_prepared_responses_need_no_call(
    broker: RunningBroker, tier: FileTier, topics: tuple[str, ...], isolation_level: int
) -> None:
    tier.following = 4
    with Client(broker.address) as client:
        for offset in range(0, 30, 3):
            wanted = [(name, 0, offset, SIZE) for name in topics]
            rows = client.fetch_many(wanted, isolation_level=isolation_level, min_bytes=1 << 20, max_wait=60_000)
            assert [offsets_of(row.records) for row in rows] == [[offset, offset + 1, offset + 2]] * len(topics)
    assert tier.reads == 2 * len(topics)
    assert tier.open_slices <= len(topics), "the first run was released when the consumer had passed it"
    counters = broker.broker.counters
    assert counters.fetched_remote_bytes == counters.fetched_bytes == 10 * SIZE * len(topics)


def test_prepared_responses_respect_the_limits_of_the_fetch(broker: RunningBroker, tier: FileTier) -> None:
    tier.following = 4
    with Client(broker.address) as client:
        client.fetch_many([(name, 0, 0, 2 * SIZE) for name in TOPICS])
        rows = client.fetch_many([(name, 0, 6, 2 * SIZE) for name in TOPICS], max_bytes=3 * SIZE)
        assert ([len(row.records or b"") for row in rows], tier.reads) == ([2 * SIZE, 0], 2)
        assert len(client.fetch("b", 6, partition_max_bytes=SIZE).records) == SIZE
        assert tier.reads == 3


def test_eviction_discards_responses_prepared_for_read_committed(broker: RunningBroker, tier: FileTier) -> None:
    """The evicted segment may have had an abort marker that the tierer did not yet know."""
    tier.following = 4
    with Client(broker.address) as client:
        client.fetch("a", 0, partition_max_bytes=SIZE, isolation_level=1)
        broker.copy_and_evict("a", broker.log("a").closed()[-1].next_base)
        assert offsets_of(client.fetch("a", 3, partition_max_bytes=SIZE, isolation_level=1).records) == [3, 4, 5]
    assert tier.reads == 2


def test_unused_prepared_responses_expire(
    broker: RunningBroker, tier: FileTier, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote_reads, "KEEP_S", 0.01)
    tier.following = 4
    with Client(broker.address) as client:
        assert client.fetch("a", 0, partition_max_bytes=SIZE).records
        while tier.open_slices:
            client.list_offsets("a", -1)


def test_slow_partition_delays_the_others_only_once(
    broker: RunningBroker, tier: FileTier, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = broker.partitions.get("a", 0)
    assert partition is not None
    tier.gate, tier.gated = asyncio.Event(), partition.id
    with Client(broker.address) as client:
        for offset in (0, 3):
            slow, ready = client.fetch_many([("a", 0, 0, SIZE), ("b", 0, offset, SIZE)], max_wait=3_600_000)
            assert (slow.records or b"", offsets_of(ready.records)[0]) == (b"", offset)
            monkeypatch.setattr(handler, "REMOTE_WAIT_WITH_DATA_MS", 3_600_000)
        broker.call(tier.gate.set)
        assert client.fetch("a", 0, partition_max_bytes=SIZE).records
    assert tier.reads == 3


def test_lookups_of_all_topics_run_concurrently(broker: RunningBroker, tier: FileTier) -> None:
    tier.gate = asyncio.Event()
    topics = [{"name": name, "partitions": [{"partition_index": 0, "timestamp": T0}]} for name in TOPICS]
    with Client(broker.address) as client, Client(broker.address) as other, ThreadPoolExecutor(1) as threads:
        response = threads.submit(client.call, 2, 2, replica_id=-1, isolation_level=0, topics=topics)
        while tier.lookups < len(TOPICS) and not response.done():
            other.list_offsets("a", -1)
        broker.call(tier.gate.set)
        assert [(topic.name, topic.partitions[0].offset) for topic in response.result(60).topics] == [
            ("a", 0),
            ("b", 0),
        ]
