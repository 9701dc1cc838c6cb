"""The fetcher, with real logs and a fake source."""

import asyncio
import logging

import pytest

from mirror.fake_source import PARTITION_MAX_BYTES, FakeSource, SourceLog
from mirror.running_mirror import RunningMirror
from tierd.base.errors import RemoteUnavailable, TierdError, UsageError
from tierd.base.ids import NO_ID
from tierd.base.retry import GRACE_MS
from tierd.cli.commands.uploads import _print_text
from tierd.kafka_client.source_cluster import FetchedPartition, FetchResult, PartitionMetadata, TopicMetadata
from tierd.status.mirror_progress import FetchState
from tierd.storage.format.batch import encode_batch
from tierd.storage.format.records import Record


@pytest.fixture
def source():
    return FakeSource()


@pytest.fixture
def start(tmp_path, source):
    started = []

    def start(**options):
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


def test_follows_topics_partitions_and_leaders(source, start):
    logs = source.create("t")
    fill(logs[0], 2)
    source.create("skipped")
    source.create("__consumer_offsets")
    mirror = start(exclude=("skip*",))
    logs.append(fill(SourceLog(leader=2), 1))
    fill(source.create("new")[0], 1).leader = 2
    logs[0].elect(3)
    source.down.add(1)
    fill(logs[0], 1)
    mirror.advance()
    assert sorted(topic.name for topic in mirror.partitions.topics()) == ["new", "t"]
    assert mirror.partitions.topic("t").id == source.topics["t"][0]
    assert mirror.values() == {0: b"old0", 1: b"old1", 2: b"old2"}
    assert mirror.values("t", 1) == mirror.values("new") == {0: b"old0"}
    assert (mirror.row().state, mirror.row().lag_offsets) == (FetchState.FETCHING, 0)


def test_idle_partitions_cost_nothing_and_stay_complete(source, start):
    for log in source.create("t", 40):
        fill(log, 1)
    mirror = start()
    mirror.stop_fetcher()
    source.requests.clear()
    mirror.start_fetcher()
    mirror.advance()
    assert (source.requests["offsets"], source.requests["probe"]) == (2, 1)
    source.changes = 0
    mirror.advance(10)
    assert source.changes == 0
    assert mirror.clock.now_ms() - mirror.row("t", 39).complete_through_ms <= 1100
    source.down = {1, 2, 3}
    mirror.advance(20)
    assert mirror.clock.now_ms() - mirror.row("t", 39).complete_through_ms >= 19_000
    assert mirror.mirror.progress().unreachable_since_ms is not None


def test_only_offsets_that_expire_after_the_start_are_a_gap(source, start):
    log = fill(source.create("t")[0], 4)
    log.start = 2
    mirror = start()
    assert (mirror.log("t").log_start, mirror.log("t").gaps) == (2, ())
    fill(log, 4).start = 6
    mirror.advance()
    assert mirror.log("t").gaps == ((4, 6),)
    assert list(mirror.values()) == [2, 3, 6, 7]


def test_bandwidth_limit_is_fair_and_lets_large_batches_through(source, start):
    logs = source.create("t", 3)
    for _ in range(100):
        logs[0].produce(bytes(10_000))
        logs[1].produce(bytes(10_000))
    logs[2].produce(bytes(PARTITION_MAX_BYTES + 1))
    mirror = start(bytes_per_second=100_000)
    assert 400_000 < mirror.mirror.progress().fetched_bytes < 650_000
    assert abs(mirror.row("t", 0).position - mirror.row("t", 1).position) <= 4
    assert mirror.row("t", 2).position == 1
    assert mirror.row().complete_through_ms is None
    assert mirror.run(mirror.mirror.catch_up()) == {}
    assert mirror.row().position == 100


