"""The groups and offsets of one partition of `__consumer_offsets` in memory, with their errors and memory limit."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from tierd.base.errors import TierdError
from tierd.base.ids import NO_ID, Uuid
from tierd.broker.groups.classic_group import ClassicGroup
from tierd.broker.groups.classic_model import GroupLimits
from tierd.broker.groups.consumer.group import ConsumerGroup
from tierd.protocol.codes import ErrorCode
from tierd.protocol.offset_records import CommitKey, OffsetCommit


# --- Offsets committed in open transactions. They are in the log but stay invisible until the commit marker.
class PendingOffsets:
    """The pending transactional offsets of one `__consumer_offsets` partition, by producer id."""

    def __init__(self) -> None:
        self._by_producer: dict[int, dict[CommitKey, OffsetCommit]] = {}
        self._key_counts: dict[str, Counter[CommitKey]] = {}
        """For each group, the number of open transactions that have a pending commit for each key."""

    def __contains__(self, key: CommitKey) -> bool:
        return key in self._key_counts.get(key.group, ())

    def of_group(self, group_id: str) -> Collection[CommitKey]:
        return self._key_counts.get(group_id, ())

    def of_producer(self, producer_id: int) -> Mapping[CommitKey, OffsetCommit]:
        return self._by_producer.get(producer_id, {})

    @property
    def groups(self) -> Collection[str]:
        """The ids of the groups that have pending offsets."""
        return self._key_counts.keys()

    def commits(self) -> Iterator[tuple[CommitKey, OffsetCommit]]:
        for offsets in self._by_producer.values():
            yield from offsets.items()

    def get(self, producer_id: int, key: CommitKey) -> OffsetCommit | None:
        return self._by_producer.get(producer_id, {}).get(key)

    def put(self, producer_id: int, commits: Iterable[tuple[CommitKey, OffsetCommit]]) -> None:
        """Add pending offsets, replacing the transaction's earlier commits for the same keys."""
        offsets = self._by_producer.setdefault(producer_id, {})
        for key, commit in commits:
            if key not in offsets:
                self._key_counts.setdefault(key.group, Counter())[key] += 1
            offsets[key] = commit

    def take(self, producer_id: int) -> dict[CommitKey, OffsetCommit]:
        """Remove and return the offsets of a transaction that has ended."""
        offsets = self._by_producer.pop(producer_id, {})
        for key in offsets:
            self._release(key)
        return offsets

    def drop(self, key: CommitKey) -> list[OffsetCommit]:
        """Remove and return all pending commits of a deleted offset, so that no transaction restores it."""
        dropped = []
        for offsets in self._by_producer.values():
            if key in offsets:
                dropped.append(offsets.pop(key))
                self._release(key)
        return dropped

    def _release(self, key: CommitKey) -> None:
        counts = self._key_counts[key.group]
        counts[key] -= 1
        if not counts[key]:
            del counts[key]
        if not counts:
            del self._key_counts[key.group]


def supersedes(known: OffsetCommit | None, commit: OffsetCommit) -> bool:
    """Return whether a transactional *commit* replaces *known*. The later record wins, not the later marker, so that
    the result is the same after log compaction."""
    return known is None or known.record_offset < commit.record_offset


@dataclass(slots=True)
class Shard:
    """The groups and offsets of one `__consumer_offsets` partition: those whose group id hashes to *index*."""

    index: int
    groups: dict[str, ClassicGroup] = field(default_factory=dict)
    consumers: dict[str, ConsumerGroup] = field(default_factory=dict)
    """KIP-848 groups. A group id is never both here and in `groups`, which holds the classic ones."""
    commits: dict[str, dict[tuple[str, int], OffsetCommit]] = field(default_factory=dict)
    """Committed offsets by group id, then by (topic, partition)."""
    pending: PendingOffsets = field(default_factory=PendingOffsets)
    damaged: dict[str, str] = field(default_factory=dict)
    """The error for each group that is unavailable because one of its records cannot be decoded."""

    def has_offsets(self, group_id: str) -> bool:
        """Return whether the group has committed or pending offsets."""
        return bool(self.commits.get(group_id) or self.pending.of_group(group_id))

    def is_subscribed(self, group_id: str, topic: str) -> bool:
        group = self.consumers.get(group_id) or self.groups.get(group_id)
        return group is not None and group.is_subscribed(topic)

    def validate_simple_commit(self, group_id: str, generation: int, no_group: ErrorCode) -> ErrorCode:
        """Check a commit to a group that does not exist. Only a client that claims no generation may commit.

        *no_group* is the error code with which this API version reports an unknown group.
        """
        if generation < 0:
            return ErrorCode.NONE
        # Kafka creates an empty group at the first such commit, so it would report an unknown member instead.
        return ErrorCode.UNKNOWN_MEMBER_ID if self.has_offsets(group_id) else no_group

    def offsets_of(self, group_id: str) -> set[CommitKey]:
        """Return the keys of the group's committed and pending offsets."""
        known = {CommitKey(group_id, *tp) for tp in self.commits.get(group_id, ())}
        return known | set(self.pending.of_group(group_id))

    def offsets_of_topic(self, topic: str, topic_id: Uuid) -> list[CommitKey]:
        """Return the keys of the committed and pending offsets that must be deleted with the topic."""
        offsets = [
            (CommitKey(group_id, *tp), commit)
            for group_id, commits in self.commits.items()
            for tp, commit in commits.items()
        ]
        offsets += self.pending.commits()
        keys = [key for key, commit in offsets if key.topic == topic and commit.topic_id in (None, NO_ID, topic_id)]
        return list(dict.fromkeys(keys))

    def group_ids(self) -> list[str]:
        """Return all group ids, including those that only have offsets."""
        return list(dict.fromkeys([*self.commits, *self.groups, *self.consumers, *self.pending.groups]))


