"""Describes the topic settings that a restore applies and omits."""

import json
from collections.abc import Iterable, Iterator
from typing import Any

from tierd.base.clock import format_timestamp
from tierd.base.text import counted, list_some
from tierd.tools.restore.skipped_settings import describe_skipped, group_topics
from tierd.tools.restore.topic_settings import SettingsPlan


def describe_settings(settings: SettingsPlan) -> Iterator[str]:
    """Yield how the topics differ from the originals. Only the --json document lists the applied settings."""
    for name, topic in settings.topics.items():
        if topic.is_deleted:
            when = "in Kafka" if topic.deleted_ms is None else f"at {format_timestamp(topic.deleted_ms)}"
            yield f"topic {name}: DELETED {when}, but restored as a live topic; --exclude-topic omits it"
        if topic.is_refetched:
            yield f"topic {name}: REPLACED by `tierd refetch`, but restored as a live topic; --exclude-topic omits it"
    for names, skipped in group_topics({name: topic.skipped for name, topic in settings.topics.items()}):
        yield from describe_skipped(names, skipped)
    for other in settings.unarchived:
        shape = f"{counted(other.partitions, 'partition')}, replication factor {other.replication_factor}"
        values = _format_settings(sorted(other.effective.items())) or "unknown"
        yield f"topic {_escape(other.topic)}: NOT RESTORED, its records were not archived; {shape}; settings: {values}"


def describe_replicas(settings: SettingsPlan, *, is_for_kafka: bool) -> Iterator[str]:
    """Warn of the topics that had more than the one replica that a restore writes."""
    factors = {name: topic.source.replication_factor for name, topic in settings.topics.items() if topic.source}
    remedy = "add brokers, then run kafka-reassign-partitions.sh" if is_for_kafka else "tierd does not replicate"
    for factor in sorted({factor for factor in factors.values() if factor > 1}):
        names = [name for name, other in factors.items() if other == factor]
        subject = counted(len(names), "topic gets", "topics get")
        yield f"WARNING: {subject} 1 replica instead of {factor}: {list_some(names)}; {remedy}"


def settings_document(settings: SettingsPlan) -> dict[str, Any]:
    """Return the `topics` and `unarchived_topics` entries of the --json document."""
    topics = [
        {
            "topic": name,
            "deleted": topic.is_deleted,
            "replication_factor": topic.source and topic.source.replication_factor,
            "settings": topic.applied,
            "not_applied": [item.row() for item in topic.skipped],
        }
        for name, topic in settings.topics.items()
    ]
    unarchived = [
        {
            "topic": other.topic,
            "partitions": other.partitions,
            "replication_factor": other.replication_factor,
            "settings": other.effective,
        }
        for other in settings.unarchived
    ]
    return {"topics": topics, "unarchived_topics": unarchived}


def _format_settings(settings: Iterable[tuple[str, str]]) -> str:
    return " ".join(f"{_escape(name)}={_escape(value)}" for name, value in settings)


def _escape(text: str) -> str:
    return text if text.isprintable() else json.dumps(text)
