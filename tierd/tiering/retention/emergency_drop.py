"""Frees a nearly full disk or a full bucket. See `manager.py` for the whole rule."""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.files import Disk
from tierd.base.ids import PartitionId
from tierd.base.text import counted, format_topic_command
from tierd.config.topic_settings import MIB
from tierd.config.units import show_bytes
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.remote.errors import BucketFull, ClaimLost
from tierd.remote.format import claims
from tierd.remote.format.failures import Operation, is_permanent
from tierd.remote.format.heads import Gap, read_head
from tierd.remote.format.views import ClaimState
from tierd.remote.transfer.priority import Priority
from tierd.storage.fs.disk_space import DiskSpace, measure_disk_space
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.retention import remote_deleter
from tierd.tiering.retention.manager import RetentionManager
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler

log = logging.getLogger(__name__)

# --- Frees a nearly full disk, if necessary by losing records. See `manager.py` for the whole rule and its terms.
# This is the exception to the rule, and only `tierd.disk.drop.bytes` enables it. It keeps the broker accepting writes
# while uploads cannot keep up. The loss must be as small as possible, and must never be silent. When the free space of
# a data directory falls below the setting, and this instance holds the claim:
#
# 1. The oldest uploaded segments are evicted. Their copies are checked first, but if the bucket does not respond within
#    five seconds, their last check must suffice.
# 2. If that is not enough, the oldest segments that wait for their upload are *dropped*. One catalog transaction
#    records their offsets as a gap and advances the remote end offset, so that uploads continue after it. Only then are
#    the files deleted. After a crash in between, the next run deletes them.
#
# A partition is not dropped from while one of its uploads is running, or while an older local segment must stay. Files
# that wait for `file.delete.delay.ms` count as free space, so that the next tick does not drop more for the same bytes.
DROP_SETTING = "tierd.disk.drop.bytes"
_CHECK_TIMEOUT_S = 5.0
_HEADROOM_DIVISOR = 8
"""Free one eighth more than the limit, which is the same hysteresis as for the disk reserve."""
_GRACE_MS = 5_000
"""The broker deletes files slightly after they are due."""


class _Candidate(NamedTuple):
    append_ms: int
    """The latest append to this segment or an earlier one. File times need not increase with the offsets."""
    part: PartitionId
    segment: SegmentView


class _Eviction(NamedTuple):
    view: PartitionView
    stop: int
    """The new local start offset."""


class _PendingDelete(NamedTuple):
    due_ms: int
    """A monotonic time."""
    size_bytes: int


