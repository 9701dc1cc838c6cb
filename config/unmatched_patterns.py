"""Finds the include and exclude patterns that match no topic of a cluster. They may be regular expressions."""

import re
from collections.abc import Collection, Iterator, Sequence

from tierd.base.text import list_some
from tierd.config.topic_names import find_unmatched
from tierd.config.watch import is_archived_by_name, is_topic_selected


def describe_unmatched(
    table: str, include: Sequence[str], exclude: Sequence[str], topics: Collection[str]
) -> list[str]:
    """Return a note for each such pattern. *table* names the settings that have the patterns."""
    archived = {topic for topic in topics if is_archived_by_name(topic, include, exclude)}
    not_included = {topic for topic in topics if topic not in archived and is_topic_selected(topic, ("*",), exclude)}
    specific = [pattern for pattern in include if pattern != "*"]  # a new cluster has no topics
    return [
        *_describe(f"{table}.topics.exclude", find_unmatched(exclude, topics), archived, "archived"),
        *_describe(f"{table}.topics.include", find_unmatched(specific, topics), not_included, "not archived"),
    ]


def _describe(setting: str, patterns: Sequence[str], affected: Collection[str], state: str) -> Iterator[str]:
    for pattern in patterns:
        note = f"{setting}: {pattern!r} matches no topic"
        if names := _match_as_regex(pattern, affected):
            note += (
                f"; as a regular expression it would match {list_some(names)}, which {'are' if names[1:] else 'is'} "
                f"{state}; patterns use *, ? and [a-z], so write * for .*"
            )
        yield note


def _match_as_regex(pattern: str, topics: Collection[str]) -> list[str]:
    try:
        return sorted(filter(re.compile(pattern).fullmatch, topics))
    except re.error, OverflowError:
        return []
