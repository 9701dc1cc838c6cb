"""Several connections to a distant broker, the pauses while no partition is behind, and early rolls."""

import asyncio
from itertools import pairwise

import pytest

from mirror.fake_source import FakeSource
from mirror.running_mirror import RunningMirror
from tierd.daemon import mirroring
from tierd.kafka_client.source_cluster import RequestFailed
from tierd.mirror import fetch_limits
from tierd.status.mirror_progress import FetchState

BATCH_BYTES = 1000


class DistantSource(FakeSource):
    """Each response has one batch."""

    def __init__(self):
        super().__init__()
        self.transfer_ms = 200
        self.read_ms = self.throttle_ms = 0
        self.is_link_shared = False
        self.max_lanes = 100
        self.probes_need_a_connection = False
        self.lanes = {0}
        self.opened_s = []

    async def open_lane(self, broker_id, lane):
        self.opened_s.append(asyncio.get_running_loop().time())
        if len(self.lanes) >= self.max_lanes:
            raise RequestFailed("too many connections")
        self.lanes.add(lane)

    async def close_lane(self, broker_id, lane):
        self.lanes.discard(lane)

    async def probe(self, *arguments):
        if self.probes_need_a_connection and len(self.lanes) >= self.max_lanes:
            raise RequestFailed("too many connections")
        return await super().probe(*arguments)

    async def fetch(self, broker_id, changes, max_wait_ms, max_bytes, lane=0):
        if lane not in self.lanes:
            raise RequestFailed("the connection is lost")
        result = await super().fetch(broker_id, changes, max_wait_ms, 1, lane)
        if not any(row.records for row in result.partitions.values()):
            return result
        transfer_ms = self.transfer_ms * (len(self.lanes) if self.is_link_shared else 1)
        await asyncio.sleep((self.read_ms + transfer_ms) / 1000)
        return result._replace(transfer_ms=transfer_ms, throttle_ms=self.throttle_ms)


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setattr(fetch_limits, "_MIN_MEASURED_BYTES", BATCH_BYTES)
    monkeypatch.setattr(fetch_limits, "_read_cpu_ms", lambda: 0)
    started = []

    def start(source, **options):
        started.append(RunningMirror(tmp_path, source, **options))
        return started[0]

    yield start
    started[0].stop_fetcher()
    started[0].stop()


def fill(logs, batches):
    for log in logs * batches:
        log.produce(bytes(BATCH_BYTES))
    return logs


def list_positions(mirror):
    return [row.position for row in mirror.mirror.progress().partitions.values()]


def test_lanes_open_slowly_share_the_backlog_and_close_afterwards(start):
    source = DistantSource()
    fill(source.create("t", 16)[::2], 30)
    mirror = start(source)
    mirror.advance(4)
    limits = mirror.mirror._source.limits
    assert len(source.lanes) == 8
    assert limits.choose_max_bytes() * (limits.brokers + 7) <= fetch_limits._TOTAL_BYTES
    assert min(later - earlier for earlier, later in pairwise(source.opened_s)) > 0.25
    mirror.advance(4.5)  # one lane takes 48 s
    assert list_positions(mirror) == [30, 0] * 8
    mirror.advance(20)
    assert (source.lanes, limits.extra_lanes, len(source.opened_s)) == ({0}, 0, 7)
    fill(source.topics["t"][1], 1)
    mirror.advance()
    assert (list_positions(mirror), mirror.archive.unverified) == ([31, 1] * 8, [])


@pytest.mark.parametrize("limit", ["one partition", "tiered storage", "quota", "cpu", "disk", "bandwidth", "link"])
def test_lanes_are_not_added_for_other_limits(start, monkeypatch, limit):
    source = DistantSource()
    fill(source.create("t", 1 if limit == "one partition" else 4), 20)
    source.read_ms = 400 if limit == "tiered storage" else 0
    source.throttle_ms = 10 if limit == "quota" else 0
    source.is_link_shared = limit == "link"
    mirror = start(source, bytes_per_second=4 * BATCH_BYTES if limit == "bandwidth" else None)
    if limit == "cpu":
        monkeypatch.setattr(fetch_limits, "_read_cpu_ms", mirror.clock.monotonic_ms)
    if limit == "disk":
        monkeypatch.setattr(mirror.broker.components.mirrored_logs, "_appended", lambda _: mirror.clock.advance(700))
    mirror.advance()
    needed_to_find_out = {"disk": 2, "bandwidth": 1, "link": 2}
    assert len(source.opened_s) <= needed_to_find_out.get(limit, 0)
    assert all(list_positions(mirror))