def select_oldest(backlogs: Mapping[PartitionId, Sequence[SegmentView]], need_bytes: int) -> dict[PartitionId, int]:
    """Return the offset up to which each log must be deleted to free *need_bytes*, or as much as possible.

    Each backlog is in offset order. Whole segments are chosen by oldest append time, and in that order within a log.
    """
    candidates = []
    for part, segments in backlogs.items():
        append_ms = 0
        for segment in segments:
            append_ms = max(append_ms, segment.append_ms)
            candidates.append(_Candidate(append_ms, part, segment))
    targets: dict[PartitionId, int] = {}
    for candidate in sorted(candidates, key=lambda candidate: candidate.append_ms):  # ties keep their order
        if need_bytes <= 0:
            break
        targets[candidate.part] = candidate.segment.next_base
        need_bytes -= candidate.segment.size_bytes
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
        if context.stopping or not context.held:
            return
        if context.options.watch is not None:
            return  # the files are Kafka's; watch mode drops its pins instead
        await context.bucket.transfers.for_each(list(self._with_gaps), self._finish_drop)
        if not self.limit_bytes:
            return
        for directory in list(self._directories):
            await self._free_space(directory)

    async def _finish_drop(self, part: PartitionId) -> None:
        """Delete the files that a crash or a broker error left behind after their gap was recorded."""
        view = self._context.views.get(part)
        gap_end = None if view is None else self._find_unfinished_gap_end(view)
        if view is None or gap_end is None:
            self._with_gaps.discard(part)
        else:
            await self._evict(_Eviction(view, gap_end))

    def _find_unfinished_gap_end(self, view: PartitionView) -> int | None:
        """Return the end of the recorded gap that contains the oldest local segment, or None."""
        gaps = self._context.catalog.dropped.of(view.id)
        ends = [gap.stop for gap in gaps if gap.start <= view.local_start < gap.stop]
        if not ends or not view.closed:
            return None
        gap_end = max(ends)
        return gap_end if view.closed[0].next_base <= gap_end else None

    async def _free_space(self, directory: Path) -> None:
        """Evict uploaded segments, and then drop others."""
        need_bytes = self._bytes_to_free(directory)
        if need_bytes <= 0:
            return
        await self._check_copies(self._select_copied(directory, need_bytes))
        evictions = self._select_copied(directory, need_bytes)  # now without the copies that the check found lost
        await self._context.bucket.transfers.for_each(evictions, self._evict)

        need_bytes = self._bytes_to_free(directory)
        if need_bytes <= 0:
            return
        uncopied = {view.id: self._droppable(view) for view in self._tiered(directory)}
        for part, target in select_oldest(uncopied, need_bytes).items():
            await self._drop(part, target)

    def _select_copied(self, directory: Path, need_bytes: int) -> list[_Eviction]:
        copied = {view.id: self._retention.evictor.evictable_unchecked(view) for view in self._tiered(directory)}
        targets = select_oldest(copied, need_bytes)
        return [_Eviction(self._context.views[part], stop) for part, stop in targets.items()]

    async def _check_copies(self, evictions: Sequence[_Eviction]) -> None:
        """Have damaged copies recorded as lost. If the bucket does not respond, their last check must suffice."""
        if not evictions or self._context.outages.is_active:
            return

        async def check(eviction: _Eviction) -> None:
            await self._retention.evictor.check_copies(eviction.view, eviction.view.local_start, eviction.stop)

        try:
            async with asyncio.timeout(_CHECK_TIMEOUT_S):
                await self._context.bucket.transfers.for_each(evictions, check)
        except (TierdError, TimeoutError) as error:
            log.warning("evicting without a new check, because %s is reached: %r", DROP_SETTING, error)

    def _bytes_to_free(self, directory: Path) -> int:
        """Return how many bytes must be freed. Files that are about to be deleted count as free space."""
        assert self.limit_bytes is not None
        try:
            free_bytes = self._disk.free_bytes(directory)
        except OSError as error:
            log.warning("cannot determine free disk space: %s", error, extra={"directory": str(directory)})
            return 0
        if free_bytes < (self._context.options.disk_evict_bytes or 0):
            self.pending_deletes.end_delays(directory)
        free_bytes += self.pending_deletes.bytes_in(directory)
        if free_bytes >= self.limit_bytes:
            return 0
        target_bytes = self.limit_bytes + self.limit_bytes // _HEADROOM_DIVISOR
        return target_bytes - free_bytes

    def _tiered(self, directory: Path) -> list[PartitionView]:
        return list(self._directories[directory].values())

    def _droppable(self, view: PartitionView) -> Sequence[SegmentView]:
        """Return the segments that are ready for upload, unless an upload is running or an older segment must stay."""
        ready = self._scheduler.planner.queued_segments(view.id)
        begins_with_oldest = bool(ready) and view.closed[0] == ready[0]
        return ready if begins_with_oldest else ()

    async def _drop(self, part: PartitionId, stop: int) -> None:
        """Record the offsets up to *stop* that the bucket lacks as a gap, and then delete their files."""
        context = self._context
        view = context.views.get(part)
        if view is None or not any(segment.next_base == stop for segment in self._droppable(view)):
            return  # an upload has started meanwhile, or the partition was deleted
        row = context.catalog.partition(part)
        copied_to = None if row is None else row.copied_to
        start = max(view.log_start, copied_to or 0)
        reason = self._describe_drop(part)
        gap = Gap(start=start, stop=stop, reason=reason, who=DROP_SETTING, accepted_ms=context.clock.now_ms())
        context.catalog.drop_uncopied(part, view.name.topic, gap)
        self._with_gaps.add(part)
        fields = {"partition": str(view.name), "start": start, "stop": stop, "directory": str(view.directory.parent)}
        log.error("RECORDS ARE LOST because tierd.disk.drop.bytes is set: %s", reason, extra=fields)
        context.notify_broker(part)
        await self._evict(_Eviction(view, stop))

    def _describe_drop(self, part: PartitionId) -> str:
        reason = f"dropped before upload because free disk space fell below {show_bytes(self.limit_bytes or 0)}"
        error = self._scheduler.retries.error(part)
        return reason if error is None else f"{reason}; the upload had failed: {error}"

    async def _evict(self, eviction: _Eviction) -> None:
        """Have the broker delete the files. Unlike `Evictor`, this confirms neither the copies nor ownership."""
        view = eviction.view
        try:
            local_start = await self._context.local.evict(view.id, eviction.stop)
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
        self._pending: dict[Path, list[_PendingDelete]] = {}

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
        self._pending.setdefault(view.directory.parent, []).append(_PendingDelete(due_ms, size_bytes))

    def end_delays(self, directory: Path) -> None:
        """Expect the broker to delete the files as soon as it notices that *directory* is low on space."""
        due_ms = self._clock.monotonic_ms() + 2 * _GRACE_MS
        pending = self._pending.get(directory, ())
        self._pending[directory] = [delete._replace(due_ms=min(delete.due_ms, due_ms)) for delete in pending]

    def bytes_in(self, directory: Path) -> int:
        now_ms = self._clock.monotonic_ms()
        pending = [delete for delete in self._pending.get(directory, ()) if delete.due_ms > now_ms]
        self._pending[directory] = pending
        return sum(delete.size_bytes for delete in pending)