def test_compacted_tail_is_the_end(source, start):
    log = fill(source.create("t")[0], 5)
    del log.batches[2:]
    mirror = start()
    assert mirror.run(mirror.mirror.catch_up()) == {}
    mirror.advance()
    assert (mirror.row().lag_offsets, mirror.log("t").log_end) == (0, 2)
    assert mirror.row().complete_through_ms is not None
    fill(log, 1)
    mirror.advance()
    assert (list(mirror.values()), mirror.log("t").gaps) == ([0, 1, 5], ())


def test_lagging_follower_causes_no_gap_and_no_stop(source, start):
    log = fill(source.create("t")[0], 5)
    log.follower = 2
    mirror = start()
    assert (source.bytes_by_broker[1], len(mirror.values())) == (0, 5)
    fill(log, 2).follower_end = 3
    mirror.advance()
    assert mirror.row().state is not FetchState.STOPPED
    log.follower_end = 5
    mirror.advance(15)
    log.is_follower_in_sync = False
    mirror.advance(15)
    assert (len(mirror.values()), mirror.log("t").gaps) == (7, ())


@pytest.mark.parametrize("is_leader_reachable", [True, False])
def test_lagging_follower_holds_back_the_complete_time(source, start, is_leader_reachable):
    log = fill(source.create("t")[0], 5)
    log.follower, log.follower_end = 2, 5
    mirror = start()
    assert mirror.clock.now_ms() - mirror.row().complete_through_ms <= 2000
    produced_ms = mirror.clock.now_ms()
    fill(log, 2)
    source.down = set() if is_leader_reachable else {log.leader}
    mirror.advance(10)
    assert len(mirror.values()) == 5
    assert mirror.row().complete_through_ms <= produced_ms
    source.down, log.follower_end = set(), None
    mirror.advance(15)
    assert (len(mirror.values()), source.bytes_by_broker[log.leader]) == (7, 0)
    assert mirror.clock.now_ms() - mirror.row().complete_through_ms <= 2000


def test_complete_time_advances_while_a_follower_is_always_behind(source, start):
    log = fill(source.create("t")[0], 5)
    log.follower, log.follower_end = 2, 5
    mirror = start()
    produced_ms = {}
    for _ in range(20):
        produced_ms[log.end] = mirror.clock.now_ms()
        fill(log, 1).follower_end = max(5, log.end - 3)
        mirror.advance(1)
        assert mirror.row().complete_through_ms <= produced_ms[mirror.row().position]
    assert mirror.clock.now_ms() - mirror.row().complete_through_ms <= 10_000


def test_end_of_a_deleted_topic_is_unknown_if_a_follower_served_it(source, start):
    log = fill(source.create("t")[0], 5)
    log.follower, log.follower_end = 2, 5
    mirror = start()
    fill(log, 2)
    mirror.advance(1)
    del source.topics["t"]
    mirror.advance(30)
    assert mirror.archive.unverified == [("t", 5, None, "unknown end")]


def test_follower_that_falls_out_of_sync_is_left(source, start):
    log = fill(source.create("t")[0], 5)
    log.follower, log.follower_end = 2, 5
    mirror = start()
    fill(log, 2).is_follower_in_sync = False
    mirror.advance()
    assert len(mirror.values()) == 7


def test_high_watermark_that_lags_after_an_election_is_no_truncation(source, start):
    log = fill(source.create("t")[0], 5)
    mirror = start()
    log.elect(2)
    log.high_watermark = 2
    mirror.advance()
    assert mirror.row().state is FetchState.WAITING
    fill(log, 1).high_watermark = None
    mirror.advance(15)
    assert (mirror.row().state, len(mirror.values())) == (FetchState.FETCHING, 6)


def test_compaction_is_no_truncation(source, start):
    log = source.create("t")[0]
    for _ in range(3):
        log.produce(b"a", b"b")
    mirror = start()
    log.batches[1:] = [encode_batch([Record(3, 1_700_000_000_000, b"k", b"b")], base_offset=2)]
    log.elect(2)
    fill(log, 1)
    mirror.advance()
    assert (mirror.row().state, len(mirror.values())) == (FetchState.FETCHING, 7)


