"""Archiving of Kafka's group offsets and topic settings, by several instances, against a scripted cluster."""

import asyncio
import threading
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import zstandard
from confluent_kafka.admin import ConfigEntry, ConfigSource

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from kit.fakes.metadata_client import OLD, Cluster
from kit.harnesses.kafka_metadata import ArchivedMetadata
from tierd.base.clock_guard import ClockGuard
from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.base.ids import PartitionId, TopicPartition, Uuid
from tierd.base.retry import GRACE_MS
from tierd.kafka_client.cluster_requests import NO_START_OFFSET, ErrorResponse, UnsupportedLogin
from tierd.kafka_client.source_cluster import RequestFailed, UnsupportedRequest
from tierd.protocol.codes import ErrorCode
from tierd.recovery.restore.archived_metadata import read_archived_access, read_archived_groups
from tierd.recovery.restore.cut.recovery_point import read_end_offsets
from tierd.remote import crc
from tierd.remote.format.acl_quota_files import AccessFile, encode_access
from tierd.remote.format.group_offsets import (
    GroupFile,
    KafkaGroupFile,
    encode_kafka_groups,
    parse_kafka_groups,
    read_kafka_group_offsets,
)
from tierd.remote.format.kafka_snapshots import AccessTable, KafkaTopicSettings, ReadState, parse_kafka_topics
from tierd.remote.format.node_reports import NodeReport, RecoveryPoint, put_node
from tierd.remote.format.topic_files import TOPIC_IDS, TopicHistory, TopicIdFile
from tierd.remote.object_keys import KafkaSeries, Keys, Series
from tierd.remote.stores.factory import Bucket
from tierd.tiering.context.source_policies import DeleteRetentionHistory
from tierd.tiering.failures import FailureTracker
from tierd.tiering.interface.command_results import CommandOutcome, CommandResult
from tierd.tiering.snapshots.kafka_series import read_newest_snapshot
from tierd.tiering.snapshots.metadata_archiver import MetadataArchiver
from tierd.tiering.snapshots.metadata_client import (
    FetchedOffset,
    HighWatermark,
    TopicDescription,
    Unreadable,
    to_topic_config,
)
from tierd.tiering.snapshots.metadata_merge import (
    KEEP_DELETED_MS,
    REFRESH_MS,
    ArchiveIds,
    Observation,
    merge_groups,
    merge_topics,
)
from tierd.tiering.snapshots.metadata_reader import (
    BATCH,
    DESCRIBE_ALL_EVERY,
    IDLE_INTERVALS,
    MAX_SKIPPED_INTERVALS,
    ConfigRotation,
    MetadataReader,
)
from tierd.watch.broker_state import BrokerState
from tierd.watch.watch_tierer import WatchedCluster

NEW, ASSIGNED, REASSIGNED = (Uuid(letter * 16) for letter in (b"n", b"a", b"r"))


class Fleet:
    def __init__(self):
        self.bucket_clock = FakeClock()
        self.kafka, self.heads = Cluster(), {}
        self.bucket = Bucket(MemoryStore(self.bucket_clock), Keys("p/"), "memory:")
        self.archived = ArchivedMetadata(self.bucket)
        self.clocks, self.failures = {node: FakeClock() for node in (1, 2, 3)}, FailureTracker()
        self.nodes = {node: self._create(node) for node in self.clocks}

    def _create(self, node):
        context = SimpleNamespace(
            bucket=self.bucket,
            catalog=Mock(),
            policies=Mock(),
            delete_retention=Mock(),
            held=True,
            clock=self.clocks[node],
            clock_guard=ClockGuard(self.clocks[node]),
            blocking=asyncio.to_thread,
            failures=self.failures,
            options=SimpleNamespace(node_id=node, mirror=None, watch=None, client_properties={}),
        )
        ids = SimpleNamespace(log_dirs=SimpleNamespace(cluster_id="cluster"), broker=BrokerState(node), inventory=self)
        reader = MetadataReader(self.kafka, self.clocks[node], lambda topic: topic != "excluded")
        archiver = MetadataArchiver(context, reader, WatchedCluster(ids, AsyncMock()))
        archiver._is_started = True
        return archiver

    def step(self, *nodes):
        return [asyncio.run(self.nodes[node].step()) for node in nodes or (1,)]

    def copy(self, node=1, *, required=True):
        done = CommandResult(outcome=CommandOutcome.DONE)
        return asyncio.run(self.nodes[node].complete_copy(done, None, required=required))

    def by_id(self, group="g"):
        return {entry.topic_id: entry.offset for entry in self.archived.entries(group)}

    def assign(self, *topic_ids):
        histories = tuple(TopicHistory(topic_id=one, created_ms=1, watched=True) for one in topic_ids)
        TOPIC_IDS.put(self.bucket.store, self.bucket.keys.topic_ids("t"), TopicIdFile(topic="t", histories=histories))

    def overwrite_newest_groups(self, raw):
        key = max(key for key in self.archived.files() if "/groups/" in key)
        self.bucket.store.put(key, raw, crc32c=crc.crc32c(raw))