# --- Detects data directories below `tierd.disk.evict.bytes`, from which uploaded segments are evicted early.
# See `broker/maintenance/space_keeper.py` for the whole rule.
_POLL_MS = 1000


@dataclass(slots=True)
class _Measurement:
    measured_ms: int
    space: DiskSpace
    is_low: bool


@dataclass(eq=False)
class DiskSpaceMonitor:
    """Tracks, for each data directory, whether it is low on space or inodes. Event loop thread only."""

    limit_bytes: int | None
    clock: Clock
    measure: Callable[[Path], DiskSpace] = measure_disk_space
    _measurements: dict[Path, _Measurement] = field(default_factory=dict)

    def is_low(self, directory: Path) -> bool:
        """Return whether *directory* is low on free space, which is measured at most once per second.

        On an error, keep the previous state: the broker handles disk failures.
        """
        if not self.limit_bytes:
            return False
        last, now_ms = self._measurements.get(directory), self.clock.monotonic_ms()
        if last is not None and now_ms < last.measured_ms + _POLL_MS:
            return last.is_low
        was_low = last is not None and last.is_low
        try:
            space = self.measure(directory)
        except OSError as error:
            log.warning("cannot determine free disk space: %s", error, extra={"directory": str(directory)})
            return was_low
        is_low = space.is_low(self.limit_bytes, before=was_low)
        self._measurements[directory] = _Measurement(now_ms, space, is_low)
        if is_low != was_low:
            message = "low disk space" if is_low else "disk space has recovered"
            fields = {"directory": str(directory), "free_bytes": space.free_bytes, "free_inodes": space.free_inodes}
            log.warning(message, extra=fields)
        return is_low

    def status_note(
        self, directory: Path, backlog: Iterable[tuple[str, SegmentView]], *, can_evict: bool
    ) -> str | None:
        """Return a status line if *directory* is low on space. *backlog* has its segments that await upload."""
        if not self.is_low(directory):
            return None
        by_name: Counter[str] = Counter()
        for name, segment in backlog:
            by_name[name] += segment.size_bytes
        space = self._measurements[directory].space
        free_space = f"{_mib(space.free_bytes)} free, below tierd.disk.evict.bytes"
        if space.is_low_on_inodes(before=True):
            free_space = f"{_mib(space.free_bytes)} and only {counted(space.free_inodes, 'inode')} free"
        action = "evicting uploaded segments early" if can_evict else "eviction waits for the bucket"
        text = f"{directory}: {free_space}; {action}"
        if not by_name:
            return f"{text}; no closed segment awaits upload"
        largest = max(by_name, key=lambda name: by_name[name])
        waiting = f"{_mib(sum(by_name.values()))} in {counted(len(by_name), 'partition')} await upload"
        why = format_topic_command("why", largest)
        return f"{text}; {waiting}, the most in {largest}: {_mib(by_name[largest])} (see {why})"


