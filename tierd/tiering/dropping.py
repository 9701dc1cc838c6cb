"""The last stage of an outage, only if asked for (tierd.disk.drop.bytes): what was never copied leaves the disk, too.

Before it goes the catalog has it as an accepted gap, with the copied end behind it, in one durable step; a run that is
cut off there takes the files away later. What the bucket has goes before anything else, also while it is silent.
"""

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path

from tierd.base.disk import Disk
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.config.units import show_bytes
from tierd.remote.heads import Gap
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.copying import Copying
from tierd.tiering.leaving import Leaving
from tierd.tiering.retention import Retention
from tierd.tiering.state import TierState

log = logging.getLogger(__name__)

WHO = "tierd.disk.drop.bytes"
_MORE = 8
"""So much is dropped that this part of the limit more is free, as everywhere (`storage.reserve`)."""


def oldest(backlogs: Mapping[PartitionId, Sequence[SegmentView]], need_bytes: int) -> dict[PartitionId, int]:
    """Up to which offset each log has to go for *need_bytes*: whole segments, those first that were appended to longest
    ago, and none before those below it. All there is when that is not enough."""
    rows = []
    for order, (part, segments) in enumerate(backlogs.items()):
        since_ms = 0
        for segment in segments:
            since_ms = max(since_ms, segment.append_ms)  # a file's time may be anything: their order is not
            rows.append((since_ms, order, segment.base, part, segment))
    targets: dict[PartitionId, int] = {}
    for _, _, _, part, segment in sorted(rows, key=lambda row: row[:3]):
        if need_bytes <= 0:
            break
        targets[part] = segment.next_base
        need_bytes -= segment.size_bytes
    return targets


class Dropping:
    """Loop thread only."""

    def __init__(self, state: TierState, copying: Copying, retention: Retention, disk: Disk) -> None:
        self._state = state
        self._copying = copying
        self._retention = retention
        self._disk = disk
        self.limit_bytes = state.options.disk_drop_bytes
        self.leaving = Leaving(state.clock)

    async def tick(self) -> None:
        """Go on with what was cut off, then look at each data directory."""
        state = self._state
        if state.stopping or not state.held or state.options.watch is not None:  # there pins go: `watching.keeping`
            return
        for view in list(state.views.values()):
            await self._finish(view)
        if not self.limit_bytes or self._retention.trouble() is not None:
            return
        for directory in {view.directory.parent for view in state.views.values()}:
            await self._relieve(directory)

    async def _finish(self, view: PartitionView) -> None:
        """What was dropped may lie on the disk still: the power was cut, or the broker could not take it away."""
        gaps = self._state.catalog.dropped.of(view.id)
        behind = max((gap.stop for gap in gaps if gap.start <= view.local_start < gap.stop), default=0)
        if behind and view.closed and view.closed[0].next_base <= behind:
            await self._evict(view, behind)

    async def _relieve(self, directory: Path) -> None:
        """What the bucket has first, as far as it was whole when it was looked at last: nobody can ask again now."""
        need_bytes = self._missing_bytes(directory)
        if need_bytes <= 0:
            return
        copied = {view.id: self._retention.evictable_now(view) for view in self._tiered(directory)}
        for part, target in oldest(copied, need_bytes).items():
            await self._evict(self._state.views[part], target)
        need_bytes = self._missing_bytes(directory)
        if need_bytes <= 0:
            return
        uncopied = {view.id: self._droppable(view) for view in self._tiered(directory)}
        for part, target in oldest(uncopied, need_bytes).items():
            await self._drop(part, target)

    def _missing_bytes(self, directory: Path) -> int:
        """How much has to go; none while there is room, or will be in a moment."""
        assert self.limit_bytes is not None
        try:
            free_bytes = self._disk.free_bytes(directory) + self.leaving.bytes_in(directory)
        except OSError as error:
            log.warning("free room cannot be asked: %s", error, extra={"directory": str(directory)})
            return 0
        return self.limit_bytes + self.limit_bytes // _MORE - free_bytes if free_bytes < self.limit_bytes else 0

    def _tiered(self, directory: Path) -> list[PartitionView]:
        views = self._state.views.values()
        return [view for view in views if view.directory.parent == directory and view.settings.remote_storage_enable]

    def _droppable(self, view: PartitionView) -> Sequence[SegmentView]:
        """Closed segments that would be copied now if the bucket took them, unless one of the partition is under way.
        None while the disk has something below them: that the bucket lost it, or it may not go, is why it is there."""
        ready = self._copying.idle(view.id)
        return ready if ready and view.closed[0] == ready[0] else ()

    async def _drop(self, part: PartitionId, stop: int) -> None:
        state, view = self._state, self._state.views.get(part)
        if view is None or not any(one.next_base == stop for one in self._droppable(view)):
            return  # others were dropped meanwhile, and a copy has begun, or the partition is gone
        row = state.catalog.partition(part)
        start = max(view.log_start, row.copied_to or 0 if row is not None else 0)
        error = self._copying.error(part)
        why = f"dropped before it was copied: the disk had less free room than {show_bytes(self.limit_bytes or 0)}"
        why += "" if error is None else f", and the copy had failed: {error}"
        gap = Gap(start=start, stop=stop, reason=why, who=WHO, accepted_ms=state.clock.now_ms())
        state.catalog.drop_uncopied(part, view.name.topic, gap)
        facts = {"partition": str(view.name), "start": start, "stop": stop, "directory": str(view.directory.parent)}
        log.error("RECORDS ARE LOST, as tierd.disk.drop.bytes asks for: %s", why, extra=facts)
        state.tell(part)
        await self._evict(view, stop)

    async def _evict(self, view: PartitionView, target: int) -> None:
        try:
            local_start = await self._state.local.evict(view.id, target)
        except TierdError as error:
            log.warning("%s stays on its disk: %s", view.name, error)  # the next tick tries again
            return
        log.info("local segments left a full disk", extra={"partition": str(view.name), "local_start": local_start})


def notes(state: TierState) -> list[str]:
    """A sentence for each partition of which something was dropped."""
    found = ((view.name, note(state, part)) for part, view in state.views.items())
    return [f"{name}: {said}" for name, said in found if said is not None]


def note(state: TierState, part: PartitionId) -> str | None:
    """What was dropped of *part* and is not below log start yet, in words."""
    view = state.views.get(part)
    log_start = 0 if view is None else view.log_start
    gaps = [gap for gap in state.catalog.dropped.of(part) if gap.stop > log_start]
    spans = ", ".join(f"{gap.start} to {gap.stop - 1}" for gap in gaps)
    return f"offsets {spans} were dropped before they were copied, as {WHO} asks for" if gaps else None