@pytest.fixture
def fleet():
    fleet = Fleet()
    yield fleet
    for archiver in fleet.nodes.values():
        archiver.close()


def test_only_changes_are_written(fleet):
    fleet.kafka.topics |= {f"t{number}": Uuid(number.to_bytes(16, "big")) for number in range(1, 300)}
    fleet.kafka.topics["excluded"] = NEW
    fleet.kafka.groups["large"] = dict.fromkeys(fleet.kafka.topics, 1)
    fleet.step()
    files = fleet.archived.files()
    assert len(fleet.archived.offsets("large")) == 300
    for node in fleet.nodes:
        fleet.clocks[node].advance(1000)
        assert fleet.copy(node) == CommandResult(outcome=CommandOutcome.DONE)
    assert fleet.archived.files() == files
    fleet.kafka.groups["g"]["t"] = 2
    fleet.step()
    assert (fleet.archived.offsets("g"), len(fleet.archived.files())) == ({"t": 2}, len(files) + 1)


def test_lower_values_of_delete_retention_are_remembered_in_the_bucket(fleet):
    times_ms = []
    for value in (50, 10, 30, 90):
        fleet.kafka.overrides["delete.retention.ms"] = str(value)
        fleet.copy()
        fleet.clocks[1].advance(1000)
        times_ms.append(fleet.clocks[1].now_ms() - 500)
    history = DeleteRetentionHistory(fleet.bucket)
    assert [history.find_lowest_ms(OLD, since_ms) for since_ms in times_ms] == [10, 10, 30, 90]


def test_snapshot_records_when_its_offsets_were_requested(fleet):
    requested_ms = fleet.clocks[1].now_ms()
    fleet.kafka.after_fetch = lambda: fleet.clocks[1].advance(11_000)
    fleet.step()
    snapshot = read_kafka_group_offsets(fleet.bucket.store, fleet.bucket.keys)
    assert (snapshot.requested_ms, snapshot.taken_ms) == (requested_ms, requested_ms + 11_000)


def test_slow_writer_does_not_replace_newer_offsets_whatever_its_clock(fleet):
    fleet.step()
    fleet.clocks[1].step_wall(3_600_000)
    fleet.kafka.groups["g"]["t"] = 6

    def overtake():
        fleet.kafka.groups["g"]["t"] = 7
        fleet.copy(2)

    fleet.kafka.after_fetch = overtake
    assert fleet.step() == [True]
    assert fleet.archived.offsets("g") == {"t": 7}


def test_copy_polls_again_after_losing_a_race(fleet):
    def overtake():
        fleet.copy(2)
        fleet.kafka.groups["g"]["t"] = 7

    fleet.kafka.after_fetch = overtake
    assert fleet.copy().outcome is CommandOutcome.DONE
    assert fleet.archived.offsets("g") == {"t": 7}


def test_one_instance_follows_a_busy_cluster_and_another_takes_over(fleet):
    fleet.step(1, 2, 3)
    fleet.kafka.polls = 0
    for offset in range(10, 10 + MAX_SKIPPED_INTERVALS):
        fleet.kafka.groups["g"]["t"] = offset
        fleet.step(1, 2, 3)
    assert fleet.kafka.polls == MAX_SKIPPED_INTERVALS + 2
    fleet.kafka.groups["g"]["t"] = 98
    fleet.step(1, 3)
    fleet.kafka.groups["g"]["t"] = 99
    fleet.step(3)
    assert fleet.archived.offsets("g") == {"t": 99}


def test_idle_cluster_is_polled_mostly_by_the_lowest_broker(fleet):
    fleet.step(1, 2, 3)
    fleet.kafka.polls = 0
    for _ in range(IDLE_INTERVALS):
        fleet.step(1, 2, 3)
    assert fleet.kafka.polls == IDLE_INTERVALS + 2


