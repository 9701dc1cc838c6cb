"""The cursors of all archived partitions, and which of them the next cut has to visit. Event loop thread only.

A cut visits only the partitions that have changed, so idle ones cost nothing. A change must not be forgotten if its cut
fails. `take_cut` therefore moves the changed partitions to `_unconfirmed`, which only `confirm` clears.

`take_cut` only notes the log ends. `plan` and `confirm` do the rest in slices, between which clients are served.
"""

from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.broker.common.cut_listener import CutDemands
from tierd.broker.common.tasks import iter_slices
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.broker.wal.backlog import Backlog, ByteLimits, Overdue, find_overdue
from tierd.broker.wal.cursor import Cursor, Step
from tierd.remote.wal.cut import LoggedEnd
from tierd.storage.log.file_ranges import UNLIMITED_BYTES

_CURSORS_PER_SLICE = 200
_STEPS_PER_SLICE = 40


class CutInterrupted(TierdError):
    """A log no longer has what it had at the instant of the cut. The next cut takes a new instant."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CutPlan:
    """The state of the changed logs at the instant of a cut, and the steps that `plan` derives from it."""

    sequence: int
    log_ends: Mapping[Partition, int]
    rewinds: Mapping[Partition, int]
    """`Partition.rewinds`, where it is not 0."""
    waiting: Set[PartitionId]
    """The partitions that were not known to continue the bucket's log."""
    removed: tuple[PartitionId, ...]
    steps: dict[Cursor, Step] = field(default_factory=dict)
    flush_ends: dict[Partition, int] = field(default_factory=dict)
    """The offsets up to which logs must be durable, including internal ones."""
    paths: set[str] = field(default_factory=set)
    """The files that the steps read."""


class CursorTable:
    """Valid for one tierer process. Call `take_cut` and `plan` for each cut, and `confirm` if that has succeeded."""

    def __init__(self, partitions: PartitionManager, stored: Mapping[PartitionId, LoggedEnd], sequence: int) -> None:
        self._partitions = partitions
        self._cursors: dict[PartitionId, Cursor] = {}
        self._changed: dict[Partition, None] = {}
        """The partitions that have changed since the last `take_cut`. They add themselves."""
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
        """Whether the WAL may lack records. A roll, an eviction or a deletion is a change that adds none."""
        changed: Iterable[Partition] = self._changed
        if self._generation != self._partitions.generation:  # A new partition does not report its changes yet.
            changed = (*changed, *(item for item in self._partitions if item.changes is None and item.log.log_end))
        is_logged = (item.deleted or (item.tiered and item.log.log_end == item.logged_end) for item in changed)
        return bool(self._unconfirmed) or not all(is_logged)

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

    def take_cut(self, sequence: int) -> CutPlan:
        """Note the state of the changed logs at this instant."""
        if self._generation != self._partitions.generation:
            self._follow_partitions({}, sequence)
        self._unconfirmed.update(self._changed)
        self._changed.clear()
        return CutPlan(
            sequence=sequence,
            log_ends={partition: partition.log.log_end for partition in self._unconfirmed},
            rewinds={partition: partition.rewinds for partition in self._unconfirmed if partition.rewinds},
            waiting=frozenset(self._partitions.waiting),
            removed=tuple(self._removed),
        )

    async def plan(self, plan: CutPlan, demands: CutDemands, backlog: Backlog, *, is_late: bool) -> None:
        """Select the batches of the cut. Only `confirm` records them as logged. Raise CutInterrupted."""
        cursors: list[Cursor] = []
        overdue: list[Overdue] = []
        async for partitions in iter_slices(plan.log_ends, _CURSORS_PER_SLICE):
            for cursor in filter(None, [self._begin_cut(plan, partition) for partition in partitions]):
                cursors.append(cursor)
                if not cursor.partition.is_gone:
                    overdue += find_overdue(cursor, demands, is_late=is_late)
        limits = backlog.choose_limits(overdue)
        async for piece in iter_slices(cursors, _STEPS_PER_SLICE):
            for cursor in piece:
                self._add_step(plan, cursor, limits)

    def _begin_cut(self, plan: CutPlan, partition: Partition) -> Cursor | None:
        """Return the cursor of a partition that gets a step."""
        end = plan.log_ends[partition]
        if partition.internal:  # It has no ranges, but the cut depends on its state.
            plan.flush_ends[partition] = end
        cursor = self._cursors.get(partition.id)
        has_begun = end > 0 and not (plan.waiting and partition.id in plan.waiting)
        if cursor is None or cursor.partition is not partition or not has_begun:
            return None
        cursor.begin_cut(end, plan.sequence)
        return cursor

    def _add_step(self, plan: CutPlan, cursor: Cursor, limits: ByteLimits) -> None:
        partition = cursor.partition
        if partition.rewinds != plan.rewinds.get(partition, 0):
            raise CutInterrupted(f"the log of {partition} was shortened while a WAL object was prepared")
        step = plan.steps[cursor] = self._plan_step(cursor, limits)
        for item in step.update.ranges:
            plan.paths.add(item.path)
            plan.flush_ends[partition] = item.stop

    def _plan_step(self, cursor: Cursor, limits: ByteLimits) -> Step:
        """An error in one log must not fail the cut for the others."""
        if cursor.partition.is_gone:
            return cursor.plan_without_log()
        new_bytes = limits.new.get(cursor, UNLIMITED_BYTES)
        repeated_bytes = limits.repeated.get(cursor, UNLIMITED_BYTES)
        try:
            return cursor.plan_step(new_bytes, repeated_bytes)
        except (TierdError, OSError) as error:
            self._partitions.check_disk_error(cursor.partition, error)
            return cursor.plan_failure(str(error))

    async def note_failure(self, plan: CutPlan) -> None:
        """Record that the object of *plan* may exist."""
        async for cursors in iter_slices(plan.steps, _CURSORS_PER_SLICE):
            for cursor in cursors:
                cursor.offered_end = max(cursor.offered_end, plan.steps[cursor].update.logged_end)

    async def confirm(self, plan: CutPlan, left_out: Set[PartitionId]) -> None:
        """Advance the cursors, except for the partitions that the tierer has *left_out*.

        If it is cancelled, the next cut repeats the steps of the other cursors, as after a failure.
        """
        unconfirmed: dict[Partition, None] = {}
        behind = set()
        async for cursors in iter_slices(plan.steps, _CURSORS_PER_SLICE):
            for cursor in cursors:
                is_left_out = bool(left_out) and cursor.partition.id in left_out
                if not is_left_out:
                    cursor.advance(plan.steps[cursor])
                if cursor.is_behind:
                    behind.add(cursor.partition.id)
                if is_left_out or cursor.is_behind or cursor.repetition is not None:
                    unconfirmed[cursor.partition] = None
        self._removed.clear()
        self._unconfirmed = unconfirmed
        self.behind = behind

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
