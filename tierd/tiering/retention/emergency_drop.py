"""Deletes segments that were never uploaded when a disk is nearly full. Enabled only by `tierd.disk.drop.bytes`.

Uploaded segments are evicted first, even if the bucket is unreachable. Before any other segment is deleted, one catalog
transaction records it as a gap and advances the remote end offset. After a crash, the next run deletes the files.
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.disk import Disk
from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId
from tierd.config.units import show_bytes
from tierd.remote.metadata.heads import Gap
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.retention.manager import RetentionManager
from tierd.tiering.upload.scheduler import UploadScheduler

log = logging.getLogger(__name__)

DROP_SETTING = "tierd.disk.drop.bytes"
_CHECK_TIMEOUT_S = 5.0
_HEADROOM_DIVISOR = 8
"""Free one eighth more than the limit, which is the same hysteresis as for the disk reserve."""
_GRACE_MS = 5_000
"""The broker deletes files slightly after they are due."""


def select_oldest(backlogs: Mapping[PartitionId, Sequence[SegmentView]], need_bytes: int) -> dict[PartitionId, int]:
    """Return the offset up to which each log must be deleted to free *need_bytes*, or as much as possible.

    Whole segments are chosen by oldest append time, and in offset order within a partition.
    """
    rows = []
    for order, (part, segments) in enumerate(backlogs.items()):
        since_ms = 0
        for segment in segments:
            since_ms = max(since_ms, segment.append_ms)  # file times need not increase with the offsets
            rows.append((since_ms, order, segment.base, part, segment))
    targets: dict[PartitionId, int] = {}
    for _, _, _, part, segment in sorted(rows, key=lambda row: row[:3]):
        if need_bytes <= 0:
            break
        targets[part] = segment.next_base
        need_bytes -= segment.size_bytes
    return targets


class EmergencyDropper:
    """Frees a nearly full disk, if necessary by deleting segments that were never uploaded. Runs on the event loop."""

    def __init__(
        self, context: TiererContext, scheduler: UploadScheduler, retention: RetentionManager, disk: Disk
    ) -> None:
        self._context = context
        self._scheduler = scheduler
        self._retention = retention
        self._disk = disk
        self.limit_bytes = context.options.disk_drop_bytes
        self.pending_deletes = PendingFileDeletes(context.clock)
        self._directories: dict[Path, dict[PartitionId, PartitionView]] = {}
        """The tiered partitions that have closed segments, by data directory."""
        self._with_gaps: set[PartitionId] = set()
        """The partitions that may still have files in a recorded gap."""
        context.views.subscribe(self._view_changed)

    def _view_changed(self, before: PartitionView | None, after: PartitionView | None) -> None:
        if before is not None:
            self._directories.get(before.directory.parent, {}).pop(before.id, None)
        if after is not None and after.closed:
            if after.settings.remote_storage_enable:
                self._directories.setdefault(after.directory.parent, {})[after.id] = after
            if self._context.catalog.dropped and self._context.catalog.dropped.of(after.id):
                self._with_gaps.add(after.id)

    async def tick(self) -> None:
        """Finish interrupted drops, then check the free space of each data directory."""
        context = self._context
        if context.stopping or not context.held or context.options.watch is not None:  # watch mode drops pins instead
            return
        await context.bucket.transfers.for_each(list(self._with_gaps), self._finish_drop)
        if not self.limit_bytes:
            return
        for directory in list(self._directories):
            await self._free_space(directory)

    async def _finish_drop(self, part: PartitionId) -> None:
        """Delete the files that a crash or a broker error left behind after their gap was recorded."""
        if (view := self._context.views.get(part)) is not None:
            gaps = self._context.catalog.dropped.of(part)
            gap_end = max((gap.stop for gap in gaps if gap.start <= view.local_start < gap.stop), default=0)
            if gap_end and view.closed and view.closed[0].next_base <= gap_end:
                await self._evict(view, gap_end)
                return
        self._with_gaps.discard(part)

    async def _free_space(self, directory: Path) -> None:
        """Evict uploaded segments, and then drop others."""
        need_bytes = self._bytes_to_free(directory)
        if need_bytes <= 0:
            return
        await self._check_copies(self._select_copied(directory, need_bytes))
        targets = self._select_copied(directory, need_bytes)
        await self._context.bucket.transfers.for_each(targets, lambda target: self._evict(*target))
        need_bytes = self._bytes_to_free(directory)
        if need_bytes <= 0:
            return
        uncopied = {view.id: self._droppable(view) for view in self._tiered(directory)}
        for part, target in select_oldest(uncopied, need_bytes).items():
            await self._drop(part, target)

    def _select_copied(self, directory: Path, need_bytes: int) -> list[tuple[PartitionView, int]]:
        copied = {view.id: self._retention.evictor.evictable_unchecked(view) for view in self._tiered(directory)}
        return [(self._context.views[part], target) for part, target in select_oldest(copied, need_bytes).items()]

    async def _check_copies(self, targets: Sequence[tuple[PartitionView, int]]) -> None:
        """Have damaged copies recorded as lost. If the bucket does not respond, their last check must suffice."""
        if not targets or self._context.outages.is_active:
            return

        async def check(target: tuple[PartitionView, int]) -> None:
            view, stop = target
            await self._retention.evictor.check_copies(view, view.local_start, stop)

        try:
            async with asyncio.timeout(_CHECK_TIMEOUT_S):
                await self._context.bucket.transfers.for_each(targets, check)
        except (TierdError, TimeoutError) as error:
            log.warning("evicting without a new check, because %s is reached: %r", DROP_SETTING, error)

    def _bytes_to_free(self, directory: Path) -> int:
        """Return how many bytes must be freed. Files that are about to be deleted count as free space."""
        assert self.limit_bytes is not None
        try:
            free_bytes = self._disk.free_bytes(directory) + self.pending_deletes.bytes_in(directory)
        except OSError as error:
            log.warning("cannot determine free disk space: %s", error, extra={"directory": str(directory)})
            return 0
        target_bytes = self.limit_bytes + self.limit_bytes // _HEADROOM_DIVISOR
        return target_bytes - free_bytes if free_bytes < self.limit_bytes else 0

    def _tiered(self, directory: Path) -> list[PartitionView]:
        return list(self._directories[directory].values())

    def _droppable(self, view: PartitionView) -> Sequence[SegmentView]:
        """Return the segments that are ready for upload, unless an upload is running or an older segment must stay."""
        ready = self._scheduler.queued_segments(view.id)
        return ready if ready and view.closed[0] == ready[0] else ()

    async def _drop(self, part: PartitionId, stop: int) -> None:
        context, view = self._context, self._context.views.get(part)
        if view is None or not any(segment.next_base == stop for segment in self._droppable(view)):
            return  # an upload has started meanwhile, or the partition was deleted
        row = context.catalog.partition(part)
        start = max(view.log_start, row.copied_to or 0 if row is not None else 0)
        error = self._scheduler.error(part)
        reason = f"dropped before upload because free disk space fell below {show_bytes(self.limit_bytes or 0)}"
        reason += "" if error is None else f"; the upload had failed: {error}"
        gap = Gap(start=start, stop=stop, reason=reason, who=DROP_SETTING, accepted_ms=context.clock.now_ms())
        context.catalog.drop_uncopied(part, view.name.topic, gap)
        self._with_gaps.add(part)
        fields = {"partition": str(view.name), "start": start, "stop": stop, "directory": str(view.directory.parent)}
        log.error("RECORDS ARE LOST because tierd.disk.drop.bytes is set: %s", reason, extra=fields)
        context.notify_broker(part)
        await self._evict(view, stop)

    async def _evict(self, view: PartitionView, target: int) -> None:
        try:
            local_start = await self._context.local.evict(view.id, target)
        except TierdError as error:
            log.warning("cannot delete local segments of %s: %s", view.name, error)  # the next tick tries again
            return
        log.info("deleted local segments for space", extra={"partition": str(view.name), "local_start": local_start})


def describe_all_dropped(context: TiererContext) -> list[str]:
    if not context.catalog.dropped:
        return []
    found = ((view.name, describe_dropped(context, part)) for part, view in context.views.items())
    return [f"{name}: {text}" for name, text in found if text is not None]


def describe_dropped(context: TiererContext, part: PartitionId) -> str | None:
    """Return a status line about the partition's dropped offsets that are not yet below the log start offset."""
    view = context.views.get(part)
    log_start = 0 if view is None else view.log_start
    gaps = [gap for gap in context.catalog.list_dropped(part) if gap.stop > log_start]
    spans = ", ".join(f"{gap.start} to {gap.stop - 1}" for gap in gaps)
    return f"offsets {spans} were dropped before upload because of {DROP_SETTING}" if gaps else None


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
            evicted = (segment for segment in before.closed if segment.next_base <= after.local_start)
            self._add(before, sum(segment.size_bytes for segment in evicted))

    def _add(self, view: PartitionView, size_bytes: int) -> None:
        due_ms = self._clock.monotonic_ms() + view.settings.file_delete_delay_ms + _GRACE_MS
        self._pending.setdefault(view.directory.parent, []).append((due_ms, size_bytes))

    def bytes_in(self, directory: Path) -> int:
        now_ms = self._clock.monotonic_ms()
        pending = [entry for entry in self._pending.get(directory, ()) if entry[0] > now_ms]
        self._pending[directory] = pending
        return sum(size_bytes for _, size_bytes in pending)