@pytest.mark.parametrize(
    ("reason", "outcome"), [(Unreadable.FAILED, CommandOutcome.PINNED), (Unreadable.DENIED, CommandOutcome.DONE)]
)
@pytest.mark.parametrize("subject", ["g", "t"])
def test_what_cannot_be_read_keeps_its_offsets(fleet, subject, reason, outcome):
    fleet.step()
    fleet.kafka.groups["g"], fleet.kafka.unreadable[subject] = {}, reason
    result = fleet.copy()
    assert (result.outcome, f" {subject}" in result.detail) == (outcome, True)
    assert (fleet.archived.offsets("g"), fleet.archived.topics("t")[0].deleted_ms) == ({"t": 5}, None)
    fleet.kafka.unreadable.clear()
    fleet.step()
    assert (fleet.archived.offsets("g"), fleet.nodes[1].notes()) == ({}, [])


def test_client_reconnects_after_a_failure(fleet):
    fleet.kafka.stuck, fleet.kafka.unreadable["g"] = "g", Unreadable.FAILED
    fleet.step()
    assert (fleet.archived.offsets("g"), fleet.nodes[1].notes()) == ({"t": 5}, [])


@pytest.mark.parametrize("subject", ["cluster", "group", "listing", "acls"])
def test_failure_that_a_restart_explains_is_reported_only_after_the_grace_period(fleet, subject, caplog):
    fleet.step()
    closed = RequestFailed("the connection was closed")
    match subject:
        case "cluster":
            fleet.kafka.cluster_id = None
        case "group":
            fleet.kafka.unreadable["g"] = Unreadable.FAILED
        case "listing":
            fleet.kafka.listing_failures = [closed]
        case "acls":
            fleet.kafka.access["acls"] = closed
    for is_reported in (False, True):
        fleet.copy()
        assert bool(fleet.nodes[1].notes()) == bool(caplog.records) == is_reported
        fleet.clocks[1].advance(GRACE_MS)


def test_failure_ends_although_another_instance_does_the_polling(fleet, caplog):
    """Otherwise two failures that are minutes apart would look like a lasting one."""
    for offset in (6, 7):
        fleet.kafka.unreadable["g"] = Unreadable.FAILED
        fleet.copy(2)
        fleet.kafka.unreadable.clear()
        fleet.kafka.groups["g"]["t"] = offset
        fleet.step(1, 2)
        fleet.clocks[2].advance(GRACE_MS)
    assert not caplog.records


def test_unlisted_group_is_still_followed(fleet):
    fleet.step()
    fleet.kafka.unlisted, fleet.kafka.groups["g"]["t"] = {"g"}, 6
    fleet.step()
    assert fleet.archived.offsets("g") == {"t": 6}


def test_unresponsive_coordinators_cost_one_batch(fleet):
    fleet.kafka.groups = {f"g{number}\x1b": {"t": 1} for number in range(3 * BATCH)}
    fleet.kafka.unreadable = dict.fromkeys(fleet.kafka.groups, Unreadable.FAILED)
    fleet.step()
    assert fleet.kafka.fetched == BATCH * fleet.kafka.polls
    fleet.clocks[1].advance(GRACE_MS)
    fleet.step()
    assert f"group g0\\x1b and {3 * BATCH - 1} more" in fleet.nodes[1].notes()[0]


def test_denied_settings_keep_their_values_but_do_not_pass_to_a_new_topic(fleet):
    fleet.kafka.overrides["retention.ms"] = "1"
    fleet.step()
    fleet.kafka.unreadable["configs"] = Unreadable.DENIED
    fleet.step()
    fleet.kafka.topics["t"] = NEW
    fleet.step()
    assert [topic.overrides for topic in fleet.archived.topics("t")] == [{"retention.ms": "1"}, None]


def test_deleted_topic_keeps_its_offsets_for_a_while_and_its_settings_while_archived(fleet):
    fleet.step()
    fleet.heads[PartitionId(OLD, 0)] = None
    fleet.kafka.topics["t"], fleet.kafka.groups["g"]["t"] = NEW, 1
    fleet.step()
    assert fleet.by_id() == {OLD: 5, NEW: 1}
    fleet.clocks[1].advance(KEEP_DELETED_MS)
    fleet.step()
    assert (fleet.by_id(), [topic.topic_id for topic in fleet.archived.topics("t")]) == ({NEW: 1}, [OLD, NEW])
    fleet.heads.clear()
    fleet.step()
    assert [topic.topic_id for topic in fleet.archived.topics("t")] == [NEW]


