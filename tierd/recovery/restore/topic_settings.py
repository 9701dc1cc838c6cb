"""Decides which settings each restored or replayed topic gets. No I/O.

They come from the topic file, which is tierd's description of a topic in the bucket, and from Kafka's topic
configuration as watch mode archived it.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from textwrap import wrap

from tierd.base.text import printable
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.topic_definitions import TopicConfigError, check_overrides
from tierd.config.topic_names import SCHEMAS_TOPIC
from tierd.config.topic_precedence import is_internal
from tierd.recovery.restore.journal import RestoreRequest
from tierd.recovery.restore.plan import RestorePlan, TopicPlan
from tierd.remote.format.kafka_snapshots import KafkaTopicFile, KafkaTopicSettings
from tierd.tiering.snapshots.restore_policy import explain_unsupported, split_settings

_NO_RETENTION = {"retention.ms": "-1", "retention.bytes": "-1"}
_UNLIMITED = ("-1", str(2**63 - 1))
"""The values of a retention limit that delete nothing. Debezium uses the second."""
DELETES_RECORDS = "it would delete restored records; --apply-retention applies it"
_WATCHED_COMPACTED = {"cleanup.policy": "compact"}
"""What watch mode writes to the topic file of any compacted topic."""


class SkipKind(Enum):
    """Why an archived setting is not applied."""

    DELETES_RECORDS = auto()
    REFUSED = auto()
    """The target cluster has refused it."""
    TOPIC_EXISTS = auto()
    """The target topic already exists with another value."""
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class SkippedSetting:
    name: str
    value: str
    reason: str
    kind: SkipKind = SkipKind.OTHER

    def row(self) -> dict[str, str]:
        """Return the entry of `not_applied` in JSON output."""
        return {"name": self.name, "value": self.value, "reason": self.reason}


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoredSettings:
    applied: Mapping[str, str]
    skipped: tuple[SkippedSetting, ...]
    source: KafkaTopicSettings | None
    is_known: bool
    """Whether the bucket has the topic's own settings."""
    is_deleted: bool
    """Whether the bucket records its deletion, Kafka has reported it as deleted, or a newer topic has its name."""
    deleted_ms: int | None = None
    """The deletion time that the bucket records."""
    is_refetched: bool = False
    """Whether `tierd refetch` has replaced it, which is not a deletion."""


@dataclass(frozen=True, slots=True)
class SettingsPlan:
    topics: Mapping[str, RestoredSettings]
    """By the name of the restored topic."""
    unarchived: tuple[KafkaTopicSettings, ...]
    """The topics of the Kafka cluster that the bucket does not have. Empty if only some topics were requested."""


def plan_settings(plan: RestorePlan, file: KafkaTopicFile | None, request: RestoreRequest) -> SettingsPlan:
    by_id = {} if file is None else file.by_id()
    topics = [planned.topic for planned in plan.topics]
    archived = {topic.topic_id for topic in topics} | plan.excluded_ids
    others = () if file is None or request.wanted else file.topics
    return SettingsPlan(
        {item.topic.name: _plan_topic(item, by_id.get(item.topic.topic_id), request) for item in plan.topics},
        tuple(topic for topic in others if topic.topic_id not in archived and topic.deleted_ms is None),
    )


def choose_settings(
    config: Mapping[str, str],
    source: KafkaTopicSettings | None,
    *,
    is_for_kafka: bool,
    keeps_all: bool,
    apply_retention: bool,
) -> tuple[dict[str, str], list[SkippedSetting]]:
    """Return the settings that a topic gets from a restore or a replay, and the archived ones that it does not get.

    *config* is that of the topic file. It takes precedence, because tierd took the topic over after Kafka. Its
    retention is applied unless *keeps_all* is set, and that of *source* only with *apply_retention*.
    """
    own = config
    applied, skipped = dict(_NO_RETENTION) if is_for_kafka or keeps_all else {}, list[SkippedSetting]()
    if source is not None:
        split = split_settings(source, {} if _has_uncompacted_history(source) else config)
        applied |= split.applied
        for name, value in split.retention.items():
            if apply_retention or value in _UNLIMITED:
                applied[name] = value
            else:
                skipped.append(SkippedSetting(name, value, DELETES_RECORDS, SkipKind.DELETES_RECORDS))
        skipped += [SkippedSetting(*item, explain_unsupported(*item) or "") for item in split.unsupported.items()]
        if own == _WATCHED_COMPACTED and "cleanup.policy" in source.effective:
            own = {}
    skipped = [item for item in skipped if item.name not in own]
    for name, value in own.items():
        if keeps_all and name in _NO_RETENTION and value not in _UNLIMITED:
            skipped.append(SkippedSetting(name, value, DELETES_RECORDS, SkipKind.DELETES_RECORDS))
            continue
        if is_for_kafka and (reason := explain_unsupported(name, value)) is not None:
            skipped.append(SkippedSetting(name, value, reason))
            continue
        try:
            applied |= check_overrides({name: value})
        except TopicConfigError:
            skipped.append(SkippedSetting(name, value, "this version of tierd does not accept it"))
    ineffective = find_ineffective(applied)
    return applied, [item for item in skipped if item.name not in ineffective]


