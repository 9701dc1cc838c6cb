"""Schedules segment uploads: round-robin over partitions, with retries.

While a partition's uploads succeed, the data of its next segments is uploaded ahead. Such a segment is committed only
after its predecessor, and only if it is then still the next one to upload. Otherwise it is discarded.
"""

import asyncio
import logging
import random
import sys
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from tierd.base.errors import CorruptFile, DiskFull, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, TopicPartition
from tierd.base.log_output import FailureLogThrottle
from tierd.base.offset_ranges import covers
from tierd.base.retry import Backoff
from tierd.base.text import printable
from tierd.reader.catalog.lost_segments import LostSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.remote.errors import ClaimLost
from tierd.remote.format.failures import Failure, Operation, error_text, is_permanent, is_unavailability
from tierd.remote.format.notices import UnverifiedReason
from tierd.remote.format.rewrites import is_rewritten
from tierd.remote.format.views import CorruptSegment, Waiting, WaitReason
from tierd.remote.transfer.priority import Priority
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.failures import is_reportable
from tierd.tiering.upload.batch_validator import MisnumberedBatch
from tierd.tiering.upload.policy import (
    UploadInputs,
    UploadPlan,
    as_if_rolled,
    find_blocker,
    plan_repairs,
    plan_uploads,
    uncopied,
    why_waiting,
)
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.runner import StagedUpload, UploadRunner
from tierd.tiering.upload.segment_uploader import UploadCancelled

log = logging.getLogger(__name__)

_RECHECK_S = 10.0
_REBUILT_POLL_S = 0.5
_DELETION_NOTICE_MS = 5_000
"""A missing segment file is no error if the broker reports within this time that it deleted the segment."""
_UPLOAD_POLL_S = 0.02
_PROGRESSING = frozenset(
    {WaitReason.COPYING, WaitReason.QUOTA, WaitReason.RETRYING, WaitReason.UNFLUSHED, WaitReason.CLEANING}
)
"""The waits that end by themselves while the bucket works."""
MAX_UPLOADS_PER_PARTITION = 8
_MIN_SENDING = 2
"""This many segments may be sent regardless of the window, so that one that hangs does not block all others."""


@dataclass(slots=True, eq=False)
class _Upload:
    """An upload in progress."""

    view: PartitionView
    segment: SegmentView
    started_ms: int  # monotonic, like the other times here
    task: asyncio.Task[None] = field(init=False)
    has_manifest: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    committed: bool = False


@dataclass(slots=True)
class PartitionUploadState:
    uploads: list[_Upload] = field(default_factory=list)
    """The uploads in progress, in the order of their commits."""
    streak: int = 0
    """The number of consecutive successes in the current backlog. As many segments may be uploaded ahead."""
    failures: int = 0
    error: TierdError | OSError | None = None
    failed_base: int | None = None
    failed_directory: Path | None = None
    failed_ms: int = 0
    timer: asyncio.TimerHandle | None = None
    """Set during the backoff after a failure."""


@dataclass(slots=True)
class UploadTotals:
    """The upload counters since startup. A command reports how much they grew while it ran. Thread-safe."""

    segments: int = 0
    bytes: int = 0
    """The stored size of these segments. Each counts when it is committed."""
    sent_bytes: int = 0
    """For progress and rates: the bytes before compression, including uploads in progress and failed attempts."""
    _lock: threading.Lock = field(default_factory=threading.Lock, repr=False, compare=False)

    def count_commit(self, stored_bytes: int, *, sent_bytes: int = 0) -> None:
        with self._lock:
            self.segments += 1
            self.bytes += stored_bytes
            self.sent_bytes += sent_bytes

    def count_upload(self, size_bytes: int) -> None:
        """Count a segment that was uploaded outside the scheduler."""
        self.count_commit(size_bytes, sent_bytes=size_bytes)

    def count_sent(self, length: int) -> None:
        with self._lock:
            self.sent_bytes += length


