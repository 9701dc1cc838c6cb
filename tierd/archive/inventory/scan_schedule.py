"""Chooses the long partitions that each of a daemon's scans lists completely. No I/O."""

from collections import deque
from collections.abc import Mapping

from tierd.base.ids import PartitionId

_BATCH_SEGMENTS = 50_000
"""A scan loads about this many segments in the background, which delays the next one by a few seconds."""


def choose_unlisted(segments: Mapping[PartitionId, int]) -> set[PartitionId]:
    """Return the next batch of the partitions of which only the end is listed, given their numbers of *segments*."""
    chosen: set[PartitionId] = set()
    total = 0
    for part, count in segments.items():
        if total >= _BATCH_SEGMENTS:
            break
        chosen.add(part)
        total += count
    return chosen


class DailyTurns:
    """Gives each partition one turn a day, so that the listing of a large archive is spread over it."""

    def __init__(self, scans_per_day: int) -> None:
        self._scans_per_day = scans_per_day
        self._waiting: deque[PartitionId] = deque()
        self._credit = 0
        """The segments that may be listed, times the scans per day."""

    def take(self, segments: Mapping[PartitionId, int]) -> set[PartitionId]:
        """Return the partitions whose turn has come. Call it once per scan."""
        self._credit += sum(segments.values())
        if not self._waiting:
            self._waiting.extend(segments)
        chosen: set[PartitionId] = set()
        while self._waiting and (cost := segments.get(self._waiting[0], 0) * self._scans_per_day) <= self._credit:
            self._credit -= cost
            chosen.add(self._waiting.popleft())
        return chosen