def _has_uncompacted_history(source: KafkaTopicSettings) -> bool:
    """The topic file has only the current policy. A schema registry refuses to start without compaction."""
    return source.became_compacted and source.topic != SCHEMAS_TOPIC


def may_delete_records(name: str, value: str) -> bool:
    """Return whether a topic may lose records when it gets this setting."""
    return name == "cleanup.policy" or (name in _NO_RETENTION and value not in _UNLIMITED)


def find_ineffective(settings: Mapping[str, str]) -> set[str]:
    """Return the names of the retention limits if the cleanup policy ignores them."""
    return set(_NO_RETENTION) if CleanupPolicy.of(settings) is CleanupPolicy.COMPACT else set()


def _plan_topic(planned: TopicPlan, source: KafkaTopicSettings | None, request: RestoreRequest) -> RestoredSettings:
    topic = planned.topic
    # Retention may be what deleted the records, and would delete them again.
    has_undeleted = any(partition.undeleted for partition in planned.partitions)
    has_limit = any(topic.config.get(name, "-1") not in _UNLIMITED for name in _NO_RETENTION)
    keeps_all = not request.apply_retention and (has_undeleted or has_limit)
    applied, skipped = choose_settings(
        topic.config,
        source,
        is_for_kafka=request.is_for_kafka,
        keeps_all=keeps_all,
        apply_retention=request.apply_retention,
    )
    is_known = bool(topic.config.keys() - _WATCHED_COMPACTED.keys()) if source is None else source.overrides is not None
    is_replaced = topic.original_name != topic.name and not is_internal(topic.original_name)
    is_deleted = is_replaced or planned.tombstone is not None or (source is not None and source.deleted_ms is not None)
    return RestoredSettings(
        applied=applied,
        skipped=tuple(skipped),
        source=source,
        is_known=is_known or planned.is_created_by_tierd,
        is_deleted=is_deleted and not planned.is_refetched,
        is_refetched=planned.is_refetched,
        deleted_ms=None if planned.tombstone is None else planned.tombstone.deleted_ms,
    )


# --- Describes the archived topic settings that a restore or a replay does not apply. No I/O.
_MAX_NAMES_CHARS = 1_000


def group_topics[Setting: (SkippedSetting, str)](
    skipped: Mapping[str, Sequence[Setting]],
) -> Iterator[tuple[list[str], Sequence[Setting]]]:
    """Yield the topics that lack the same settings, as many at a time as fit in a line."""
    similar: dict[tuple[Setting, ...], list[str]] = defaultdict(list)
    for name, settings in skipped.items():
        similar[tuple(settings)].append(name)
    for settings, names in similar.items():
        for line in wrap(" ".join(names), _MAX_NAMES_CHARS, break_on_hyphens=False) if settings else ():
            yield line.split(), settings


def format_topics(names: Sequence[str]) -> str:
    return f"{'topic' if len(names) == 1 else 'topics'} {', '.join(names)}"


def describe_skipped(names: Sequence[str], skipped: Sequence[SkippedSetting]) -> Iterator[str]:
    """Yield a line for each reason."""
    for reason in dict.fromkeys(item.reason for item in skipped):
        pairs = (printable(f"{item.name}={item.value}") for item in skipped if item.reason == reason)
        yield f"{format_topics(names)}: not applied: {', '.join(pairs)} ({reason})"
