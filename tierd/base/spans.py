"""Half-open ranges of offsets: joined, and what they leave out. Pure."""

from collections.abc import Iterable
from dataclasses import dataclass

Span = tuple[int, int]
"""Offsets [start, stop)."""


@dataclass(frozen=True, slots=True)
class Awaited:
    """Offsets [start, stop) that a log lacks and may still get: readers wait before them."""

    start: int
    stop: int
    stable_to: int
    """Readers of committed records wait here: a transaction begins whose end may lie in them."""


def runs(spans: Iterable[Span]) -> list[Span]:
    """Joined where they touch or overlap, ascending."""
    joined: list[Span] = []
    for start, stop in sorted(spans):
        if joined and start <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(joined[-1][1], stop))
        else:
            joined.append((start, stop))
    return joined


def covers(spans: Iterable[Span], start: int, stop: int) -> bool:
    """Whether *spans* hold every offset of [start, stop)."""
    return any(begin <= start and stop <= end for begin, end in runs(spans))


def uncovered(spans: Iterable[Span], start: int, stop: int) -> list[Span]:
    """What of [start, stop) none of *spans* has, ascending."""
    found: list[Span] = []
    for begin, end in [*sorted(spans), (stop, stop)]:
        if min(begin, stop) > start:
            found.append((start, min(begin, stop)))
        start = max(start, end)
    return found
