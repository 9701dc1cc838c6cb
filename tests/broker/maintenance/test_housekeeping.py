"""Flushes, rolls, checkpoints and retention; calls to and from the tierer; status."""

import asyncio
import errno
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.client import T0, Client, batch, offsets_of
from broker.file_tier import FileTier
from broker.running import RunningBroker, running
from kit.fakes.clock import FakeClock
from tierd.base.errors import RemoteUnavailable
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.broker.maintenance import housekeeping, tierer_callbacks
from tierd.broker.maintenance.space_keeper import log_start_after_retention
from tierd.config.topic_settings import TopicSettings
from tierd.remote.format.views import RemotePartition
from tierd.storage.format.file_names import LOG_START_CHECKPOINT
from tierd.storage.format.metadata_files import read_checkpoint
from tierd.storage.logdir.offset_checkpoints import LogStartUpdate
from tierd.storage.view import PartitionView, SegmentView

SMALL = {"internal_segment_bytes": "1000", "index_interval_bytes": "100"}
HOUR_MS = 3_600_000
UNKNOWN_PARTITION = PartitionId(Uuid(b"0123456789abcdef"), 0)


@pytest.fixture(autouse=True)
def manual_housekeeping(monkeypatch: pytest.MonkeyPatch) -> None:
    """Housekeeping runs only when a test calls `step`, and starts no background flush to empty the journal."""
    monkeypatch.setattr(housekeeping, "JOURNAL_MS", 1 << 60)
    monkeypatch.setattr(housekeeping, "BUSY_TICK_S", 3600.0)
    monkeypatch.setattr(housekeeping, "IDLE_TICK_S", 3600.0)


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def tier(tmp_path: Path) -> FileTier:
    return FileTier(tmp_path / "held")


@pytest.fixture
def tiered(tmp_path: Path, clock: FakeClock, tier: FileTier) -> Iterator[RunningBroker]:
    with running(tmp_path, tier, clock=clock) as started:
        yield started


@pytest.fixture
def plain(tmp_path: Path, clock: FakeClock) -> Iterator[RunningBroker]:
    with running(tmp_path, clock=clock) as started:
        yield started


def step(broker: RunningBroker) -> None:
    broker.run(broker.broker.housekeeping.step())


def fill(broker: RunningBroker, topic: str = "t", batches: int = 20, **config: str) -> None:
    with Client(broker.address) as client:
        assert client.create(topic, **{**SMALL, **config}).error_code == 0
        for n in range(batches):
            assert client.produce(topic, batch(t0=T0 + n)).error_code == 0


def test_closed_segments_are_flushed_and_reported_to_the_tierer(tiered: RunningBroker, tier: FileTier) -> None:
    fill(tiered)
    step(tiered)
    log = tiered.log("t")
    view = tier.views[-1]
    assert view.closed == tiered.call(log.closed)
    assert view.recovery_point == view.active_base == log.recovery_point > 0
    assert view.active_append_ms is not None


@pytest.mark.parametrize(("age_ms", "deadline_ms"), [(3_000, 3_000), (0, 1_000)])
def test_segment_rolls_at_its_archive_age(
    tiered: RunningBroker, clock: FakeClock, age_ms: int, deadline_ms: int
) -> None:
    fill(tiered, batches=1, tierd_archive_max_age_ms=str(age_ms))
    for delay_ms, closed in ((0, 0), (deadline_ms, 0), (1, 1)):
        clock.advance(delay_ms)
        step(tiered)
        assert len(tiered.call(tiered.log("t").closed)) == closed


def test_catch_up_reports_closed_segments_immediately(tiered: RunningBroker, tier: FileTier) -> None:
    fill(tiered)
    fill(tiered, "local", remote_storage_enable="false")
    tiered.run(tiered.broker.housekeeping.catch_up())
    assert {view.name.topic for view in tier.views if view.closed} == {"t"}
    assert tier.views[-1].recovery_point == tier.views[-1].active_base > 0


