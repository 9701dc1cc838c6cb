"""Resolves a topic's effective settings from their layers, and finds conflicts between them.

The precedence, from highest to lowest, is: client overrides (CreateTopics, AlterConfigs), `[topics."NAME"]`,
`[topics."PATTERN"]` from the most specific one, adopted, `--set`, `[defaults]`, environment, built in. Each layer holds
only explicit settings, as validated Kafka-format strings.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from fnmatch import fnmatchcase
from functools import cached_property
from types import MappingProxyType
from typing import Any

from tierd.config.cleanup_policy import SourcePolicy
from tierd.config.topic_definitions import (
    BY_NAME,
    RULES,
    SAME_AS_TOTAL,
    LimitConflict,
    TopicConfigError,
    check_overrides,
    to_fields,
    to_texts,
)
from tierd.config.topic_names import OFFSETS_TOPIC, SCHEMAS_TOPIC, TRANSACTIONS_TOPIC, sort_patterns
from tierd.config.topic_settings import HOUR_MS, MIB, TopicSettings
from tierd.config.value_types import LONG_MAX

COMPACTED_INTERNAL_TOPICS = frozenset({OFFSETS_TOPIC, TRANSACTIONS_TOPIC, "__share_group_state"})
LOCAL_ONLY_TOPICS = COMPACTED_INTERNAL_TOPICS | {"__remote_log_metadata", "__cluster_metadata"}

ADOPTED: Mapping[str, str] = MappingProxyType(
    {
        "cleanup.policy": "delete",
        "local.retention.bytes": "-1",
        "local.retention.ms": "-1",
        "retention.bytes": "-1",
        "retention.ms": "-1",
        "segment.ms": str(LONG_MAX),
    }
)
"""The settings of a topic found in a Kafka log directory: nothing is deleted. The age limit for uploads applies."""

_MIRROR_DEFAULTS: Mapping[str, str] = MappingProxyType(
    {
        "file.delete.delay.ms": "5000",
        "local.retention.bytes": str(128 * MIB),
        "local.retention.ms": str(HOUR_MS),
        "segment.bytes": str(128 * MIB),
        "tierd.acks.durability": "cache",
    }
)
"""A mirror keeps only a short tail of each partition on its disk, and fetches it again after a power failure."""
_WATCH_DEFAULTS: Mapping[str, str] = MappingProxyType({"tierd.archive.max.age.ms": "300000"})
"""Watch mode has no write-ahead log, so the archive age is what is lost with the cluster."""
MIRROR_FORCED: Mapping[str, str] = MappingProxyType({"cleanup.policy": "delete", "remote.storage.enable": "true"})

_NO_OVERRIDES: Mapping[str, str] = MappingProxyType({})
_SCHEMAS_MAX_AGE_MS = 10_000


class Source(StrEnum):
    """The origin of an effective value. The layers are in order of precedence, but FORCED overrides them all."""

    TOPIC = "topic"
    FILE_TOPIC = "file [topics]"
    ADOPTED = "adopted"
    SET = "--set"
    FILE_DEFAULT = "file [defaults]"
    ENVIRONMENT = "environment"
    BUILT_IN = "built in"
    FORCED = "forced"


_RANK = {source: rank for rank, source in enumerate(Source)}


@dataclass(frozen=True, slots=True)
class EffectiveSetting:
    """The effective value of one topic setting as a Kafka-format string, and its source."""

    name: str
    text: str
    source: Source
    configured: str | None = None
    """The value that the source gives, if it is a local limit and the total limit applies instead."""


def is_internal(topic: str) -> bool:
    """Return whether Kafka treats *topic* as internal. Such topics are compacted and never uploaded."""
    return topic in COMPACTED_INTERNAL_TOPICS


@dataclass(frozen=True, kw_only=True)
class TopicDefaults:
    """The topic settings from tierd.toml and `--set`, which apply wherever a client has not overridden them.

    See `Settings.topic_defaults`. The topic "" stands for one that no table but `[topics."*"]` selects.
    """

    tiering: bool
    """Whether a bucket is configured. Without one, no topic is tiered."""
    environment_defaults: Mapping[str, str] = field(default_factory=dict)
    defaults: Mapping[str, str] = field(default_factory=dict)
    set_overrides: Mapping[str, str] = field(default_factory=dict)
    topics: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The `[topics]` tables, by topic name or pattern."""
    mirrored: bool = False
    """Whether the topics are fetched from a Kafka cluster. They are then always uploaded and never compacted."""
    watched: bool = False
    """Whether the daemon is in watch mode."""
    has_own_wal: bool = False
    """Whether the daemon is in own mode and has a write-ahead log."""
    has_conditional_writes: bool = True

    def resolve(
        self, topic: str, created_overrides: Mapping[str, str] = _NO_OVERRIDES, *, adopted: bool = False
    ) -> TopicSettings:
        """Return the effective settings. A local retention limit above the total limit is capped, not rejected.

        *created_overrides* are the client overrides from the registry, already validated by `check_overrides`.
        """
        chosen = self._merge_layers(topic, created_overrides, adopted)
        values: dict[str, Any] = to_fields({name: text for name, (text, _) in chosen.items()})
        for unit in ("ms", "bytes"):
            local = f"local_retention_{unit}"
            total = values.get(f"retention_{unit}")
            values[local] = _cap_local_limit(values.get(local, getattr(_BUILT_IN, local)), total)
        return TopicSettings(**values)

    def resolve_watched(self, topic: str) -> TopicSettings:
        """Return the settings of a topic in watch mode, which counts as adopted."""
        return self.resolve(topic, self._find_watch_defaults(topic), adopted=True)

    def has_general_limit(self, topic: str, settings: TopicSettings) -> bool:
        """Return whether *settings* have a total retention limit that is not from the topic's own table."""
        return bool(self.list_general_limits(topic, settings))

    def list_general_limits(self, topic: str, settings: TopicSettings) -> list[str]:
        limits = {"retention.ms": settings.retention_ms, "retention.bytes": settings.retention_bytes}
        own = self.topics.get(topic, _NO_OVERRIDES)
        return [name for name, limit in limits.items() if limit is not None and name not in own and settings.deletes]

    def apply_source_policy(self, topic: str, settings: TopicSettings, policy: SourcePolicy) -> TopicSettings:
        """Return *settings* without their general limits, unless Kafka's *policy* includes `delete`.

        Local limits stay as they are, because an eviction loses nothing.
        """
        exempt = () if policy is SourcePolicy.DELETE else self.list_general_limits(topic, settings)
        unlimited: dict[str, Any] = to_fields(dict.fromkeys(exempt, "-1"))
        return replace(settings, **unlimited) if unlimited else settings

    def check(
        self, topic: str, created_overrides: Mapping[str, str] = _NO_OVERRIDES, *, adopted: bool = False
    ) -> dict[str, str]:
        """Validate client overrides for CreateTopics and AlterConfigs, and return them in Kafka's format.

        Raise TopicConfigError for unknown names, values out of range, and explicit values that conflict.
        """
        overrides = self.check_stored(topic, created_overrides, adopted=adopted)
        if (conflict := self.find_durability_conflict(self.resolve(topic, overrides, adopted=adopted))) is not None:
            raise TopicConfigError(conflict)
        return overrides

    def find_durability_conflict(self, settings: TopicSettings) -> str | None:
        """Return why this daemon cannot provide the durability in *settings*, or None if it can."""
        if not settings.waits_for_bucket:
            return None
        if not self.has_own_wal:
            need = "own mode with a bucket, and a remote.wal.interval.ms other than 0"
        elif not self.has_conditional_writes:
            need = "a server with conditional writes, and remote.s3.allow.unconditional.writes=false"
        elif not settings.is_uploaded:
            need = "a topic that is archived (remote.storage.enable=true and remote.log.copy.disable=false)"
        else:
            return None
        return f"Invalid value bucket for configuration tierd.acks.durability: it requires {need}"

    def check_stored(self, topic: str, created_overrides: Mapping[str, str], *, adopted: bool) -> dict[str, str]:
        """Like `check`, for overrides from the bucket. A durability that this daemon lacks is no error."""
        overrides = check_overrides(created_overrides)
        for conflict in self._find_conflicts(topic, overrides, adopted):
            raise conflict
        return overrides

    def conflicts(
        self, topic: str, created_overrides: Mapping[str, str] = _NO_OVERRIDES, *, adopted: bool = False
    ) -> Iterator[str]:
        """Yield a message for each conflict between the topic's settings. A local retention limit above the total limit
        is no conflict if it comes from a layer of lower precedence, or from a pattern other than *topic* itself."""
        yield from map(str, self._find_conflicts(topic, created_overrides, adopted))
        if conflict := self.find_durability_conflict(self.resolve(topic, created_overrides, adopted=adopted)):
            yield conflict

    def _find_conflicts(
        self, topic: str, created_overrides: Mapping[str, str], adopted: bool
    ) -> Iterator[TopicConfigError]:
        own = {**self.topics.get(topic, _NO_OVERRIDES), **created_overrides}
        wanted = own.get("remote.storage.enable") == "true"
        invalid = "Invalid value true for configuration remote.storage.enable"
        if wanted and topic in LOCAL_ONLY_TOPICS:
            yield TopicConfigError(f"{invalid}: {topic} is never tiered")
        elif created_overrides.get("remote.storage.enable") == "true" and not self.tiering:
            yield TopicConfigError(f"{invalid}: tierd runs without a bucket (--remote)")
        chosen = self._merge_layers(topic, created_overrides, adopted)
        for unit in ("ms", "bytes"):
            local = f"local.retention.{unit}"
            if local in own or (local in chosen and chosen[local][1] is not Source.FILE_TOPIC):
                yield from _limit_conflict(chosen, local, f"retention.{unit}")

    def in_force(
        self, topic: str, created_overrides: Mapping[str, str] = _NO_OVERRIDES, *, adopted: bool = False
    ) -> list[EffectiveSetting]:
        """Return every setting of the topic with its source, in the order of `RULES`."""
        chosen = self._merge_layers(topic, created_overrides, adopted)
        texts = to_texts(self.resolve(topic, created_overrides, adopted=adopted))
        inert = {rule.name for rule in RULES if rule.field is None}
        configured = {
            rule.name: chosen[rule.name][0] if rule.name in chosen else rule.kind.text(rule.default)
            for rule in (BY_NAME["local.retention.ms"], BY_NAME["local.retention.bytes"])
        }
        return [
            EffectiveSetting(
                name,
                chosen[name][0] if name in chosen and name in inert else text,
                chosen[name][1] if name in chosen else Source.BUILT_IN,
                configured[name] if configured.get(name, text) != text else None,
            )
            for name, text in texts.items()
        ]

    def in_force_watched(self, topic: str) -> list[EffectiveSetting]:
        """Like `in_force`, for the settings that `resolve_watched` returns."""
        built_in = self._find_watch_defaults(topic)
        found = self.in_force(topic, built_in, adopted=True)
        return [replace(item, source=Source.BUILT_IN) if item.name in built_in else item for item in found]

    def _find_watch_defaults(self, topic: str) -> Mapping[str, str]:
        """Return the values that only the topic's own table overrides in watch and mirror mode.

        A schema must reach the archive no later than the records that use it, and stay as long as they do.
        """
        if topic != SCHEMAS_TOPIC:
            return _NO_OVERRIDES
        age_ms = replace(self, mirrored=False).resolve(topic).tierd_archive_max_age_ms
        values = {"retention.ms": "-1", "retention.bytes": "-1"}
        if age_ms is None or age_ms > _SCHEMAS_MAX_AGE_MS:
            values["tierd.archive.max.age.ms"] = str(_SCHEMAS_MAX_AGE_MS)
        return {name: text for name, text in values.items() if name not in self.topics.get(topic, _NO_OVERRIDES)}

    def _merge_layers(
        self, topic: str, created_overrides: Mapping[str, str], adopted: bool
    ) -> dict[str, tuple[str, Source]]:
        is_mirrored = self.mirrored and topic not in LOCAL_ONLY_TOPICS
        layers: list[tuple[Source, Mapping[str, str]]] = [
            (Source.BUILT_IN, _INTERNAL if is_internal(topic) else _NO_OVERRIDES),
            (Source.BUILT_IN, _MIRROR_DEFAULTS if is_mirrored else _NO_OVERRIDES),
            (Source.BUILT_IN, _WATCH_DEFAULTS if self.watched else _NO_OVERRIDES),
            # user defaults do not apply to internal topics
            (Source.ENVIRONMENT, _NO_OVERRIDES if is_internal(topic) else self.environment_defaults),
            (Source.FILE_DEFAULT, _NO_OVERRIDES if is_internal(topic) else self.defaults),
            (Source.SET, _NO_OVERRIDES if is_internal(topic) else self.set_overrides),
            (Source.ADOPTED, ADOPTED if adopted and not is_internal(topic) else _NO_OVERRIDES),
            *((Source.FILE_TOPIC, self.topics[table]) for table in reversed(self.find_tables(topic))),
            (Source.BUILT_IN, self._find_watch_defaults(topic) if is_mirrored else _NO_OVERRIDES),
            (Source.TOPIC, created_overrides),
            (Source.FORCED, MIRROR_FORCED if is_mirrored else _NO_OVERRIDES),
            (Source.FORCED, self._forced_values(topic)),
        ]
        return {name: (text, source) for source, layer in layers for name, text in layer.items() if name in BY_NAME}

    @cached_property
    def _patterns(self) -> tuple[str, ...]:
        return sort_patterns(self.topics)

    def find_tables(self, topic: str) -> list[str]:
        """Return the names of the `[topics]` tables that apply to *topic*, from the highest precedence."""
        patterns = () if topic in LOCAL_ONLY_TOPICS else self._patterns
        return [topic] * (topic in self.topics) + [pattern for pattern in patterns if fnmatchcase(topic, pattern)]

    def _forced_values(self, topic: str) -> Mapping[str, str]:
        return _NO_OVERRIDES if self.tiering and topic not in LOCAL_ONLY_TOPICS else {"remote.storage.enable": "false"}


_BUILT_IN = TopicSettings()
_INTERNAL: Mapping[str, str] = MappingProxyType(
    {
        "cleanup.policy": "compact",
        "compression.type": "producer",
        "local.retention.ms": "-1",
        "remote.storage.enable": "false",
        "segment.bytes": str(100 * MIB),
    }
)


def _cap_local_limit(local: int | None, total: int | None) -> int | None:
    """Cap a local limit at the total limit. None means unlimited, and SAME_AS_TOTAL means the total limit."""
    if local == SAME_AS_TOTAL:
        return total
    if local is None or total is None:
        return total if local is None else local
    return min(local, total)


def _limit_conflict(chosen: Mapping[str, tuple[str, Source]], local: str, total: str) -> Iterator[LimitConflict]:
    if local not in chosen or total not in chosen:
        return
    (local_text, local_source), (total_text, total_source) = chosen[local], chosen[total]
    if _RANK[local_source] > _RANK[total_source]:
        return  # the local limit is only a default for this topic, and is capped
    local_limit, total_limit = int(local_text), int(total_text)
    if total_limit != -1 and (local_limit == -1 or local_limit > total_limit):
        yield LimitConflict(local, local_text, total, total_text)