@pytest.mark.slow
@pytest.mark.parametrize(("kept", "written"), [(7, 0), (7, 13), (7, 30), (19, 0), (19, 1), (0, 25)])
@pytest.mark.parametrize("when", ["running", "down", "recovered"])
def test_truncation_stops_only_its_partition_until_refetch(source, start, when, kept, written):
    log, other = (fill(log, 20) for log in source.create("t", 2))
    mirror = start()
    old_id = mirror.partitions.topic("t").id
    if when != "running":
        mirror.stop_fetcher()
    if when == "recovered":
        mirror.upload(evict=True)
        mirror.registry.put("mirror.tails", "")
    log.elect(2, end=kept)
    fill(log, written, b"new")
    fill(other, 1)
    if when != "running":
        mirror.start_fetcher()
    mirror.advance()
    assert f"offsets {kept} to 19" in mirror.row().reason
    assert "`tierd refetch t`" in mirror.row().reason
    assert (mirror.row().state, mirror.row().position, mirror.row("t", 1).position) == (FetchState.STOPPED, 20, 21)
    assert list(mirror.run(mirror.mirror.catch_up())) == [mirror.partitions.get("t", 0).id]

    mirror.run(mirror.mirror.refetch("t", dry_run=True))
    assert mirror.row().state is FetchState.STOPPED
    mirror.run(mirror.mirror.refetch("t", dry_run=False))
    mirror.stop_fetcher()
    mirror.start_fetcher()
    mirror.advance()
    assert (mirror.row().state, mirror.partitions.topic("t").id) == (FetchState.RETIRING, old_id)
    mirror.upload()
    mirror.advance()
    assert mirror.partitions.topic("t").id != old_id == mirror.row().source_topic_id
    assert mirror.values() == {n: (b"old%d" if n < kept else b"new%d") % n for n in range(kept + written)}
    source.config["cleanup.policy"] = "delete"
    with pytest.raises(UsageError, match="nothing to resolve"):
        mirror.run(mirror.mirror.refetch("t", dry_run=False))


@pytest.mark.parametrize(("kept", "first"), [(3, 2), (1, 0)])
def test_refetch_skips_erased_offsets_unless_they_may_have_new_records(source, start, capsys, kept, first):
    log, _ = (fill(log, 5) for log in source.create("t", 2))
    mirror = start()
    mirror.log("t", 0).move_log_start(2)
    mirror.log("t", 1).move_log_start(5)
    log.elect(2, end=kept)
    fill(log, 6 - kept, b"new")
    mirror.advance()
    _print_text(mirror.run(mirror.mirror.refetch("t", dry_run=False)))
    assert ("t-0: the new history includes offsets 0 to 1" in capsys.readouterr().err) == (first == 0)
    mirror.stop_fetcher()
    mirror.start_fetcher()
    mirror.upload()
    mirror.advance()
    assert (list(mirror.values()), mirror.values("t", 1)) == (list(range(first, 6)), {})
    assert (mirror.log("t").gaps, mirror.row("t", 1).lag_offsets) == ((), 0)

    fill(source.create("t", 2)[0], 1)
    mirror.upload()
    mirror.advance()
    assert list(mirror.values()) == [0]


def test_catch_up_does_not_take_a_truncated_log_for_fetched(source, start):
    log = fill(source.create("t")[0], 20)
    mirror = start()
    mirror.stop_fetcher()
    log.elect(2, end=2)
    fill(log, 5, b"new")
    source.probe_delay_s = 1
    mirror.start_fetcher()
    assert "truncated offsets 2 to 19" in str(mirror.run(mirror.mirror.catch_up()))


def test_catch_up_fails_for_a_topic_that_may_be_described_but_not_read(source, start):
    source.create("t")
    source.unreadable.add("t")
    mirror = start()
    mirror.stop_fetcher()
    mirror.start_fetcher()
    assert "grant Read" in str(mirror.run(mirror.mirror.catch_up()))