@pytest.mark.parametrize(("max_lanes", "partitions"), [(1, 4), (3, 4), (2, 2)])
def test_a_connection_limit_does_not_stop_the_mirror(start, max_lanes, partitions):
    source = DistantSource()
    source.max_lanes, source.probes_need_a_connection = max_lanes, max_lanes > 1
    fill(source.create("t", partitions), 32 // partitions)
    mirror = start(source)
    mirror.advance(9)
    assert list_positions(mirror) == [32 // partitions] * partitions
    assert 1 <= len(source.opened_s) <= max_lanes


def test_partitions_leave_a_lane_that_has_failed(start):
    source = DistantSource()
    fill(source.create("t", 2), 15)
    mirror = start(source)
    mirror.advance(1.5)
    source.lanes.remove(1)
    mirror.advance(6)
    assert list_positions(mirror) == [15, 15]


def test_continuity_is_checked_before_a_new_lane_is_used(start):
    source = DistantSource()
    source.read_ms = 400
    logs = fill(source.create("t", 2), 20)
    mirror = start(source)
    mirror.advance(3)
    probe = source.probe

    async def replace_records(*arguments):
        for log in logs:
            log.batches, log.end = [], 0
            for _ in range(20):
                log.produce(b"other")
        return await probe(*arguments)

    source.read_ms, source.probe = 0, replace_records
    mirror.advance()
    assert FetchState.STOPPED in {mirror.row("t", number).state for number in range(2)}


def test_moves_even_out_the_lanes():
    assert fetch_limits.plan_moves({0: 4, 1: 4, 5: 0}) == [(0, 5), (1, 5)]
    assert fetch_limits.plan_moves({0: 1, 1: 0}) == []


# --- pauses -----------------------------------------------------------------------------------------------------------
def follow(mirror, log, steps):
    """Produce every 50 ms, and return the mirror's position after each step."""
    positions = []
    for _ in range(steps):
        log.produce(b"x")
        mirror.advance(0.05)
        positions.append(mirror.row().position)
    return positions


@pytest.fixture
def following(start):
    source = FakeSource()
    (log,) = source.create("t")
    source.create("quiet")
    mirror = start(source)
    follow(mirror, log, 40)
    return mirror, log


def test_a_busy_partition_is_paused_unless_a_command_waits(following):
    mirror, log = following
    assert 5 <= len(set(follow(mirror, log, 60))) <= 6
    with mirror.mirror.hurry():
        assert len(set(follow(mirror, log, 20))) >= 15


def test_a_repartition_topic_is_fetched_before_it_is_purged(start):
    source = FakeSource()
    (log,) = source.create("app-keys-repartition")
    mirror = start(source)
    for step in range(100):
        log.produce(b"x")
        mirror.advance(0.025)
        if step >= 40:
            log.start = log.end - 4
    mirror.advance()
    assert list(mirror.values("app-keys-repartition")) == list(range(100))


def test_the_backoff_does_not_grow_across_successful_fetches(following):
    mirror, log = following
    for _ in range(10):
        log.produce(b"deleted before it is fetched")
        log.start = log.end
        assert follow(mirror, log, 40)[-1] > log.start


def test_a_paused_partition_is_not_taken_as_complete(following):
    mirror, log = following
    produced_ms = {}
    for _ in range(40):
        produced_ms[log.end] = mirror.clock.now_ms()
        follow(mirror, log, 1)
        row = mirror.row()
        assert row.complete_through_ms <= produced_ms.get(row.position, mirror.clock.now_ms())


def test_a_deletion_during_a_pause_leaves_only_the_busy_topic_unverified(following):
    mirror, log = following
    while len(set(follow(mirror, log, 2))) == 1:
        pass
    follow(mirror, log, 3)
    mirror.source.topics.clear()
    mirror.advance()
    assert mirror.archive.unverified == [("t", len(mirror.values()), None, "unknown end")]


# --- copy -------------------------------------------------------------------------------------------------------------
def test_segments_are_rolled_once_before_the_catch_up_ends(start, monkeypatch):
    monkeypatch.setattr(mirroring, "_MIN_TOTAL_LAG_OFFSETS", 1)
    monkeypatch.setattr(mirroring, "_MIN_FETCHED_BYTES", 2 * BATCH_BYTES)
    monkeypatch.setattr(mirroring, "_MIN_UNFINISHED_BYTES", 4 * BATCH_BYTES)
    source = DistantSource()
    for log, batches in zip(source.create("t", 3), (1, 3, 30), strict=True):
        fill([log], batches)
    mirror = start(source)
    with pytest.raises(TimeoutError):
        mirror.run(asyncio.wait_for(mirroring.roll_early(mirror.broker, mirror.mirror.progress), 8))
    assert [mirror.log("t", number).view().active_base for number in range(3)] == [0, 3, 24]
