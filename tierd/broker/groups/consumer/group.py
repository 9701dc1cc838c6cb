"""A KIP-848 group in memory: its current state, its members' deadlines and its offset commit checks."""

from collections.abc import Callable, Iterable
from typing import Final

from tierd.broker.common.ports import ApiError
from tierd.broker.common.regex import InvalidPattern, Pattern
from tierd.broker.groups.consumer.state_machine import (
    ConsumerState,
    MemberState,
    PartitionSet,
    RegexResolver,
    TopicIdPartition,
)
from tierd.broker.topics.manager import TopicLookup
from tierd.protocol.codes import ErrorCode

_MEMBER_EPOCH_VERSION = 9
"""The first version of OffsetCommit that can return STALE_MEMBER_EPOCH."""
_STALE_ERRORS = (ErrorCode.STALE_MEMBER_EPOCH, ErrorCode.ILLEGAL_GENERATION)
"""The errors for an outdated epoch, for KIP-848 and classic members respectively."""
_GROUP_BYTES, _MEMBER_BYTES, _PARTITION_BYTES, _TOPIC_BYTES = 2048, 2048, 200, 120
"""Generous memory estimates, excluding the lengths of names."""


def held_bytes(state: ConsumerState) -> int:
    """Estimate the memory usage of a group in *state*."""
    members, target = state.members.values(), state.target.values()
    partitions = sum(len(member.assigned) + len(member.revoking) for member in members) + sum(map(len, target))
    names = (name for member in members for name in (*member.subscribed, member.pattern or ""))
    topics = sum(_TOPIC_BYTES + len(name) for name in names)
    protocols = sum(
        _TOPIC_BYTES + len(name) + len(metadata)
        for member in members
        if member.classic is not None
        for name, metadata in member.classic.protocols
    )
    return _GROUP_BYTES + len(members) * _MEMBER_BYTES + partitions * _PARTITION_BYTES + topics + protocols


