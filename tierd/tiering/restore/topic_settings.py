"""Decides which settings each restored topic gets, from its topic file and from Kafka's archived settings. No I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from tierd.config.topic_definitions import TopicConfigError, check_overrides
from tierd.remote.metadata.kafka_topic_settings import KafkaTopicFile, KafkaTopicSettings
from tierd.remote.status.views import ArchivedTopic
from tierd.tiering.restore.journal import RestoreRequest
from tierd.tiering.restore.plan import RestorePlan

_NO_RETENTION = {"retention.ms": "-1", "retention.bytes": "-1"}
_TIERING_PREFIXES = ("tierd.", "remote.", "local.")
_WATCHED_COMPACTED = {"cleanup.policy": "compact"}
"""What watch mode writes to the topic file of any compacted topic."""


class SkipReason(StrEnum):
    """Why a setting is not applied. The values appear in JSON."""

    RETENTION = "retention"
    REPLICATION = "replication"
    TIERING = "tiering"
    UNSUPPORTED = "unsupported"


@dataclass(frozen=True, slots=True)
class SkippedSetting:
    name: str
    value: str
    reason: SkipReason


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoredSettings:
    applied: Mapping[str, str]
    skipped: tuple[SkippedSetting, ...]
    source: KafkaTopicSettings | None
    is_known: bool
    """Whether the bucket has the topic's own settings."""


@dataclass(frozen=True, slots=True)
class SettingsPlan:
    topics: Mapping[str, RestoredSettings]
    """By the name of the restored topic."""
    unarchived: tuple[KafkaTopicSettings, ...]
    """The topics of the Kafka cluster that the bucket does not have. Empty if only some topics were requested."""


def plan_settings(plan: RestorePlan, file: KafkaTopicFile | None, request: RestoreRequest) -> SettingsPlan:
    by_id = {} if file is None else file.by_id()
    topics = [planned.topic for planned in plan.topics]
    restored = {topic.topic_id for topic in topics}
    others = () if file is None or request.wanted else file.topics
    return SettingsPlan(
        {topic.name: _choose_settings(topic, by_id.get(topic.topic_id), request) for topic in topics},
        tuple(topic for topic in others if topic.topic_id not in restored and topic.deleted_ms is None),
    )


def _choose_settings(
    topic: ArchivedTopic, source: KafkaTopicSettings | None, request: RestoreRequest
) -> RestoredSettings:
    """Settings in the topic file take precedence, because tierd took the topic over after Kafka."""
    kafka = {} if source is None else source.effective
    own = {} if topic.config == _WATCHED_COMPACTED and "cleanup.policy" in kafka else topic.config
    applied, skipped = dict(_NO_RETENTION) if request.is_for_kafka else {}, []
    for name, value in sorted({**kafka, **own}.items()):
        reason = _skip_reason(name, value, request, is_own=name in own)
        if reason is None:
            try:
                applied |= check_overrides({name: value})
            except TopicConfigError:
                reason = SkipReason.UNSUPPORTED
        if reason is not None:
            skipped.append(SkippedSetting(name, value, reason))
    is_known = own.keys() - _WATCHED_COMPACTED.keys() if source is None else source.overrides is not None
    return RestoredSettings(applied=applied, skipped=tuple(skipped), source=source, is_known=bool(is_known))


def _skip_reason(name: str, value: str, request: RestoreRequest, *, is_own: bool) -> SkipReason | None:
    if is_own and not request.is_for_kafka:
        return None
    if name in _NO_RETENTION and value != _NO_RETENTION[name] and not (is_own or request.apply_retention):
        return SkipReason.RETENTION
    if name.startswith(_TIERING_PREFIXES):
        return SkipReason.TIERING
    if name.endswith(".throttled.replicas") or (name == "min.insync.replicas" and value != "1"):
        return SkipReason.REPLICATION
    return None