# --- Exceptions of the group coordinator. The handlers map them to Kafka error codes.
class CoordinatorNotAvailable(TierdError):
    """The group's partition of `__consumer_offsets` is missing, unreadable or unwritable. The client retries later."""


class GroupRecordTooLarge(TierdError):
    """A write would exceed max.message.bytes of `__consumer_offsets`. Retrying does not help."""


class GroupMemoryFull(TierdError):
    """The groups have reached tierd.groups.memory.bytes. Memory is freed when groups or offsets are removed."""


# --- Memory accounting for groups and offsets. Estimates are measured sizes of the Python objects, rounded up.
_COMMIT_BYTES: Final = 400

Commits = Mapping[tuple[str, int], OffsetCommit]
"""Committed offsets by (topic, partition)."""


class GroupMemory:
    """Enforces tierd.groups.memory.bytes across all groups. Event loop thread only."""

    def __init__(self, limits: GroupLimits, reclaim: Callable[[str], None]) -> None:
        """*reclaim* is called at the limit to delete idle groups, except the one whose id it is given."""
        self.held_bytes = 0
        self._limits = limits
        self._reclaim = reclaim

    def reserve(self, growth_bytes: int, group_id: str) -> None:
        """Count *growth_bytes* of *group_id* against the memory limit. Raise GroupMemoryFull, charging nothing, if that
        exceeds the limit."""
        max_bytes = self._limits.memory_bytes
        if growth_bytes > 0 and self.held_bytes + growth_bytes > max_bytes:
            self._reclaim(group_id)
            if self.held_bytes + growth_bytes > max_bytes:
                usage = f"groups use {self.held_bytes} bytes and tierd.groups.memory.bytes is {max_bytes}"
                raise GroupMemoryFull(f"{usage}; delete unused groups or raise the limit")
        self.held_bytes += growth_bytes

    def check(self, more_bytes: int, group_id: str) -> None:
        """Raise GroupMemoryFull if *more_bytes* would exceed the limit. Nothing is charged."""
        self.reserve(more_bytes, group_id)
        self.held_bytes -= more_bytes

    def recount(self, group: ClassicGroup | ConsumerGroup) -> None:
        """Update the memory counted for *group* to its current estimate, for example after members have left."""
        now_bytes = group.held_bytes()
        self.held_bytes += now_bytes - group.counted_bytes
        group.counted_bytes = now_bytes


def offsets_growth_bytes(group_id: str, known: Commits | None, new: Commits) -> int:
    """Return the memory added by committing *new*. *known* holds the group's current offsets, if it has any."""
    replaced = {tp: known[tp] for tp in new if tp in known} if known else {}
    return _commits_bytes(new) - _commits_bytes(replaced) + (offsets_bytes(group_id) if known is None else 0)


def _commits_bytes(commits: Commits) -> int:
    return sum(commit_bytes(topic, commit) for (topic, _), commit in commits.items())


def commit_bytes(topic: str, commit: OffsetCommit) -> int:
    return _COMMIT_BYTES + len(topic) + len(commit.metadata)


def offsets_bytes(group_id: str) -> int:
    """Estimate the fixed memory overhead of a group that has offsets."""
    return _COMMIT_BYTES + len(group_id)
