"""Fetch and ListOffsets when the older part of the log is only in the bucket."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from broker.client import T0, Client, batch, offsets_of
from broker.file_tier import FileTier
from broker.running import RunningBroker, running
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.broker.fetch import list_offsets, remote_reads
from tierd.protocol.codes import ErrorCode
from tierd.remote.format.views import Claim, ClaimState

SMALL = {"internal_segment_bytes": "1000", "index_interval_bytes": "100"}


@pytest.fixture
def tiered(tmp_path: Path) -> Iterator[RunningBroker]:
    """Topic `t`, offsets 0-59 in 20 batches; 0-29 are only in the bucket."""
    with running(tmp_path, FileTier(tmp_path / "held")) as started:
        with Client(started.address) as client:
            client.create("t", **SMALL)
            for n in range(20):
                assert client.produce("t", batch(t0=T0 + 10 * n)).error_code == 0
        started.copy_and_evict("t", next(s.base for s in started.log("t").closed() if s.base >= 30))
        yield started


def local_start(broker: RunningBroker, topic: str = "t") -> int:
    return broker.log(topic).local_start


def test_reads_cross_the_tier_boundary_without_gaps_or_duplicates(tiered: RunningBroker) -> None:
    assert local_start(tiered) >= 30
    with Client(tiered.address) as client:
        for max_bytes in (1, 700, 1 << 20):
            seen: list[int] = []
            offset = 0
            while offset < 60:
                got = client.fetch("t", offset, partition_max_bytes=max_bytes)
                assert (got.error_code, got.high_watermark, got.log_start_offset) == (0, 60, 0)
                new = [found for found in offsets_of(got.records) if found >= offset]
                assert new, f"nothing at {offset}"
                seen += new
                offset = new[-1] + 1
            assert seen == list(range(60))
    assert isinstance(tiered.tier, FileTier)
    assert tiered.tier.open_slices == 0


def test_list_offsets_covers_both_tiers(tiered: RunningBroker) -> None:
    with Client(tiered.address) as client:
        assert client.list_offsets("t", -2).offset == 0
        assert client.list_offsets("t", -4).offset == local_start(tiered)
        assert client.list_offsets("t", -5, version=9).offset == local_start(tiered) - 1
        assert client.list_offsets("t", -6, version=11).offset == local_start(tiered)
        assert client.list_offsets("t", -6, version=10).error_code == ErrorCode.UNSUPPORTED_VERSION
        for n in range(20):
            assert client.list_offsets("t", T0 + 10 * n).offset == 3 * n
        assert client.list_offsets("t", -3).offset == 59
        assert client.list_offsets("t", T0 + 10_000).offset == -1


def test_largest_timestamp_may_be_remote(tmp_path: Path) -> None:
    """Timestamps are not monotonic. On a tie, the first record wins."""
    times = [T0, T0 + 500, *[T0 + n for n in range(16)], T0 + 500, T0]
    with running(tmp_path, FileTier(tmp_path / "held")) as started, Client(started.address) as client:
        client.create("t", **SMALL)
        for time in times:
            assert client.produce("t", batch(t0=time)).error_code == 0
        found = client.list_offsets("t", -3)
        started.copy_and_evict("t", next(s.base for s in started.log("t").closed() if s.base >= 30))
        assert local_start(started) <= 3 * times.index(T0 + 500, 2)
        again = client.list_offsets("t", -3)
        assert (again.offset, again.timestamp) == (found.offset, found.timestamp)
        assert found.offset < 6, "the first of the equal ones"
        client.produce("t", batch(t0=T0 + 501))
        assert client.list_offsets("t", -3).offset >= 60


def test_remote_partitions_are_read_concurrently_within_one_budget(tmp_path: Path) -> None:
    tier = FileTier(tmp_path / "held")
    names = [f"t{n}" for n in range(4)]
    size = len(batch())
    with running(tmp_path, tier) as started, Client(started.address) as client:
        for name in names:
            client.create(name, **SMALL)
            for _ in range(20):
                client.produce(name, batch())
            started.copy_and_evict(name, next(s.base for s in started.log(name).closed() if s.base >= 30))
        tier.gate = asyncio.Event()
        client.send_fetch([(name, 0, 0, 2 * size) for name in names], max_bytes=5 * size, max_wait=60_000)
        with Client(started.address) as other:
            while tier.reads < 3:
                other.list_offsets("t0", -1)
        started.call(tier.gate.set)
        got = client.fetched()
        assert [len(row.records or b"") for row in got] == [2 * size, 2 * size, size, 0]
        assert tier.reads == 3


def test_remote_timestamp_lookup_times_out_before_the_client(
    tiered: RunningBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert list_offsets.REMOTE_WAIT_S <= 10, "Java clients drop the connection after 30 s"
    monkeypatch.setattr(list_offsets, "REMOTE_WAIT_S", 0.2)
    assert isinstance(tiered.tier, FileTier)
    tiered.tier.gate = asyncio.Event()
    with Client(tiered.address) as client:
        assert client.list_offsets("t", T0).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert client.list_offsets("t", T0, version=10, timeout=60_000).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert client.list_offsets("t", T0, version=10, timeout=50).error_code == ErrorCode.REQUEST_TIMED_OUT


@pytest.mark.slow
def test_slow_remote_read_returns_empty_and_is_reused(tiered: RunningBroker) -> None:
    tier = tiered.tier
    assert isinstance(tier, FileTier)
    tier.gate = asyncio.Event()
    with Client(tiered.address) as client:
        for _ in range(3):
            assert not client.fetch("t", 0, max_wait=10).records
        assert tier.reads == 1, "later fetches join the read in flight"
        tiered.call(tier.gate.set)
        assert offsets_of(client.fetch("t", 0).records)[0] == 0
        assert tier.reads == 1


def test_unclaimed_remote_read_is_released(tiered: RunningBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(remote_reads, "KEEP_S", 0.05)
    tier = tiered.tier
    assert isinstance(tier, FileTier)
    tier.gate = asyncio.Event()
    with Client(tiered.address) as client:
        assert not client.fetch("t", 0, max_wait=1).records
        with Client(tiered.address) as leaver:
            leaver.send_fetch([("t", 0, 30, 1 << 20), ("t", 0, 3, 1 << 20)], max_wait=20_000)
            while tier.reads < 2:
                client.list_offsets("t", -1)
        tiered.call(tier.gate.set)
        while tier.open_slices or tier.reads < 2:
            client.list_offsets("t", -1)


def test_shutdown_releases_remote_reads_in_flight(tmp_path: Path) -> None:
    tier = FileTier(tmp_path / "held")
    with running(tmp_path, tier) as started, Client(started.address) as client:
        client.create("t", **SMALL)
        for _ in range(20):
            client.produce("t", batch())
        started.copy_and_evict("t", next(s.base for s in started.log("t").closed() if s.base >= 30))
        tier.gate = asyncio.Event()
        assert not client.fetch("t", 0, max_wait=1).records
        assert tier.reads == 1
        started.call(tier.gate.set)
    assert tier.open_slices == 0


def test_slow_bucket_does_not_delay_local_data(tiered: RunningBroker) -> None:
    tier = tiered.tier
    assert isinstance(tier, FileTier)
    tier.gate = asyncio.Event()
    with Client(tiered.address) as client:
        client.create("fresh")
        client.produce("fresh", batch())
        old, new = client.fetch_many([("t", 0, 0, 1 << 20), ("fresh", 0, 0, 1 << 20)], max_wait=20_000)
        assert not old.records
        assert offsets_of(new.records) == [0, 1, 2]
    tiered.call(tier.gate.set)


def test_unavailable_bucket_gives_empty_responses_then_errors_after_30_s(tmp_path: Path) -> None:
    from kit.fakes.clock import FakeClock

    clock = FakeClock()
    tier = FileTier(tmp_path / "held")
    with running(tmp_path, tier, clock=clock) as started, Client(started.address) as client:
        client.create("t", **SMALL)
        for _ in range(20):
            client.produce("t", batch())
        started.copy_and_evict("t", next(s.base for s in started.log("t").closed() if s.base >= 30))
        tier.error = RemoteUnavailable
        for _ in range(3):
            assert client.fetch("t", 0, max_wait=1).error_code == 0
            clock.advance(10_001)
        assert client.fetch("t", 0, max_wait=1).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert client.list_offsets("t", -3).error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert client.fetch("t", started.log("t").local_start).error_code == 0
        tier.error = None
        while client.fetch("t", 0).error_code:
            clock.advance(1)
        assert offsets_of(client.fetch("t", 0).records)[0] == 0


def test_corrupt_remote_data_fails_only_its_partition(tiered: RunningBroker) -> None:
    assert isinstance(tiered.tier, FileTier)

    class Corrupt(CorruptFile):
        def __init__(self, why: str) -> None:
            super().__init__("bucket", 0, why)

    tiered.tier.error = Corrupt
    with Client(tiered.address) as client:
        client.create("fresh")
        client.produce("fresh", batch())
        old, new = client.fetch_many([("t", 0, 0, 1 << 20), ("fresh", 0, 0, 1 << 20)])
        assert old.error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert (new.error_code, offsets_of(new.records)) == (0, [0, 1, 2])


def remote_and_local_partitions(client: Client) -> list[tuple[str, int, int, int]]:
    """Return a fetch of one partition that starts in the bucket and one with four local batches."""
    client.create("fresh")
    for _ in range(4):
        client.produce("fresh", batch())
    return [("t", 0, 0, 1 << 20), ("fresh", 0, 0, 1 << 20)]


def test_byte_budget_covers_both_tiers(tiered: RunningBroker) -> None:
    size = len(batch())
    with Client(tiered.address) as client:
        wanted = remote_and_local_partitions(client)
        old, new = client.fetch_many(wanted, max_bytes=5 * size)
        assert len(new.records) + len(old.records or b"") <= 5 * size


def test_neither_tier_starves_the_other(tiered: RunningBroker) -> None:
    """The order in the request decides which partition gets the budget."""
    size = len(batch())
    with Client(tiered.address) as client:
        wanted = remote_and_local_partitions(client)
        old, new = client.fetch_many(wanted, max_bytes=2 * size)
        assert (len(old.records), len(new.records or b"")) == (2 * size, 0)
        new, old = client.fetch_many(wanted[::-1], max_bytes=2 * size)
        assert (len(old.records or b""), len(new.records)) == (0, 2 * size)
        old, new = client.fetch_many([(*wanted[0][:3], size), wanted[1]], max_bytes=4 * size)
        assert (len(old.records), len(new.records)) == (size, 3 * size)


def test_fenced_broker_serves_nothing_and_closes_its_connections(tiered: RunningBroker) -> None:
    lost = Claim(state=ClaimState.LOST, epoch=1, detail="another instance")
    with Client(tiered.address) as client:
        tiered.tier.claim = lost
        assert client.produce("t", batch()).error_code == ErrorCode.NOT_LEADER_OR_FOLLOWER
        assert client.fetch("t", 0).error_code == ErrorCode.NOT_LEADER_OR_FOLLOWER
        tiered.call(lambda: tiered.local.claim_changed(lost))
        with pytest.raises((ConnectionError, EOFError)):
            client.fetch("t", 0)
    with pytest.raises(ConnectionRefusedError):
        Client(tiered.address)


def test_moved_log_start_is_visible_to_consumers(tiered: RunningBroker) -> None:
    part = tiered.partitions.get("t", 0)
    assert part is not None
    assert tiered.run(tiered.local.move_log_start(part.id, 9)) == 9
    with Client(tiered.address) as client:
        assert client.fetch("t", 8).error_code == ErrorCode.OFFSET_OUT_OF_RANGE
        assert client.fetch("t", 9).log_start_offset == 9
        assert client.list_offsets("t", -2).offset == 9


def test_timestamp_lookup_finds_a_record_evicted_during_the_lookup(tiered: RunningBroker) -> None:
    tier, log = tiered.tier, tiered.log("t")
    assert isinstance(tier, FileTier)
    tier.gate = asyncio.Event()
    boundary = log.local_start
    with Client(tiered.address) as client, ThreadPoolExecutor(1) as threads:
        found = threads.submit(client.list_offsets, "t", T0 + 10 * (boundary // 3))
        while not tier.lookups:
            threading.Event().wait(0.01)
        tiered.copy_and_evict("t", log.closed()[-1].next_base)
        tiered.call(tier.gate.set)
        assert found.result(60).offset == boundary


def test_long_poll_continues_after_an_empty_range_that_an_eviction_has_extended(tiered: RunningBroker) -> None:
    tier, log = tiered.tier, tiered.log("t")
    assert isinstance(tier, FileTier)
    tier.gate = asyncio.Event()
    boundary = log.local_start
    with Client(tiered.address) as client, ThreadPoolExecutor(1) as threads:
        fetched = threads.submit(client.fetch, "t", 0, max_wait=20_000)
        while not tier.reads:
            threading.Event().wait(0.01)
        tiered.copy_and_evict("t", log.closed()[-1].next_base)
        (batches,) = tier.partitions.values()
        batches[:] = [row for row in batches if row[0] >= boundary]
        tiered.call(tier.gate.set)
        assert offsets_of(fetched.result(60).records or b"")[:1] == [boundary]


def test_unexpected_remote_error_fails_only_its_partition(tiered: RunningBroker) -> None:
    """For example, a disk error in the read cache. The connection stays open and no slice is leaked."""
    tier = tiered.tier
    assert isinstance(tier, FileTier)
    with Client(tiered.address) as client:
        client.create("t2", **SMALL)
        for _ in range(20):
            client.produce("t2", batch())
        tiered.copy_and_evict("t2", next(s.base for s in tiered.log("t2").closed() if s.base >= 30))
        partition = tiered.partitions.get("t", 0)
        assert partition is not None
        tier.broken = partition.id
        old, new = client.fetch_many([("t", 0, 0, 1 << 20), ("t2", 0, 0, 1 << 20)])
        assert old.error_code == ErrorCode.KAFKA_STORAGE_ERROR
        assert (new.error_code, offsets_of(new.records)[0]) == (0, 0)
        assert tiered.broker.counters.remote_reads_failed == 1
    assert tier.open_slices == 0
