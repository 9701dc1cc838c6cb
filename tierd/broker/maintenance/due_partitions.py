"""Finds the partitions in which a roll or retention may be due, without visiting the idle ones.

A deadline is a lower bound: it ignores what can only delay the work, such as a pending upload. It therefore stays
valid until the partition is appended to or its settings change.
"""

from collections.abc import Callable, Iterable

from tierd.base.clock import Clock
from tierd.base.deadlines import Deadlines
from tierd.base.errors import TierdError
from tierd.broker.common.tasks import iter_yielding
from tierd.broker.maintenance.untiered_retention import expired_segments
from tierd.broker.partitions.manager import PartitionManager
from tierd.broker.partitions.partition import Partition
from tierd.storage.retention import has_zero_size_limit

_RESCAN_MS = 3_600_000
"""All deadlines are computed again at this interval, because a repair can change the timestamps of a segment."""
_PARTITIONS_PER_YIELD = 100


class DuePartitions:
    """The partitions whose deadline has passed. Event loop thread only.

    *deadline_ms* receives a partition and the clock, and returns a wall clock time, or None for never.
    """

    def __init__(
        self, partitions: PartitionManager, clock: Clock, deadline_ms: Callable[[Partition, Clock], int | None]
    ) -> None:
        self._partitions = partitions
        self._clock = clock
        self._deadline_ms = deadline_ms
        self._deadlines = Deadlines[Partition]()
        self._changed: dict[Partition, None] = {}
        self._overdue: dict[Partition, None] = {}
        self._generation: int | None = None
        self._rescan_ms = 0

    def mark(self, partitions: Iterable[Partition]) -> None:
        """Have the deadlines of *partitions* computed again."""
        self._changed.update(dict.fromkeys(partitions))

    @property
    def next_deadline_ms(self) -> int | None:
        """The time at which `newly_due` has to be called next, unless a partition is marked before."""
        return self._deadlines.earliest_ms

    async def due(self) -> list[Partition]:
        """Return the partitions that are due. Each is returned again until its deadline has moved."""
        if self._generation != self._partitions.generation or self._clock.monotonic_ms() >= self._rescan_ms:
            self._generation, self._rescan_ms = self._partitions.generation, self._clock.monotonic_ms() + _RESCAN_MS
            self._deadlines, self._changed = Deadlines(), dict.fromkeys(self._partitions)
        self.mark(self._overdue)
        self._overdue = {}
        return await self.newly_due()

    async def newly_due(self) -> list[Partition]:
        """Like `due`, but consider only the partitions that were marked, or whose deadline has just passed."""
        self.mark(self._deadlines.pop_due(self._clock.now_ms()))
        changed, self._changed = self._changed, {}
        due = [
            partition async for partition in iter_yielding(changed, _PARTITIONS_PER_YIELD) if self._is_due(partition)
        ]
        self._overdue.update(dict.fromkeys(due))
        return due

    def _is_due(self, partition: Partition) -> bool:
        """Return whether the partition is due now. If not, record its deadline."""
        try:
            deadline_ms = None if partition.is_gone else self._deadline_ms(partition, self._clock)
        except TierdError, OSError:
            return True  # the work that is due meets the same error and handles it
        if deadline_ms is not None and deadline_ms <= self._clock.now_ms():
            return True
        self._deadlines.set(partition, deadline_ms)
        return False


def roll_deadline_ms(partition: Partition, clock: Clock, *, has_tier: bool) -> int | None:
    """Return the earliest time at which the active segment may have to be rolled or flushed because of its age."""
    local_log, settings = partition.log, partition.log.settings
    if local_log.flush_due(clock.monotonic_ms()) or (
        settings.flush_ms is not None and local_log.durable_end < local_log.log_end
    ):
        return clock.now_ms()
    first_ms = local_log.active_first_append_ms
    limits_ms = settings.roll_ms, settings.archive_roll_ms if has_tier and partition.tiered else None
    return None if first_ms is None else _earliest((first_ms + 1, limit_ms) for limit_ms in limits_ms)


def retention_deadline_ms(partition: Partition, clock: Clock, *, has_tier: bool) -> int | None:
    """Return the earliest time at which retention may roll the active segment or delete an untiered one."""
    settings, active = partition.log.settings, partition.log.active_view()
    segments, is_tiered = [] if active is None else [active], has_tier and partition.tiered
    if active is not None and has_zero_size_limit(settings, tiered=is_tiered):
        return clock.now_ms()
    if not is_tiered and partition.remote is None:
        view = partition.view()
        if (view.closed and view.closed[0].next_base <= view.log_start) or expired_segments(view, clock.now_ms()):
            return clock.now_ms()
        segments += view.closed
    limits = [(segment.age_anchor_ms, settings.retention_ms) for segment in segments if settings.deletes]
    if active is not None and is_tiered and not settings.remote_log_copy_disable:
        limits.append((active.append_ms, settings.local_retention_ms))
    return _earliest(limits)


def _earliest(limits: Iterable[tuple[int, int | None]]) -> int | None:
    """Return the earliest end of the periods, each given by its start and its length, which is None if unlimited."""
    return min((start_ms + length_ms for start_ms, length_ms in limits if length_ms is not None), default=None)
