"""Builds the documents of `tierd topics list` and `describe`, for a running or a stopped daemon. No I/O."""

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any

from tierd.base.errors import UsageError
from tierd.base.ids import NO_ID, Uuid
from tierd.broker.partitions.registry import TopicRow
from tierd.config.cleanup_policy import CleanupPolicy, SourcePolicy, describe_exemption
from tierd.config.mode_defaults import WATCH_TOPIC_SETTINGS
from tierd.config.modes import describe_mode
from tierd.config.topic_definitions import BY_NAME, SAME_AS_TOTAL, json_value
from tierd.config.topic_precedence import EffectiveSetting, Source, TopicDefaults, is_internal
from tierd.config.topic_settings import TopicSettings
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings

Policies = Mapping[Uuid, SourcePolicy]
"""The cleanup policies in Kafka, by topic id."""
_NO_POLICIES: Policies = MappingProxyType({})


class UnknownTopic(UsageError):
    """No topic has this name."""

    def __init__(self, name: str) -> None:
        super().__init__(f"there is no topic {name!r}; `tierd topics list` shows the topics")


def index_kafka_topics(file: KafkaTopicFile | None) -> dict[Uuid, KafkaTopicSettings]:
    return {} if file is None else file.by_id()


def summarize_topic(
    row: TopicRow, defaults: TopicDefaults, mode: str, policies: Policies, in_kafka: KafkaTopicSettings | None
) -> dict[str, Any]:
    """Return the topic's row in `tierd topics list`. As in Kafka, a limit of -1 means unlimited.

    Like the limits, `cleanup_policy` is tierd's setting. Kafka's is None if it is unknown, or if there is no Kafka.
    """
    policy = _find_policy(row, mode, policies)
    settings = defaults.apply_source_policy(_kafka_name(row), _resolve(row, defaults, mode), policy)
    limits = ("retention_ms", "retention_bytes", "local_retention_ms", "local_retention_bytes")
    return {
        "name": row.name,
        "topic_id": None if row.id == NO_ID else str(row.id),
        "partitions": row.partitions,
        "internal": is_internal(row.name),
        "tiered": settings.remote_storage_enable,
        "cleanup_policy": BY_NAME["cleanup.policy"].kind.text(settings.cleanup_policy),
        "kafka_cleanup_policy": None if in_kafka is None else CleanupPolicy.of(in_kafka.effective).value,
        **{name: -1 if (limit := getattr(settings, name)) is None else limit for name in limits},
        **(dict.fromkeys(limits[2:]) if _is_watched(row, mode) else {}),
    }


def describe_topic(
    row: TopicRow,
    defaults: TopicDefaults,
    mode: str,
    policies: Policies = _NO_POLICIES,
    kafka: KafkaTopicFile | None = None,
) -> dict[str, Any]:
    """Return the summary, each setting with the value in force and its source, and the settings in *kafka*."""
    if _is_watched(row, mode):
        settings = {
            item.name: item for item in defaults.in_force_watched(_kafka_name(row)) if item.name in WATCH_TOPIC_SETTINGS
        }
    else:
        settings = {item.name: item for item in defaults.in_force(row.name, row.config, adopted=row.adopted)}
    for name in _list_exempt_limits(row, defaults, mode, policies):
        settings[name] = EffectiveSetting(name, "-1", Source.BUILT_IN)
    return {
        **summarize_topic(row, defaults, mode, policies, index_kafka_topics(kafka).get(row.id)),
        "adopted": row.adopted,
        "overrides": {} if _is_watched(row, mode) else dict(row.config),
        "settings": {name: _describe_setting(settings[name]) for name in sorted(settings)},
        "kafka": describe_kafka_topic(row, kafka),
    }


def explain_unread_settings(error: Exception) -> str:
    return f"cannot read Kafka's settings from the bucket: {str(error) or 'timed out'}"


