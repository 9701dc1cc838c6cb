"""Decides whether missing offsets were consumed and purged by the application that owns their topic. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tierd.config.topic_names import is_repartition_topic_of
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicSettings

_WITHOUT_EXPIRY = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
"""With these settings, only a DeleteRecords request removes records."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PurgeEvidence:
    """What is known about one partition."""

    topic: str
    source_start: int
    """Kafka's log start offset."""
    offsets: Mapping[str, int]
    """The archived offset of each group that has one in the partition."""
    settings: Sequence[KafkaTopicSettings]
    """The topic in each snapshot that may have applied since the last archived record."""


@dataclass(frozen=True, slots=True)
class Purged:
    group: str


@dataclass(frozen=True, slots=True)
class Unexplained:
    why: str


def judge_purge(evidence: PurgeEvidence, stop: int) -> Purged | Unexplained:
    """Judge the missing offsets that end at *stop*.

    A consumer that finds its records deleted resets its offset, so an offset after them does not prove that they were
    read. It counts only for the group that requests the deletions, and only if retention cannot have made them.
    """
    owners = [group for group in evidence.offsets if is_repartition_topic_of(evidence.topic, group)]
    if not owners:
        return Unexplained("the archive has no offset of the application's group")
    owner = max(owners, key=len)
    if others := evidence.offsets.keys() - {owner}:
        return Unexplained(f"group {min(others)!r} also reads the partition, and may have needed them")
    if evidence.offsets[owner] < stop:
        return Unexplained(f"the archived offset of group {owner!r} is only {evidence.offsets[owner]}")
    if evidence.source_start < stop:
        return Unexplained("Kafka is not known to have deleted them")
    known = [settings.effective for settings in evidence.settings if settings.overrides is not None]
    if not known:
        return Unexplained("the topic's retention is unknown; grant DescribeConfigs on it")
    for values in known:
        for name, required in _WITHOUT_EXPIRY.items():
            if values.get(name) != required:
                return Unexplained(f"they may have expired, because the topic's {name} is or was not {required}")
    return Purged(owner)
