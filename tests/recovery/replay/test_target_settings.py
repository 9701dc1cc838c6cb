"""The settings of a new target, and the report of those that a target lacks."""

import re
from dataclasses import replace

import pytest
from confluent_kafka import KafkaError

from tierd.base.errors import StartRefused
from tierd.recovery.replay import target_settings
from tierd.recovery.replay.planner import plan_topics, replica_warnings
from tierd.recovery.replay.target_settings import (
    SettingsScope,
    TargetTopic,
    describe_not_applied,
    find_not_applied,
    plan_changes,
    plan_target_settings,
)
from tierd.recovery.restore.topic_settings import SkippedSetting
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings

DIFFERENCE = "message.timestamp.difference.max.ms"


class ManagedCluster:
    """Responds to validate-only requests. *policy* returns the error message for a topic's settings, or None."""

    def __init__(self, policy=lambda _: None, broker=(), brokers=1, only_default=False):
        self.policy, self.broker, self.requests = policy, dict(broker), 0
        self.broker_ids = list(range(brokers))
        self.only_default = only_default
        self.allowed_partitions, self.validated_partitions = range(1000), 0

    def broker_settings(self):
        return self.broker

    def create_topics(self, planned, *, validate_only):
        assert validate_only
        self.requests += 1
        messages = {topic.name: self.policy(topic.requested) for topic in planned}
        messages |= {topic.name: "Wrong factor" for topic in planned if self.only_default and topic.requested_replicas}
        messages |= {topic.name: "Wrong size" for topic in planned if topic.partitions not in self.allowed_partitions}
        self.validated_partitions += sum(topic.partitions for topic in planned)
        return {name: KafkaError(KafkaError.POLICY_VIOLATION, text) for name, text in messages.items() if text}

    def format_error(self, error):
        return error.str()

    def explain(self, action, error):
        return f"cannot {action}: {error.str()}"


def archive(overrides, config=(), inherited=()):
    fields = {"partitions": 1, "replication_factor": 3, "overrides": overrides, "inherited": dict(inherited)}
    return plan_target_settings(dict(config), KafkaTopicSettings(topic="t", topic_id=None, **fields))


def plan(archived, cluster=None):
    """Return the planned topic, and the reason for each setting that it lacks."""
    target = plan_topics(cluster or ManagedCluster(), {"copy": (1, archived)})["copy"]
    return target, {f"{item.name}={item.value}": item.reason for item in find_not_applied(archived, target)}


@pytest.mark.parametrize(
    ("name", "value", "reason"),
    [
        ("compression.type", "gzip", None),
        ("max.message.bytes", "5000000", None),
        ("segment.ms", "600000", None),
        ("retention.ms", "-1", None),
        ("retention.ms", str(2**63 - 1), None),
        ("retention.ms", "1000", "would delete replayed records"),
        ("retention.bytes", "1000", "would delete replayed records"),
        ("cleanup.policy", "compact", "would delete replayed records"),
        ("message.timestamp.type", "LogAppendTime", "would replace archived timestamps"),
        ("message.timestamp.before.max.ms", "1000", "would reject archived timestamps"),
        ("message.timestamp.after.max.ms", "1000", "would reject archived timestamps"),
        (DIFFERENCE, "1000", "no such setting"),
        ("min.insync.replicas", "2", "replication factor is not readable"),
        ("remote.storage.enable", "true", "tiered storage"),
        ("leader.replication.throttled.replicas", "0:1", "old cluster"),
        ("confluent.value.schema.validation", "true", "no such setting"),
    ],
)
def test_each_archived_setting_is_applied_or_named(name, value, reason):
    for archived in (archive({name: value}), plan_target_settings({name: value}, None)):
        target, lacking = plan(archived)
        assert (target.max_age, target.max_lead, target.retention_bytes) == (None, None, None)
        if reason is None or (name == "cleanup.policy" and not archived.reasons):  # it was archived as compacted
            assert (target.requested[name], lacking) == (value, {})
        else:
            assert target.requested.get(name) != value
            assert reason in lacking.pop(f"{name}={value}")
            assert not lacking


