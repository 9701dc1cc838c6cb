"""Arithmetic on half-open offset ranges: merging, coverage and gaps."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass

Span = tuple[int, int]
"""Offsets [start, stop)."""


@dataclass(frozen=True, slots=True)
class PendingGap:
    """Offsets [start, stop) that are missing from a log but may still arrive. Consumers wait at *start*."""

    start: int
    stop: int
    stable_to: int
    """Where read_committed consumers wait: the start of a transaction that may end in the missing range."""

    def find_read_end(self, *, committed: bool) -> int:
        return self.stable_to if committed else self.start


def merge_spans(spans: Iterable[Span]) -> list[Span]:
    """Merge adjacent and overlapping ranges, and return them in ascending order."""
    joined: list[Span] = []
    for start, stop in sorted(spans):
        if joined and start <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(joined[-1][1], stop))
        else:
            joined.append((start, stop))
    return joined


def covers(spans: Iterable[Span], start: int, stop: int) -> bool:
    """Return whether *spans* contain every offset in [start, stop)."""
    return any(begin <= start and stop <= end for begin, end in merge_spans(spans))


def intersect(spans: Iterable[Span], start: int, stop: int) -> list[Span]:
    """Return the parts of *spans* within [start, stop)."""
    clipped = ((max(begin, start), min(end, stop)) for begin, end in spans)
    return [(begin, end) for begin, end in clipped if begin < end]


def uncovered(spans: Iterable[Span], start: int, stop: int) -> list[Span]:
    """Return the parts of [start, stop) that none of *spans* contains, in ascending order."""
    gaps: list[Span] = []
    for begin, end in [*sorted(spans), (stop, stop)]:
        if min(begin, stop) > start:
            gaps.append((start, min(begin, stop)))
        start = max(start, end)
    return gaps


def subtract(spans: Iterable[Span], removed: Collection[Span]) -> list[Span]:
    """Return the parts of *spans* that are in none of *removed*."""
    return [rest for span in spans for rest in uncovered(removed, *span)]
