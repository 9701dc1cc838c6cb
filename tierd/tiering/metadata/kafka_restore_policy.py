"""Decides which of Kafka's archived group offsets and topic settings a restore or recovery applies. Pure."""

from collections.abc import Mapping
from dataclasses import dataclass

from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.topic_definitions import BY_NAME, TopicConfigError, check_overrides
from tierd.config.value_types import LONG_MAX
from tierd.remote.metadata.group_offset_files import GroupFile
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings

_POLICY = "cleanup.policy"
_RETENTION_LIMITS = ("retention.ms", "retention.bytes")
_KAFKA_DEFAULTS = {
    _POLICY: "delete",
    "compression.type": "producer",
    "delete.retention.ms": "86400000",
    "max.compaction.lag.ms": str(LONG_MAX),
    "max.message.bytes": "1048588",
    "message.timestamp.after.max.ms": "3600000",
    "message.timestamp.before.max.ms": str(LONG_MAX),
    "message.timestamp.type": "CreateTime",
    "min.compaction.lag.ms": "0",
    "min.insync.replicas": "1",
}
"""Kafka 4's built-in values of the broker defaults on which applications depend. The others tune the old brokers."""


def merge_group_files(own: GroupFile | None, kafka: GroupFile | None, until_ms: int | None = None) -> GroupFile | None:
    """Combine tierd's own group offsets with those archived from Kafka.

    tierd writes group files only after it has taken the topics over, so its version of a group wins. The exception is
    a restore to a time *until_ms* before *own* was taken. The result has the time of the file that wins.
    """
    if own is None or kafka is None:
        return own or kafka
    winner, other = (kafka, own) if until_ms is not None and until_ms < own.taken_ms else (own, kafka)
    known = {group.group for group in winner.groups}
    groups = [*winner.groups, *(group for group in other.groups if group.group not in known)]
    groups.sort(key=lambda group: group.group)
    return GroupFile(winner.taken_ms, tuple(groups), requested_ms=winner.requested_ms)


@dataclass(frozen=True, slots=True)
class SettingsSplit:
    """A topic's Kafka settings, by what a restore does with them. All values are in Kafka's format."""

    applied: Mapping[str, str]
    """Valid for tierd and for a single Kafka broker."""
    retention: Mapping[str, str]
    """Valid too, but they would delete restored records. They are reported, and applied only on request."""
    unsupported: Mapping[str, str]
    """Reported and never applied. `explain_unsupported` gives the reason."""


def split_settings(settings: KafkaTopicSettings, topic_config: Mapping[str, str]) -> SettingsSplit:
    """Classify a topic's overrides and the broker defaults that matter for it.

    *topic_config* is the `config` of the topic file. Compaction counts as retention unless that shows that the topic
    was archived as a compacted one, because it would otherwise remove records that were archived as plain history.
    An inherited value that equals Kafka's built-in default is omitted, because as an override it would hide later
    changes of the cluster's default. Retention limits are kept, because a restored topic has none otherwise.
    """
    inherited = {
        name: text
        for name, text in settings.inherited.items()
        if name in _RETENTION_LIMITS or text != _KAFKA_DEFAULTS.get(name, text)
    }
    was_compacted = CleanupPolicy.of(topic_config).is_compacted
    applied, retention, unsupported = dict[str, str](), dict[str, str](), dict[str, str]()
    for name, text in sorted({**inherited, **(settings.overrides or {})}.items()):
        if explain_unsupported(name, text) is not None:
            unsupported[name] = text
        elif name in _RETENTION_LIMITS or (
            name == _POLICY and CleanupPolicy.parse(text).is_compacted and not was_compacted
        ):
            retention |= check_overrides({name: text})
        else:
            applied |= check_overrides({name: text})
    return SettingsSplit(applied, retention, unsupported)


def explain_unsupported(name: str, text: str) -> str | None:
    """Return why a Kafka topic setting cannot be restored, or None if it can."""
    if name.startswith(("remote.", "local.retention.")):
        return "it configures Kafka's tiered storage"
    if name.endswith(".throttled.replicas"):
        return "it names brokers of the old cluster"
    if name == "min.insync.replicas" and text != "1":
        return "a single broker would reject writes with acks=all"
    if name not in BY_NAME or name.startswith("tierd."):
        return "Kafka 4 has no such setting"
    try:
        check_overrides({name: text})
    except TopicConfigError:
        return "Kafka 4 does not accept this value"
    return None
