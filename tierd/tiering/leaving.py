"""Tracks files that await deletion."""

from pathlib import Path

from tierd.base.clock import Clock
from tierd.storage.view import PartitionView

_GRACE_MS = 5_000
"""The broker deletes files slightly after they are due."""


class PendingFileDeletes:
    """The bytes in each data directory that belong to deleted segments and wait for `file.delete.delay.ms`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pending: dict[Path, list[tuple[int, int]]] = {}

    def changed(self, before: PartitionView | None, after: PartitionView | None) -> None:
        """Account for a new view of a partition. *after* is None if the partition was deleted."""
        if before is None:
            return
        if after is None:
            self._add(before, sum(segment.size_bytes for segment in before.closed) + before.active_bytes)
        elif after.local_start > before.local_start and after.directory == before.directory:
            self._add(
                before, sum(segment.size_bytes for segment in before.closed if segment.next_base <= after.local_start)
            )

    def _add(self, view: PartitionView, size_bytes: int) -> None:
        due_ms = self._clock.monotonic_ms() + view.settings.file_delete_delay_ms + _GRACE_MS
        self._pending.setdefault(view.directory.parent, []).append((due_ms, size_bytes))

    def bytes_in(self, directory: Path) -> int:
        now_ms = self._clock.monotonic_ms()
        pending = [entry for entry in self._pending.get(directory, ()) if entry[0] > now_ms]
        self._pending[directory] = pending
        return sum(size_bytes for _, size_bytes in pending)
