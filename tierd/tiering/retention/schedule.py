"""Tracks which partitions retention must visit, so that a tick costs nothing for the others."""

from collections.abc import Callable
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.deadlines import Deadlines
from tierd.base.ids import PartitionId
from tierd.storage.retention import plan_local_retention
from tierd.storage.view import PartitionView


class RetentionSchedule:
    """The archived partitions that have changed, have unfinished work or have reached a deadline. Event loop only.

    A partition stays due until `defer` is called, so a visit that fails or is cancelled is repeated. Retention
    deadlines are wall clock times that derive from the segments, so a clock jump does not invalidate them.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._due: dict[PartitionId, None] = {}
        self._retention = Deadlines[PartitionId]()
        self._checks = Deadlines[PartitionId]()
        self._with_closed: dict[Path, set[PartitionId]] = {}
        """The partitions that have closed local segments, by data directory."""

    def view_changed(self, before: PartitionView | None, after: PartitionView | None) -> None:
        if before is not None:
            self._with_closed.get(before.directory.parent, set()).discard(before.id)
            self.defer(before.id, retention_ms=None, check_ms=None)
        if after is not None and after.settings.remote_storage_enable:
            if after.closed:
                self._with_closed.setdefault(after.directory.parent, set()).add(after.id)
            self.mark(after.id)

    def mark(self, part: PartitionId) -> None:
        """Make the partition due."""
        self._due[part] = None

    def due(self) -> list[PartitionId]:
        for part in self._retention.pop_due(self._clock.now_ms()) + self._checks.pop_due(self._clock.monotonic_ms()):
            self.mark(part)
        return list(self._due)

    def with_closed_segments(self, is_wanted: Callable[[Path], bool]) -> list[PartitionId]:
        """Return the partitions that have closed local segments in a data directory for which *is_wanted* is true."""
        return [part for directory, parts in self._with_closed.items() if is_wanted(directory) for part in parts]

    def defer(self, part: PartitionId, *, retention_ms: int | None, check_ms: int | None) -> None:
        """Skip the partition until it changes or the earlier deadline passes. *check_ms* is monotonic."""
        self._due.pop(part, None)
        self._retention.set(part, retention_ms)
        self._checks.set(part, check_ms)


def local_deadline_ms(view: PartitionView, *, now_ms: int) -> int | None:
    """Return when local retention expires the oldest local segment, whether or not it is uploaded, or None."""
    removals, retained = plan_local_retention(view, (), now_ms=now_ms)
    if removals:
        return now_ms
    return None if retained is None else retained.due_ms