def explain_exemptions(rows: Iterable[TopicRow], defaults: TopicDefaults, mode: str, policies: Policies) -> list[str]:
    """Return notes on the topics to which a general retention limit does not apply."""
    found = group_exempt_topics(rows, defaults, mode, policies)
    return [describe_exemption(names, policy) for policy, names in found.items() if names]


def group_exempt_topics(
    rows: Iterable[TopicRow], defaults: TopicDefaults, mode: str, policies: Policies
) -> dict[SourcePolicy, set[str]]:
    found: dict[SourcePolicy, set[str]] = {SourcePolicy.COMPACT: set(), SourcePolicy.UNKNOWN: set()}
    for row in rows:
        if _list_exempt_limits(row, defaults, mode, policies):
            found[_find_policy(row, mode, policies)].add(_kafka_name(row))
    return found


def _list_exempt_limits(row: TopicRow, defaults: TopicDefaults, mode: str, policies: Policies) -> list[str]:
    if _find_policy(row, mode, policies) is SourcePolicy.DELETE:
        return []
    return defaults.list_general_limits(_kafka_name(row), _resolve(row, defaults, mode))


def _find_policy(row: TopicRow, mode: str, policies: Policies) -> SourcePolicy:
    """Return a topic's policy in the source. Without a source cluster, all limits apply."""
    return policies.get(row.id, SourcePolicy.UNKNOWN) if describe_mode(mode).has_source else SourcePolicy.DELETE


def describe_kafka_topic(row: TopicRow, file: KafkaTopicFile | None) -> dict[str, Any] | None:
    """Return the settings that the topic has in Kafka, if the snapshot in the bucket has them."""
    topic = None if file is None else file.by_id().get(row.id)
    if file is None or topic is None or topic.overrides is None:
        return None
    settings = {**_kafka_settings(topic.inherited, "kafka broker"), **_kafka_settings(topic.overrides, "kafka topic")}
    return {
        "taken_ms": file.taken_ms,
        "replication_factor": topic.replication_factor,
        "settings": dict(sorted(settings.items())),
    }


def list_changes(old: Iterable[EffectiveSetting], new: Iterable[EffectiveSetting]) -> list[dict[str, Any]]:
    """Return the settings whose value or source differs. A side is None if the setting is absent there."""
    before, after = ({item.name: _describe_setting(item) for item in side} for side in (old, new))
    changed = (name for name in sorted(before.keys() | after.keys()) if before.get(name) != after.get(name))
    return [{"name": name, "before": before.get(name), "after": after.get(name)} for name in changed]


def _is_watched(row: TopicRow, mode: str) -> bool:
    return describe_mode(mode).follows_cluster and not is_internal(row.name)


def _kafka_name(row: TopicRow) -> str:
    """Return the name without the id that is appended when a newer topic has the same name."""
    return row.name.removesuffix(f".{row.id}")


def _resolve(row: TopicRow, defaults: TopicDefaults, mode: str) -> TopicSettings:
    if _is_watched(row, mode):
        return defaults.resolve_watched(_kafka_name(row))
    return defaults.resolve(row.name, row.config, adopted=row.adopted)


def _describe_setting(setting: EffectiveSetting) -> dict[str, Any]:
    derived = None
    if setting.configured is not None:
        total, kind = setting.name.removeprefix("local."), BY_NAME[setting.name].kind
        configured = kind.read_kafka(setting.configured)
        derived = f"-2: same as {total}"
        if configured is None:
            derived = f"no local limit, so {total} applies"
        elif configured != SAME_AS_TOTAL:
            derived = f"{kind.show(configured)}, limited by {total}"
    return {"value": json_value(setting.name, setting.text), "source": setting.source.value, "derived": derived}


def _kafka_settings(texts: Mapping[str, str], source: str) -> dict[str, dict[str, Any]]:
    return {name: {"value": json_value(name, text), "source": source, "derived": None} for name, text in texts.items()}