@pytest.mark.parametrize(
    ("config", "reports"),
    [
        ({"local_retention_bytes": "100"}, 1),
        ({"retention_bytes": "1000000"}, 1),
        ({"local_retention_bytes": "1000000"}, 0),
        ({}, 0),
    ],
)
def test_growth_of_the_active_segment_is_reported_for_size_limits(tiered, tier, clock, config, reports):
    fill(tiered, batches=1, **config)
    tiered.run(tiered.broker.housekeeping.roll())
    with Client(tiered.address) as client:
        for _ in range(2):
            client.produce("t", batch())
            step(tiered)
    tier.views.clear()
    for _ in range(2):
        clock.advance(30_000)
        step(tiered)
    assert [view.active_bytes for view in tier.views] == [2 * len(batch())] * reports


def test_first_append_to_an_empty_segment_is_reported(tiered: RunningBroker, tier: FileTier) -> None:
    fill(tiered, batches=0)
    step(tiered)
    assert tier.views[-1].active_append_ms is None
    with Client(tiered.address) as client:
        client.produce("t", batch())
        step(tiered)
        assert tier.views[-1].active_append_ms is not None
        reports = len(tier.views)
        client.produce("t", batch())
        step(tiered)
        assert len(tier.views) == reports, "not per append"


def test_roll_closes_only_non_empty_tiered_segments(tiered: RunningBroker, tier: FileTier) -> None:
    fill(tiered, "a", batches=1)
    fill(tiered, "b", batches=0)
    fill(tiered, "local", batches=1, remote_storage_enable="false")
    assert tiered.run(tiered.broker.housekeeping.roll()) == 1
    assert [view.name.topic for view in tier.views if view.closed] == ["a"]
    assert tiered.run(tiered.broker.housekeeping.roll()) == 0


def test_archive_age_roll_waits_for_pending_uploads(tiered: RunningBroker, tier: FileTier, clock: FakeClock) -> None:
    fill(tiered, batches=1)
    part = tiered.partitions.get("t", 0)
    assert part is not None
    step(tiered)
    clock.advance(HOUR_MS - 1)
    step(tiered)
    assert tiered.call(part.log.closed) == ()
    clock.advance(10_000)
    step(tiered)
    assert len(tiered.call(part.log.closed)) == 1
    with Client(tiered.address) as client:
        client.produce("t", batch())
    clock.advance(HOUR_MS + 10_000)
    step(tiered)
    assert len(tiered.call(part.log.closed)) == 1, "the first closed segment is not uploaded yet"
    tiered.local.remote_changed(_copied(part.id, 0, 3))
    clock.advance(10_000)
    step(tiered)
    assert len(tiered.call(part.log.closed)) == 2


def _copied(part: PartitionId, start: int | None, stop: int | None, log_start: int | None = None) -> RemotePartition:
    return RemotePartition(id=part, start=start, copied_to=stop, log_start=log_start, size_bytes=1, leader_epoch=0)


def test_segments_roll_by_wall_time_without_appends(plain: RunningBroker, clock: FakeClock) -> None:
    fill(plain, batches=1, segment_ms="60000")
    step(plain)
    clock.advance(70_001)
    step(plain)
    assert len(plain.call(plain.log("t").closed)) == 1


def test_idle_producers_expire_unless_in_a_transaction(plain: RunningBroker, clock: FakeClock) -> None:
    with Client(plain.address) as client:
        assert client.create("t").error_code == 0
        begun = client.call(22, 4, transactional_id="x", transaction_timeout=60_000)
        ids = [begun.producer_id, client.call(22, 4, transactional_id=None, transaction_timeout=0).producer_id]
        for producer_id, name in zip(ids, ("x", None), strict=True):
            raw = batch(1, producer_id=producer_id, producer_epoch=0, base_sequence=0, attributes=0x10 if name else 0)
            assert client.produce("t", raw, version=12, transactional_id=name).error_code == 0
        for advance_ms, left in ((0, ids), (24 * HOUR_MS - 1, ids), (HOUR_MS, ids[:1])):
            clock.advance(advance_ms)
            step(plain)
            request = [{"name": "t", "partition_indexes": [0]}]
            producers = client.call(61, 0, topics=request).topics[0].partitions[0].active_producers
            assert [found.producer_id for found in producers] == left


def test_flush_ms_makes_records_durable_without_a_roll(plain: RunningBroker, clock: FakeClock) -> None:
    fill(plain, batches=1, flush_ms="5000", tierd_acks_durability="cache", internal_segment_bytes="1000000")
    step(plain)
    assert plain.log("t").durable_end == 0
    clock.advance(5_001)
    step(plain)
    assert plain.log("t").durable_end == 3