def _mib(size_bytes: int) -> str:
    return f"{size_bytes / MIB:.1f} MiB"


# --- Frees space in a full bucket, which rejects all writes. See `manager.py` for the whole rule and its terms.
# Normally a partition's head records the new log start offset before any segment is deleted, and startup claims the
# bucket before it deletes anything. Both need a write, so a full bucket would stay full. The code below skips those two
# writes. It never deletes a segment that the limits retain, and deletes the others if all of the following holds:
#
# - The log start offset on disk has passed the segment, and `tierd.delete.delay.ms` has elapsed.
# - The bucket's newest claim is this run's, or that of the previous run with this catalog. Checking that needs no
#   write.
# - The bucket still shows the partition's end offset afterwards, in a later segment or in the head. Otherwise the last
#   segment stays, because a recovery from the bucket would assign its offsets again.
#
# Until the head is written again, readers of the bucket alone see the deleted offsets as missing. Watch mode does none
# of this, because the conditional write of the head is its only fencing.
class SpaceReclaimer:
    """Deletes expired segments from a bucket that is full and rejects all writes. Event loop thread only."""

    def __init__(self, context: TiererContext, retention: RetentionManager, publisher: MetadataPublisher) -> None:
        self._context = context
        self._retention = retention
        self._publisher = publisher

    async def tick(self) -> None:
        """Delete expired segments if the bucket is full. Raises the errors of the ownership check."""
        epoch = self._find_epoch_if_full()
        if epoch is None:
            return
        if not self._context.held:
            await self._expire_without_claim()
        deleter = self._retention.deleter
        now_ms = self._context.now_ms()
        with_started = [row.remote.part for row in deleter.started_and_due()]
        parts = dict.fromkeys([*with_started, *await deleter.due_partitions(now_ms)])
        await self._for_each(parts, partial(self._reclaim, epoch=epoch))

    async def _expire_without_claim(self) -> None:
        """Apply the limits in place of regular retention, which is suspended while the claim is pending."""
        views = self._context.views
        await self._for_each(list(views), partial(self._retention.move_log_start, verify_ownership=False))
        await self._for_each(list(views), self._retention.canceller.expire_again)

    async def _for_each(self, parts: Iterable[PartitionId], work: Callable[[PartitionView], Awaitable[None]]) -> None:
        """Run *work* for the tiered *parts* in parallel, until the bucket is unreachable or has another owner."""
        context = self._context

        async def run(part: PartitionId) -> None:
            view = context.views.get(part)
            if view is None or not view.settings.remote_storage_enable or context.stopping:
                return
            try:
                if view.settings.lets_go or view.log_start:
                    await context.pages.load(part)  # without the claim, nothing loads it in the background
                await work(context.views.get(part, view))
            except ClaimLost:
                raise  # the regular ownership check, or the pending claim, finds the other owner as well
            except TierdError as error:
                log.warning("cannot free space in the bucket: %s", error, extra={"partition": str(view.name)})
                context.partition_failed(Operation.DELETE, error, part)
                if not is_permanent(error):
                    raise

        with suppress(ClaimLost, RemoteUnavailable):
            await context.bucket.transfers.for_each(parts, run)

    def _find_epoch_if_full(self) -> int | None:
        """Return the epoch whose claim must still be the newest, or None unless the bucket is known to be full."""
        context = self._context
        if not context.owns_logs:  # watch mode has no claim
            return None
        if context.claim.state is ClaimState.PENDING:
            return context.claim_status.full_bucket_epoch  # the previous run's, if a full bucket rejected the claim
        if context.held and isinstance(self._publisher.last_error, BucketFull):
            return context.claim.epoch
        return None

    async def _reclaim(self, view: PartitionView, epoch: int) -> None:
        context = self._context
        now_ms = context.now_ms()
        interrupted = self._list_interrupted(view.id, context.clock_guard.expiry_time_ms())
        await self._reclaim_rows(view, epoch, (), interrupted)
        start: int | None = 0
        while start is not None:
            deletable, start = await self._retention.deleter.read_deletable(view.id, now_ms, start)
            expired = [row for row in deletable if row.remote.size_bytes]  # an empty segment has no objects
            await self._reclaim_rows(view, epoch, expired, ())

    async def _reclaim_rows(
        self, view: PartitionView, epoch: int, expired: Sequence[CatalogSegment], interrupted: Sequence[CatalogSegment]
    ) -> None:
        context = self._context
        part = view.id
        if not expired and not interrupted:
            return
        for row in expired:
            context.drop_cached(row.remote.segment_id)
        deleted = await context.blocking(partial(self._delete, part, epoch, expired, interrupted), Priority.BACKGROUND)
        context.failures.succeeded(Operation.DELETE, part)
        if deleted:
            fields = {"partition": str(view.name), "segments": deleted}
            log.warning("the bucket is full: deleted expired segments before updating the head", extra=fields)
            context.notify_broker(part)

    def _list_interrupted(self, part: PartitionId, now_ms: int) -> list[CatalogSegment]:
        """Return the released segments whose delete was interrupted, or was refused and is due again."""
        started = self._context.catalog.segments(part, CopyState.DELETE_STARTED)
        released = [row for row in started if row.released_ms is not None]
        due = [row for row in released if row.due_ms is None or row.due_ms <= now_ms]
        return self._retention.canceller.select_unretained(due)

    def _delete(
        self, part: PartitionId, epoch: int, expired: Sequence[CatalogSegment], interrupted: Sequence[CatalogSegment]
    ) -> int:
        """Delete the *expired* segments and finish the *interrupted* deletes, unless *epoch* is fenced.

        Blocking. Returns the number of deleted segments.
        """
        context = self._context
        bucket = context.bucket
        if expired and not self._end_offset_survives(part, expired[-1]):
            expired = expired[:-1]
        claims.check_not_fenced(bucket.store, bucket.keys, epoch)
        rows = [*interrupted, *expired]
        return remote_deleter.delete_segments(bucket, context.catalog, context.refusals, rows, now_ms=context.now_ms())

    def _end_offset_survives(self, part: PartitionId, segment: CatalogSegment) -> bool:
        """Whether a later segment or the head still proves that the log extends at least to the end of *segment*."""
        bucket = self._context.bucket
        remote = segment.remote
        later = self._context.catalog.iter_views(part, remote.next_base)
        if any(other.size_bytes and other.base >= remote.next_base for other in later):
            return True
        stored = read_head(bucket.store, bucket.keys, remote.topic, part.topic_id, part.partition, omits=lambda _: True)
        return stored is not None and (stored.head.copied_to or 0) >= remote.next_base
