"""Describes the topic settings that a restore applies and omits."""

import json
from collections.abc import Iterable, Iterator
from typing import Any

from tierd.base.clock import format_timestamp
from tierd.base.text import counted
from tierd.tools.restore.topic_settings import SettingsPlan


def describe_settings(settings: SettingsPlan) -> Iterator[str]:
    for name, topic in settings.topics.items():
        if topic.is_deleted:
            when = "in Kafka" if topic.deleted_ms is None else f"at {format_timestamp(topic.deleted_ms)}"
            yield f"topic {name}: DELETED {when}, but restored as a live topic; --exclude-topic omits it"
        if topic.is_refetched:
            yield f"topic {name}: REPLACED by `tierd refetch`, but restored as a live topic; --exclude-topic omits it"
        if topic.source is not None:
            applied = _format_settings(topic.applied.items()) or "none"
            yield f"topic {name}: replication factor was {topic.source.replication_factor}; settings: {applied}"
        for reason in dict.fromkeys(item.reason for item in topic.skipped):
            skipped = _format_settings((item.name, item.value) for item in topic.skipped if item.reason == reason)
            yield f"topic {name}: not applied: {skipped} ({reason})"
    for other in settings.unarchived:
        shape = f"{counted(other.partitions, 'partition')}, replication factor {other.replication_factor}"
        values = _format_settings(sorted(other.effective.items())) or "unknown"
        yield f"topic {_escape(other.topic)}: NOT RESTORED, its records were not archived; {shape}; settings: {values}"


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