def test_offsets_read_while_a_topic_is_recreated_do_not_reach_the_old_one(fleet):
    fleet.step()
    fleet.kafka.groups["g"]["t"] = 1
    fleet.kafka.after_fetch = lambda: fleet.kafka.topics.update(t=NEW)
    fleet.step()
    assert fleet.by_id() == {OLD: 5, NEW: 1}


@pytest.mark.parametrize("kafka_ids", [(None, None), (OLD, NEW)])
def test_assigned_ids_are_used_and_not_passed_to_a_recreated_topic(fleet, kafka_ids):
    fleet.kafka.topics["t"] = kafka_ids[0]
    fleet.step()
    fleet.assign(ASSIGNED)
    fleet.step()
    assert (fleet.by_id(), len(fleet.archived.topics("t"))) == ({ASSIGNED: 5}, 1)
    fleet.kafka.topics, fleet.kafka.groups = {}, {}
    fleet.step()
    fleet.kafka.topics, fleet.kafka.groups = {"t": kafka_ids[1]}, {"g": {"t": 1}}
    fleet.step()
    assert fleet.by_id()[ASSIGNED] == 5
    fleet.assign(ASSIGNED, REASSIGNED)
    fleet.step()
    assert fleet.by_id() == {ASSIGNED: 5, REASSIGNED: 1}


@pytest.mark.parametrize("groups", [{}, {"g": {"t": 1}}])
def test_recreated_topic_without_offsets_is_noticed_at_the_latest_by_the_first_commit(fleet, groups):
    fleet.kafka.groups = {}
    fleet.step()
    fleet.kafka.topics["t"] = NEW
    fleet.step()
    assert len(fleet.archived.topics("t")) == 1
    fleet.kafka.groups = groups
    fleet.step(*[1] * (1 if groups else DESCRIBE_ALL_EVERY))
    assert [topic.topic_id for topic in fleet.archived.topics("t")] == [OLD, NEW]
    assert fleet.by_id() == ({NEW: 1} if groups else {})


def test_recreated_topic_continues_a_history_that_a_replica_confirms():
    ids = ArchiveIds(histories={"t": [TopicHistory(topic_id=ASSIGNED, created_ms=1, watched=True)]})
    first, second = (Observation(now_ms=1, topics={"t": TopicDescription(one, 1, 1)}) for one in (OLD, NEW))
    topics = merge_topics(merge_topics((), first, ids), second, ids)
    assert [(topic.topic_id, topic.deleted_ms) for topic in topics] == [(ASSIGNED, 1), (NEW, None)]
    (topic,) = merge_topics(topics, second, replace(ids, confirmed={ASSIGNED}))
    assert (topic.topic_id, topic.kafka_topic_id, topic.deleted_ms) == (ASSIGNED, NEW, None)


@pytest.mark.parametrize("cluster_id", [None, "another"])
def test_unreachable_or_replaced_cluster_changes_nothing(fleet, cluster_id):
    fleet.step()
    files = fleet.archived.files()
    fleet.kafka.cluster_id, fleet.kafka.topics, fleet.kafka.groups = cluster_id, {}, {}
    assert (fleet.step(), fleet.copy().outcome, fleet.archived.files()) == ([False], CommandOutcome.PINNED, files)


@pytest.mark.parametrize("problem", ["cluster", "group", "hang"])
def test_kafka_that_cannot_be_read_is_only_a_warning_unless_required(fleet, problem, monkeypatch):
    if problem == "hang":
        monkeypatch.setattr("tierd.tiering.snapshots.metadata_archiver._OPTIONAL_WAIT_MS", 100)
    released = threading.Event()
    fleet.kafka.cluster_id = None if problem == "cluster" else "cluster"
    fleet.kafka.unreadable = {"g": Unreadable.FAILED} if problem == "group" else {}
    fleet.kafka.after_fetch = released.wait if problem == "hang" else lambda: None
    try:
        result = fleet.copy(required=False)
    finally:
        released.set()
    assert (result.outcome, "offsets" in result.detail) == (CommandOutcome.DONE, True)


