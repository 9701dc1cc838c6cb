"""Resolves KIP-848 subscription regexes (RE2 syntax) to topic names, and caches the results."""

from collections.abc import Callable
from typing import Final

from tierd.broker.common.coordinator_ports import ApiError, TopicLookup
from tierd.broker.common.regex import InvalidPattern, Pattern
from tierd.broker.groups.consumer.model import RegexResolver
from tierd.wire.errors import ErrorCode

_MAX_CACHED_PATTERNS: Final = 10_000
_MAX_MATCHED_NAMES: Final = 500_000
"""Maximum total number of matching topic names in the cache."""


def check_pattern(pattern: str) -> None:
    """Raise ApiError if *pattern* is not a valid regular expression."""
    try:
        Pattern(pattern)
    except InvalidPattern as error:
        raise ApiError(ErrorCode.INVALID_REGULAR_EXPRESSION, f"SubscribedTopicRegex is invalid: {error}") from error


def _compiled(pattern: str) -> Pattern | None:
    try:
        return Pattern(pattern)
    except InvalidPattern:
        return None


class RegexMatchCache:
    """An LRU cache of regex matches. A regex is run only against topics that are new to it. Event loop thread only."""

    def __init__(self, topics: TopicLookup) -> None:
        self._topics = topics
        self._names: frozenset[str] = frozenset()
        self._cache: dict[str, tuple[frozenset[str], frozenset[str]]] = {}
        """For each regex, least recently used first: the topic names that were tested, and those that matched."""
        self._matched_count = 0

    def resolver(self, is_visible: Callable[[str], bool]) -> RegexResolver:
        """Return a resolver for the visible topics that fully match a regex. It lists the topics only once, however
        many members use a regex, so it is valid only until the next await."""
        resolved: dict[str, frozenset[str]] = {}

        def topics(pattern: str) -> frozenset[str]:
            if not resolved:
                self._refresh_names()
            if pattern not in resolved:
                matched = self._resolve(pattern)
                visible = frozenset(filter(is_visible, matched))
                resolved[pattern] = visible if len(visible) < len(matched) else matched  # share the set where possible
            return resolved[pattern]

        return topics

    def _refresh_names(self) -> None:
        names = frozenset(self._topics.names())
        if names != self._names:
            for pattern in [pattern for pattern, (tested, _) in self._cache.items() if tested is not self._names]:
                self._pop(pattern)  # unused since the previous change of the topic list
            self._names = names

    def _resolve(self, pattern: str) -> frozenset[str]:
        """Return the topic names that match *pattern*, and cache them.

        An invalid regex matches nothing. It can come from a log written by a broker that accepted it.
        """
        tested, matched = self._pop(pattern)
        if tested is not self._names:
            untested, program = self._names - tested, _compiled(pattern)
            if program is not None:
                matched = (matched & self._names).union(name for name in untested if program.matches(name))
        max_count = _MAX_MATCHED_NAMES - len(matched)
        while self._cache and (len(self._cache) >= _MAX_CACHED_PATTERNS or self._matched_count > max_count):
            self._pop(next(iter(self._cache)))
        self._cache[pattern] = self._names, matched
        self._matched_count += len(matched)
        return matched

    def _pop(self, pattern: str) -> tuple[frozenset[str], frozenset[str]]:
        """Remove and return the regex's cache entry, which is empty if there was none."""
        known = self._cache.pop(pattern, (frozenset[str](), frozenset[str]()))
        self._matched_count -= len(known[1])
        return known