def test_high_watermarks_are_checkpointed_every_5_s(plain: RunningBroker, clock: FakeClock, tmp_path: Path) -> None:
    clock.advance(100_000)
    fill(plain)
    step(plain)
    text = (tmp_path / "data" / "replication-offset-checkpoint").read_text()
    assert "t 0 60" in text
    with Client(plain.address) as client:
        client.produce("t", batch())
    step(plain)
    assert (tmp_path / "data" / "replication-offset-checkpoint").read_text() == text
    clock.advance(5_001)
    step(plain)
    assert "t 0 63" in (tmp_path / "data" / "replication-offset-checkpoint").read_text()


def test_recovery_points_are_checkpointed_every_60_s(plain: RunningBroker, clock: FakeClock, tmp_path: Path) -> None:
    def rows(name: str) -> list[str]:
        return (tmp_path / "data" / f"{name}-offset-checkpoint").read_text().splitlines()[2:]

    clock.advance(100_000)
    fill(plain)
    step(plain)
    log = plain.log("t")
    first = log.recovery_point
    assert rows("recovery-point") == [f"t 0 {first}"]
    with Client(plain.address) as client:
        for n in range(20):
            client.produce("t", batch(t0=T0 + n))
    clock.advance(5_001)
    step(plain)
    assert log.recovery_point > first
    assert rows("recovery-point") == [f"t 0 {first}"]
    assert rows("replication") == ["t 0 120"]
    clock.advance(55_000)
    step(plain)
    assert rows("recovery-point") == [f"t 0 {log.recovery_point}"]
    assert rows("log-start") == []
    plain.call(lambda: log.move_log_start(7))
    assert rows("log-start") == ["t 0 7"], "written before the segments below are deleted"


def test_retention_without_a_bucket(plain: RunningBroker, clock: FakeClock) -> None:
    fill(plain, retention_ms="3600000")
    step(plain)
    assert plain.log("t").log_start == 0, "record times of 2023, but appended just now"
    clock.advance(HOUR_MS + 1)
    step(plain)
    log = plain.log("t")
    assert log.log_start == log.local_start == plain.call(log.view).active_base == 60
    with Client(plain.address) as client:
        assert client.fetch("t", 0).error_code == 1
        assert client.produce("t", batch(t0=clock.now_ms())).base_offset == 60
        assert offsets_of(client.fetch("t", log.log_start).records)


def test_retention_leaves_tiered_partitions_to_the_tierer(tiered: RunningBroker, clock: FakeClock) -> None:
    fill(tiered, retention_ms="3600000")
    fill(tiered, "local", retention_ms="3600000", remote_storage_enable="false")
    clock.advance(2 * HOUR_MS)
    step(tiered)
    assert tiered.log("t").log_start == 0
    assert tiered.log("local").log_start > 0


def test_segment_below_the_log_start_is_deleted_after_it_rolls(plain: RunningBroker, clock: FakeClock) -> None:
    with Client(plain.address) as client:
        client.create("t")
        client.produce("t", batch())
        log = plain.log("t")
        assert plain.call(lambda: log.move_log_start(log.log_end)) == 3
        plain.call(log.roll)
        assert log.size_bytes
        clock.advance(HOUR_MS)
        step(plain)
        assert (log.size_bytes, log.log_start, log.local_start) == (0, 3, 3)
        client.produce("t", batch())
        assert offsets_of(client.fetch("t", 3).records) == [3, 4, 5]


# The retention calculation.


