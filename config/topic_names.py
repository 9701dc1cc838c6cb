"""Topic name validation, with Kafka's rules and messages."""

import re
from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase

MAX_CHARS = 249
KRAFT_LOG = "__cluster_metadata"
"""The KRaft controller's metadata log. It is stored in the log directories but is not a topic."""
OFFSETS_TOPIC = "__consumer_offsets"
TRANSACTIONS_TOPIC = "__transaction_state"
SCHEMAS_TOPIC = "_schemas"
"""The default topic in which Confluent Schema Registry, Karapace and Redpanda store their schemas."""
_LEGAL = re.compile(r"[a-zA-Z0-9._-]+")
_REPARTITION_SUFFIX = re.compile(
    r"-(repartition|subscription-(registration|response)-topic|SUBSCRIPTION-(REGISTRATION|RESPONSE)-\d+-topic)$"
)
"""The longer suffixes are those of foreign-key joins."""


def find_name_error(name: str) -> str | None:
    """Return why *name* is not a valid topic name, or None if it is valid."""
    if not name:
        return "Topic name is invalid: the empty string is not allowed"
    if name in (".", ".."):
        return f"Topic name is invalid: '{name}' is not allowed"
    if len(name) > MAX_CHARS:
        return f"Topic name is invalid: the length of '{name}' is longer than the max allowed length {MAX_CHARS}"
    if not _LEGAL.fullmatch(name):
        return (
            f"Topic name is invalid: '{name}' contains one or more characters other than ASCII alphanumerics, "
            "'.', '_' and '-'"
        )
    if name == KRAFT_LOG:
        return f"Topic name is invalid: '{name}' is reserved for Kafka's metadata log"
    return None


def collision_key(name: str) -> str:
    """Return a key that is equal for colliding names. Kafka's metric names do not distinguish '.' from '_'."""
    return name.replace(".", "_")


def is_repartition_topic(topic: str) -> bool:
    """Whether Kafka Streams would give this name to a topic from which it purges what it has consumed."""
    return _REPARTITION_SUFFIX.search(topic) is not None


def is_repartition_topic_of(topic: str, group: str) -> bool:
    """Like `is_repartition_topic`, for the application whose consumer group is *group*."""
    return topic.startswith(f"{group}-") and is_repartition_topic(topic.removeprefix(f"{group}-"))


def find_streams_owner(topic: str, groups: Iterable[str]) -> str | None:
    """Return the application among *groups* to whose changelog or repartition topic Kafka Streams gives this name."""
    if not (topic.endswith("-changelog") or is_repartition_topic(topic)):
        return None
    return max((group for group in groups if topic.startswith(f"{group}-")), key=len, default=None)


def is_pattern(text: str) -> bool:
    """Whether *text* has a wildcard, so that it can match more than one name."""
    return any(char in text for char in "*?[")


def matches_any(topic: str, patterns: Iterable[str]) -> bool:
    """Whether *topic* matches one of the shell-style *patterns*. A topic name is a pattern that matches only itself."""
    return any(fnmatchcase(topic, pattern) for pattern in patterns)


def find_unmatched(patterns: Iterable[str], topics: Collection[str]) -> list[str]:
    """Return the patterns that match none of *topics*."""
    return [text for text in patterns if text not in topics and not any(fnmatchcase(name, text) for name in topics)]


# --- Table names such as `[topics."logs-*"]`, in which `*` stands for any number of characters.
def is_table_pattern(table: str) -> bool:
    return "*" in table


def find_table_name_error(table: str) -> str | None:
    """Return why *table* is neither a topic name nor a pattern, or None."""
    reason = find_name_error(table.replace("*", "x"))
    if reason is not None and (is_table_pattern(table) or "?" in table or "[" in table):
        return "not a valid pattern: it must be a topic name in which * stands for any characters, such as logs-*"
    return reason


def sort_patterns(tables: Iterable[str]) -> tuple[str, ...]:
    """Return the patterns among *tables*, the most specific first.

    That is the one with the most characters other than `*`, then with the fewest `*`, then the first in ASCII order.
    """
    patterns = filter(is_table_pattern, tables)
    return tuple(sorted(patterns, key=lambda text: (-len(text.replace("*", "")), text.count("*"), text)))
