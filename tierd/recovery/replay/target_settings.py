"""Decides which settings a target topic gets, and whether it would keep the records. No I/O."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from tierd.base.errors import StartRefused
from tierd.base.text import counted
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.config.topic_definitions import json_value
from tierd.config.value_types import LONG_MAX
from tierd.query.records.plan import ReadPlan
from tierd.query.records.selection import Selection
from tierd.recovery.restore.topic_settings import (
    SkipKind,
    SkippedSetting,
    choose_settings,
    describe_skipped,
    find_ineffective,
    group_topics,
    may_delete_records,
)
from tierd.remote.format.kafka_snapshots import KafkaTopicSettings
from tierd.tiering.snapshots.restore_policy import explain_unsupported

# --- Decides which archived settings a target topic gets and when, and describes those that it lacks. No I/O.
MIN_ISR = "min.insync.replicas"
_POLICY, _TIMESTAMP_TYPE = "cleanup.policy", "message.timestamp.type"
_TIMESTAMP_LIMITS = [f"message.timestamp.{name}.max.ms" for name in ("before", "after", "difference")]
"""Kafka has the first two from 3.6, and the third before 4.0."""
_KEEP_TIMESTAMPS = {_TIMESTAMP_TYPE: "CreateTime", **dict.fromkeys(_TIMESTAMP_LIMITS, str(2**63 - 1))}
REFUSED = "the cluster refuses it, so its default applies"
_EXISTS = "the topic already exists with another value"

SettingChanges = Mapping[str, str | None]
"""The new values by name. None returns a setting to the cluster's default."""


class SettingsScope(StrEnum):
    """The values of `--apply-settings`."""

    SAFE = "safe"
    """The settings that delete no record. They may make the target refuse a further replay."""
    ALL = "all"


@dataclass(frozen=True, slots=True)
class ArchivedSettings:
    """The settings of an archived topic, and those of them that its target should get."""

    requested: Mapping[str, str]
    """What a new target gets if the cluster accepts it."""
    values: Mapping[str, str] = field(default_factory=dict)
    """What the archived topic had."""
    reasons: Mapping[str, str] = field(default_factory=dict)
    """Why an archived setting is not requested, by its name."""
    replicas: int | None = None
    """The replication factor. None unless the topic was archived from Kafka."""


PROGRESS_SETTINGS = ArchivedSettings({_POLICY: "compact", "segment.ms": "14400000", "segment.bytes": "67108864"})
"""Only closed segments are compacted."""


def plan_target_settings(config: Mapping[str, str], source: KafkaTopicSettings | None) -> ArchivedSettings:
    """Apply the rules of a restore, and those for records that arrive through the network into a whole cluster."""
    applied, skipped = choose_settings(config, source, is_for_kafka=True, keeps_all=True, apply_retention=False)
    archived = config.keys() | (() if source is None else source.effective.keys())
    archived -= find_ineffective(applied)
    values = {name: applied[name] for name in applied.keys() & archived} | {item.name: item.value for item in skipped}
    requested = {_POLICY: "delete", **applied, **_KEEP_TIMESTAMPS}
    reasons = {
        item.name: "it would delete replayed records" if item.kind is SkipKind.DELETES_RECORDS else item.reason
        for item in skipped
    }
    if MIN_ISR in reasons and values[MIN_ISR].isdecimal():  # `plan_topics` compares it with the replication factor
        requested[MIN_ISR] = values[MIN_ISR]
        del reasons[MIN_ISR]
    for name in _KEEP_TIMESTAMPS.keys() & applied.keys():
        if applied[name] != requested[name]:
            reasons[name] = f"it would {'replace' if name == _TIMESTAMP_TYPE else 'reject'} archived timestamps"
    return ArchivedSettings(requested, values, reasons, None if source is None else source.replication_factor)