def view(
    sizes: list[int], *, age_ms: int = 0, log_start: int = 0, largest_ms: int | None = None, **settings: object
) -> PartitionView:
    now_ms = 1_000_000
    closed = tuple(
        SegmentView(
            base=10 * n,
            next_base=10 * n + 10,
            size_bytes=size,
            largest_timestamp_ms=largest_ms,
            append_ms=now_ms - age_ms,
        )
        for n, size in enumerate(sizes)
    )
    return PartitionView(
        name=TopicPartition("t", 0),
        id=UNKNOWN_PARTITION,
        directory=Path("/nowhere"),
        settings=TopicSettings(**settings),  # type: ignore[arg-type]
        log_start=log_start,
        local_start=0,
        log_end=10 * len(sizes) + 5,
        last_stable=10 * len(sizes) + 5,
        recovery_point=10 * len(sizes),
        leader_epoch=0,
        closed=closed,
        active_base=10 * len(sizes),
        active_bytes=100,
        active_append_ms=now_ms,
    )


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (view([100, 100, 100]), 0),
        (view([100, 100, 100], retention_bytes=250), 10),
        (view([100, 100, 100], retention_bytes=200), 20),
        (view([100, 100, 100], retention_bytes=201), 10),
        (view([100, 100, 100], retention_bytes=0), 30),
        (view([100, 100], retention_bytes=0, cleanup_policy=frozenset({"compact"})), 0),
        (view([100, 100], age_ms=51, retention_ms=50), 20),
        (view([100, 100], age_ms=50, retention_ms=50), 0),
        (view([100, 100], age_ms=51, retention_ms=50, largest_ms=10**15), 20),
        (view([100, 100], age_ms=0, retention_ms=50, largest_ms=5), 20),
        (view([100, 100], log_start=12), 12),
        (view([0, 100, 100], retention_bytes=250), 10),
        (view([], retention_bytes=0, retention_ms=0), 0),
    ],
)
def test_log_start_after_retention(given: PartitionView, expected: int) -> None:
    assert log_start_after_retention(given, 1_000_000) == expected


# Calls from the tierer.


def test_eviction_is_idempotent_and_bounded_by_what_is_flushed(tiered: RunningBroker) -> None:
    fill(tiered)
    part = tiered.partitions.get("t", 0)
    assert part is not None
    assert tiered.run(tiered.local.evict(part.id, 30)) == 0, "nothing is flushed yet"
    step(tiered)
    base = next(segment.base for segment in tiered.call(part.log.closed) if segment.base >= 30)
    for _ in range(2):
        assert tiered.run(tiered.local.evict(part.id, base)) == base
    assert part.log.log_start == 0
    assert tiered.run(tiered.local.evict(UNKNOWN_PARTITION, 7)) == 7
    assert tiered.run(tiered.local.move_log_start(UNKNOWN_PARTITION, 7)) == 7


def test_log_start_survives_eviction_and_restart(tmp_path: Path, tier: FileTier) -> None:
    with running(tmp_path, tier) as started:
        fill(started)
        started.copy_and_evict("t", started.call(started.log("t").closed)[-1].base)
        local_start = started.log("t").local_start
    with running(tmp_path, tier) as started, Client(started.address) as client:
        assert (started.log("t").log_start, started.log("t").local_start) == (0, local_start)
        assert offsets_of(client.fetch("t", 0).records)[0] == 0


def test_lost_log_start_is_restored_from_the_bucket(tmp_path: Path, tier: FileTier) -> None:
    with running(tmp_path, tier) as started:
        fill(started)
        started.copy_and_evict("t", started.call(started.log("t").closed)[-1].base)
    (tmp_path / "data" / "log-start-offset-checkpoint").unlink()
    with running(tmp_path, tier) as started, Client(started.address) as client:
        assert started.log("t").log_start == 0 < started.log("t").local_start
        assert client.list_offsets("t", -2).offset == 0
        assert offsets_of(client.fetch("t", 0).records)[0] == 0


def test_higher_log_start_in_the_bucket_wins(tmp_path: Path, tier: FileTier) -> None:
    with running(tmp_path, tier) as started:
        fill(started)
        started.copy_and_evict("t", started.call(started.log("t").closed)[-1].base)
    part = next(iter(tier.partitions))
    real = tier.remote(part)

    class Later(FileTier):
        def remote(self, part: PartitionId) -> RemotePartition:
            return _copied(part, real.start, real.copied_to, log_start=12)

    later = Later(tier.path, partitions=tier.partitions)
    with running(tmp_path, later) as started, Client(started.address) as client:
        assert client.list_offsets("t", -2).offset == 12
        assert client.fetch("t", 11).error_code == 1


# Status.


