"""What the fetcher reports about offsets that it could not fetch or compare, and what it must not report."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from mirror.fake_source import FakeSource, SourceLog, encode_cleaned_tombstone
from mirror.running_mirror import RunningMirror
from tierd.base.errors import RemoteUnavailable, UsageError
from tierd.base.retry import GRACE_MS
from tierd.broker.monitoring.source import SourceMonitor
from tierd.daemon.mirroring import describe_source
from tierd.kafka_client.source_cluster import FetchResult
from tierd.mirror.partition import NotFetchable
from tierd.status.mirror_progress import FetchState
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.batch_header import TRANSACTIONAL
from tierd.storage.format.records import Record

HOUR_MS = 3_600_000


@pytest.fixture
def source():
    return FakeSource()


@pytest.fixture
def start(tmp_path, source):
    started = []

    def start(**options):
        if started:
            started[0].stop_fetcher()
            started.pop().stop()
        started.append(RunningMirror(tmp_path, source, **options))
        started[0].advance()
        return started[0]

    yield start
    started[0].stop_fetcher()
    started[0].stop()


def fill(log, count, label=b"old"):
    for _ in range(count):
        log.produce(label + b"%d" % log.end)
    return log


def resume(mirror, *, after_ms=0, is_recovered=False):
    mirror.clock.advance(after_ms)
    if is_recovered:
        mirror.forget_state()
    mirror.start_fetcher()
    mirror.advance(30)


# --- responses without records ----------------------------------------------------------------------------------------
@pytest.mark.parametrize("policy", ["delete", "compact", None])
def test_empty_responses_from_tiered_storage_leave_the_partition_behind(source, start, policy):
    source.config = policy and {"cleanup.policy": policy}
    log = fill(source.create("t")[0], 5)
    log.local_start = 5
    mirror = start()
    (reason,) = mirror.run(mirror.mirror.catch_up()).values()
    assert "returns no records for offset 0" in reason
    assert (mirror.row().state, mirror.row().lag_offsets) == (FetchState.WAITING, 5)
    assert mirror.row().complete_through_ms is None
    assert source.requests["probe"] == 0
    log.local_start = 0
    mirror.advance()
    assert (mirror.row().state, len(mirror.values())) == (FetchState.FETCHING, 5)


def test_empty_responses_of_a_topic_without_compaction_leave_a_gap_when_it_is_deleted(source, start):
    source.config = {"cleanup.policy": "delete"}
    fill(source.create("t")[0], 5).batches.clear()
    mirror = start()
    mirror.advance(20)
    del source.topics["t"]
    mirror.advance()
    assert mirror.log("t").gaps == ((0, 5),)


def test_slow_tiered_storage_does_not_starve_other_topics(source, start):
    fill(source.create("slow")[0], 5).local_start = 5
    mirror = start()
    fill(source.create("t")[0], 5)
    source.serves_in_key_order = True
    mirror.advance(15)
    assert (mirror.row().state, len(mirror.values())) == (FetchState.FETCHING, 5)


def test_slow_tiered_storage_does_not_stop_the_fetching_of_newer_records(source, start):
    log = fill(source.create("t")[0], 5)
    mirror = start()
    mirror.stop_fetcher()
    log.elect(2)
    fill(log, 1).local_start = 5
    resume(mirror)
    assert (len(mirror.values()), mirror.archive.unverified) == (6, [])


def test_check_waits_for_tiered_storage_that_has_the_next_records_too(source, start):
    log = fill(source.create("t")[0], 5)
    mirror = start()
    mirror.stop_fetcher()
    log.elect(2)
    fill(log, 1).local_start = 6
    resume(mirror, is_recovered=True)  # without a leader epoch, only the batches can be compared
    mirror.advance(120)
    log.local_start = 0
    mirror.advance(60)
    assert (len(mirror.values()), mirror.archive.unverified) == (6, [])


# --- the start of a partition -----------------------------------------------------------------------------------------
@pytest.mark.parametrize("is_down", [False, True])
def test_partitions_that_appear_later_are_expected_from_offset_zero(source, start, is_down):
    logs = source.create("t")
    fill(logs[0], 4).start = 2
    mirror = start()
    if is_down:
        mirror.stop_fetcher()
    logs.append(SourceLog())
    for log in (logs[1], source.create("new")[0]):
        fill(log, 110).start = 100
    if is_down:
        mirror.start_fetcher()
    mirror.advance()
    assert (mirror.log("t").gaps, mirror.log("t", 1).gaps, mirror.log("new").gaps) == ((), ((0, 100),), ((0, 100),))
    assert (list(mirror.values("new")), mirror.archive.unverified) == (list(range(100, 110)), [])


def test_offsets_that_expire_before_the_first_fetch_succeeds_are_a_gap(source, start):
    log = fill(source.create("t")[0], 10)
    log.start, source.unreadable = 2, {"t"}
    mirror = start()
    mirror.stop_fetcher()
    log.start, source.unreadable = 6, set()
    resume(mirror)
    assert (mirror.log("t").log_start, mirror.log("t").gaps) == (2, ((2, 6),))


def test_topic_that_is_selected_later_starts_where_the_source_does(source, start):
    start(exclude=("t",))
    log = fill(source.create("t")[0], 10)
    start(exclude=("t",))
    log.start = 6
    mirror = start()
    assert (mirror.log("t").log_start, mirror.log("t").gaps, mirror.archive.unverified) == (6, (), [])


def test_start_of_an_unknown_topic_is_unverified_after_a_recovery(source, start):
    mirror = start()
    mirror.stop_fetcher()
    fill(source.create("t")[0], 10).start = 6
    fill(source.create("complete")[0], 10)
    resume(mirror, is_recovered=True)
    assert (mirror.log("t").gaps, mirror.archive.unverified) == ((), [("t", 0, 6, "unknown start")])


def test_start_is_unverified_if_the_bucket_has_delayed_the_first_fetch(source, start):
    mirror = start()
    mirror.stop_fetcher()
    mirror.forget_state()
    mirror.archive.is_bound, mirror.archive.is_down = False, True
    mirror.start_fetcher()
    mirror.advance(30)
    fill(source.create("t")[0], 10).start = 6
    mirror.archive.is_down = False
    mirror.advance(30)
    assert (mirror.log("t").gaps, mirror.archive.unverified) == ((), [("t", 0, 6, "unknown start")])


@pytest.mark.parametrize("cluster_id", ["source", "mistyped"])
def test_topic_that_is_deleted_while_the_bucket_delays_the_first_fetch_has_an_unknown_end(source, start, cluster_id):
    mirror = start(exclude=("excluded",))
    mirror.stop_fetcher()
    mirror.forget_state()
    mirror.archive.is_bound, mirror.archive.is_down = False, True
    source.cluster_id = cluster_id
    for name in ("brief", "excluded", "t"):
        fill(source.create(name)[0], 3)
    mirror.start_fetcher()
    mirror.advance(30)
    mirror.stop_fetcher()
    del source.topics["brief"], source.topics["excluded"]
    source.cluster_id = "source"
    mirror.archive.is_down = False
    resume(mirror)
    assert len(mirror.values()) == 3
    assert mirror.archive.unverified == ([("brief", 0, None, "unknown end")] if cluster_id == "source" else [])


# --- the end of a deleted topic ---------------------------------------------------------------------------------------
@pytest.mark.parametrize("outage", ["mirror", "source", "denied", None])
def test_end_of_a_topic_is_unknown_if_it_was_not_followed_until_its_deletion(source, start, outage):
    log = fill(source.create("t")[0], 20)
    mirror = start()
    if outage == "mirror":
        mirror.stop_fetcher()
    source.down = {1, 2, 3} if outage == "source" else set()
    source.unreadable = {"t"} if outage == "denied" else set()
    if outage != "mirror":
        mirror.advance(30)
    fill(log, 100 if outage else 0)
    del source.topics["t"]
    source.down = set()
    if outage == "mirror":
        mirror.start_fetcher()
    mirror.advance(30)
    assert mirror.row().state is FetchState.RETIRING
    assert mirror.archive.unverified == ([("t", 20, None, "unknown end")] if outage else [])


@pytest.mark.parametrize("outage", ["connection", "late response"])
def test_end_of_a_topic_is_unknown_after_a_short_outage(source, start, outage):
    log = fill(source.create("t")[0], 20)
    mirror = start()
    fetch = source.fetch

    async def fetch_late(*arguments):
        result = await fetch(*arguments)
        await asyncio.sleep(3)
        return result

    if outage == "connection":
        source.down = {1}
    else:
        source.fetch = fetch_late
    mirror.advance(1.5)
    fill(log, 1)
    del source.topics["t"]
    source.down = set()
    source.fetch = fetch
    mirror.advance(30)
    assert mirror.archive.unverified == [("t", 20, None, "unknown end")]


def test_end_of_a_topic_is_unknown_if_a_quota_has_just_emptied_a_response(source, start):
    log = fill(source.create("t")[0], 2)
    mirror = start()
    fetch = source.fetch

    async def throttle_once(*_):
        source.fetch = fetch
        await asyncio.sleep(0.3)
        fill(log, 3)
        del source.topics["t"]
        return FetchResult({}, throttle_ms=300)

    source.fetch = throttle_once
    mirror.advance()
    assert mirror.archive.unverified == [("t", 2, None, "unknown end")]


def test_end_of_a_topic_is_unknown_if_its_new_leader_has_not_answered_a_fetch(source, start, monkeypatch):
    monkeypatch.setattr("tierd.mirror.fetch_limits.MAX_WAIT_MS", 20)  # the fake does not end a wait early
    log = fill(source.create("t")[0], 2)
    mirror = start()
    fetch = source.fetch

    async def delete_before_first_response(broker_id, *arguments):
        if broker_id == 2 and "t" in source.topics:
            fill(log, 3)
            del source.topics["t"]
        return await fetch(broker_id, *arguments)

    source.fetch = delete_before_first_response
    log.elect(2)
    mirror.advance()
    assert mirror.archive.unverified == [("t", 2, None, "unknown end")]


def test_end_of_a_topic_is_unknown_if_the_mirror_was_behind(source, start):
    log = fill(source.create("t")[0], 2)
    mirror = start()
    fill(log, 3).local_start = 5
    mirror.advance(1)
    del source.topics["t"]
    mirror.advance()
    assert (mirror.log("t").gaps, mirror.archive.unverified) == (((2, 5),), [("t", 5, None, "unknown end")])


def test_end_of_a_topic_that_is_deleted_while_it_is_written_is_unknown(source, start, monkeypatch):
    monkeypatch.setattr("tierd.mirror.fetch_limits.MAX_WAIT_MS", 20)  # the fake does not end a wait early
    log = source.create("t")[0]
    mirror = start()
    for _ in range(100):
        fill(log, 1)
        mirror.advance(0.01)
    del source.topics["t"]
    mirror.advance()
    assert mirror.archive.unverified == [("t", len(mirror.values()), None, "unknown end")]


# --- tombstones -------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("is_recovered", [False, True])
@pytest.mark.parametrize(("hours", "is_compacted"), [(25, True), (23, True), (25, False)])
def test_skipped_offsets_are_unverified_after_an_outage_longer_than_delete_retention(
    source, start, hours, is_compacted, is_recovered
):
    log = fill(source.create("t")[0], 20)
    mirror = start()
    mirror.stop_fetcher()
    mirror.archive.recovery_point_ms = mirror.clock.now_ms()
    fill(log, 11)
    del log.batches[20 : 30 if is_compacted else 20]
    resume(mirror, after_ms=hours * HOUR_MS, is_recovered=is_recovered)
    assert mirror.row().position == 31
    assert mirror.archive.unverified == ([("t", 20, 31, "tombstones")] if hours > 24 and is_compacted else [])


def test_history_that_is_younger_than_delete_retention_needs_no_saved_state(source, start):
    log = fill(source.create("t")[0], 2)
    mirror = start()
    mirror.stop_fetcher()
    del fill(log, 3).batches[3]
    resume(mirror, after_ms=HOUR_MS, is_recovered=True)
    assert (mirror.row().position, mirror.archive.unverified) == (5, [])


def test_first_fetch_of_a_compacted_topic_is_verified(source, start):
    log = source.create("t")[0]
    for _ in range(60):
        log.produce(bytes(10_000))
    del log.batches[::2]
    mirror = start()
    assert (len(mirror.values()), mirror.archive.unverified) == (30, [])


def test_offsets_that_a_topic_without_compaction_skips_later_show_changed_settings(source, start):
    source.config["cleanup.policy"] = "delete"
    log = source.create("t")[0]
    for _ in range(60):
        log.produce(bytes(10_000))
    del log.batches[::2]
    mirror = start()
    assert mirror.archive.unverified == []
    mirror.stop_fetcher()
    del fill(log, 3).batches[-2]
    resume(mirror)
    assert mirror.archive.unverified == [("t", 60, 63, "tombstones")]


@pytest.mark.parametrize(("retention_hours", "unverified"), [(1, [("t", 2, 6, "tombstones")]), (24, [])])
def test_delete_horizon_reveals_the_setting_during_an_outage(source, start, retention_hours, unverified):
    log = fill(source.create("t")[0], 2)
    mirror = start()
    mirror.stop_fetcher()
    written_ms = mirror.clock.now_ms() + HOUR_MS
    log.batches.append(encode_cleaned_tombstone(5, written_ms, written_ms + retention_hours * HOUR_MS))
    log.end = 6
    resume(mirror, after_ms=3 * HOUR_MS)
    assert (mirror.row().position, mirror.archive.unverified) == (6, unverified)


@pytest.mark.parametrize("failures", [2, 100])
def test_unreadable_earlier_settings_do_not_stop_fetching(source, start, failures):
    log = fill(source.create("t")[0], 2)
    mirror = start()
    mirror.stop_fetcher()
    mirror.archive.find_delete_retention_ms = AsyncMock(side_effect=[RemoteUnavailable("down")] * failures + [None])
    del fill(log, 3).batches[3]
    resume(mirror)
    assert mirror.row().position == 5
    assert mirror.archive.unverified == ([] if failures == 2 else [("t", 2, 5, "tombstones")])


def test_skipped_offsets_are_unverified_if_the_setting_cannot_be_read(source, start):
    source.config = None
    log = fill(source.create("t")[0], 2)
    mirror = start()
    del fill(log, 3).batches[3]
    mirror.advance()
    assert (mirror.row().position, mirror.archive.unverified) == (5, [("t", 2, 5, "tombstones")])


# --- continuity -------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("new_start", [20, 25])
def test_truncation_that_retention_has_hidden_is_unverified(source, start, new_start):
    log = fill(source.create("t")[0], 20)
    mirror = start()
    mirror.stop_fetcher()
    log.elect(2, end=10)
    fill(log, 20, b"new").start = new_start
    resume(mirror)
    assert (mirror.row().position, mirror.archive.unverified) == (30, [("t", 0, 20, "continuity")])
    mirror.stop_fetcher()
    resume(mirror)
    assert len(mirror.archive.unverified) == 1


@pytest.mark.parametrize(
    ("kept_to", "new_start", "is_recovered", "state", "unverified"),
    [
        (20, 0, False, FetchState.FETCHING, []),
        (10, 0, False, FetchState.STOPPED, [("t", 0, 19, "continuity")]),
        (10, 0, True, FetchState.FETCHING, [("t", 0, 20, "continuity")]),
        (10, 20, False, FetchState.FETCHING, [("t", 0, 20, "continuity")]),
    ],
)
def test_election_after_the_whole_archive_has_expired(
    source, start, kept_to, new_start, is_recovered, state, unverified
):
    log = fill(source.create("t")[0], 20)
    mirror = start()
    mirror.upload(evict=True)
    mirror.log("t").move_log_start(20)
    mirror.stop_fetcher()
    log.elect(2, end=kept_to)
    fill(log, 20, b"new").start = new_start
    resume(mirror, is_recovered=is_recovered)
    assert (mirror.row().state, mirror.archive.unverified) == (state, unverified)


def test_truncation_of_the_whole_archive_may_have_reused_its_expired_offsets(source, start):
    log = fill(source.create("t")[0], 10)
    mirror = start()
    mirror.log("t").move_log_start(4)
    log.elect(2, end=0)
    mirror.advance()
    assert (mirror.row().state, mirror.archive.unverified) == (FetchState.STOPPED, [("t", 0, 4, "continuity")])


def test_truncation_that_compaction_has_hidden_is_unverified_after_a_recovery(source, start):
    log = fill(source.create("t")[0], 10)
    mirror = start()
    mirror.stop_fetcher()
    log.elect(2, end=4)
    del fill(log, 10, b"new").batches[2:10]
    resume(mirror, is_recovered=True)
    assert (mirror.row().position, mirror.archive.unverified) == (14, [("t", 2, 10, "continuity")])


def test_recreated_topic_without_ids_is_unverified_if_retention_has_hidden_it(source, start):
    source.has_ids = False
    fill(source.create("t")[0], 5)
    mirror = start()
    mirror.stop_fetcher()
    fill(source.create("t")[0], 8, b"new").start = 5
    resume(mirror)
    assert mirror.archive.unverified == [("t", 0, 5, "continuity")]


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize(
    "events", ["expire produce", "expire elect", "expire wait elect produce", "compact elect produce"]
)
def test_routine_events_leave_nothing_unverified(source, start, events, is_down):
    log = fill(source.create("t")[0], 10)
    log.elect(2)
    mirror = start()
    before, _, during = events.rpartition("wait")
    actions = {
        "expire": lambda: setattr(log, "start", 10),
        "compact": lambda: log.batches.pop(),
        "elect": lambda: log.elect(3),
        "produce": lambda: fill(log, 1),
    }
    for event in before.split():
        actions[event]()
    mirror.advance()
    if is_down:
        mirror.stop_fetcher()
    for event in during.split():
        actions[event]()
    if is_down:
        mirror.start_fetcher()
    mirror.advance(30)
    assert (mirror.row().state, mirror.row().position) == (FetchState.FETCHING, log.end)
    assert (mirror.log("t").gaps, mirror.archive.unverified) == ((), [])


@pytest.mark.parametrize("has_election", [False, True])
def test_unreadable_bucket_does_not_stop_fetching(source, start, has_election):
    log = fill(source.create("t")[0], 5)
    mirror = start()
    mirror.upload(evict=True)
    mirror.stop_fetcher()
    mirror.tier.error = RemoteUnavailable
    if has_election:
        log.elect(2)
    fill(log, 1)
    resume(mirror, is_recovered=True)
    assert mirror.row().position == 6
    assert mirror.archive.unverified == ([("t", 0, 5, "continuity")] if has_election else [])


def test_offsets_that_expire_between_a_truncation_and_the_refetch_are_a_gap(source, start):
    log = fill(source.create("t")[0], 10)
    mirror = start()
    log.elect(2, end=6)
    mirror.advance()
    fill(log, 14, b"new").start = 15
    mirror.run(mirror.mirror.refetch("t", dry_run=False))
    mirror.advance()
    mirror.upload()
    mirror.advance()
    assert (mirror.log("t").gaps, list(mirror.values())) == (((6, 15),), list(range(15, 20)))


@pytest.mark.parametrize("is_refetched", [False, True])
def test_end_of_a_truncated_topic_is_unknown_from_the_truncation_on(source, start, is_refetched):
    log = fill(source.create("t")[0], 10)
    mirror = start()
    log.elect(2, end=6)
    fill(log, 4, b"new")
    mirror.advance()
    if is_refetched:
        mirror.run(mirror.mirror.refetch("t", dry_run=False))
    del source.topics["t"]
    mirror.advance()
    mirror.stop_fetcher()
    mirror.upload()
    resume(mirror)
    assert (mirror.partitions.topic("t"), mirror.mirror.progress().topic_errors) == (None, {})
    assert mirror.archive.unverified == [("t", 6, None, "unknown end")]


def test_refetch_without_topic_ids_starts_where_the_source_does(source, start):
    source.has_ids = False
    log = fill(source.create("t")[0], 10)
    mirror = start()
    log.start = 4
    mirror.run(mirror.mirror.refetch("t", dry_run=False, unverified={mirror.partitions.get("t", 0).id}))
    mirror.upload()
    mirror.advance()
    assert (mirror.log("t").gaps, list(mirror.values())) == ((), list(range(4, 10)))


def test_transaction_that_is_open_at_the_end_of_the_source_is_a_reason_to_refetch(source, start):
    source.config["cleanup.policy"] = "delete"
    log = source.create("t")[0]
    producer = {"producer_id": 7, "producer_epoch": 0, "base_sequence": 0, "attributes": TRANSACTIONAL}
    log.batches.append(encode_batch([Record(0, 1_000, b"k", b"v")], leader_epoch=0, **producer))
    log.end = log.last_stable = 1
    fill(log, 2)
    mirror = start()
    assert (mirror.row().position, mirror.row().unmarked_offset) == (1, None), "its marker may follow"
    log.last_stable = None
    mirror.advance()
    assert (mirror.row().position, mirror.row().unmarked_offset) == (3, 0)
    assert mirror.run(mirror.mirror.refetch("t", dry_run=True))["topic"] == "t"


def test_refetch_needs_a_reason(source, start):
    source.config["cleanup.policy"] = "delete"
    fill(source.create("t")[0], 5)
    mirror = start()
    with pytest.raises(UsageError, match="nothing to resolve"):
        mirror.run(mirror.mirror.refetch("t", dry_run=True))
    result = mirror.run(mirror.mirror.refetch("t", dry_run=True, unverified={mirror.partitions.get("t", 0).id}))
    assert [row["new_start"] for row in result["partitions"]] == [0]


def test_refetch_accepts_a_compacted_topic_whose_missed_tombstones_have_left_no_trace(source, start):
    fill(source.create("t")[0], 5)
    mirror = start()
    result = mirror.run(mirror.mirror.refetch("t", dry_run=True))
    assert [row["new_start"] for row in result["partitions"]] == [0]


@pytest.mark.parametrize("is_recovered", [False, True])
def test_compacted_batch_of_a_later_leader_does_not_pass_for_the_fetched_one(source, start, is_recovered):
    log = fill(source.create("t")[0], 2)
    log.produce(b"old", b"old", timestamp_ms=2_000)
    mirror = start()
    mirror.stop_fetcher()
    log.elect(2, end=2)
    log.batches.append(encode_batch([Record(3, 1_000, b"k", b"new")], base_offset=2, leader_epoch=log.epoch))
    log.end = 4
    resume(mirror, is_recovered=is_recovered)
    if is_recovered:
        assert mirror.archive.unverified == [("t", 2, 4, "continuity")]
    else:
        assert mirror.row().state is FetchState.STOPPED


# --- recovery points --------------------------------------------------------------------------------------------------
def test_no_recovery_point_is_later_than_the_last_metadata(source, start):
    logs = source.create("t")
    mirror = start()
    added_ms = mirror.clock.now_ms()
    logs.append(fill(SourceLog(), 1))
    fill(logs[0], 1)

    async def fail():
        raise RemoteUnavailable("no metadata")

    source.fetch_metadata = fail
    mirror.advance()
    ((_, _, time_ms),) = describe_source(mirror.mirror.progress()).topics[0].samples
    assert mirror.row().complete_through_ms > added_ms >= time_ms


def read_sample_ms(mirror):
    ((_, _, time_ms),) = describe_source(mirror.mirror.progress()).topics[0].samples
    return time_ms


@pytest.mark.parametrize("step_ms", [10_000, 365 * 86_400_000])
def test_clock_that_is_set_back_does_not_advance_the_point_of_a_stalled_partition(source, start, step_ms):
    logs = source.create("t")
    fill(logs[0], 1)
    mirror = start()
    mirror.advance()

    async def stall(*_):
        await asyncio.Event().wait()

    source.fetch = stall
    mirror.advance()
    mirror.clock.step_wall(-step_ms)
    appended_ms = mirror.clock.now_ms()
    fill(logs[0], 1)
    mirror.advance(30)
    assert mirror.mirror.progress().listed_ms > appended_ms >= read_sample_ms(mirror)


def test_mirror_leaves_a_metadata_server_that_the_other_brokers_do_not_list(source, start):
    source.create("t")
    mirror = start()
    source.stale[1] = source.describe()
    source.fenced = {1}
    fill(source.create("new")[0], 2).elect(2)
    assert mirror.run(mirror.mirror.catch_up()) == {}
    assert mirror.log("new").log_end == 2


def test_isolated_broker_does_not_bring_a_deleted_topic_back(source, start):
    """A second history would take the topic's name, with the older records that this broker has."""
    fill(source.create("t")[0], 2)
    mirror = start()
    before = source.describe()
    del source.topics["t"]
    mirror.advance(15)
    mirror.upload()
    mirror.advance()
    assert mirror.partitions.topic("t") is None
    source.stale[1], source.down = before, {2, 3}
    mirror.advance(30)
    assert mirror.partitions.topic("t") is None
    source.stale, source.down = {}, set()
    mirror.advance(30)
    assert (mirror.partitions.topic("t"), mirror.mirror.progress().topic_errors) == (None, {})


