"""Decides which ranges of each object of the write-ahead log a recovery uses. No I/O.

A range is used only if its object is at or after the partition's `since`, and not after the state that the plan is
based on. Its offsets are used only below the first append of every later run (`later_runs.py`).
"""

from collections.abc import Iterable, Iterator

from tierd.archive.wal.downloads import WalObject
from tierd.archive.wal.later_runs import LaterRuns
from tierd.archive.wal.plan import PartitionPlan, WalPlan
from tierd.remote.object_keys import WalPosition
from tierd.remote.store import ObjectInfo
from tierd.remote.wal.tables import to_row_key


class RangeFilter:
    """A filter for the ranges of each WAL object that a recovery uses.

    *partitions* must have added offsets or holes. They are identified by their row keys.
    """

    def __init__(self, plan: WalPlan, partitions: Iterable[PartitionPlan]) -> None:
        self.partitions = {to_row_key(item.part): item for item in partitions}
        self._plan = plan
        self._starts = {key: _find_first_wanted(plan) for key, plan in self.partitions.items()}
        self._waiting = sorted(self.partitions, key=lambda key: self.partitions[key].since, reverse=True)
        """The partitions whose `since` `advance_to` has not reached, with the next one last."""
        self._active: list[bytes] = []
        """The others."""
        self._epoch = -1
        """The epoch of the last position that was passed to `advance_to`."""

    def select_objects(self) -> dict[WalPosition, ObjectInfo]:
        """Return the objects that may have ranges of the partitions, in order."""
        if not self.partitions:
            return {}
        first = min(plan.since for plan in self.partitions.values())
        tail = self._plan.tail
        return {position: info for position, info in tail.objects.items() if first <= position <= tail.state_position}

    def is_needed(self, found: WalObject) -> bool:
        return any(self.iterate_needed(found))

    def iterate_needed(self, found: WalObject) -> Iterator[tuple[bytes, int]]:
        """Yield the partition and the size of each range that may have needed offsets."""
        starts = self._starts
        for key, _, stop, size_bytes, _ in found.iterate_rows():
            if stop > starts.get(key, stop) and self.partitions[key].since <= found.position:
                yield key, size_bytes

    def advance_to(self, position: WalPosition) -> dict[bytes, int]:
        """Return the offset below which a partition's ranges are used from the object at *position* on.

        The result has only the partitions whose `since` is reached now, or all reached ones if the epoch has changed.
        """
        unchanged_count = len(self._active) if position.epoch == self._epoch else 0
        self._epoch = position.epoch
        while self._waiting and self.partitions[self._waiting[-1]].since <= position:
            self._active.append(self._waiting.pop())
        changed = self._active[unchanged_count:]
        if not changed:
            return {}
        later = LaterRuns(self._plan.claims, position.epoch)
        return {key: later.find_first_append(self.partitions[key].part) for key in changed}


def _find_first_wanted(plan: PartitionPlan) -> int:
    spans = plan.holes or plan.added  # The holes precede the added offsets.
    start, _ = spans[0]
    return start
