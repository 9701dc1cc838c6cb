"""Gives recovered or promoted topics the settings archived from Kafka, and logs those that are not applied."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace

from tierd.broker.partitions.registry import TopicRow
from tierd.config.source_policy import SourcePolicy
from tierd.config.topic_changes import shortens_retention
from tierd.config.topic_definitions import to_texts
from tierd.config.topic_precedence import TopicDefaults
from tierd.config.topic_settings import MAX_PARTITIONS, TopicSettings
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, KafkaTopicSettings
from tierd.tiering.core.source_policies import index_policies
from tierd.tiering.metadata.kafka_restore_policy import explain_unsupported, split_settings

log = logging.getLogger(__name__)


def apply_kafka_settings(
    rows: Sequence[TopicRow], file: KafkaTopicFile | None, defaults: TopicDefaults, *, apply_retention: bool
) -> list[TopicRow]:
    if file is None:
        return list(rows)
    by_id, recovered = file.by_id(), {row.id for row in rows}
    for topic in file.topics:
        if topic.deleted_ms is None and topic.topic_id not in recovered:
            fields = {"topic": topic.topic, "partitions": topic.partitions, "settings": _format(topic.overrides or {})}
            log.warning("a Kafka topic is not recovered, because the bucket has no records of it", extra=fields)
    policies = index_policies(file.topics)

    def configure(row: TopicRow) -> TopicRow:
        if row.id not in by_id or _is_configured(row):
            return row
        row = apply_topic_settings(row, by_id[row.id], apply_retention)
        settings = defaults.resolve(row.name, row.config, adopted=row.adopted)
        policy = policies.get(row.id, SourcePolicy.UNKNOWN)
        return keep_limits(row, defaults.apply_source_policy(row.name, settings, policy), defaults)

    return [configure(row) for row in rows]


def keep_limits(row: TopicRow, before: TopicSettings, defaults: TopicDefaults) -> TopicRow:
    """Give the topic the total retention limits of *before* if own mode would delete more. Its own settings stay."""
    if not shortens_retention(before, defaults.resolve(row.name, row.config, adopted=row.adopted)):
        return row
    limits = {name: to_texts(before)[name] for name in ("retention.ms", "retention.bytes")}
    return replace(row, config={**limits, **row.config})


def _is_configured(row: TopicRow) -> bool:
    """Whether the topic file has settings from tierd, which are newer. Watch mode records only compaction."""
    return dict(row.config) not in ({}, {"cleanup.policy": "compact"})


def apply_topic_settings(
    row: TopicRow, settings: KafkaTopicSettings, apply_retention: bool, *, keeps_compaction: bool = False
) -> TopicRow:
    """Return *row* with Kafka's settings applied.

    With *keeps_compaction*, Kafka's cleanup policy applies even if *row* is not marked as compacted.
    """
    split = split_settings(settings, {"cleanup.policy": "compact"} if keeps_compaction else row.config)
    config = {**row.config, **split.applied, **(split.retention if apply_retention else {})}
    if settings.overrides is None:
        log.warning("Kafka's settings are unknown: tierd was not permitted to read them", extra={"topic": row.name})
    elif config:
        log.info("applying Kafka's topic settings", extra={"topic": row.name, "settings": _format(config)})
    if not apply_retention and (limits := {name: text for name, text in split.retention.items() if text != "-1"}):
        fields = {"topic": row.name, "settings": _format(limits)}
        log.warning("not applying Kafka's retention, which would delete records (see --apply-retention)", extra=fields)
    for name, text in split.unsupported.items():
        fields = {"topic": row.name, "setting": f"{name}={text}", "why": str(explain_unsupported(name, text))}
        log.warning("not applying a Kafka topic setting", extra=fields)
    return replace(row, config=config, partitions=max(row.partitions, min(settings.partitions, MAX_PARTITIONS)))


def _format(config: Mapping[str, str]) -> str:
    return " ".join(f"{name}={text}" for name, text in sorted(config.items())) or "defaults"