def test_status_joins_both_tiers(tiered: RunningBroker, tier: FileTier) -> None:
    fill(tiered)
    fill(tiered, "local", remote_storage_enable="false")
    tiered.copy_and_evict("t", tiered.call(tiered.log("t").closed)[2].base)
    document = tiered.run(tiered.broker.status())
    assert (document["running"], document["claim"], document["epoch"]) == (True, "held", 0)
    rows = document["partitions"]
    assert isinstance(rows, list)
    local, both = rows
    log = tiered.log("t")
    assert both["topic"] == "t"
    assert (both["log_start"], both["local_start"], both["log_end"]) == (0, log.local_start, 60)
    assert both["copied_to"] == log.local_start
    assert both["local_bytes"] == log.size_bytes
    assert both["remote_bytes"] == tier.remote(next(iter(tier.partitions))).size_bytes
    assert local["waiting"]["reason"] == "untiered"
    tier.error = RemoteUnavailable
    rows = tiered.run(tiered.broker.status())["partitions"]
    assert isinstance(rows, list)
    assert rows[1]["waiting"]["reason"] == "unknown"
    assert rows[1]["copied_to"] == log.local_start


def test_status_without_a_bucket(plain: RunningBroker) -> None:
    fill(plain)
    document = plain.run(plain.broker.status())
    (row,) = document["partitions"]  # type: ignore[misc]
    assert document["claim"] is None
    assert (row["remote_bytes"], row["copied_to"], row["waiting"]["reason"]) == (0, None, "untiered")


def test_idle_partitions_are_not_visited_until_their_deadline(
    plain: RunningBroker, clock: FakeClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(plain, retention_ms=str(HOUR_MS // 2), segment_ms=str(HOUR_MS // 2))
    for _ in range(2):
        clock.advance(60_000)
        step(plain)
    log = plain.log("t")
    with monkeypatch.context() as patch:
        for method in ("view", "active_view", "maybe_roll"):
            patch.setattr(type(log), method, None)
        patch.setattr(type(log.durability), "flush_due", None)
        clock.advance(60_000)
        step(plain)
    clock.advance(HOUR_MS // 2)
    step(plain)
    assert log.log_start == log.log_end


def test_concurrent_log_start_moves_share_checkpoint_writes(
    tiered: RunningBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    topics = [f"t{number}" for number in range(6)]
    for topic in topics:
        fill(tiered, topic, batches=1)
    parts = [PartitionId(tiered.log(topic).topic_id, 0) for topic in topics]
    updates: list[LogStartUpdate] = []
    run = LogStartUpdate.run
    monkeypatch.setattr(LogStartUpdate, "run", lambda update: updates.append(update) or run(update))

    async def move_all() -> list[int]:
        return await asyncio.gather(*(tiered.local.move_log_start(part, 1) for part in parts))

    for part in parts:
        tiered.run(tiered.local.evict(part, 0))
    assert len(updates) == 1  # the first write covers all partitions
    assert tiered.run(move_all()) == [1] * len(parts)
    assert len(updates) <= 3
    checkpoint = read_checkpoint(tiered.log("t0").directory.parent / LOG_START_CHECKPOINT)
    assert checkpoint == {TopicPartition(topic, 0): 1 for topic in topics}


def test_large_eviction_lets_other_tasks_run(tiered: RunningBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tierer_callbacks, "_SEGMENTS_PER_YIELD", 1)
    fill(tiered, batches=40)
    step(tiered)
    log = tiered.log("t")
    ends = [segment.next_base for segment in tiered.call(log.closed)]

    async def observe() -> set[int]:
        eviction = asyncio.ensure_future(tiered.local.evict(PartitionId(log.topic_id, 0), ends[-2]))
        seen = set()
        while not eviction.done():
            await asyncio.sleep(0)
            seen.add(log.local_start)
        assert eviction.result() == ends[-2]
        return seen - {0}

    assert len(ends) > 2
    assert tiered.run(observe()) == set(ends[:-1])


def test_unreadable_partition_does_not_stop_the_retention_of_others(plain, clock, monkeypatch):
    for topic in ("t", "u"):
        fill(plain, topic, retention_ms=str(HOUR_MS))

    def fail():
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(plain.log("t"), "view", fail)
    clock.advance(HOUR_MS + 1)
    step(plain)
    assert (plain.log("t").log_start, plain.log("u").log_start) == (0, 60)
