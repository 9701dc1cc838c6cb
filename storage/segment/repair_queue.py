"""Runs segment repairs in a background thread, or inline if there is none.

The thread does not touch the log's in-memory state, and stages any file that could be replaced concurrently. The event
loop applies the result unless the segment has been removed, and the failed read is retried. Meanwhile the log can be
appended to, rolled, compacted or deleted as usual.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tierd.base.errors import TierdError
from tierd.storage.errors import RepairInProgress
from tierd.storage.segment.segment import Segment

RepairWork = Callable[[], Callable[[], None]]
"""Runs in any thread and returns the step for the event loop. Both raise CorruptFile, DiskFull, OSError."""


@dataclass(frozen=True, slots=True, eq=False)
class RepairTask:
    """A segment repair to run in the background.

    The receiver runs `work` in a thread and the function that it returns on the event loop, then calls
    `RepairQueue.end`.
    """

    segment: Segment
    work: RepairWork


class RepairQueue:
    """The repairs of one data directory, at most one per segment. Event loop thread only."""

    def __init__(self) -> None:
        self.hand_over: Callable[[RepairTask], None] | None = None
        """Passes a task to a thread. If None, repairs run inline."""
        self.ended = 0
        """The number of finished background repairs."""
        self._in_progress: set[Segment] = set()
        self._failed: dict[Segment, TierdError | OSError] = {}

    def do(self, segment: Segment, work: RepairWork) -> None:
        """Run *work* inline, or start it in the background and raise RepairInProgress. If the segment's previous
        background repair failed, raise its error once instead."""
        if self.hand_over is None:
            work()()
            return
        if (error := self._failed.pop(segment, None)) is not None:
            raise error
        if segment not in self._in_progress:
            self._in_progress.add(segment)
            self.hand_over(RepairTask(segment, work))
        self.check(segment)

    def check(self, segment: Segment) -> None:
        """Raise RepairInProgress if *segment* is being repaired."""
        if segment in self._in_progress:
            raise RepairInProgress(f"{segment.where} is being repaired")

    def end(self, repair: RepairTask, error: TierdError | OSError | None = None) -> None:
        """Finish *repair*. The next `do` for the segment raises *error*, and the one after that retries."""
        self.ended += 1
        self._in_progress.discard(repair.segment)
        if error is not None and not repair.segment.gone:
            self._failed[repair.segment] = error

    def busy(self, directory: Path) -> bool:
        """Return whether a segment in the partition directory *directory* is being repaired."""
        return any(segment.directory == directory for segment in self._in_progress)
