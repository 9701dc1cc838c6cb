"""Eviction changes when a partition's records arrive, never whether they do, and it does not delay local records."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.client import Client, batch, offsets_of
from broker.file_tier import FileTier
from broker.running import RunningBroker, running
from kit.fakes.clock import FakeClock
from tierd.base.errors import RemoteUnavailable
from tierd.broker.fetch import handler
from tierd.broker.fetch.remote_reads import QUICK_READ_MS
from tierd.broker.partitions.partition import Partition
from tierd.protocol.codes import ErrorCode

SMALL = len(batch())
LARGE = len(batch(size=2000))
LIMIT = 1000
"""Per partition. A batch of an evicted topic is larger."""
FOREVER_MS = 3_600_000


@pytest.fixture
def tier(tmp_path: Path) -> FileTier:
    return FileTier(tmp_path / "held")


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def broker(tmp_path: Path, tier: FileTier, clock: FakeClock) -> Iterator[RunningBroker]:
    """Topics `big` and `other` have five evicted batches, and `live` has one local batch."""
    with running(tmp_path, tier, clock=clock) as started:
        with Client(started.address) as client:
            for name in ("big", "other"):
                client.create(name, internal_segment_bytes=str(LARGE))
                for _ in range(6):
                    assert client.produce(name, batch(size=2000)).error_code == 0
                started.copy_and_evict(name, 15)
                assert started.log(name).local_start == 15
            client.create("live")
            client.produce("live", batch())
        yield started
    assert tier.open_slices == 0


def partition_of(broker: RunningBroker, topic: str) -> Partition:
    partition = broker.partitions.get(topic, 0)
    assert partition is not None
    return partition


def fetch_sizes(client: Client, topics: list[str], limit: int = LIMIT, **fields: int) -> list[int]:
    rows = client.fetch_many([(topic, 0, 0, limit) for topic in topics], **fields)
    assert not any(row.error_code for row in rows)
    return [len(row.records or b"") for row in rows]


def wait_for_results(client: Client, tier: FileTier, count: int) -> None:
    while tier.open_slices < count:
        client.list_offsets("live", -1)


def test_first_partition_gets_an_oversized_remote_batch_before_local_records(
    broker: RunningBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handler, "REMOTE_WAIT_WITH_DATA_MS", FOREVER_MS)
    with Client(broker.address) as client:
        assert fetch_sizes(client, ["big", "live"]) == [LARGE, SMALL]
        assert fetch_sizes(client, ["big", "live"], max_bytes=LIMIT) == [LARGE, 0]
        assert fetch_sizes(client, ["big", "other", "live"]) == [LARGE, 0, SMALL]


def test_result_that_does_not_fit_is_kept_until_its_partition_is_first(broker: RunningBroker, tier: FileTier) -> None:
    with Client(broker.address) as client:
        assert fetch_sizes(client, ["live", "big"]) == [SMALL, 0]
        wait_for_results(client, tier, 1)
        assert fetch_sizes(client, ["live", "big"]) == [SMALL, 0]
        assert fetch_sizes(client, ["big", "live"], max_bytes=LARGE + SMALL) == [LARGE, SMALL]
    assert tier.reads == 1


@pytest.mark.parametrize("topics", [("big", "live", "other"), ("live", "other", "big")])
def test_fetch_session_delivers_every_evicted_batch_beside_a_busy_partition(
    broker: RunningBroker, topics: tuple[str, ...]
) -> None:
    offsets, session_id = dict.fromkeys(topics, 0), 0
    with Client(broker.address) as client:
        for epoch in range(60):
            client.produce("live", batch())
            wanted = [(topic, 0, offset, LIMIT) for topic, offset in offsets.items()]
            client.send_fetch(wanted, session_id=session_id, session_epoch=epoch)
            response = client.receive(1, 12)
            session_id = response.session_id
            for topic in response.responses:
                offsets[topic.topic] += len(offsets_of(topic.partitions[0].records))
    assert session_id
    assert (offsets["big"], offsets["other"]) == (18, 18)
    assert offsets["live"] >= 3 * 60


def test_pending_remote_reads_leave_the_byte_budget_to_the_others(broker: RunningBroker, tier: FileTier) -> None:
    tier.gate, tier.gated = asyncio.Event(), partition_of(broker, "big").id
    with Client(broker.address) as client:
        assert fetch_sizes(client, ["big", "live"], LARGE, max_bytes=LARGE, max_wait=FOREVER_MS) == [0, SMALL]
        assert fetch_sizes(client, ["big", "other"], LARGE, max_bytes=LARGE, max_wait=FOREVER_MS) == [0, LARGE]


def test_append_ends_the_wait_for_a_remote_read(broker: RunningBroker, tier: FileTier) -> None:
    tier.gate = asyncio.Event()
    with Client(broker.address) as client, Client(broker.address) as producer:
        client.send_fetch([("big", 0, 0, LIMIT), ("live", 0, 3, LIMIT)], max_wait=FOREVER_MS)
        while not tier.reads:
            producer.list_offsets("live", -1)
        producer.produce("live", batch())
        assert [offsets_of(row.records) for row in client.fetched()] == [[], [3, 4, 5]]


def test_local_records_do_not_wait_for_a_partition_whose_reads_are_slow(
    broker: RunningBroker, tier: FileTier, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    tier.gate = asyncio.Event()
    with Client(broker.address) as client:
        assert fetch_sizes(client, ["big", "live"]) == [0, SMALL]
        clock.advance(QUICK_READ_MS + 1)
        broker.call(tier.gate.set)
        wait_for_results(client, tier, 1)
        assert fetch_sizes(client, ["big", "live"]) == [LARGE, SMALL]
        tier.gate = asyncio.Event()
        monkeypatch.setattr(handler, "REMOTE_WAIT_WITH_DATA_MS", FOREVER_MS)
        assert fetch_sizes(client, ["big", "live"], max_wait=FOREVER_MS) == [0, SMALL]


def test_consumers_at_the_same_offset_all_get_the_records(broker: RunningBroker, tier: FileTier) -> None:
    tier.gate = asyncio.Event()
    with Client(broker.address) as first, Client(broker.address) as second, Client(broker.address) as other:
        for client in (first, second):
            client.send_fetch([("big", 0, 0, LIMIT)], max_wait=FOREVER_MS)
        while not tier.reads:
            other.list_offsets("live", -1)
        broker.call(tier.gate.set)
        assert [len(client.fetched()[0].records) for client in (first, second)] == [LARGE, LARGE]


@pytest.mark.parametrize(
    ("is_downloading", "is_failing", "expected"),
    [
        (True, False, ErrorCode.NONE),
        (False, False, ErrorCode.KAFKA_STORAGE_ERROR),
        (True, True, ErrorCode.KAFKA_STORAGE_ERROR),
    ],
    ids=["slow", "silent", "failing while others download"],
)
def test_long_wait_is_an_error_only_without_progress(
    broker: RunningBroker, tier: FileTier, clock: FakeClock, is_downloading: bool, is_failing: bool, expected: ErrorCode
) -> None:
    if is_failing:
        tier.error = RemoteUnavailable
    else:
        tier.gate = asyncio.Event()
    with Client(broker.address) as client:
        for _ in range(5):
            client.fetch_many([("big", 0, 0, LIMIT), ("live", 0, 0, LIMIT)])
            broker.call(lambda: clock.advance(20_000))  # after the read that an error response starts
            if is_downloading:
                tier.last_download_ms = clock.monotonic_ms()
        assert client.fetch_many([("big", 0, 0, LIMIT), ("live", 0, 0, LIMIT)])[0].error_code == expected
    assert partition_of(broker, "big").is_remote_unavailable(clock.monotonic_ms()) == bool(expected)