@pytest.mark.parametrize("unreachable", [{2, 3}, {3}])
def test_metadata_proves_nothing_until_every_listed_broker_confirms_it(source, start, unreachable):
    """The brokers that respond may be isolated together, so that they never learn of an election."""
    log = source.create("t")[0]
    mirror = start()
    isolated_ms = mirror.clock.now_ms()
    source.down = unreachable
    fill(log, 1)
    with pytest.raises(NotFetchable, match=f"broker {min(unreachable)} is listed, but does not respond"):
        mirror.run(mirror.mirror.catch_up())
    assert mirror.row().position == 1
    assert read_sample_ms(mirror) <= isolated_ms


@pytest.mark.parametrize("hanging", [1, 2])
def test_broker_that_hangs_does_not_delay_new_topics(source, start, hanging):
    mirror = start()
    source.hanging = {hanging}
    for name in ("first", "second", "third"):
        fill(source.create(name)[0], 2).elect(3)
        mirror.advance(8)
        assert mirror.partitions.topic(name) is not None


def test_unconfirmed_metadata_is_a_problem_once_kafka_should_have_fenced_the_broker(source, start):
    source.create("t")
    mirror = start()
    monitor = SourceMonitor(mirror.partitions, mirror.mirror.progress, mirror.mirror.read_retention)

    def list_problems_after(seconds):
        mirror.advance(seconds)
        monitor.refresh()
        return [(problem.kind, "broker 3" in problem.detail) for problem in monitor.list_problems()]

    source.down = {3}
    assert list_problems_after(20) == []
    assert list_problems_after(GRACE_MS / 1000 - 10) == [("not fetched", True)]
    source.down = set()
    assert list_problems_after(5) == []