def test_unexpected_error_is_reported_and_does_not_stop_the_tierer(fleet, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(fleet.kafka, "describe_configs", lambda names: ConfigSource(99))
        assert (fleet.step(), fleet.copy().outcome) == ([False], CommandOutcome.FAILED)
        assert fleet.copy(required=False).outcome is CommandOutcome.DONE
    assert [failure.operation for failure in fleet.failures.current()] == ["kafka_metadata"]
    fleet.step()
    assert (fleet.archived.offsets("g"), fleet.failures.current()) == ({"t": 5}, [])


def test_writer_that_reuses_a_pruned_number_replaces_nothing(fleet):
    fleet.step()
    fleet.kafka.groups["g"]["t"] = 6

    def overtake():
        for offset in range(100, 125):
            fleet.kafka.groups["g"]["t"] = offset
            fleet.copy(2)

    fleet.kafka.after_fetch = overtake
    fleet.step()
    assert fleet.bucket.keys.kafka_snapshot(KafkaSeries.GROUPS, 1) in fleet.archived.files()
    fleet.kafka.unreadable["g"], fleet.kafka.groups["h"] = Unreadable.DENIED, {"t": 1}
    fleet.copy()
    assert (fleet.archived.offsets("g"), fleet.archived.offsets("h")) == ({"t": 124}, {"t": 1})


def test_no_snapshot_is_pruned_after_a_clock_jump(fleet):
    fleet.clocks[1].step_wall(365 * 86_400_000)
    for offset in range(25):
        fleet.kafka.groups["g"]["t"] = offset
        fleet.copy()
    assert fleet.bucket.keys.kafka_snapshot(KafkaSeries.GROUPS, 1) in fleet.archived.files()


@pytest.mark.parametrize("line", [b"[" * 100_000, b'{"version":1,"taken_ms":1e999}'], ids=["nested", "infinite"])
@pytest.mark.parametrize("parse", [parse_kafka_groups, parse_kafka_topics])
def test_extreme_json_is_a_corrupt_file(parse, line):
    with pytest.raises(CorruptFile):
        parse(zstandard.compress(line), "key")


def test_failed_write_is_reported_and_repeated(fleet, monkeypatch):
    def refuse(*args, **kwargs):
        raise RemoteUnavailable("down")

    with monkeypatch.context() as patch:
        patch.setattr(fleet.bucket.store, "put", refuse)
        assert (fleet.step(), fleet.copy().outcome) == ([False], CommandOutcome.UNAVAILABLE)
    assert [failure.operation for failure in fleet.failures.current()] == ["kafka_metadata"]
    fleet.step()
    assert (fleet.archived.offsets("g"), fleet.failures.current()) == ({"t": 5}, [])


def test_corrupt_file_gets_a_successor_from_the_one_before(fleet):
    fleet.step()
    fleet.kafka.groups["g"]["t"] = 6
    fleet.step()
    fleet.overwrite_newest_groups(b"garbage")
    fleet.kafka.unreadable["g"] = Unreadable.DENIED
    fleet.copy()
    assert fleet.bucket.keys.kafka_snapshot(KafkaSeries.GROUPS, 2) in fleet.archived.files()
    assert fleet.archived.offsets("g") == {"t": 5}


def test_history_is_bounded(fleet):
    for offset in range(41):
        fleet.kafka.groups["g"]["t"] = offset
        fleet.step()
    assert 10 <= sum("/groups/" in key for key in fleet.archived.files()) <= 11
    assert fleet.archived.offsets("g") == {"t": 40}


def test_settings_of_many_topics_are_read_in_turn():
    rotation, topics = ConfigRotation(), [f"t{number}" for number in range(5000)]
    assert sorted(name for _ in range(5) for name in rotation.select(topics)) == sorted(topics)


def test_sensitive_values_and_most_defaults_are_not_recorded():
    config = to_topic_config(
        [
            ConfigEntry("secret", "hunter2", ConfigSource.DYNAMIC_TOPIC_CONFIG, is_sensitive=True),
            ConfigEntry("segment.ms", "1", ConfigSource.DYNAMIC_TOPIC_CONFIG),
            ConfigEntry("max.message.bytes", "2", ConfigSource.STATIC_BROKER_CONFIG),
            ConfigEntry("retention.ms", "3", ConfigSource.DEFAULT_CONFIG),
            ConfigEntry("flush.ms", "4", ConfigSource.DEFAULT_CONFIG),
        ]
    )
    assert config == ({"segment.ms": "1"}, {"max.message.bytes": "2", "retention.ms": "3"})


def test_end_offsets_are_read_after_the_groups_and_written_when_they_change(fleet):
    fleet.kafka.after_fetch = lambda: fleet.kafka.ends.update(t=8)
    fleet.step()
    fleet.step()
    fleet.kafka.ends["t"] = 9
    fleet.step()
    del fleet.kafka.ends["t"]
    fleet.step()
    assert [ends.offsets for ends in read_end_offsets(fleet.bucket)] == [{OLD: [None]}, {OLD: [9]}, {OLD: [8]}]


def test_end_offsets_include_a_topic_that_is_created_and_written_during_the_poll(fleet):
    """Otherwise a promotion would not know that the output behind the group's offset is missing."""
    fleet.kafka.after_fetch = lambda: (fleet.kafka.topics.update(output=NEW), fleet.kafka.ends.update(t=5, output=3))
    fleet.step()
    assert [ends.offsets for ends in read_end_offsets(fleet.bucket)] == [{OLD: [5], NEW: [3]}]


@pytest.mark.slow
@pytest.mark.parametrize(("interval_ms", "lag_ms"), [(1_000, 45_000), (60_000, 3_000_000)])
def test_snapshots_since_the_earliest_recovery_point_are_kept(fleet, interval_ms, lag_ms):
    clock, keys, store = fleet.clocks[1], fleet.bucket.keys, fleet.bucket.store
    counts = dict.fromkeys(("written_ms", "partitions", "waiting_segments", "waiting_bytes", "only_here_bytes"), 0)

    def report_point(node, time_ms):
        point = RecoveryPoint(topic="t", topic_id=OLD, partitions=(0,), time_ms=time_ms)
        report = NodeReport(node=node, host="h", tierd="0", oldest_waiting_ms=None, recovery_points=(point,), **counts)
        put_node(store, keys, report)

    report_point(0, clock.now_ms() - 10**9)
    point_ms = clock.now_ms() + 60 * interval_ms - lag_ms
    for offset in range(61):
        if clock.now_ms() == point_ms:
            report_point(1, point_ms)
        fleet.kafka.groups["g"]["t"] = offset
        fleet.step()
        clock.advance(interval_ms)
        fleet.bucket_clock.advance(interval_ms)
    for cut_ms in range(point_ms - 2 * interval_ms, clock.now_ms(), interval_ms):
        assert read_kafka_group_offsets(store, keys, cut_ms).taken_ms == cut_ms


def test_commit_keeps_the_leader_epoch_in_which_it_was_first_seen():
    name = TopicPartition("t", 0)
    topic = KafkaTopicSettings(topic="t", topic_id=OLD, partitions=1, replication_factor=1, overrides={})
    groups, found = (), []
    for offset, end in ((25, (30, 2)), (25, (12, 3)), (26, (40, 3)), (50, (40, 4))):
        commits, ends = {"g": {name: FetchedOffset(offset, 0, "")}}, {name: HighWatermark(*end)}
        seen = Observation(now_ms=1, topics={"t": None}, groups=commits, high_watermarks=ends)
        raw = encode_kafka_groups(KafkaGroupFile(GroupFile(1, merge_groups(groups, seen, [topic], ArchiveIds()))))
        groups = parse_kafka_groups(raw, "").offsets.groups
        found.append(groups[0].offsets[0].log_epoch)
    assert found == [2, 2, 3, None]


def read_starts(fleet, until_ms=None):
    groups = read_archived_groups(fleet.bucket, until_ms).inventory.share_groups
    return {group.group: group.offsets[0].offset for group in groups}


def test_share_offsets_are_separate_from_committed_ones_and_have_a_history(fleet):
    fleet.kafka.share_groups = {"jobs": {"t": 3}}
    fleet.step()
    cut_ms = fleet.clocks[1].now_ms()
    fleet.clocks[1].advance(1000)
    fleet.kafka.share_groups = {"jobs": {"t": 8}, "later": {"t": 9}}
    fleet.step()
    assert fleet.archived.entries("jobs") == []
    assert (read_starts(fleet), read_starts(fleet, cut_ms)) == ({"jobs": 8, "later": 9}, {"jobs": 3, "later": 9})
    groups = read_archived_groups(fleet.bucket, cut_ms).share_offsets.groups
    assert [group.offsets[0].commit_ms > cut_ms for group in groups] == [False, True]


def test_only_an_explicit_response_removes_a_start_offset(fleet):
    fleet.kafka.share_groups = {name: {"t": 3} for name in ("deleted", "denied", "no-state", "unlisted")}
    fleet.step()
    del fleet.kafka.share_groups["deleted"]
    fleet.kafka.share_groups |= {"no-state": {"t": NO_START_OFFSET}, "new": {"t": NO_START_OFFSET}}
    fleet.kafka.unreadable["denied"] = Unreadable.DENIED
    fleet.kafka.unlisted.add("unlisted")
    fleet.step()
    assert read_starts(fleet) == {"denied": 3, "no-state": 3, "unlisted": 3}


def test_groups_that_cannot_be_archived_are_recorded_and_fail_no_copy(fleet):
    fleet.kafka.group_types = {"g": "streams", "novel": "of a later release"}
    assert "group novel" in fleet.copy().detail
    assert read_archived_groups(fleet.bucket, None).inventory.unarchived == {"novel": ReadState.UNSUPPORTED}
    fleet.kafka.group_types, fleet.kafka.listing_failures = {}, [UnsupportedLogin("Kerberos")]
    assert fleet.copy().outcome is CommandOutcome.DONE
    inventory = read_archived_groups(fleet.bucket, None).inventory
    assert (inventory.listing, inventory.streams_groups) == (ReadState.UNSUPPORTED_LOGIN, {"g"})


ACL = 2, 3, "t", "User:app", "*", 3, 3


def test_unreadable_acls_are_kept_as_stale(fleet):
    fleet.kafka.access["acls"] = [ACL]
    fleet.step()
    read_ms = fleet.clocks[1].now_ms()
    timeout, denial = RequestFailed("timeout"), ErrorResponse(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, "")
    for failure, state in ((timeout, ReadState.FAILED), (denial, ReadState.DENIED), (timeout, ReadState.DENIED)):
        fleet.clocks[1].advance(1000)
        fleet.kafka.access["acls"] = failure
        result = fleet.copy()
        assert (result.outcome, "ACLs are not archived" in result.detail) == (CommandOutcome.DONE, True)
        assert read_archived_access(fleet.bucket).file.acls == AccessTable(state, (ACL,), read_ms)
        assert bool(fleet.nodes[1].notes()) == (state is ReadState.DENIED)


def test_cluster_without_security_causes_no_notes_and_no_further_writes(fleet):
    fleet.kafka.access |= {"acls": ErrorResponse(ErrorCode.SECURITY_DISABLED, ""), "users": UnsupportedRequest("")}
    fleet.step()
    files = fleet.archived.files()
    fleet.clocks[1].advance(REFRESH_MS)
    fleet.step()
    assert (fleet.nodes[1].notes(), fleet.archived.files()) == ([], files)


def test_unchanged_acls_are_dated_again(fleet):
    fleet.kafka.access["acls"] = [ACL]
    for elapsed_ms, age_ms in ((0, 0), (1000, 1000), (REFRESH_MS, 0)):
        fleet.clocks[1].advance(elapsed_ms)
        fleet.step()
        assert fleet.clocks[1].now_ms() - read_archived_access(fleet.bucket).file.acls.read_ms == age_ms


def test_corrupt_snapshot_does_not_bring_back_a_revoked_acl_and_is_replaced(fleet):
    for acls in ([ACL], []):
        fleet.kafka.access["acls"] = acls
        fleet.step()
    key = fleet.bucket.keys.kafka_snapshot(KafkaSeries.ACCESS, 1)
    fleet.bucket.store.put(key, b"x", crc32c=crc.crc32c(b"x"))
    assert key in read_archived_access(fleet.bucket).error
    with pytest.raises(CorruptFile):
        read_newest_snapshot(fleet.bucket, KafkaSeries.ACCESS)
    fleet.copy()
    assert read_archived_access(fleet.bucket).file.acls.rows == ()


def test_own_acls_replace_those_of_the_source_only_after_a_takeover(fleet):
    fleet.step()
    raw = encode_access(AccessFile(taken_ms=1, enforced=True, users=0, acls=(ACL,)))
    for series, expected in ((Series.ACCESS, ()), (Series.GROUPS, (ACL,))):
        fleet.bucket.store.put(fleet.bucket.keys.numbered(series, 1, 0), raw, crc32c=crc.crc32c(raw))
        assert read_archived_access(fleet.bucket).file.acls.rows == expected