def test_catch_up_does_not_report_a_failure_from_before_the_call(source, start):
    fill(source.create("t")[0], 1)
    source.unreadable.add("t")
    mirror = start()
    mirror.advance(60)
    source.unreadable.clear()
    assert (mirror.run(mirror.mirror.catch_up()), mirror.row().position) == ({}, 1)


def test_catch_up_waits_briefly_for_an_open_transaction(source, start):
    log = fill(source.create("t")[0], 5)
    log.last_stable = 2
    mirror = start()
    assert "offsets 2 to 4 wait for an open transaction" in str(mirror.run(mirror.mirror.catch_up()))
    mirror._loop.call_later(2, setattr, log, "last_stable", None)
    assert (mirror.run(mirror.mirror.catch_up()), mirror.row().position) == ({}, 5)


def test_high_watermark_follows_a_truncation_of_unfetched_offsets(source, start):
    log = source.create("t")[0]
    for _ in range(50):
        log.produce(bytes(10_000))
    mirror = start(bytes_per_second=10_000)
    log.elect(2, end=20)
    mirror.advance(30)
    assert (mirror.row().position, mirror.row().source_high_watermark) == (20, 20)


@pytest.mark.parametrize("is_fetched", [True, False])
def test_offsets_that_are_deleted_with_their_topic_are_a_gap(source, start, is_fetched):
    log = source.create("t")[0]
    for _ in range(50):
        log.produce(bytes(10_000))
    log.start, source.unreadable = 2, set() if is_fetched else {"t"}
    mirror = start(bytes_per_second=10_000)
    del source.topics["t"]
    mirror.advance()
    assert mirror.log("t").gaps == ((2 + len(mirror.values()), 50),)
    assert mirror.row().state is FetchState.RETIRING


def test_offsets_that_expire_before_their_topic_is_deleted_are_a_gap(source, start):
    log = fill(source.create("t")[0], 2)
    mirror = start()
    source.unreadable.add("t")
    fill(log, 3).start = 5
    mirror.advance()
    del source.topics["t"]
    mirror.advance()
    assert mirror.log("t").gaps == ((2, 5),)


def test_compacted_tail_of_a_deleted_topic_is_no_gap(source, start):
    del fill(source.create("t")[0], 5).batches[2:]
    mirror = start()
    mirror.advance()
    source.down.add(3)  # The deletion is confirmed only after fetching has failed.
    del source.topics["t"]
    mirror.advance()
    source.down.clear()
    mirror.advance()
    assert (mirror.row().state, mirror.log("t").gaps) == (FetchState.RETIRING, ())


def test_partition_numbers_with_a_hole_create_no_topic(source, start, monkeypatch):
    topic = TopicMetadata(NO_ID, {7: PartitionMetadata(1, 0)})
    monkeypatch.setattr(source, "describe", lambda: {"t": topic})
    mirror = start()
    assert (mirror.partitions.topic("t"), list(mirror.mirror.progress().topic_errors)) == (None, ["t"])


@pytest.mark.parametrize("fault", ["omitted", "earlier batch"])
def test_invalid_probe_response_is_reported(source, start, monkeypatch, fault):
    log = fill(source.create("t")[0], 5)
    mirror = start()

    async def probe(broker_id, partitions, *limits):
        await asyncio.sleep(0.01)
        fetched = FetchedPartition(0, 5, 5, 0, memoryview(log.batches[0]))
        return FetchResult({} if fault == "omitted" else dict.fromkeys(partitions, fetched))

    monkeypatch.setattr(source, "probe", probe)
    log.elect(2)
    mirror.advance()
    assert (mirror.row().state, "invalid response" in mirror.row().reason) == (FetchState.WAITING, True)


def test_leader_epoch_shows_a_truncation_that_compaction_has_hidden(source, start):
    log = fill(source.create("t")[0], 10)
    mirror = start()
    mirror.stop_fetcher()
    log.elect(2, end=4)
    del fill(log, 10, b"new").batches[1:12]
    mirror.start_fetcher()
    mirror.advance()
    assert "offsets 4 to 9" in mirror.row().reason


