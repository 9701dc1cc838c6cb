"""Which archived group offsets and topic settings a restore applies."""

import pytest

from tierd.remote.format.group_offsets import GroupFile, GroupOffset, GroupOffsets
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.tiering.snapshots.restore_policy import merge_group_files, split_settings


def groups(taken_ms, **offsets):
    rows = (GroupOffsets(name, (GroupOffset("t", None, 0, at, None, "", 1),)) for name, at in offsets.items())
    return GroupFile(taken_ms, tuple(rows))


def split(overrides, inherited=(), topic_config=()):
    settings = KafkaTopicSettings(
        topic="t", topic_id=None, partitions=1, replication_factor=3, overrides=overrides, inherited=dict(inherited)
    )
    return split_settings(settings, dict(topic_config))


def test_own_groups_win_unless_the_restore_ends_before_them():
    own, kafka = groups(20, a=1, b=1), groups(10, b=2, c=2)
    assert merge_group_files(own, kafka) == groups(20, a=1, b=1, c=2)
    assert merge_group_files(own, kafka, 15) == groups(10, a=1, b=2, c=2)
    assert (merge_group_files(None, kafka), merge_group_files(own, None)) == (kafka, own)


@pytest.mark.parametrize(
    ("name", "text", "kind"),
    [
        ("max.message.bytes", "5000000", "applied"),
        ("cleanup.policy", "delete", "applied"),
        ("retention.ms", "1000", "retention"),
        ("retention.bytes", "1000", "retention"),
        ("cleanup.policy", "compact", "retention"),
        ("min.insync.replicas", "2", "unsupported"),
        ("local.retention.ms", "1000", "unsupported"),
        ("remote.storage.enable", "false", "unsupported"),
        ("leader.replication.throttled.replicas", "0:1", "unsupported"),
        ("message.format.version", "2.8", "unsupported"),
        ("segment.bytes", "100", "unsupported"),
    ],
)
def test_settings_are_classified(name, text, kind):
    result = split({name: text})
    assert {k: v for k in ("applied", "retention", "unsupported") if (v := getattr(result, k))} == {kind: {name: text}}


def test_only_broker_defaults_that_applications_depend_on_are_applied():
    inherited = {"max.message.bytes": "7", "segment.bytes": "2000000", "cleanup.policy": "compact"}
    result = split({}, inherited, {"cleanup.policy": "compact"})
    assert result.applied == {"max.message.bytes": "7", "cleanup.policy": "compact"}


def test_inherited_builtin_defaults_do_not_become_overrides():
    defaults = {"min.insync.replicas": "1", "max.message.bytes": "1048588", "message.timestamp.type": "CreateTime"}
    assert split({}, defaults).applied == {}
    assert split(defaults, defaults).applied == defaults
    result = split({}, {"min.insync.replicas": "2", "retention.ms": "604800000"})
    assert (result.applied, result.unsupported) == ({}, {"min.insync.replicas": "2"})
    assert result.retention == {"retention.ms": "604800000"}
