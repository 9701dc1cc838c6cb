"""The settings and group offsets that `tierd replay` gives a target, and `--restart`."""

import json
import re
from functools import partial
from itertools import count
from unittest.mock import Mock

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions, KafkaError, TopicPartition

from kit.clients import transactions
from kit.harnesses.cli import tierd
from kit.harnesses.own_tierer import KEYS
from kit.harnesses.records import T0_MS
from kit.harnesses.replay import WAIT_S, SourceTopic, Target, contents, unread
from kit.servers import daemon
from tierd.base.clock import format_timestamp
from tierd.base.errors import TierdError
from tierd.recovery.replay import target_history
from tierd.recovery.replay.planner import ReplayPlanner
from tierd.recovery.replay.target_cluster import ProgressAppender, TargetCluster, TargetError, read_progress
from tierd.remote.crc import crc32c
from tierd.remote.format.group_offsets import GroupOffset, GroupOffsets, encode_groups
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings, encode_kafka_topics, put_snapshot
from tierd.remote.object_keys import KafkaSeries, Series

pytestmark = pytest.mark.e2e
_NAMES = (f"standby-{number}" for number in count())


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    with daemon.running(tmp_path_factory.mktemp("target") / "data") as running:
        yield Target(running.address)


@pytest.fixture
def source(tmp_path):
    return SourceTopic(tmp_path / "bucket")


@pytest.fixture
def topic():
    return next(_NAMES)


@pytest.fixture
def run(capsys, source, target, topic):
    return partial(
        tierd, capsys, "replay", "t", "--remote", source.url, "--bootstrap", target.address, "--to-topic", topic
    )


@pytest.fixture
def replay(run):
    def run_as_json(*words, code=0):
        done = run("--json", *words)
        assert done.code == code, done
        return json.loads(done.out)

    return run_as_json


def commit(target, group, topic, offset):
    request = ConsumerGroupTopicPartitions(group, [TopicPartition(topic, 0, offset)])
    target.admin.alter_consumer_group_offsets([request])[group].result(WAIT_S)


def delete_records(target, topic, offset=-1):
    for response in target.admin.delete_records([TopicPartition(topic, 0, offset)]).values():
        response.result(WAIT_S)


def test_settings_are_applied_or_named(run, replay, source, target, topic):
    source.fill(1)
    source.configure({"compression.type": "gzip", "retention.ms": "1000", "message.timestamp.type": "LogAppendTime"})
    planned, created = replay("--dry-run")["not_applied"], replay()["not_applied"]
    assert [item["name"] for item in planned] == ["message.timestamp.type", "retention.ms"]
    assert created == planned
    assert target.settings(topic)["compression.type"] == "gzip"
    source.configure({"compression.type": "lz4", "retention.ms": "1000"})
    output = run().err
    assert "not applied: compression.type=lz4 (the topic already exists with another value)" in output
    run("--apply-settings", "safe")
    assert [target.settings(topic)[name] for name in ("compression.type", "retention.ms")] == ["lz4", "-1"]


def test_postponed_settings_are_applied_in_two_steps_without_records(replay, source, target, topic):
    source.fill(1)
    stamped = {"message.timestamp.type": "LogAppendTime", "message.timestamp.before.max.ms": "5"}
    source.configure({"retention.ms": str(10**13), **stamped})
    assert "first replay the records" in replay("--apply-settings", "safe", code=4)["error"]
    for _ in range(2):  # a resumed run repeats them
        commands = [command for step in replay()["next_steps"] for command in step["commands"]]
        assert [command.split()[-1] for command in commands] == ["safe", "all"]
    source.fill(1)

    def apply(*words):
        (row,) = replay("--apply-settings", *words)["topics"]
        return row["applied"], [item["name"] for item in row["not_applied"]]

    safe = {"message.timestamp.after.max.ms": None, **stamped}, ["retention.ms"]
    assert apply("safe", "--dry-run") == apply("safe") == safe
    assert target.settings(topic).items() >= stamped.items()
    assert [apply("all"), apply("all")] == [({"retention.ms": str(10**13)}, []), ({}, [])]
    assert len(target.read(topic)[0]) == 1


