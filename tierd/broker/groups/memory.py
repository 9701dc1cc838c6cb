"""What all groups together take in memory, as `weight` counts it, and the bound that they share."""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, Protocol

from tierd.broker.groups.codec import Commit
from tierd.broker.groups.errors import NoRoom
from tierd.broker.groups.model import GroupLimits

_COMMIT_BYTES: Final = 400
_LEAST_COMMIT_BYTES: Final = 41
"""Of the record of an offset, without the group's name."""

Commits = Mapping[tuple[str, int], Commit]
"""By topic and partition."""


class Counted(Protocol):
    """A group of either protocol."""

    counted_bytes: int
    """What is put down to it."""

    def held_bytes(self) -> int: ...


class GroupMemory:
    """Loop thread only."""

    def __init__(self, limits: GroupLimits, make_room: Callable[[str], None]) -> None:
        """*make_room* ends groups that nobody misses, but not the one that it is given."""
        self.held_bytes = 0
        self._limits = limits
        self._make_room = make_room

    def take(self, growth_bytes: int, group_id: str) -> None:
        """Count *growth_bytes* more, for *group_id*. Raises NoRoom; then nothing is counted."""
        most_bytes = self._limits.memory_bytes
        if growth_bytes > 0 and self.held_bytes + growth_bytes > most_bytes:
            self._make_room(group_id)
            if self.held_bytes + growth_bytes > most_bytes:
                raise NoRoom(f"groups take {self.held_bytes} bytes, tierd.groups.memory.bytes is {most_bytes}")
        self.held_bytes += growth_bytes

    def check(self, more_bytes: int, group_id: str) -> None:
        """Raises NoRoom when the group must not take so much more."""
        self.take(more_bytes, group_id)
        self.held_bytes -= more_bytes

    def recount(self, group: Counted) -> None:
        """Call when members have gone: what was put down to them is free again."""
        now_bytes = group.held_bytes()
        self.held_bytes += now_bytes - group.counted_bytes
        group.counted_bytes = now_bytes


def commits_bytes(commits: Commits, places: Iterable[tuple[str, int]]) -> int:
    """What those of *commits* take that are at *places*."""
    return sum(commit_bytes(place[0], commits[place]) for place in places if place in commits)


def offsets_growth_bytes(group_id: str, known: Commits | None, new: Commits) -> int:
    """How much more the group's offsets take with *new*; *known*: those that it has, if any."""
    more = commits_bytes(new, new) - commits_bytes(known or {}, new)
    return more + (offsets_bytes(group_id) if known is None else 0)


def least_bytes(group_id: str, count: int) -> int:
    """What the records of so many offsets take at least."""
    return count * (_LEAST_COMMIT_BYTES + len(group_id))


def commit_bytes(topic: str, commit: Commit) -> int:
    return _COMMIT_BYTES + len(topic) + len(commit.metadata)


def offsets_bytes(group_id: str) -> int:
    """What a group takes that only keeps offsets."""
    return _COMMIT_BYTES + len(group_id)
