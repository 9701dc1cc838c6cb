"""Topics that are not archived by design or by configuration. This is information, not an archiving failure."""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from fnmatch import fnmatchcase
from functools import cache

from tierd.base.text import list_some, printable
from tierd.config.source_cluster import is_archived_by_name
from tierd.config.topic_precedence import LOCAL_ONLY_TOPICS, TopicDefaults
from tierd.config.topic_settings import TopicSettings

log = logging.getLogger(__name__)

UNTIERED = "untiered"
_MAX_NAMED_TOPICS = 10
_MAX_LINES = 20


@dataclass(frozen=True, slots=True)
class ExcludedTopic:
    """An entry of `excluded_topics` in `tierd status --json`. Field names are JSON keys."""

    topic: str
    reason: str
    """`internal`, `excluded`, `not included`, `untiered` or `copy disabled`."""
    detail: str
    remedy: str | None
    """How to have the topic archived, or None if that is impossible."""

    def row(self) -> dict[str, object]:
        return asdict(self)


def check_internal(topic: str) -> ExcludedTopic | None:
    return ExcludedTopic(topic, "internal", "internal to Kafka", None) if topic in LOCAL_ONLY_TOPICS else None


def check_patterns(topic: str, include: Iterable[str], exclude: Sequence[str], table: str) -> ExcludedTopic | None:
    """Return the exclusion that follows from the topic's name. *table* names the settings that have the patterns."""
    if (internal := check_internal(topic)) is not None:
        return internal
    if (pattern := next((text for text in exclude if fnmatchcase(topic, text)), None)) is not None:
        return ExcludedTopic(topic, "excluded", f"excluded by the pattern {pattern}", f"change {table}.topics.exclude")
    if not is_archived_by_name(topic, include, exclude):
        return ExcludedTopic(topic, "not included", "no include pattern matches", f"extend {table}.topics.include")
    return None


def check_settings(topic: str, settings: TopicSettings) -> ExcludedTopic | None:
    """Return the exclusion that follows from the topic's settings in tierd, if any."""
    if not settings.remote_storage_enable:
        return ExcludedTopic(topic, UNTIERED, "remote.storage.enable=false", "set remote.storage.enable=true")
    if settings.remote_log_copy_disable:
        return ExcludedTopic(
            topic, "copy disabled", "remote.log.copy.disable=true", "set remote.log.copy.disable=false"
        )
    return None


def summarize_exclusions(topics: Iterable[ExcludedTopic]) -> Iterator[str]:
    """Yield one line for each cause. The output is bounded, and safe for a terminal."""
    by_cause: dict[tuple[str, str | None], list[str]] = {}
    for excluded in topics:
        by_cause.setdefault((excluded.detail, excluded.remedy), []).append(excluded.topic)
    causes = list(by_cause.items())
    for (detail, remedy), names in causes[:_MAX_LINES]:
        advice = "" if remedy is None else f"; to archive {'it' if len(names) == 1 else 'them'}, {remedy}"
        yield f"not archived ({printable(detail)}): {printable(list_some(names, _MAX_NAMED_TOPICS))}{advice}"
    if omitted := sum(len(names) for _, names in causes[_MAX_LINES:]):
        yield f"not archived (other reasons): {omitted} more; `tierd status --json` lists all"


@dataclass(slots=True)
class ExclusionLog:
    """Logs each excluded topic once, and again if the cause changes."""

    _logged: frozenset[ExcludedTopic] = field(default_factory=frozenset)

    def update(self, topics: Iterable[ExcludedTopic]) -> None:
        """Log the topics that are newly excluded. *topics* are all the topics that are excluded now."""
        before, self._logged = self._logged, frozenset(topics)
        for line in summarize_exclusions(sorted(self._logged - before, key=lambda excluded: excluded.topic)):
            log.info("%s", line)


# --- Looks up tierd's own `remote.storage.enable` for a topic. No I/O. Thread-safe.
@dataclass(slots=True)
class TieredTopics:
    """Resolving a topic's settings is too slow for each change of a partition, so results last until a reload."""

    get_defaults: Callable[[], TopicDefaults]
    _cached: tuple[object, Callable[[str], bool]] = (None, bool)

    def is_tiered(self, topic: str) -> bool:
        defaults = self.get_defaults()
        if self._cached[0] is not defaults:
            self._cached = defaults, cache(lambda name: defaults.resolve_watched(name).remote_storage_enable)
        return self._cached[1](topic)