def test_stop_outlasts_its_evidence(source, start):
    log = fill(source.create("t")[0], 5)
    mirror = start()
    log.elect(2, end=3)
    mirror.advance()
    mirror.stop_fetcher()
    fill(log, 5).start = 5
    mirror.start_fetcher()
    mirror.advance()
    assert (mirror.row().state, mirror.row().position) == (FetchState.STOPPED, 5)


def test_replaced_leader_does_not_prove_a_truncation(source, start):
    log = fill(source.create("t")[0], 5)
    mirror = start()
    log.elect(2)
    source.stale[3] = source.describe()
    log.leader, log.epoch, log.end = 1, 0, 3
    mirror.advance()
    assert mirror.row().state is FetchState.WAITING


def test_metadata_with_an_earlier_leader_epoch_is_ignored(source, start):
    log = fill(source.create("t")[0], 1)
    outdated = source.describe()
    log.elect(2)
    mirror = start()
    source.stale[1] = outdated
    mirror.advance(30)
    fill(log, 1)
    mirror.advance()
    assert (mirror.row().state, mirror.row().position) == (FetchState.FETCHING, 2)


def test_leader_epoch_may_fall_without_topic_ids(source, start):
    source.has_ids = False
    source.create("t")[0].elect(2)
    mirror = start()
    fill(source.create("t")[0], 1)
    mirror.advance(30)
    assert mirror.values() == {0: b"old0"}


def test_restart_needs_no_bucket(source, start):
    log = fill(source.create("t")[0], 5)
    mirror = start()
    mirror.upload(evict=True)
    mirror.stop_fetcher()
    mirror.tier.error = RemoteUnavailable
    fill(log, 1)
    mirror.start_fetcher()
    mirror.advance()
    assert mirror.row().position == 6


@pytest.mark.parametrize("is_down", [False, True])
def test_recreated_topic_is_a_new_history(source, start, is_down):
    fill(source.create("t")[0], 2)
    mirror = start()
    if is_down:
        mirror.stop_fetcher()
        mirror.start_fetcher()
    fill(source.create("t")[0], 4, b"new")
    mirror.advance()
    assert (mirror.row().state, len(mirror.values())) == (FetchState.RETIRING, 2)
    mirror.upload()
    mirror.advance()
    assert mirror.partitions.topic("t").id == source.topics["t"][0]
    assert mirror.values() == {n: b"new%d" % n for n in range(4)}
    assert not mirror.tier.deleted


def test_recreated_topic_without_ids_stops(source, start):
    source.has_ids = False
    fill(source.create("t")[0], 2)
    mirror = start()
    mirror.stop_fetcher()
    fill(source.create("t")[0], 4, b"new")
    mirror.start_fetcher()
    mirror.advance()
    assert "offsets 0 to 1" in mirror.row().reason


@pytest.mark.parametrize("cause", ["denied", "stale broker", "silent broker"])
def test_unlisted_topic_is_not_deleted(source, start, cause):
    log = fill(source.create("t")[0], 1)
    mirror = start()
    source.denied = {"t"} if cause == "denied" else set()
    source.stale = {1: {}, 2: {}}
    source.down = {3} if cause == "silent broker" else set()
    mirror.advance()
    assert "t" in mirror.mirror.progress().topic_errors
    source.denied, source.stale = set(), {}
    fill(log, 1)
    mirror.advance(15)
    assert (mirror.row().state, len(mirror.values())) == (FetchState.FETCHING, 2)
    assert not mirror.mirror.progress().topic_errors


def test_another_cluster_is_refused(source, start):
    log = fill(source.create("t")[0], 1)
    mirror = start()
    source.cluster_id = "other"
    mirror.advance()
    fill(log, 1)
    source.create("foreign")
    mirror.advance()
    assert mirror.mirror.progress().is_refused
    assert (len(mirror.values()), mirror.partitions.topic("foreign")) == (1, None)
    with pytest.raises(TierdError, match="another cluster"):
        mirror.run(mirror.mirror.catch_up())
    source.cluster_id = "source"
    mirror.advance(30)
    assert len(mirror.values()) == 2