def test_setting_that_the_cluster_refuses_does_not_hold_back_the_others(replay, source, target, topic, monkeypatch):
    source.fill(1)
    source.configure({"retention.ms": str(10**13), "retention.bytes": str(10**13)})
    replay()
    alter = TargetCluster.alter_settings

    def refuse_size_limit(cluster, changes, *, validate_only):
        if "retention.bytes" in changes.get(topic, ()):
            return {topic: KafkaError(KafkaError.POLICY_VIOLATION, "not permitted")}
        return alter(cluster, changes, validate_only=validate_only)

    monkeypatch.setattr(TargetCluster, "alter_settings", refuse_size_limit)
    (row,) = replay("--apply-settings", "all")["topics"]
    assert [item["name"] for item in row["not_applied"]] == ["retention.bytes"]
    assert target.settings(topic)["retention.ms"] == str(10**13)


def test_kafka_settings_apply_until_a_mirror_is_promoted(replay, source, monkeypatch):
    source.fill(1)
    source.commit({})
    fields = {"topic_id": source.topic_id, "partitions": 1, "replication_factor": 3}
    file = KafkaTopicFile(1, (KafkaTopicSettings(topic="t", overrides={"cleanup.policy": "compact"}, **fields),))
    put_snapshot(source.store, KEYS, KafkaSeries.TOPICS, 0, encode_kafka_topics(file))
    named = {"name": "cleanup.policy", "value": "compact", "reason": "it would delete replayed records"}
    assert replay("--dry-run")["not_applied"] == [named]
    monkeypatch.setattr("tierd.recovery.restore.archived_metadata.has_promotion_backup", lambda _: True)
    assert replay("--dry-run")["not_applied"] == []


def test_topic_that_another_run_creates_during_the_checks_is_resumed(replay, source, target, topic, monkeypatch):
    source.fill(3)
    broker_settings = TargetCluster.broker_settings

    def run_another_first(cluster):
        monkeypatch.undo()
        replay("--progress-topic", "raced")
        return broker_settings(cluster)

    monkeypatch.setattr(TargetCluster, "broker_settings", run_another_first)
    assert replay("--progress-topic", "raced")["earlier_records"] == 3
    assert contents(target.read(topic)) == contents(source.records)


def test_repeated_run_advances_its_own_offsets_and_keeps_moved_ones(replay, source, target, topic):
    source.fill(10)
    source.commit({"idle": {0: 5}, "moved": {0: 5}})
    replay("--groups")
    commit(target, "moved", topic, 7)
    source.fill(10)
    source.commit({"idle": {0: 15}, "moved": {0: 15}})
    assert [row["outcome"] for row in replay("--groups")["groups"]] == ["set", "kept"]
    assert [target.committed(group, topic) for group in ("idle", "moved")] == [{0: 15}, {0: 7}]


def test_offset_is_not_below_the_start_of_the_target(replay, source, target, topic):
    source.fill(10)
    source.commit({"slow": {0: 2}})
    replay()
    delete_records(target, topic, 6)
    replay("--groups")
    assert target.committed("slow", topic) == {0: 6}


def test_until_uses_the_offsets_of_that_time(replay, source, target, topic):
    source.fill(10)
    until_ms = T0_MS + 1000
    for number, (time_ms, group, offset) in enumerate([(T0_MS, "deleted", 4), (until_ms + 1, "later", 8)], 1):
        rows = [GroupOffsets(group, (GroupOffset("t", source.topic_id, 0, offset, None, "", time_ms),))]
        raw = encode_groups(time_ms, rows)
        source.store.put(KEYS.numbered(Series.GROUPS, 1, number), raw, crc32c=crc32c(raw))
    rows = replay("--groups", "--until", format_timestamp(until_ms))["groups"]
    assert [(row["group"], row["target_offset"]) for row in rows] == [("deleted", 4)]
    assert target.committed("deleted", topic) == {0: 4}


def test_refusal_says_how_to_continue_after_until(replay, source, target, topic):
    source.fill(10)
    assert replay("--until", str(T0_MS + 4))["records"] == 4
    words = re.search(r"To add the later records, use `(.*)`", replay(code=4)["error"])[1].split()
    assert replay(*words)["records"] == 6
    assert contents(target.read(topic)) == contents(source.records)


