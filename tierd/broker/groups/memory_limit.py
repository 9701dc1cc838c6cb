"""Memory accounting for groups and offsets. Estimates are measured sizes of the Python objects, rounded up."""

from collections.abc import Callable, Mapping
from typing import Final, Protocol

from tierd.broker.groups.classic.model import GroupLimits
from tierd.broker.groups.errors import GroupMemoryFull
from tierd.wire.offset_records import OffsetCommit

_COMMIT_BYTES: Final = 400

Commits = Mapping[tuple[str, int], OffsetCommit]
"""Committed offsets by (topic, partition)."""


class MeasuredGroup(Protocol):
    counted_bytes: int
    """The bytes currently charged to the group."""

    def held_bytes(self) -> int: ...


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

    def recount(self, group: MeasuredGroup) -> None:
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
