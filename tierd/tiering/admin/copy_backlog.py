"""Tracks the segments that `tierd copy --wait` waits for. Event loop thread only."""

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress

from tierd.base.ids import PartitionId
from tierd.remote.status.views import WaitReason
from tierd.storage.view import PartitionView
from tierd.tiering.upload.scheduler import UploadScheduler

_POLL_S = 0.2
_MAX_IDLE_POLLS = 10
"""After this many polls without a change, the busy partitions are replanned, because a wait can end with time alone."""
_TRANSIENT_REASONS = frozenset({WaitReason.UNFLUSHED, WaitReason.CLEANING})
"""Conditions that clear by themselves shortly, so `copy` waits for them."""


class CopyBacklog:
    """The partitions that have a segment to upload now or shortly. Later rolls are ignored. Call `close` when done.

    Only the partitions that the scheduler reports as changed are replanned. That nothing is left is always confirmed by
    planning all of them.
    """

    def __init__(self, views: Mapping[PartitionId, PartitionView], scheduler: UploadScheduler) -> None:
        self._views = views
        self._scheduler = scheduler
        self._ends = {part: view.active_base for part, view in views.items()}
        self._busy: dict[PartitionId, tuple[int, int]] = {}
        """The number and the total size of each busy partition's planned segments."""
        self._changed: set[PartitionId] = set()
        self._idle_polls = 0
        self._scheduler_idle = asyncio.Event()
        self.segments = 0
        self.size_bytes = 0
        scheduler.listeners.append(self._on_change)

    def close(self) -> None:
        self._scheduler.listeners.remove(self._on_change)

    def refresh(self) -> Collection[PartitionId]:
        """Update the totals and return the busy partitions."""
        changed, self._changed = self._changed, set()
        self._idle_polls = 0 if changed or self._scheduler.in_progress else self._idle_polls + 1
        if self._idle_polls >= _MAX_IDLE_POLLS:
            changed, self._idle_polls = set(self._busy), 0
        for part in changed:
            self._replan(part)
        if not self._busy:
            for part in self._views:
                self._replan(part)
        return self._busy.keys()

    def is_awaited(self, part: PartitionId) -> bool:
        """Return whether the partition's next segment to upload was closed before the command."""
        uncopied = self._scheduler.uncopied(part)
        return bool(uncopied) and uncopied[0].base < self._ends.get(part, 0)

    async def wait(self) -> None:
        """Wait until the next progress report is due, or the uploads have ended."""
        self._scheduler_idle.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(_POLL_S):
                await self._scheduler_idle.wait()

    def _on_change(self, part: PartitionId) -> None:
        self._changed.add(part)
        if not self._scheduler.in_progress:
            self._scheduler_idle.set()

    def _replan(self, part: PartitionId) -> None:
        old = self._busy.get(part, (0, 0))
        if (new := self._planned(part)) is None:
            self._busy.pop(part, None)
            new = (0, 0)
        else:
            self._busy[part] = new
        self.segments += new[0] - old[0]
        self.size_bytes += new[1] - old[1]

    def _planned(self, part: PartitionId) -> tuple[int, int] | None:
        """Return the number and the size of the partition's planned segments, or None if it is not busy."""
        if part not in self._views:
            return None
        plan = self._scheduler.plan(part)
        is_transient = plan.waiting is not None and plan.waiting.reason in _TRANSIENT_REASONS
        expected = self._scheduler.uncopied(part) if is_transient else plan.segments
        if (expected and expected[0].base < self._ends.get(part, 0)) or self._scheduler.repairs(part):
            return len(plan.segments), sum(segment.size_bytes for segment in plan.segments)
        return None