class UploadScheduler:
    """Starts the next uploads while there is capacity, round-robin over partitions, and records their outcomes.

    It runs on the event loop, like its parts `planner` and `retries`; the uploads run on the transfer scheduler.

    *on_copied* is called after each commit.
    """

    def __init__(
        self, context: TiererContext, publisher: MetadataPublisher, on_copied: Callable[[PartitionId], None]
    ) -> None:
        self._context = context
        self._on_copied = on_copied
        self._queue: OrderedDict[PartitionId, None] = OrderedDict()
        self._attempts: dict[PartitionId, PartitionUploadState] = {}
        """Only partitions with an upload in progress or a failure have an entry."""
        self._running: set[asyncio.Task[None]] = set()
        self._deferred: dict[PartitionId, range] = {}
        """For each partition that waits for a point in time, the wall clock times at which it still has to wait."""
        self._rebuilt: dict[PartitionId, PartitionView] = {}
        """The arguments of the calls of `upload_rebuilt` that wait for their turn."""
        self.listeners: list[Callable[[PartitionId], None]] = []
        """Called with a partition whose backlog may have changed: after a `wake`, and after every attempt."""
        self._recheck_timer: asyncio.TimerHandle | None = None
        self.totals = UploadTotals()
        self.runner = UploadRunner(context, self.totals.count_sent)
        self.planner = UploadPlanner(context, self._attempts)
        self.retries = UploadRetries(context, self._attempts, self.planner, self.wake, self._queue.setdefault)
        self._committer = UploadCommitter(context, self.runner, self.planner, publisher, self._start_uploads)
        context.failures.add_source(self.retries.list_failures)

    # --- scheduling --------------------------------------------------------------------------------------------------
    def wake(self, part: PartitionId) -> None:
        """Queue the partition for a check whether it has a segment to upload."""
        self.retries.reset_backoff_if_segment_gone(part)
        self._queue[part] = None
        self._start_uploads()
        self._notify_listeners(part)

    def _notify_listeners(self, part: PartitionId) -> None:
        for listener in self.listeners:
            listener(part)

    def wake_all(self) -> None:
        self._queue.update(dict.fromkeys(self._context.views))
        self._start_uploads()
        for part in self._context.views if self.listeners else ():
            self._notify_listeners(part)

    def retry_now(self) -> None:
        """Cancel all backoff delays, for `tierd copy`."""
        for part, attempt in self._attempts.items():
            self.retries.end_backoff(part, attempt)
        self.wake_all()

    def expedite(self, ends: dict[PartitionId, int]) -> None:
        """Upload the segments that start below these offsets without the optional waits."""
        for part, end in ends.items():
            if self.planner.skip_waits(part, end):
                self.wake(part)

    async def upload_now(self, ends: dict[PartitionId, int]) -> dict[PartitionId, str]:
        """Expedite the closed segments that start below these offsets, and wait until each is uploaded or stuck.

        Return why a partition is stuck. A new failure counts, because an attempt already repeats its requests.
        """
        failures = {part: self.retries.failures(part) for part in ends}
        for part in ends.keys() & self._attempts.keys():
            self.retries.end_backoff(part, self._attempts[part])
        self.expedite(ends)
        self._start_uploads()
        stuck = {}
        for part, end in ends.items():
            while (waiting := self.planner.find_wait_below(part, end)) is not None:
                if waiting.reason not in _PROGRESSING or self.retries.failures(part) > failures[part]:
                    stuck[part] = waiting.detail
                    break
                await asyncio.sleep(_UPLOAD_POLL_S)
        return stuck

    def forget(self, part: PartitionId) -> None:
        self.planner.forget(part)
        attempt = self._attempts.get(part)
        if attempt is not None and not attempt.uploads:
            if attempt.timer is not None:
                attempt.timer.cancel()
            del self._attempts[part]
        self._notify_listeners(part)

    def is_busy(self, part: PartitionId) -> bool:
        attempt = self._attempts.get(part)
        return attempt is not None and bool(attempt.uploads)

    async def upload_rebuilt(self, source: PartitionView) -> None:
        """Make one attempt to replace a lost segment with the only one of *source*, which is not the local log."""
        part = source.id
        self._rebuilt[part] = source
        try:
            self.wake(part)
            while part in self._rebuilt and self._is_rebuilt_due(source):
                await asyncio.sleep(_REBUILT_POLL_S)
        finally:
            self._rebuilt.pop(part, None)
        await self.wait_for_uploads_below(part, source.log_end)

    def _is_rebuilt_due(self, source: PartitionView) -> bool:
        return self.planner.can_upload(source.id) and self.planner.replaces_lost(source)

    def _next_segment(self, part: PartitionId, attempt: PartitionUploadState) -> SegmentView | None:
        """Return the next segment to upload. Repairs come first, except for one that has just failed."""
        inputs = self.planner.collect_inputs(part)
        plan, repairs = plan_uploads(self._context.views[part], inputs, 1), self.planner.repairs(part)
        failed = attempt.failed_base if attempt.error is not None else None
        queue = [*(segment for segment in repairs if segment.base != failed), *plan.segments, *repairs]
        if queue:
            return queue[0]
        attempt.streak = 0
        if plan.until_ms is not None:
            self._defer(part, range(inputs.now_ms, plan.until_ms))
        if attempt.error is None:
            del self._attempts[part]
        return None

    def _segment_ahead(self, part: PartitionId, attempt: PartitionUploadState) -> SegmentView | None:
        """Return the segment after those in progress, if it may be uploaded ahead of their commits.

        One partition takes at most half of the slots. Repairs and empty segments are never overlapped with others.
        """
        count = len(attempt.uploads) + 1
        if count > min(1 + attempt.streak, MAX_UPLOADS_PER_PARTITION, self._max_uploads // 2):
            return None
        last = attempt.uploads[-1].segment
        if not last.size_bytes or self._context.losses.of(part):
            return None
        segment = self.planner.segment_after(part, last, count)
        return segment if segment is not None and segment.size_bytes else None

    @property
    def in_progress(self) -> int:
        return len(self._running)

    @property
    def _max_uploads(self) -> int:
        """The limit of concurrent uploads, each of which has one file open."""
        remote, width = self._context.options.remote, self._context.bucket.transfers.width
        if remote.requests_per_second is not None:
            width = min(width, max(_MIN_SENDING, remote.requests_per_second))
        return min(width, remote.copy_limit or width)

    def _start_uploads(self) -> None:
        """Start uploads while there is capacity. After each segment, its partition returns to the end of the queue."""
        while self._queue and len(self._running) < self._max_uploads and self._committer.can_send:
            if not self._context.held or self._context.stopping or self._context.paused is not None:
                return
            part, _ = self._queue.popitem(last=False)
            if part not in self._context.views:
                continue
            attempt = self._attempts.setdefault(part, PartitionUploadState())
            if attempt.timer is not None:
                continue
            rebuilt = None if attempt.uploads else self._rebuilt.pop(part, None)
            if rebuilt is not None and self._is_rebuilt_due(rebuilt):
                self._start_upload(rebuilt, rebuilt.closed[0], attempt)
                continue
            segment = self._segment_ahead(part, attempt) if attempt.uploads else self._next_segment(part, attempt)
            if segment is not None:
                self._start_upload(self._context.views[part], segment, attempt)

    def _start_upload(self, view: PartitionView, segment: SegmentView, attempt: PartitionUploadState) -> None:
        if self._context.losses.of(view.id):
            attempt.streak = 0
        upload = _Upload(view, segment, self._context.clock.monotonic_ms())
        previous = attempt.uploads[-1] if attempt.uploads else None
        upload.task = asyncio.ensure_future(self._upload(upload, previous, attempt))
        upload.task.add_done_callback(partial(self._on_task_done, view.id))
        attempt.uploads.append(upload)
        self._running.add(upload.task)
        self._committer.reserve_window(upload)
        if attempt.streak:
            self._queue[view.id] = None

    def _defer(self, part: PartitionId, waiting_ms: range) -> None:
        """Queue the partition once the wall clock, which may step in either direction, has left *waiting_ms*."""
        self._deferred[part] = waiting_ms
        self._schedule_recheck()

    def _schedule_recheck(self) -> None:
        if self._deferred and self._recheck_timer is None:
            self._recheck_timer = asyncio.get_running_loop().call_later(_RECHECK_S, self._recheck_deferred)

    def _recheck_deferred(self) -> None:
        self._recheck_timer = None
        now_ms = self._context.clock.now_ms()
        for part in [part for part, waiting_ms in self._deferred.items() if now_ms not in waiting_ms]:
            del self._deferred[part]
            self._queue[part] = None
        self._schedule_recheck()
        self._start_uploads()

    async def wait_until_idle(self, part: PartitionId) -> None:
        """Wait for the partition's uploads in progress and resolve interrupted ones. Raises RemoteUnavailable.

        This precedes compaction. The view is already marked `cleaning`, so no new upload starts.
        """
        attempt = self._attempts.get(part)
        if attempt is not None and attempt.uploads:
            await asyncio.wait([upload.task for upload in attempt.uploads])
        if not self._context.held or self._context.catalog.partition(part) is None:
            raise RemoteUnavailable("the partition's remote state is not known yet")
        await self._context.blocking(lambda: self.runner.resolve_interrupted(part))
        self._context.notify_broker(part)

    async def wait_for_uploads_below(self, part: PartitionId, offset: int) -> None:
        """Wait for the uploads in progress that start below *offset*."""
        uploads = attempt.uploads if (attempt := self._attempts.get(part)) else ()
        if tasks := [upload.task for upload in uploads if upload.segment.base < offset]:
            await asyncio.wait(tasks)

    def _on_task_done(self, part: PartitionId, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not task.cancelled():
            task.result()  # an unhandled exception is a bug; the loop's handler ends the process
            self._start_uploads()
            self._notify_listeners(part)

    # --- one upload --------------------------------------------------------------------------------------------------
    async def _upload(self, upload: _Upload, previous: _Upload | None, attempt: PartitionUploadState) -> None:
        """Run *upload*, which is ahead of *previous* if that is given, and record the outcome."""
        try:
            try:
                staged = await self._committer.commit(upload, previous, attempt)
                replaced = await self._context.blocking(staged.finish)
            finally:
                attempt.uploads.remove(upload)
        except (TierdError, OSError) as error:
            self._on_failure(upload, attempt, error)
        else:
            self._on_commit(upload, attempt, replaced, staged.stored_bytes)

    def _on_failure(self, upload: _Upload, attempt: PartitionUploadState, error: TierdError | OSError) -> None:
        part, current = upload.view.id, self._context.views.get(upload.view.id)
        attempt.streak = 0
        has_moved = current is not None and current.directory != upload.view.directory
        if isinstance(error, ClaimLost):  # the new owner cleans up the uploaded objects
            self._context.ownership.mark_fenced(part, str(error))
        elif isinstance(error, UploadCancelled) or (isinstance(error, FileNotFoundError) and has_moved):
            if self._context.ownership.owns(part):  # uploads may have been resumed, or continue in the new directory
                self._queue[part] = None
        else:
            self.retries.record_failure(upload, attempt, error)

    def _on_commit(
        self, upload: _Upload, attempt: PartitionUploadState, replaced: list[CatalogSegment], stored_bytes: int
    ) -> None:
        context, part, segment = self._context, upload.view.id, upload.segment
        upload.committed = True
        self.retries.record_success(attempt)
        attempt.streak = attempt.streak + 1 if segment.size_bytes and not replaced else 0
        self.totals.count_commit(stored_bytes)
        took_ms = context.clock.monotonic_ms() - upload.started_ms
        fields = {"partition": str(upload.view.name), "base": segment.base, "bytes": segment.size_bytes}
        log.info("segment uploaded again" if replaced else "segment uploaded", extra={**fields, "took_ms": took_ms})
        for row in replaced:
            context.drop_cached(row.remote.segment_id)
        context.losses.clear(part, replaced)
        context.corrupt_segments.pop(part, None)
        context.notify_broker(part)
        self._on_copied(part)
        self._queue[part] = None

    async def close(self) -> None:
        """Wait for the uploads to cancel themselves. The caller has set `context.stopping` and closed the store."""
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        for attempt in self._attempts.values():
            if attempt.timer is not None:
                attempt.timer.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)


class UploadPlanner:
    """Applies the upload policy to the tierer's current state: what can be uploaded, and why a partition waits.

    It starts no upload, and only reads *attempts*. Its own state is the offsets below which optional waits are skipped.
    """

    def __init__(self, context: TiererContext, attempts: Mapping[PartitionId, PartitionUploadState]) -> None:
        self._context = context
        self._attempts = attempts
        self._expedited_below: dict[PartitionId, int] = {}

    def skip_waits(self, part: PartitionId, end: int) -> bool:
        """Skip the optional waits of the segments that start below *end*. Return whether that is a change."""
        if part not in self._context.views or end <= self._expedited_below.get(part, 0):
            return False
        self._expedited_below[part] = end
        return True

    def forget(self, part: PartitionId) -> None:
        self._expedited_below.pop(part, None)

    def plan(self, part: PartitionId, *, roll: bool = False) -> UploadPlan:
        """Plan the partition's uploads; with *roll*, as `tierd copy --roll` would."""
        view, inputs = self._context.views[part], self.collect_inputs(part)
        if roll:
            view = replace(as_if_rolled(view, inputs.now_ms), cleaning=False)  # the command waits for a running one
        return plan_uploads(view, inputs)

    def queued_segments(self, part: PartitionId) -> tuple[SegmentView, ...]:
        """Return the segments that only wait for their turn or a retry; none while the partition is uploading."""
        attempt = self._attempts.get(part)
        return () if attempt is not None and attempt.uploads else self.plan(part).segments

    def is_progressing(self, part: PartitionId) -> bool:
        """Return whether the partition's next segment can be uploaded now, and its last upload has not failed."""
        has_failed = part in self._attempts and self._attempts[part].error is not None
        return part in self._context.views and not has_failed and bool(self.plan(part).segments)

    def repairs(self, part: PartitionId, *, as_if_resumed: bool = False) -> tuple[SegmentView, ...]:
        """Return the local segments to upload again because their remote copies are lost."""
        lost = self._lost_ranges(part)
        if not lost:
            return ()
        inputs = replace(self.collect_inputs(part), paused=None) if as_if_resumed else self.collect_inputs(part)
        return plan_repairs(self._context.views[part], inputs, lost)[0]

    def list_unrepairable(self, part: PartitionId) -> list[LostSegment]:
        """Return the lost segments that no local segment can replace."""
        lost = self._context.losses.of(part)
        if not lost or part not in self._context.views:
            return []
        _, unrepairable = plan_repairs(self._context.views[part], self.collect_inputs(part), self._lost_ranges(part))
        return [loss for loss in lost if (loss.base, loss.next_base) in unrepairable]

    def can_upload(self, part: PartitionId) -> bool:
        view = self._context.views.get(part)
        return view is not None and not self._context.stopping and find_blocker(view, self.collect_inputs(part)) is None

    def replaces_lost(self, source: PartitionView) -> bool:
        """Return whether the segment of *source* can replace a lost one."""
        part = source.id
        if part not in self._context.views or source.log_start < self._context.catalog.erased.of(part):
            return False
        lost = self._lost_ranges(part)
        _, unrepairable = plan_repairs(source, self.collect_inputs(part), lost)
        return len(unrepairable) < len(lost)

    def waiting(self, part: PartitionId) -> Waiting | None:
        view, inputs = self._context.views[part], self.collect_inputs(part)
        lost = self._context.losses.of(part)
        if not lost:
            waiting = why_waiting(view, inputs)
            if waiting is not None and waiting.reason is WaitReason.CLAIM and self._context.claim.detail:
                claim = self._context.claim
                return Waiting(WaitReason.CLAIM, f"{waiting.detail}: {claim.detail}", claim.awaits_bucket)
            return waiting
        unrepairable = self.list_unrepairable(part)
        first = (unrepairable or lost)[0]
        if unrepairable:
            outcome = "there is no intact local segment to upload, so these offsets cannot be read from the bucket"
        else:
            outcome = "the local segment will be uploaded again" + (f"; {inputs.retrying}" if inputs.retrying else "")
        return Waiting(WaitReason.LOST, f"offsets {first.base} to {first.next_base - 1}: {first.fault}; {outcome}")

    def uncopied(self, part: PartitionId) -> tuple[SegmentView, ...]:
        """Return the closed segments that are not in the bucket yet."""
        row = self._context.catalog.partition(part)
        return uncopied(self._context.views[part], row.copied_to if row else None)

    def list_waiting_partitions(self) -> list[TopicPartition]:
        """Return the tiered partitions that have a closed segment to upload."""
        tiered = (view for view in self._context.views.values() if view.settings.remote_storage_enable)
        return [view.name for view in tiered if view.closed and self.uncopied(view.id)]

    def find_wait_below(self, part: PartitionId, end: int) -> Waiting | None:
        if part not in self._context.views or not any(segment.base < end for segment in self.uncopied(part)[:1]):
            return None
        if self._context.stopping:
            return Waiting(WaitReason.PAUSED, "tierd is shutting down")
        return why_waiting(self._context.views[part], self.collect_inputs(part))

    def segment_after(self, part: PartitionId, last: SegmentView, count: int) -> SegmentView | None:
        """Return the first segment after *last* among the next *count* to upload."""
        planned = plan_uploads(self._context.views[part], self.collect_inputs(part), count).segments
        return next((segment for segment in planned if segment.base >= last.next_base), None)

    def _lost_ranges(self, part: PartitionId) -> dict[tuple[int, int], int]:
        """No local file is large enough for a rewritten segment, which `rewrite/repair.py` replaces instead.

        That cannot use a pin. An upload from one removes the erased keys again, but it would undo a compaction.
        """
        context = self._context
        view = context.views.get(part)
        may_use_pins = context.node is not None and view is not None and not view.settings.tierd_archive_compact

        def is_left_to_rewriter(loss: LostSegment) -> bool:
            if not is_rewritten(loss.segment_id):
                return False
            return not may_use_pins or loss.base < context.catalog.read_rewrites(part).cleaned_to

        return {
            (loss.base, loss.next_base): sys.maxsize if is_left_to_rewriter(loss) else loss.size_bytes
            for loss in self._context.losses.of(part)
        }

    def collect_inputs(self, part: PartitionId) -> UploadInputs:
        row = self._context.catalog.partition(part)
        attempt = self._attempts.get(part) or PartitionUploadState()
        first = attempt.uploads[0] if attempt.uploads else None
        store, limits = self._context.bucket.store, self._context.bucket.limits
        calls = store.calls if isinstance(store, MonitoredStore) else None
        return UploadInputs(
            claim=self._context.claim.state,
            copied_to=row.copied_to if row else None,
            loaded=row is not None,
            copying=first.segment.base if first else None,
            copying_ms=self._context.clock.monotonic_ms() - first.started_ms if first else 0,
            unresponsive_ms=calls.silent_ms if calls is not None and calls.refusal is None else 0,
            quota=None if limits is None else limits.holding_copies,
            retrying=None if attempt.error is None else _describe_retry(attempt),
            retry_awaits_bucket=is_unavailability(attempt.error),
            expedited_below=self._expedited_below.get(part, 0),
            paused=None if self._context.paused is None else str(self._context.paused),
            now_ms=self._context.clock.now_ms(),
            pending_purge=min(self._context.purges.list_in(self._context.views[part]), default=None),
        )


def _describe_retry(attempt: PartitionUploadState) -> str:
    failed = f"attempt {attempt.failures} failed: {printable(str(attempt.error))}"
    if attempt.timer is None:
        return failed
    left_s = max(0.0, attempt.timer.when() - asyncio.get_running_loop().time())
    return f"{failed}; retrying in {left_s:.0f} s"


@dataclass(eq=False)
class UploadRetries:
    """Records and reports the failed uploads of each partition, and runs its backoff timer."""

    context: TiererContext
    attempts: Mapping[PartitionId, PartitionUploadState]
    planner: UploadPlanner
    wake: Callable[[PartitionId], None]
    """Called when a backoff has expired."""
    enqueue: Callable[[PartitionId], None]
    """Called when one is cancelled."""
    _log_throttle: FailureLogThrottle = field(default_factory=FailureLogThrottle)

    def error(self, part: PartitionId) -> TierdError | OSError | None:
        """Return the error of the last attempt, or None if it succeeded."""
        attempt = self.attempts.get(part)
        return attempt.error if attempt else None

    def needs_operator(self, part: PartitionId) -> bool:
        """Whether the last attempt failed with a permanent error."""
        attempt = self.attempts.get(part)
        if attempt is None or attempt.error is None:
            return False
        if isinstance(attempt.error, FileNotFoundError):
            return self.context.clock.monotonic_ms() - attempt.failed_ms >= _DELETION_NOTICE_MS
        return is_permanent(attempt.error)

    def failures(self, part: PartitionId) -> int:
        attempt = self.attempts.get(part)
        return attempt.failures if attempt else 0

    def list_failures(self) -> Iterator[Failure]:
        for part, attempt in self.attempts.items():
            if attempt.error is None or not is_reportable(attempt.error, attempt.failures):
                continue
            view = self.context.views.get(part)
            if view is not None and (self.planner.uncopied(part) or self.context.losses.of(part)):
                failed = next((segment for segment in view.closed if segment.base == attempt.failed_base), None)
                is_corrupt = failed is not None and isinstance(attempt.error, CorruptFile)
                yield Failure(
                    operation=Operation.UPLOAD,
                    error=error_text(attempt.error),
                    topic=view.name.topic,
                    partition=part.partition,
                    attempts=attempt.failures,
                    awaits_bucket=is_unavailability(attempt.error),
                    offsets=(failed.base, failed.next_base) if failed and is_corrupt else None,
                )

    def record_success(self, attempt: PartitionUploadState) -> None:
        self._log_throttle.well(RemoteUnavailable)
        attempt.failures, attempt.error = 0, None

    def record_failure(self, upload: _Upload, attempt: PartitionUploadState, error: TierdError | OSError) -> None:
        """Schedule a retry, and notify the broker if the segment is corrupt."""
        part = upload.view.id
        self._schedule_retry(upload, attempt, _without_tracebacks(error))
        if isinstance(error, CorruptFile):
            self._report_corruption(part, CorruptSegment(upload.segment.base, isinstance(error, MisnumberedBatch)))
        self.reset_backoff_if_segment_gone(part)

    def _schedule_retry(self, upload: _Upload, attempt: PartitionUploadState, error: TierdError | OSError) -> None:
        """Retry with exponential backoff, or after the maximum delay if the error is unlikely to be transient."""
        part, segment = upload.view.id, upload.segment
        attempt.failures += 1
        self.context.failures.failed_uploads += 1
        attempt.error, attempt.failed_ms = error, self.context.clock.monotonic_ms()
        attempt.failed_base, attempt.failed_directory = segment.base, upload.view.directory
        backoff = Backoff(self.context.options.retry_ms, self.context.options.remote.retry_max_ms)
        is_transient = isinstance(error, RemoteUnavailable | DiskFull)
        pause_ms = backoff.delay_ms(attempt.failures) if is_transient else backoff.max_ms
        pause_s = pause_ms / 1000 * random.uniform(0.5, 1)  # noqa: S311 (jitter)
        fields = {"base": segment.base, "failures": attempt.failures, "pause_s": pause_s}
        # An error of the bucket, such as a missing permission, tends to repeat for every partition until one succeeds.
        if not isinstance(error, RemoteUnavailable) or self._log_throttle.failed(RemoteUnavailable):
            log.warning("upload failed: %s", error, extra={"partition": self.context.views.name_of(part), **fields})
        attempt.timer = asyncio.get_running_loop().call_later(pause_s, self._retry, part, attempt)

    def _retry(self, part: PartitionId, attempt: PartitionUploadState) -> None:
        attempt.timer = None
        self.wake(part)

    def end_backoff(self, part: PartitionId, attempt: PartitionUploadState) -> None:
        """Cancel the retry timer, if there is one, and queue the partition in its place."""
        if attempt.timer is not None:
            attempt.timer.cancel()
            attempt.timer = None
            self.enqueue(part)

    def reset_backoff_if_segment_gone(self, part: PartitionId) -> None:
        """Forget the failure of a segment that has been deleted or moved. The broker reports that only afterwards."""
        attempt, view = self.attempts.get(part), self.context.views.get(part)
        if attempt is None or view is None or attempt.timer is None:
            return
        if view.directory != attempt.failed_directory or all(one.base != attempt.failed_base for one in view.closed):
            self.end_backoff(part, attempt)
            attempt.failures, attempt.error, attempt.failed_base = 0, None, None
            self._report_corruption(part, None)

    def _report_corruption(self, part: PartitionId, segment: CorruptSegment | None) -> None:
        if segment is not None:
            self.context.corrupt_segments[part] = segment
        elif self.context.corrupt_segments.pop(part, None) is None:
            return
        self.context.notify_broker(part)


def _without_tracebacks(error: TierdError | OSError) -> TierdError | OSError:
    """Return *error* without its frames, which would keep the buffers of every failing partition in memory."""
    error.__cause__ = error.__context__ = None
    return error.with_traceback(None)


@dataclass(eq=False)
class UploadCommitter:
    """Sends the data of segments concurrently, and commits those of a partition in offset order."""

    context: TiererContext
    runner: UploadRunner
    planner: UploadPlanner
    publisher: MetadataPublisher
    on_sent: Callable[[], None]
    """Called when a segment's data is in the bucket, which frees its share of the upload window."""
    _sending: dict[_Upload, int] = field(default_factory=dict)
    """The size of each segment whose data is not in the bucket yet."""

    @property
    def can_send(self) -> bool:
        return len(self._sending) < _MIN_SENDING or sum(self._sending.values()) < self.runner.window.size_bytes

    def reserve_window(self, upload: _Upload) -> None:
        """Count *upload* against the window until `commit` has sent its data."""
        self._sending[upload] = upload.segment.size_bytes

    async def commit(self, upload: _Upload, previous: _Upload | None, attempt: PartitionUploadState) -> StagedUpload:
        """Upload the data and the manifest, confirm the ownership, and wait for *previous* to end.

        The next manifest does not wait for this confirmation. If *previous* fails, UploadCancelled is raised, because
        only the oldest upload reports a failure; the retry finds any manifest that was written.
        """
        try:
            staged = await self._send(upload, is_first=previous is None and not attempt.streak)
            if not await self._wait_for_turn(upload, staged, previous):
                await self.context.blocking(staged.discard)
                raise UploadCancelled(f"segment {upload.segment.base} of {upload.view.name} is no longer next")
            await self.context.blocking(staged.write_manifest)
            upload.has_manifest.set_result(None)
            await self.context.blocking(staged.confirm)
        except TierdError, OSError:
            attempt.streak = 0
            await _require_committed(previous)
            raise
        await _require_committed(previous)
        return staged

    async def _send(self, upload: _Upload, *, is_first: bool) -> StagedUpload:
        """Upload the segment's data. Only the first upload of a streak can follow an interrupted or an empty one.

        Readers would report a loss before the segment, unless the head shows that those offsets are empty or deleted.
        """
        context, part, base = self.context, upload.view.id, upload.segment.base
        try:
            await self.publisher.store_topic_first(part)
            await self._publish_losses(upload)
            await context.unverified.flush()  # first, so that no loss of this host leaves the records without it
            row = context.catalog.partition(part)
            last = context.catalog.last(part) if is_first and row is not None and row.copied_to else None
            follows_no_objects = 0 < base <= upload.view.log_start or (last is not None and not last.remote.size_bytes)
            if follows_no_objects and not await self.publisher.ensure_head_current(part):
                raise RemoteUnavailable(f"cannot record in the head why no segment ends at offset {base}")
            stage = partial(self.runner.stage, upload.view, upload.segment, context.losses.ids(part), resolve=is_first)
            staged = await context.blocking(partial(stage, only_rest=not upload.view.is_external), Priority.BULK)
        finally:
            del self._sending[upload]
        self.on_sent()
        return staged

    async def _publish_losses(self, upload: _Upload) -> None:
        """Record the lost offsets of a segment in the bucket, and the outcomes that were lost with them.

        tierd writes transaction markers at lost offsets, so the segment alone would look complete. An empty one
        looks compacted, and the log that knows better may be lost before the next head.
        """
        context, view, segment = self.context, upload.view, upload.segment
        gaps = [(start, stop) for start, stop in view.lost if start < segment.next_base and segment.base < stop]
        if not gaps or view.is_external:
            return
        for start, stop in view.undecided:
            if covers(gaps, stop, stop + 1):
                reason = UnverifiedReason.TRANSACTION_OUTCOME
                await context.unverified.record(view.name.topic, view.id, start, stop, reason)
        await asyncio.to_thread(context.catalog.mark_head_dirty, view.id)
        if not await self.publisher.ensure_head_current(view.id):
            raise RemoteUnavailable(f"cannot record in the head that segment {segment.base} has lost offsets")

    async def _wait_for_turn(self, upload: _Upload, staged: StagedUpload, previous: _Upload | None) -> bool:
        """Wait for the manifest of *previous*. Return whether it is written, and *upload* is the one to follow it."""
        if previous is None:
            return True
        awaited = [previous.task] if staged.depends_on_previous else [previous.task, previous.has_manifest]
        await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        view, has_failed = self.context.views.get(upload.view.id), previous.task.done() and not previous.committed
        if has_failed or view is None or view.directory != upload.view.directory:
            return False
        return self.planner.segment_after(view.id, previous.segment, MAX_UPLOADS_PER_PARTITION) == upload.segment


async def _require_committed(previous: _Upload | None) -> None:
    """Wait for *previous* to end, and raise UploadCancelled if it has failed."""
    if previous is not None:
        await asyncio.wait([previous.task])
        if not previous.committed:
            raise UploadCancelled(f"the upload of segment {previous.segment.base} of {previous.view.name} has failed")