@pytest.mark.parametrize(("brokers", "fenced"), [([1], set()), ([1, 2], {2}), ([1, 2, 3], {2})])
def test_dead_broker_does_not_hold_back_the_recovery_points(source, start, brokers, fenced):
    source.brokers = list(brokers)
    source.create("t")
    mirror = start()
    died_ms = mirror.clock.now_ms()
    source.down = {2}
    source.fenced = fenced
    mirror.advance(15)
    assert read_sample_ms(mirror) > died_ms


@pytest.mark.parametrize("age_ms", [0, 60_000, -600_000])
def test_topic_that_appears_was_empty_only_if_its_records_are_new(source, start, age_ms):
    source.create("other")
    mirror = start()
    created_ms = mirror.clock.now_ms()
    source.create("t")[0].produce(b"v", timestamp_ms=created_ms - age_ms)
    mirror.advance(15)
    assert mirror.values() == {0: b"v"}
    times = {item.name.topic: item.empty_ms for item in mirror.mirror.progress().partitions.values()}
    assert times == {"other": None, "t": None if age_ms else pytest.approx(created_ms - 1000, abs=1000)}


def test_responses_of_a_replaced_leader_do_not_count_after_the_last_listing(source, start):
    log = source.create("t")[0]
    mirror = start()
    listed_ms = mirror.mirror.progress().listed_ms
    log.elect(2)
    source.down = {2}
    mirror.advance(15)
    assert read_sample_ms(mirror) <= listed_ms


def test_history_of_a_topic_that_was_recreated_during_an_outage_keeps_its_source_id(source, start):
    """Without one, it would get the settings, the cleanup policy and the group offsets of its successor."""
    fill(source.create("t")[0], 2)
    old_id = source.topics["t"][0]
    mirror = start()
    mirror.stop_fetcher()
    source.create("t")
    resume(mirror)
    (topic,) = describe_source(mirror.mirror.progress()).topics
    assert (topic.topic_id, topic.source_topic_id) == (old_id, old_id)