def test_restart_needs_an_empty_target_and_resumes_when_repeated(replay, source, target, topic, monkeypatch):
    source.fill(10)
    source.commit({"reader": {0: 4}})
    replay("--groups")
    commit(target, "reader", topic, 8)
    words = ("--restart", "--groups")
    assert "has records, but --restart needs an empty one" in replay(*words, code=4)["error"]
    delete_records(target, topic)
    assert [replay(*words, "--dry-run")["records"], replay()["records"]] == [10, 0]
    append = ProgressAppender.append

    def write_and_fail(*arguments):
        append(*arguments)
        raise TierdError("killed")

    with monkeypatch.context() as patch:
        patch.setattr(ProgressAppender, "append", write_and_fail)
        assert replay(*words, code=1)["error"] == "killed"
    assert replay("--restart")["records"] == 10
    source.fill(2)
    assert [(result := replay(*words))["earlier_records"], result["records"]] == [10, 2]
    received = target.read(topic)
    assert contents(received) == contents(source.records)
    assert unread(received, target.committed("reader", topic)) == unread(source.records, {0: 4})
    delete_records(target, topic, received[0][1].offset)
    assert "--restart needs an empty one" in replay(*words, code=4)["error"]
    delete_records(target, topic)
    assert replay(*words)["records"] == 12
    assert contents(target.read(topic)) == contents(source.records)


def test_records_after_the_last_checkpoint_are_reported(run, replay, source, target, topic):
    warning = f"no checkpoint describes some records of {topic}"
    source.fill(3)
    replay()
    replay("--limit", "2", "--append")
    progress_end = target.find_progress_end()
    source.fill(1)
    assert warning not in run().err, "the checkpoints of another replay describe its records"
    target.delete_checkpoints(topic, from_offset=progress_end)
    assert warning in run("--dry-run").err
    assert warning in run().err
    assert warning in run().err, "the duplicates are still there"


def test_single_record_in_a_partition_without_spans_is_reported(run, replay, source, target, topic):
    target.create(topic, partitions=2)
    source.fill(1)
    replay()
    target.produce(topic, b"other", partition=1)
    assert "no checkpoint describes" in run().err


def test_single_record_after_a_run_without_transactions_is_reported(run, replay, source, target, topic):
    source.fill(1)
    replay("--at-least-once")
    assert "no checkpoint describes" not in run().err
    target.produce(topic, b"other", partition=0)
    assert "no checkpoint describes" in run().err


def test_dry_run_does_not_report_the_records_of_a_run_in_progress(run, replay, source, monkeypatch):
    source.fill(3)
    replay()
    source.fill(3)

    def read_and_continue(*arguments):
        records = read_progress(*arguments)
        monkeypatch.setattr(target_history, "read_progress", read_progress)
        replay()
        return records

    monkeypatch.setattr(target_history, "read_progress", read_and_continue)
    result = run("--dry-run")
    assert "no checkpoint describes" not in result.err
    assert "another run is writing to" in result.err


@pytest.mark.parametrize("is_concurrent", [True, False])
def test_replay_that_begins_during_the_checks_of_another_is_reported(run, replay, source, monkeypatch, is_concurrent):
    source.fill(3)
    monkeypatch.setattr("tierd.recovery.replay.planner.had_transactions", lambda *_: True)
    create = ReplayPlanner.create

    def create_and_replay(*arguments):
        create(*arguments)
        monkeypatch.setattr(ReplayPlanner, "create", create)
        replay("--limit", "2" if is_concurrent else "0")

    monkeypatch.setattr(ReplayPlanner, "create", create_and_replay)
    result = run()
    assert (result.code, "after this run had found it empty" in result.err) == (0, is_concurrent)


def test_aborted_records_after_the_last_checkpoint_are_not_reported(run, replay, source, target, topic, monkeypatch):
    source.fill(3)
    replay()
    transactions.write(transactions.producer(target.address, "killed"), topic, [b"aborted"], commit=False)
    result = run()
    assert (result.code, "no checkpoint describes" in result.err) == (0, False)
    denied = TargetError("denied", KafkaError.TOPIC_AUTHORIZATION_FAILED)
    monkeypatch.setattr(target_history, "find_with_records_from", Mock(side_effect=denied))
    result = run()
    assert (result.code, "denied; assuming that the records" in result.err) == (0, True)


def test_restart_of_a_new_topic_can_be_repeated(replay, source):
    source.fill(3)
    assert [replay("--restart")["records"] for _ in range(2)] == [3, 0]


def test_last_marker_of_an_unreadable_target_is_not_reported(run, replay, source, monkeypatch):
    source.fill(3)
    replay()
    denied = TargetError("denied", KafkaError.TOPIC_AUTHORIZATION_FAILED)
    monkeypatch.setattr(target_history, "find_with_records_from", Mock(side_effect=denied))
    result = run()
    assert (result.code, "denied" in result.err, "no checkpoint describes" in result.err) == (0, False, False)