class SettingsSearch[Value: (str, str | None)]:
    """Finds the settings that a cluster accepts for a topic, from its responses to validate-only requests.

    A setting that the error names costs one more request. Otherwise the settings are bisected.
    """

    def __init__(self, settings: Mapping[str, Value]) -> None:
        self._settings: Mapping[str, Value] = settings
        self._untested = [list(settings)]
        self.accepted: dict[str, Value] | None = None
        """None until a request has succeeded, and at the end if the cluster refuses the topic itself."""
        self.refused: dict[str, str] = {}
        """The error for each refused setting."""

    @property
    def is_done(self) -> bool:
        return not self._untested

    @property
    def candidate(self) -> dict[str, Value]:
        return (self.accepted or {}) | {name: self._settings[name] for name in self._untested[-1]}

    def record(self, error: str | None) -> None:
        """Apply the response to `candidate`."""
        candidate, names = self.candidate, self._untested.pop()
        if error is None:
            self.accepted = candidate
        elif not names:
            self._untested.clear()
        else:
            words = re.findall(r"\w+(?:\.\w+)*", error)
            suspects = [name for name in names if name in words] or names
            if len(suspects) == 1:
                self.refused[suspects[0]] = error
                self._untested.append([name for name in names if name != suspects[0]])
            else:
                self._untested += [names[len(names) // 2 :], names[: len(names) // 2], []]
        if self.accepted is not None:
            self._untested = list(filter(None, self._untested))


def find_not_applied(archived: ArchivedSettings, target: TargetTopic) -> list[SkippedSetting]:
    """Return the archived settings that *target* lacks, and those that the cluster has refused to give it."""
    refused = {name: archived.requested[name] for name in target.refused if name not in _TIMESTAMP_LIMITS}
    found = [SkippedSetting(name, value, *target.refused[name]) for name, value in refused.items()]
    for name, value in archived.values.items():
        if refused.get(name) == value:
            continue
        if reason := archived.reasons.get(name):
            found.append(SkippedSetting(name, value, reason))
        else:
            found.append(SkippedSetting(name, value, *target.refused.get(name, (_EXISTS, SkipKind.TOPIC_EXISTS))))
    lacking = (item for item in found if not _is_equal(item.name, item.value, target.settings.get(item.name)))
    return sorted(lacking, key=lambda item: item.name)


def _is_equal(name: str, value: str, other: str | None) -> bool:
    if other is not None and name == _POLICY:
        return set(re.findall(r"\w+", value)) == set(re.findall(r"\w+", other))
    return other is not None and json_value(name, value) == json_value(name, other)


def describe_not_applied(lacking: Mapping[str, Sequence[SkippedSetting]]) -> Iterator[str]:
    """Yield a line for each reason. *lacking* has the settings by target. Similar targets share their lines."""
    for names, skipped in group_topics(lacking):
        yield from describe_skipped(names, skipped)


def plan_changes(archived: ArchivedSettings, target: TargetTopic, scope: SettingsScope) -> SettingChanges:
    """Return what *target* gets once the replay is over. Settings that could harm another cluster are never applied."""
    changes: dict[str, str | None] = dict.fromkeys(_find_temporary_overrides(archived, target))
    for item in find_not_applied(archived, target):
        is_applicable = item.kind is not SkipKind.REFUSED and not explain_unsupported(item.name, item.value)
        is_in_scope = scope is SettingsScope.ALL or not may_delete_records(item.name, item.value)
        if is_applicable and is_in_scope:
            changes[item.name] = item.value
    return changes


def find_postponed(archived: ArchivedSettings, target: TargetTopic) -> list[SettingsScope]:
    """Return the scopes that would change *target*, if they were applied in order."""
    safe = plan_changes(archived, target, SettingsScope.SAFE)
    has_retention = plan_changes(archived, target, SettingsScope.ALL) != safe
    return [scope for scope, is_due in ((SettingsScope.SAFE, safe), (SettingsScope.ALL, has_retention)) if is_due]


def _find_temporary_overrides(archived: ArchivedSettings, target: TargetTopic) -> list[str]:
    """Return the timestamp settings that *target* has for the replay, and that no archived value replaces.

    Unlimited retention and the cleanup policy stay, because the cluster's defaults could delete what the source kept.
    """
    as_created = (name for name, value in _KEEP_TIMESTAMPS.items() if target.settings.get(name) == value)
    return [name for name in as_created if name in target.overridden and name not in archived.values]


# --- Decides whether a target topic would keep the records. No I/O.
RENAME_TARGET = "choose another target with --to-topic or --topic-prefix"
_KAFKA_MAX_MESSAGE_BYTES = 1_048_588
_BEFORE, _AFTER, _DIFFERENCE = (f"message.timestamp.{name}.max.ms" for name in ("before", "after", "difference"))


@dataclass(frozen=True, slots=True)
class TargetTopic:
    name: str
    topic_id: str | None
    """None if the cluster has no topic ids, or the topic is only planned."""
    partitions: int
    settings: Mapping[str, str]
    requested: Mapping[str, str] | None = None
    """The settings to create the topic with. None if it exists."""
    refused: Mapping[str, tuple[str, SkipKind]] = field(default_factory=dict)
    """Why this run creates the topic without a setting, by its name."""
    replicas: int | None = None
    """The replication factor. None if the topic is planned with a default that is not readable."""
    requested_replicas: int | None = None
    """The factor to create the topic with. None for the cluster's default."""
    overridden: frozenset[str] = frozenset()
    """The names of the settings that an existing topic sets itself."""

    @property
    def is_planned(self) -> bool:
        return self.requested is not None

    @property
    def is_compacted(self) -> bool:
        return CleanupPolicy.of(self.settings).is_compacted

    @property
    def max_message_bytes(self) -> int:
        return int(self.settings.get("max.message.bytes", _KAFKA_MAX_MESSAGE_BYTES))

    @property
    def max_batch_bytes(self) -> int:
        """A broker also rejects a batch that is larger than a segment."""
        return min(
            self.max_message_bytes, *(self._limit(f"{kind}segment.bytes") or LONG_MAX for kind in ("", "internal."))
        )

    @property
    def retention_bytes(self) -> int | None:
        return self._retention("retention.bytes")

    @property
    def max_age(self) -> tuple[int, str] | None:
        """The age in milliseconds beyond which a record is deleted or rejected, and the setting responsible."""
        limits = {name: self._limit(name) for name in (_BEFORE, _DIFFERENCE)}
        return _lowest(limits | {"retention.ms": self._retention("retention.ms")})

    @property
    def max_lead(self) -> tuple[int, str] | None:
        """How many milliseconds a timestamp may be in the future, and the setting responsible."""
        return _lowest({name: self._limit(name) for name in (_AFTER, _DIFFERENCE)})

    def _retention(self, name: str) -> int | None:
        return self._limit(name) if CleanupPolicy.of(self.settings).may_have_retention else None

    def _limit(self, name: str) -> int | None:
        value = int(self.settings.get(name, -1))
        return value if 0 <= value < LONG_MAX else None


def _lowest(limits: Mapping[str, int | None]) -> tuple[int, str] | None:
    return min(((value, name) for name, value in limits.items() if value is not None), default=None)


def check_target(target: TargetTopic, plans: list[ReadPlan], selection: Selection) -> None:
    """Raise StartRefused for what is certain without reading records. `RecordChecker` finds the rest."""
    needed = max((plan.log.partition + 1 for plan in plans), default=0)
    if target.partitions < needed:
        raise StartRefused(
            f"topic {target.name} has {counted(target.partitions, 'partition')}, but the records keep their partition "
            f"and need {needed}; add partitions to it, select fewer, or {RENAME_TARGET}"
        )
    if target.settings.get("message.timestamp.type") == "LogAppendTime":
        raise StartRefused(
            f"topic {target.name} has message.timestamp.type=LogAppendTime, which would replace every timestamp; "
            f"set it to CreateTime, or {RENAME_TARGET}"
        )
    for plan in plans if target.retention_bytes is not None else ():  # measuring lists the selected segments
        check_size(target, plan.log.partition, _fully_selected_bytes(plan, selection))


def check_size(target: TargetTopic, partition: int, size_bytes: int) -> None:
    if target.retention_bytes is not None and size_bytes > target.retention_bytes:
        raise StartRefused(
            f"topic {target.name} has retention.bytes={target.retention_bytes}, but partition {partition} would get at "
            f"least {size_bytes} bytes, so its oldest records would be deleted at once; set retention.bytes=-1, or "
            "select fewer records"
        )


def check_progress_topic(topic: TargetTopic) -> None:
    """Raise StartRefused unless the topic keeps every checkpoint."""
    if CleanupPolicy.of(topic.settings) is not CleanupPolicy.COMPACT:
        raise StartRefused(
            f"the progress topic {topic.name} must have cleanup.policy=compact, or it could lose progress; "
            "change that, or choose another with --progress-topic"
        )


def target_warnings(target: TargetTopic, partitions: int, archived: Mapping[str, str]) -> Iterator[str]:
    if target.partitions > partitions:
        yield (
            f"{target.name} has {target.partitions} partitions and the archived topic {partitions}, so producers will "
            "send a key to another partition than its replayed records"
        )
    if target.is_compacted and not CleanupPolicy.of(archived).is_compacted:
        yield f"{target.name} is compacted, unlike the archived topic, so it will keep only the last record of each key"


def _fully_selected_bytes(plan: ReadPlan, selection: Selection) -> int:
    """Return the size of the segments that are known to pass all filters."""
    if selection.filters_contents or selection.limit is not None:
        return 0
    return sum(
        segment.size_bytes
        for read in plan.reads
        if (read.start, read.stop) == ((segment := read.row.remote).base, segment.next_base)
        and (selection.since_ms is None or (segment.smallest_timestamp_ms or -1) >= selection.since_ms)
        and (selection.until_ms is None or (segment.largest_timestamp_ms or LONG_MAX) < selection.until_ms)
    )
