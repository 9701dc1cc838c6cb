"""The cursors of all archived partitions, and which of them the next cut has to visit. Event loop thread only.

A cut visits only the partitions that have changed, so idle ones cost nothing. A change must not be forgotten if its cut
fails. `plan` therefore moves the changed partitions to `_unconfirmed`, which only `confirm` clears.
"""

from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.broker.common.cut_listener import CutDemands
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.wal.backlog import Backlog, ByteLimits
from tierd.broker.wal.cursor import Cursor, Step
from tierd.remote.wal.cut import LoggedEnd
from tierd.storage.log.file_ranges import UNLIMITED_BYTES


@dataclass(frozen=True, slots=True)
class CutPlan:
    steps: dict[Cursor, Step]
    removed: tuple[PartitionId, ...]
    flush_ends: dict[Partition, int]
    """The offsets up to which logs must be durable, including internal ones."""

    @property
    def paths(self) -> frozenset[str]:
        """The files that the cut reads."""
        return frozenset(item.path for step in self.steps.values() for item in step.update.ranges)


class CursorTable:
    """Valid for one tierer process. Call `plan` for each cut, and `confirm` if that has succeeded."""

    def __init__(self, partitions: PartitionManager, stored: Mapping[PartitionId, LoggedEnd], sequence: int) -> None:
        self._partitions = partitions
        self._cursors: dict[PartitionId, Cursor] = {}
        self._changed: dict[Partition, None] = {}
        """The partitions that have changed since the last `plan`. They add themselves."""
        self._unconfirmed: dict[Partition, None] = {}
        """The partitions of failed cuts, and those that a cut has not completed."""
        self._removed: dict[PartitionId, None] = {}
        """The partitions that have lost their cursor since the last confirmed cut."""
        self._generation = partitions.generation
        self.behind: Collection[PartitionId] = ()
        """The partitions of which the last confirmed cut has left out offsets."""
        self._follow_partitions(stored, sequence)

    @property
    def has_changes(self) -> bool:
        return bool(self._changed or self._unconfirmed)

    def find_logged_end(self, part: PartitionId) -> int:
        cursor = self._cursors.get(part)
        return 0 if cursor is None else cursor.logged_end

    def repeat(self, parts: Iterable[PartitionId], sequence: int) -> None:
        """Log *parts* again, unless that has begun. No cut may be in progress."""
        for cursor in filter(None, map(self._cursors.get, parts)):
            if cursor.repetition is None:
                cursor.repeat(sequence)
                self._changed[cursor.partition] = None

    def restart_repetitions(self, sequence: int) -> None:
        """Begin the repetitions in progress again, from object *sequence* on. No cut may be in progress."""
        for cursor in self._cursors.values():
            if cursor.repetition is not None:
                cursor.repeat(sequence)

    def plan(self, sequence: int, demands: CutDemands, backlog: Backlog, *, is_late: bool) -> CutPlan:
        """Select the batches of the cut. Only `confirm` records them as logged."""
        if self._generation != self._partitions.generation:
            self._follow_partitions({}, sequence)
        self._unconfirmed.update(self._changed)
        self._changed.clear()
        cursors = self._list_unconfirmed_cursors()
        for cursor in cursors:
            cursor.follow_rewind(sequence)
        limits = backlog.choose_limits(cursors, demands, is_late=is_late)
        steps = {cursor: self._plan_step(cursor, limits) for cursor in cursors}
        return CutPlan(steps=steps, removed=tuple(self._removed), flush_ends=self._list_flush_ends(steps))

    def _list_unconfirmed_cursors(self) -> list[Cursor]:
        found = (self._cursors.get(partition.id) for partition in self._unconfirmed if self._has_begun(partition))
        return [cursor for cursor in found if cursor is not None]

    def _plan_step(self, cursor: Cursor, limits: ByteLimits) -> Step:
        """An error in one log must not fail the cut for the others."""
        cursor.cut_end = cursor.partition.log.log_end
        new_bytes = limits.new.get(cursor, UNLIMITED_BYTES)
        repeated_bytes = limits.repeated.get(cursor, UNLIMITED_BYTES)
        try:
            return cursor.plan_step(new_bytes, repeated_bytes)
        except (TierdError, OSError) as error:
            self._partitions.check_disk_error(cursor.partition, error)
            return cursor.plan_failure(str(error))

    def _list_flush_ends(self, steps: Mapping[Cursor, Step]) -> dict[Partition, int]:
        """Internal logs have no ranges, but are flushed too, because the cut depends on their state."""
        ends = {partition: partition.log.log_end for partition in self._unconfirmed if partition.internal}
        for cursor, step in steps.items():
            if step.update.ranges:
                ends[cursor.partition] = step.update.ranges[-1].stop
        return ends

    def confirm(self, plan: CutPlan, left_out: Set[PartitionId]) -> None:
        """Advance the cursors, except for the partitions that the tierer has *left_out*."""
        self._removed.clear()
        self._unconfirmed = {}
        for cursor, step in plan.steps.items():
            is_left_out = step.update.part in left_out
            if not is_left_out:
                cursor.advance(step)
            if is_left_out or cursor.is_behind or cursor.repetition is not None:
                self._unconfirmed[cursor.partition] = None
        self.behind = {cursor.partition.id for cursor in plan.steps if cursor.is_behind}

    def _has_begun(self, partition: Partition) -> bool:
        """Return whether the log has had a record, and is known to continue the bucket's."""
        return partition.log.log_end > 0 and partition.id not in self._partitions.waiting

    def _follow_partitions(self, stored: Mapping[PartitionId, LoggedEnd], sequence: int) -> None:
        """Give each archived partition a cursor, and have archived and internal ones report their changes."""
        self._generation = self._partitions.generation
        previous = self._cursors
        self._cursors = {}
        for partition in self._partitions:
            if partition.tiered:
                cursor = previous.pop(partition.id, None)
                if cursor is None or cursor.partition is not partition:
                    cursor = Cursor.open(partition, stored.get(partition.id), sequence)
                self._cursors[partition.id] = cursor
                self._removed.pop(partition.id, None)
            if not partition.tiered and not partition.internal:
                partition.changes = None
            elif partition.changes is not self._changed:
                partition.changes = self._changed
                self._changed[partition] = None
        self._removed.update(dict.fromkeys(previous))
