"""Decides which ranges of each WAL object count for the partitions of a plan. No I/O."""

from collections.abc import Iterable, Iterator

from tierd.archive.wal.downloads import WalObject
from tierd.archive.wal.later_runs import LaterRuns
from tierd.archive.wal.plan import PartitionPlan, WalPlan
from tierd.remote.object_keys import WalPosition
from tierd.remote.store import ObjectInfo
from tierd.remote.wal.tables import to_row_key


class RangeFilter:
    """*partitions* must have added offsets or holes. They are identified by their row keys."""

    def __init__(self, plan: WalPlan, partitions: Iterable[PartitionPlan]) -> None:
        self.partitions = {to_row_key(item.part): item for item in partitions}
        self._plan = plan
        self._starts = {key: (item.holes or item.added)[0][0] for key, item in self.partitions.items()}
        self._waiting = sorted(self.partitions, key=lambda key: self.partitions[key].since, reverse=True)
        self._active: list[bytes] = []
        self._epoch = -1

    def select_objects(self) -> dict[WalPosition, ObjectInfo]:
        if not self.partitions:
            return {}
        first, tail = min(item.since for item in self.partitions.values()), self._plan.tail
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
        """Return the offset below which a partition's ranges count, for each that is new or may have changed.

        No range counts before the partition's `since`, or from a later run's first append on.
        """
        unchanged = len(self._active) if position.epoch == self._epoch else 0
        self._epoch = position.epoch
        while self._waiting and self.partitions[self._waiting[-1]].since <= position:
            self._active.append(self._waiting.pop())
        if not (changed := self._active[unchanged:]):
            return {}
        later = LaterRuns(self._plan.claims, position.epoch)
        return {key: later.find_first_append(self.partitions[key].part) for key in changed}