class ConsumerGroup:
    """A KIP-848 group. Times are monotonic milliseconds unless stated otherwise. Event loop thread only."""

    def __init__(self, group_id: str, state: ConsumerState, *, session_ms: int, now_ms: int, wall_ms: int) -> None:
        """Each member of *state* gets a full session timeout to send a heartbeat."""
        self.id = group_id
        self.state = state
        self.emptied_ms = wall_ms
        """Wall-clock time at which the last member left or, if later, the group was loaded."""
        self.refreshed_ms: int | None = None
        """When the group last checked its subscribed topics for changes."""
        self.counted_bytes = 0
        """The bytes that `GroupMemory` currently charges to this group."""
        self.scheduled_ms: int | None = None
        """The time for which the next call of `expired_members` is scheduled."""
        self._measured: tuple[ConsumerState, int] | None = None
        self._session_ms = session_ms
        self.wake_ms: int | None = None
        """The latest time to call `expired_members`. It may be early, because heartbeats extend deadlines."""
        self._deadlines = {member_id: now_ms + self._session_timeout_ms(member_id) for member_id in state.members}
        self._revoke_by: dict[str, tuple[int, PartitionSet]] = {}
        """The deadline and the partitions of each member that must revoke some."""
        self._join_by: dict[str, int] = {}
        """The deadline of each classic member that must rejoin."""
        for member_id in state.members:
            self._track_revocation(member_id, now_ms)
        self._set_wake()

    def _set_wake(self) -> None:
        revocations = (time for time, _ in self._revoke_by.values())
        self.wake_ms = min([*self._deadlines.values(), *revocations, *self._join_by.values()], default=None)

    def _wake_by(self, deadline_ms: int) -> int:
        if self.wake_ms is None or deadline_ms < self.wake_ms:
            self.wake_ms = deadline_ms
        return deadline_ms

    def set_state(self, state: ConsumerState, now_ms: int, wall_ms: int, *, sender: str | None = None) -> None:
        """Install a state that has been persisted. *sender* is the member whose heartbeat produced it."""
        if self.state.members and not state.members:
            self.emptied_ms = wall_ms
        self.state = state
        for member_id in [known for known in self._deadlines if known not in state.members]:
            del self._deadlines[member_id]
            self._revoke_by.pop(member_id, None)
            self._join_by.pop(member_id, None)
        if sender is not None and sender in state.members:
            self._join_by.pop(sender, None)
            self.renew_session(sender, now_ms)
            self._track_revocation(sender, now_ms)

    def renew_session(self, member_id: str, now_ms: int) -> None:
        self._deadlines[member_id] = self._wake_by(now_ms + self._session_timeout_ms(member_id))

    def require_rejoin(self, member_id: str, now_ms: int) -> None:
        """Start the rebalance timeout within which a classic member must rejoin, unless it is already running."""
        if member_id not in self._join_by:
            wait_ms = max(self.state.members[member_id].rebalance_timeout_ms, 0)
            self._join_by[member_id] = self._wake_by(now_ms + wait_ms)

    def _session_timeout_ms(self, member_id: str) -> int:
        classic = self.state.members[member_id].classic
        return self._session_ms if classic is None else classic.session_timeout_ms

    def _track_revocation(self, member_id: str, now_ms: int) -> None:
        member = self.state.members[member_id]
        if member.state is not MemberState.UNREVOKED:
            self._revoke_by.pop(member_id, None)
        elif self._revoke_by.get(member_id, (0, None))[1] != member.revoking:
            self._revoke_by[member_id] = self._wake_by(now_ms + max(member.rebalance_timeout_ms, 0)), member.revoking

    def expired_members(self, now_ms: int) -> set[str]:
        """Return the members whose session expired or that missed a deadline to revoke partitions or rejoin."""
        self._set_wake()
        expired = {member_id for member_id, time in self._deadlines.items() if time <= now_ms}
        slow = {member_id for member_id, (time, _) in self._revoke_by.items() if time <= now_ms}
        return expired | slow | {member_id for member_id, time in self._join_by.items() if time <= now_ms}

    def held_bytes(self) -> int:
        return self.counted_bytes + self.growth_bytes(self.state)

    def growth_bytes(self, state: ConsumerState) -> int:
        """Return how many bytes the group would use in *state* beyond those already counted against the memory
        limit."""
        if self._measured is None or self._measured[0] is not state:
            self._measured = state, held_bytes(state)
        return self._measured[1] - self.counted_bytes

    def validate_commit(
        self, member_id: str, epoch: int, version: int, partitions: Iterable[TopicIdPartition]
    ) -> ErrorCode:
        """Check that the member may commit offsets for *partitions* with this version of OffsetCommit.

        An older epoch is accepted for partitions owned since that epoch: the commit raced with a heartbeat response.
        """
        if epoch < 0 and not self.state.members:
            return ErrorCode.NONE  # an admin client
        member = self.state.members.get(member_id)
        if member is not None and member.classic is None and version < _MEMBER_EPOCH_VERSION:
            return ErrorCode.UNSUPPORTED_VERSION
        error = self._check_epoch(member_id, epoch)
        if error in _STALE_ERRORS and self._has_owned_since(member_id, epoch, partitions):
            return ErrorCode.NONE
        return error

    def _has_owned_since(self, member_id: str, epoch: int, partitions: Iterable[TopicIdPartition]) -> bool:
        member = self.state.members[member_id]
        return 0 < epoch < member.epoch and all(member.since.get(tp, member.epoch) <= epoch for tp in partitions)

    def validate_txn_commit(self, member_id: str, epoch: int) -> ErrorCode:
        """Check a TxnOffsetCommit. Its older versions carry no member id and are always accepted."""
        if epoch < 0 and not member_id:
            return ErrorCode.NONE
        error = self._check_epoch(member_id, epoch)
        return ErrorCode.ILLEGAL_GENERATION if error is ErrorCode.STALE_MEMBER_EPOCH else error

    def validate_fetch(self, member_id: str | None, epoch: int) -> ErrorCode:
        """Check that the member may fetch offsets. A request without a member id is always accepted."""
        return ErrorCode.NONE if member_id is None and epoch < 0 else self._check_epoch(member_id or "", epoch)

    def _check_epoch(self, member_id: str, epoch: int) -> ErrorCode:
        member = self.state.members.get(member_id)
        if member is None:
            return ErrorCode.UNKNOWN_MEMBER_ID
        stale = ErrorCode.STALE_MEMBER_EPOCH if member.classic is None else ErrorCode.ILLEGAL_GENERATION
        return ErrorCode.NONE if epoch == member.epoch else stale

    def is_subscribed(self, topic: str) -> bool:
        return any(topic in member.subscribed for member in self.state.members.values())


# --- Resolves KIP-848 subscription regexes (RE2 syntax) to topic names, and caches the results.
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
