"""Selection of a classic group's protocol: each member votes for its first choice among those that all support."""

from collections import Counter
from collections.abc import Iterable, Mapping

from tierd.broker.groups.classic.model import Member

Names = tuple[str, ...]
"""The protocol names that one member supports, in order of preference."""


class ProtocolVotes:
    """Counts the members for each distinct preference list. Even large groups have few distinct lists."""

    def __init__(self) -> None:
        self.lists: dict[Names, int] = {}

    def add(self, member: Member) -> None:
        names = _names(member)
        self.lists[names] = self.lists.get(names, 0) + 1

    def remove(self, member: Member) -> None:
        names = _names(member)
        self.lists[names] -= 1
        if not self.lists[names]:
            del self.lists[names]


def common_protocols(lists: Iterable[Names]) -> set[str]:
    """Return the protocols that every member supports."""
    sets = [set(names) for names in lists]
    return set.intersection(*sets) if sets else set()


def select_protocol(lists: Mapping[Names, int]) -> str | None:
    """Return the protocol with the most votes, or None if none is common to all. The earlier list wins a tie."""
    common = common_protocols(lists)
    votes: Counter[str] = Counter()
    for names, members in lists.items() if common else ():
        votes[next(name for name in names if name in common)] += members
    return max(votes, key=lambda name: votes[name], default=None)


def _names(member: Member) -> Names:
    return tuple(name for name, _ in member.protocols)