def test_new_target_is_compacted_only_if_the_topic_was_archived_as_compacted():
    overrides = {"cleanup.policy": "compact"}
    assert [plan(archive(overrides, config))[0].is_compacted for config in ({}, overrides)] == [False, True]


@pytest.mark.parametrize(("replicas", "expected"), [("1", None), ("2", "2"), ("3", "2")])
def test_min_insync_replicas_needs_as_many_replicas(replicas, expected):
    cluster = ManagedCluster(broker={"default.replication.factor": replicas})
    target, lacking = plan(archive({}, inherited={"min.insync.replicas": "2"}), cluster)
    assert (target.requested.get("min.insync.replicas"), len(lacking)) == (expected, expected is None)


@pytest.mark.parametrize(
    ("message", "max_requests"),
    [("Invalid value for {}.", 3), ("Not permitted", 16), ("Only retention.ms and cleanup.policy, not {}", 16)],
)
def test_refused_settings_are_dropped_in_few_requests_for_all_topics(message, max_requests):
    cluster = ManagedCluster(
        lambda asked: next((message.format(n) for n in (DIFFERENCE, "flush.ms") if n in asked), None)
    )
    archived = archive({"flush.ms": "5", "compression.type": "gzip"})
    planned = plan_topics(cluster, {f"copy-{number}": (1, archived) for number in range(300)})
    assert cluster.requests <= max_requests
    for target in planned.values():
        assert archived.requested.keys() - target.requested.keys() == {DIFFERENCE, "flush.ms"}
    (skipped,) = find_not_applied(archived, target)
    assert skipped.reason == f"the cluster refuses it, so its default applies: {message.format('flush.ms')}"
    assert len(list(describe_not_applied({"copy": [skipped]}))) == 1


def test_default_that_replaces_a_refused_retention_is_known_before_the_topic_exists():
    cluster = ManagedCluster(lambda asked: "retention.ms" in asked and "No", {"log.retention.hours": "1"})
    target, lacking = plan(archive({"retention.ms": "1000"}), cluster)
    assert target.max_age == (3_600_000, "retention.ms")
    assert list(lacking) == ["retention.ms=-1", "retention.ms=1000"]


def test_topic_that_is_refused_with_any_settings_takes_two_requests():
    cluster = ManagedCluster(lambda _: "Too many partitions")
    refusal = plan_topics(cluster, {"copy": (1, archive({}))})["copy"]
    assert isinstance(refusal, StartRefused)
    assert "cannot create topic copy: Too many partitions; create the topic yourself" in str(refusal)
    assert cluster.requests == 2


def test_existing_target_is_compared_by_value_and_gets_the_rest_later():
    policy = {"cleanup.policy": "compact,delete"}
    archived = archive(policy | {"retention.ms": "5", "remote.storage.enable": "true", "preallocate": "true"}, policy)
    target = TargetTopic(
        "copy", "id", 1, {**archived.values, "cleanup.policy": "compact, delete", "preallocate": "TRUE"}
    )
    assert find_not_applied(archived, target) == []
    target = replace(target, settings={"preallocate": "true"})
    assert list(describe_not_applied({"copy": find_not_applied(archived, target)})) == [
        "topic copy: not applied: cleanup.policy=delete,compact (the topic already exists with another value)",
        "topic copy: not applied: remote.storage.enable=true (it configures Kafka's tiered storage)",
        "topic copy: not applied: retention.ms=5 (it would delete replayed records)",
    ]
    assert plan_changes(archived, target, SettingsScope.SAFE) == {}
    assert plan_changes(archived, target, SettingsScope.ALL) == {
        "cleanup.policy": "delete,compact",
        "retention.ms": "5",
    }


@pytest.mark.parametrize("overrides", [{}, {"message.timestamp.type": "CreateTime"}])
def test_timestamp_settings_that_only_the_replay_needed_return_to_the_default(overrides):
    archived = archive(overrides)
    target = TargetTopic("copy", "id", 1, archived.requested, overridden=frozenset(archived.requested))
    added = {name for name in archived.requested if name.startswith("message.timestamp.")} - overrides.keys()
    for scope in SettingsScope:
        assert plan_changes(archived, target, scope) == dict.fromkeys(added)