def test_corrupt_batch_stops_only_its_partition(source, start):
    log, _ = (fill(log, 3) for log in source.create("t", 2))
    log.batches[1] = log.batches[1][:-1] + b"!"
    mirror = start()
    mirror.advance()
    assert (mirror.row().state, list(mirror.values()), mirror.log("t").gaps) == (FetchState.STOPPED, [0], ())
    assert "offset 1 is corrupt" in mirror.row().reason
    assert mirror.row("t", 1).position == 3


def test_full_disk_pauses_without_a_gap(source, start, monkeypatch):
    log = fill(source.create("t")[0], 1)
    mirror = start()
    with monkeypatch.context() as patch:
        patch.setattr(type(mirror.disk), "free_bytes", lambda disk, path: 0)
        mirror.advance()
        for _ in range(5):
            log.produce(bytes(PARTITION_MAX_BYTES))
        mirror.advance()
        assert (mirror.row().state, mirror.row().lag_offsets) == (FetchState.WAITING, 5)
    mirror.advance(15)
    assert (len(mirror.values()), mirror.log("t").gaps) == (6, ())


def test_offset_that_expires_during_the_continuity_check_is_no_truncation(source, start, monkeypatch):
    log = fill(source.create("t")[0], 5)
    mirror = start()
    mirror.stop_fetcher()
    probe = source.probe

    async def expire_and_probe(*arguments, **options):
        log.start = 5
        return await probe(*arguments, **options)

    monkeypatch.setattr(source, "probe", expire_and_probe)
    fill(log, 1)
    mirror.start_fetcher()
    mirror.advance(20)
    assert (mirror.row().state, list(mirror.values())) == (FetchState.FETCHING, list(range(6)))


def test_batch_after_one_that_the_source_has_compacted_is_compared_with_its_own_copy(source, start):
    log = fill(source.create("t")[0], 10)
    mirror = start()
    mirror.stop_fetcher()
    del log.batches[9], log.batches[7]  # The check reads offset 9 and then 7, for which the source returns 8.
    fill(log, 1)
    mirror.start_fetcher()
    mirror.advance(20)
    assert (mirror.row().state, list(mirror.values())) == (FetchState.FETCHING, list(range(11)))


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def test_partition_without_a_leader_is_reported_only_after_the_grace_period(source, start, caplog):
    log = fill(source.create("t")[0], 1)
    mirror = start()
    source.down = {2}
    log.elect(2)
    mirror.advance(GRACE_MS / 1000 - 10)
    assert (mirror.row().state, mirror.row().is_reconnecting, list_warnings(caplog)) == (FetchState.WAITING, True, [])
    mirror.advance(30)
    assert (mirror.row().state, mirror.row().is_reconnecting) == (FetchState.WAITING, False)
    assert any(text.startswith("cannot fetch") for text in list_warnings(caplog))


def test_each_step_of_a_rolling_restart_has_its_own_grace_period(source, start, caplog):
    log = fill(source.create("t")[0], 1)
    mirror = start()
    for broker in (2, 1, 2, 1):
        source.down = {broker}
        log.elect(broker)
        mirror.advance(25)
        assert mirror.row().is_reconnecting
        source.down = set()
        mirror.advance(15)
    assert (mirror.row().state, list_warnings(caplog)) == (FetchState.FETCHING, [])


def test_unreachable_source_is_reported_only_after_the_grace_period(source, start, caplog):
    fill(source.create("t")[0], 1)
    mirror = start()
    source.down = {1, 2, 3}
    mirror.advance(GRACE_MS / 1000 - 10)
    progress = mirror.mirror.progress()
    assert (progress.error is not None, progress.is_reconnecting, list_warnings(caplog)) == (True, True, [])
    mirror.advance(30)
    assert not mirror.mirror.progress().is_reconnecting
    assert len(list_warnings(caplog)) == 1