def test_every_topic_is_named_and_equal_settings_share_a_line():
    names = [f"topic-{number}" for number in range(300)]
    lacking = {name: [SkippedSetting("retention.ms", "5", "why")] for name in names}
    lines = list(describe_not_applied(lacking | {"complete": []}))
    assert re.findall(r"topic-\d+", " ".join(lines)) == names
    assert (len(lines), max(map(len, lines)) < 1500) == (3, True)


def test_batch_must_fit_into_a_segment():
    assert TargetTopic("copy", "id", 1, {"segment.bytes": "1048576"}).max_batch_bytes == 1048576


def test_more_partitions_and_unexpected_compaction_are_reported():
    target = TargetTopic("copy", "id", 2, {"cleanup.policy": "compact"})
    assert len(list(target_settings.target_warnings(target, 1, {}))) == 2
    assert not list(target_settings.target_warnings(target, 2, target.settings))


def test_progress_topic_must_not_delete():
    with pytest.raises(StartRefused, match=r"cleanup\.policy=compact"):
        target_settings.check_progress_topic(TargetTopic("progress", "id", 1, {"cleanup.policy": "compact,delete"}))


@pytest.mark.parametrize(
    ("brokers", "default", "option", "expected"),
    [(5, "1", None, 3), (3, "", None, 3), (2, "1", None, 2), (1, "1", None, 1), (5, "4", None, 4), (5, "4", 1, 1)],
)
def test_new_target_gets_the_archived_replication_factor_or_a_warning(brokers, default, option, expected):
    cluster = ManagedCluster(broker={"default.replication.factor": default}, brokers=brokers)
    target = plan_topics(cluster, {"copy": (1, archive({"min.insync.replicas": "2"}))}, option)["copy"]
    assert target.replicas == (target.requested_replicas or int(default)) == expected
    assert ("min.insync.replicas" in target.requested) == (expected >= 2)
    assert len(list(replica_warnings([(target, 3)], target, brokers))) == (expected < 3)


def test_refused_replication_factor_becomes_the_default_unless_it_was_given():
    cluster = ManagedCluster(brokers=3, only_default=True)
    target, lacking = plan(archive({}), cluster)
    assert (target.requested_replicas, lacking) == (None, {})
    assert "is the cluster's default, but was 3" in next(replica_warnings([(target, 3)], target, 3))
    assert isinstance(plan_topics(cluster, {"copy": (1, archive({}))}, 3)["copy"], StartRefused)


def test_progress_topic_with_fewer_replicas_than_a_target_is_reported():
    target = TargetTopic("copy", "id", 1, {}, replicas=3)
    (warning,) = replica_warnings([(target, None)], replace(target, name="p", replicas=1), 3)
    assert "progress topic p has replication factor 1" in warning


@pytest.mark.parametrize(("policy", "named"), [("compact", []), ("compact,delete", ["retention.ms=5"])])
def test_retention_is_named_only_if_the_cleanup_policy_uses_it(policy, named):
    archived = archive({"cleanup.policy": policy}, {"cleanup.policy": "compact"}, {"retention.ms": "5"})
    target, lacking = plan(archived)
    assert (target.requested["retention.ms"], list(lacking)) == ("-1", named)
    assert find_not_applied(archived, replace(target, settings={"cleanup.policy": policy, "retention.ms": "5"})) == []


def test_validation_uses_little_of_a_partition_quota():
    cluster = ManagedCluster(lambda asked: DIFFERENCE if DIFFERENCE in asked else None)
    planned = plan_topics(cluster, dict.fromkeys("abcd", (15, archive({}))))
    assert [topic.partitions for topic in planned.values()] == [15] * 4
    assert cluster.validated_partitions <= 2 * 4 + 15


@pytest.mark.parametrize("allowed", [range(10), range(3, 10)])
def test_policy_on_partition_counts_judges_the_real_counts(allowed):
    cluster = ManagedCluster()
    cluster.allowed_partitions = allowed
    planned = plan_topics(cluster, {str(count): (count, archive({})) for count in (5, 20, 30)})
    assert {name for name, topic in planned.items() if isinstance(topic, StartRefused)} == {"20", "30"}
    assert planned["5"].partitions == 5
