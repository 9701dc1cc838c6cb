"""Schedules segment uploads: round-robin over partitions, one segment per partition at a time, with retries."""

import asyncio
import logging
import random
import threading
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from tierd.base.backoff import Backoff
from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId
from tierd.remote.errors import ClaimLost
from tierd.remote.status.failures import Failure, Operation, error_text, is_permanent, printable
from tierd.remote.status.views import Waiting, WaitReason
from tierd.remote.wrappers.availability import MonitoredStore
from tierd.storage.view import PartitionView, SegmentView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.failure_tracker import is_reportable
from tierd.tiering.core.retention_policy import log_start_target
from tierd.tiering.core.upload_policy import (
    UploadInputs,
    UploadPlan,
    as_if_rolled,
    plan_repairs,
    plan_uploads,
    uncopied,
    why_waiting,
)
from tierd.tiering.upload.segment_uploader import UploadCancelled, UploadRunner

log = logging.getLogger(__name__)

_RECHECK_S = 10.0
_DELETION_NOTICE_MS = 5_000
"""A missing segment file is no error if the broker reports within this time that it deleted the segment."""
_EXPIRY_REQUEST_INTERVAL_MS = 1000
"""The minimum interval between requests to delete a partition's expired segments."""


@dataclass(slots=True)
class PartitionUploadState:
    segment: SegmentView | None = None
    """The segment that is being uploaded."""
    started_ms: int = 0  # monotonic, like the other times here
    task: asyncio.Task[None] | None = None
    failures: int = 0
    error: TierdError | OSError | None = None
    failed_base: int | None = None
    failed_ms: int = 0
    timer: asyncio.TimerHandle | None = None
    """Set during the backoff after a failure."""
    expiry_requested_ms: int = -_EXPIRY_REQUEST_INTERVAL_MS


@dataclass(slots=True)
class UploadTotals:
    """The upload counters since startup. A command reports how much they grew while it ran."""

    segments: int = 0
    bytes: int = 0
    listeners: list[Callable[[], None]] = field(default_factory=list)
    """Called after every attempt, successful or not."""


class UploadScheduler:
    """Decides which segment to upload next, round-robin over partitions, and retries failed uploads.

    Runs on the event loop; the uploads run in threads.

    *on_copied* is called after each commit, and *on_expired* when a partition's next segment has expired before upload.
    """

    def __init__(
        self,
        context: TiererContext,
        ensure_head_current: Callable[[PartitionId], Awaitable[bool]],
        on_copied: Callable[[PartitionId], None],
        on_expired: Callable[[PartitionId], None] = lambda _: None,
    ) -> None:
        self._context = context
        self._ensure_head_current = ensure_head_current
        self._on_copied = on_copied
        self._on_expired = on_expired
        threads = context.options.remote.copy_threads
        self._executor = ThreadPoolExecutor(threads, "copy")
        self.runner = UploadRunner(context, self._count_bytes)
        self._queue: OrderedDict[PartitionId, None] = OrderedDict()
        self._attempts: dict[PartitionId, PartitionUploadState] = {}
        self._running: set[asyncio.Task[None]] = set()
        self._deferred: set[PartitionId] = set()
        self._recheck_timer: asyncio.TimerHandle | None = None
        self.totals = UploadTotals()
        self._totals_lock = threading.Lock()
        context.failures.add_source(self._failing_uploads)

    # --- scheduling --------------------------------------------------------------------------------------------------
    def wake(self, part: PartitionId) -> None:
        """Queue the partition for a check whether it has a segment to upload."""
        self._reset_backoff_if_segment_deleted(part)
        self._queue[part] = None
        self._start_uploads()

    def _reset_backoff_if_segment_deleted(self, part: PartitionId) -> None:
        attempt, view = self._attempts.get(part), self._context.views.get(part)
        if attempt is None or view is None or attempt.timer is None:
            return
        if all(segment.base != attempt.failed_base for segment in view.closed):
            attempt.timer.cancel()
            attempt.failures, attempt.error, attempt.failed_base, attempt.timer = 0, None, None, None

    def wake_all(self) -> None:
        self._queue.update(dict.fromkeys(self._context.views))
        self._start_uploads()

    def retry_now(self) -> None:
        """Cancel all backoff delays, for `tierd copy`."""
        for part, attempt in self._attempts.items():
            if attempt.timer is not None:
                attempt.timer.cancel()
                attempt.timer = None
                self._queue[part] = None
        self.wake_all()

    def forget(self, part: PartitionId) -> None:
        attempt = self._attempts.get(part)
        if attempt is not None and attempt.segment is None:
            if attempt.timer is not None:
                attempt.timer.cancel()
            del self._attempts[part]

    def plan(self, part: PartitionId, *, roll: bool = False) -> UploadPlan:
        """Plan the partition's uploads; with *roll*, as if its active segment were closed."""
        view, inputs = self._context.views[part], self._inputs(part)
        return plan_uploads(as_if_rolled(view, inputs.now_ms) if roll else view, inputs)

    def queued_segments(self, part: PartitionId) -> tuple[SegmentView, ...]:
        """Return the segments that only wait for a thread or a retry; none while the partition is uploading."""
        return () if self.is_busy(part) else self.plan(part).segments

    def is_busy(self, part: PartitionId) -> bool:
        attempt = self._attempts.get(part)
        return attempt is not None and attempt.segment is not None

    def repairs(self, part: PartitionId) -> tuple[SegmentView, ...]:
        """Return the local segments to upload again because their remote copies are lost."""
        lost = self._lost_ranges(part)
        return plan_repairs(self._context.views[part], self._inputs(part), lost)[0] if lost else ()

    def _lost_ranges(self, part: PartitionId) -> dict[tuple[int, int], int]:
        return {(loss.base, loss.next_base): loss.size_bytes for loss in self._context.losses.of(part)}

    def waiting(self, part: PartitionId) -> Waiting | None:
        view, inputs = self._context.views[part], self._inputs(part)
        lost = self._context.losses.of(part)
        if not lost:
            waiting = why_waiting(view, inputs)
            if waiting is not None and waiting.reason is WaitReason.CLAIM and self._context.claim.detail:
                return Waiting(WaitReason.CLAIM, f"{waiting.detail}: {self._context.claim.detail}")
            return waiting
        _, unrepairable = plan_repairs(view, inputs, self._lost_ranges(part))
        first = next((loss for loss in lost if (loss.base, loss.next_base) in unrepairable), lost[0])
        if unrepairable:
            outcome = "there is no intact local segment to upload, so these offsets cannot be read from the bucket"
        else:
            outcome = "the local segment will be uploaded again" + (f"; {inputs.retrying}" if inputs.retrying else "")
        return Waiting(WaitReason.LOST, f"offsets {first.base} to {first.next_base - 1}: {first.why}; {outcome}")

    def _next_segment(self, part: PartitionId, attempt: PartitionUploadState) -> SegmentView | None:
        """Return the next segment to upload. Repairs come first, except for one that has just failed."""
        plan, repairs = self.plan(part), self.repairs(part)
        failed = attempt.failed_base if attempt.error is not None else None
        queue = [*(segment for segment in repairs if segment.base != failed), *plan.segments, *repairs]
        if not queue:
            self._schedule_recheck(part, plan.waiting)
            self._request_expiry(part, attempt, plan.waiting)
        return queue[0] if queue else None

    def uncopied(self, part: PartitionId) -> tuple[SegmentView, ...]:
        """Return the closed segments that are not in the bucket yet."""
        row = self._context.catalog.partition(part)
        return uncopied(self._context.views[part], row.copied_to if row else None)

    @property
    def in_progress(self) -> int:
        return len(self._running)

    def error(self, part: PartitionId) -> TierdError | OSError | None:
        """Return the error of the last attempt, or None if it succeeded."""
        attempt = self._attempts.get(part)
        return attempt.error if attempt else None

    def needs_operator(self, part: PartitionId) -> bool:
        """Whether the last attempt failed with a permanent error."""
        attempt = self._attempts.get(part)
        if attempt is None or attempt.error is None:
            return False
        if isinstance(attempt.error, FileNotFoundError):
            return self._context.clock.monotonic_ms() - attempt.failed_ms >= _DELETION_NOTICE_MS
        return is_permanent(attempt.error)

    def failures(self, part: PartitionId) -> int:
        attempt = self._attempts.get(part)
        return attempt.failures if attempt else 0

    def _failing_uploads(self) -> Iterator[Failure]:
        for part, attempt in self._attempts.items():
            if attempt.error is None or not is_reportable(attempt.error, attempt.failures):
                continue
            view = self._context.views.get(part)
            if view is not None and (self.uncopied(part) or self._context.losses.of(part)):
                yield Failure(
                    operation=Operation.UPLOAD,
                    error=error_text(attempt.error),
                    topic=view.name.topic,
                    partition=part.partition,
                    attempts=attempt.failures,
                )

    def _inputs(self, part: PartitionId) -> UploadInputs:
        row = self._context.catalog.partition(part)
        attempt = self._attempts.get(part, PartitionUploadState())
        store, limits = self._context.bucket.store, self._context.bucket.limits
        calls = store.calls if isinstance(store, MonitoredStore) else None
        return UploadInputs(
            claim=self._context.claim.state,
            copied_to=row.copied_to if row else None,
            loaded=row is not None,
            copying=attempt.segment.base if attempt.segment else None,
            copying_ms=self._context.clock.monotonic_ms() - attempt.started_ms,
            unresponsive_ms=calls.silent_ms if calls is not None and calls.refusal is None else 0,
            quota=None if limits is None else limits.holding_copies,
            retrying=None if attempt.error is None else _describe_retry(attempt),
            expired_below=expired_below(self._context, self._context.views[part], row.copied_to if row else None),
            paused=None if self._context.paused is None else str(self._context.paused),
            now_ms=self._context.clock.now_ms(),
        )

    def _start_uploads(self) -> None:
        """Start uploads while threads are free. After each segment, its partition returns to the end of the queue."""
        while self._queue and len(self._running) < self._context.options.remote.copy_threads:
            if not self._context.held or self._context.stopping or self._context.paused is not None:
                return
            part, _ = self._queue.popitem(last=False)
            attempt = self._attempts.setdefault(part, PartitionUploadState())
            if part not in self._context.views or attempt.segment is not None or attempt.timer is not None:
                continue
            segment = self._next_segment(part, attempt)
            if segment is None:
                continue
            attempt.segment, attempt.started_ms = segment, self._context.clock.monotonic_ms()
            task = asyncio.ensure_future(self._upload(self._context.views[part], segment, attempt))
            attempt.task = task
            self._running.add(task)
            task.add_done_callback(self._on_task_done)

    def _request_expiry(self, part: PartitionId, attempt: PartitionUploadState, waiting: Waiting | None) -> None:
        """Run retention early: an expired segment blocks the later ones until the log start offset passes it."""
        now_ms = self._context.clock.monotonic_ms()
        is_due = now_ms >= attempt.expiry_requested_ms + _EXPIRY_REQUEST_INTERVAL_MS
        if is_due and waiting is not None and waiting.reason is WaitReason.EXPIRED:
            attempt.expiry_requested_ms = now_ms
            self._on_expired(part)

    def _schedule_recheck(self, part: PartitionId, waiting: Waiting | None) -> None:
        """Poll a partition whose wait can end through time alone, without a change that would wake it."""
        if waiting is None or waiting.reason not in (WaitReason.UNCLEANED, WaitReason.LAG):
            return
        self._deferred.add(part)
        if self._recheck_timer is None:
            self._recheck_timer = asyncio.get_running_loop().call_later(_RECHECK_S, self._recheck_deferred)

    def _recheck_deferred(self) -> None:
        self._recheck_timer = None
        parts, self._deferred = self._deferred, set()
        self._queue.update(dict.fromkeys(parts))
        self._start_uploads()

    async def wait_until_idle(self, part: PartitionId) -> None:
        """Wait for the partition's upload in progress and resolve interrupted ones. Raises RemoteUnavailable.

        This precedes compaction. The view is already marked `cleaning`, so no new upload starts.
        """
        attempt = self._attempts.get(part)
        if attempt is not None and attempt.segment is not None and attempt.task is not None:
            await asyncio.wait({attempt.task})
        if not self._context.held or self._context.catalog.partition(part) is None:
            raise RemoteUnavailable("the partition's remote state is not known yet")
        await self._context.blocking(lambda: self.runner.resolve_interrupted(part))
        self._context.notify_broker(part)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not task.cancelled():
            task.result()  # an unhandled exception is a bug; the loop's handler ends the process
        self._start_uploads()
        if not self._running:
            self.runner.buffers.trim()

    # --- one upload --------------------------------------------------------------------------------------------------
    async def _upload(self, view: PartitionView, segment: SegmentView, attempt: PartitionUploadState) -> None:
        context, part = self._context, view.id
        loop = asyncio.get_running_loop()
        started_ms = context.clock.monotonic_ms()
        try:
            last = context.catalog.last(part)
            if last is not None and not last.remote.size_bytes and not await self._ensure_head_current(part):
                raise RemoteUnavailable(
                    f"cannot record the empty range [{last.remote.base}, {last.remote.next_base}) in the head"
                )
            lost = context.losses.ids(part)
            replaced = await loop.run_in_executor(self._executor, lambda: self.runner.run(view, segment, lost))
        except UploadCancelled:
            attempt.segment = None
            self._queue[part] = None  # uploads may already have been resumed
        except ClaimLost as lost:  # fenced before the commit; the new owner cleans up the uploaded objects
            attempt.segment = None
            context.ownership.mark_fenced(part, str(lost))
        except (TierdError, OSError) as error:
            attempt.segment = None
            current = context.views.get(part)
            if isinstance(error, FileNotFoundError) and current is not None and current.directory != view.directory:
                self._queue[part] = None  # the partition moved to another data directory; retry at once
            else:
                self._schedule_retry(part, attempt, segment, error)
            self._reset_backoff_if_segment_deleted(part)
        else:
            attempt.segment, attempt.failures, attempt.error = None, 0, None
            self.totals.segments += 1
            took_ms = context.clock.monotonic_ms() - started_ms
            fields = {"partition": str(view.name), "base": segment.base, "bytes": segment.size_bytes}
            log.info("segment copied again" if replaced else "segment copied", extra={**fields, "took_ms": took_ms})
            for row in replaced:
                context.drop_cached(row.remote.segment_id)
            context.losses.clear(part, replaced)
            context.notify_broker(part)
            self._on_copied(part)
            self._queue[part] = None
        for listener in list(self.totals.listeners):
            listener()

    def count_upload(self, size_bytes: int) -> None:
        """Count a segment that was uploaded outside the scheduler. Thread-safe."""
        with self._totals_lock:
            self.totals.segments += 1
            self.totals.bytes += size_bytes

    def _count_bytes(self, length: int) -> None:
        """Called by the upload threads."""
        with self._totals_lock:
            self.totals.bytes += length

    def _schedule_retry(
        self, part: PartitionId, attempt: PartitionUploadState, segment: SegmentView, error: TierdError | OSError
    ) -> None:
        """Retry with exponential backoff, or after the maximum delay if the error is unlikely to be transient."""
        attempt.failures += 1
        attempt.error, attempt.failed_base, attempt.failed_ms = error, segment.base, self._context.clock.monotonic_ms()
        backoff = Backoff(self._context.options.retry_ms, self._context.options.remote.retry_max_ms)
        pause_ms = backoff.delay_ms(attempt.failures) if isinstance(error, RemoteUnavailable) else backoff.max_ms
        pause_s = pause_ms / 1000 * random.uniform(0.5, 1)  # noqa: S311 (jitter)
        fields = {"base": segment.base, "failures": attempt.failures, "pause_s": pause_s}
        log.warning("copy failed: %s", error, extra={"partition": self._context.views.name_of(part), **fields})
        attempt.timer = asyncio.get_running_loop().call_later(pause_s, self._retry, part, attempt)

    def _retry(self, part: PartitionId, attempt: PartitionUploadState) -> None:
        attempt.timer = None
        self.wake(part)

    async def close(self) -> None:
        """Wait for the uploads to cancel themselves. The caller has set `context.stopping` and closed the store."""
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        for attempt in self._attempts.values():
            if attempt.timer is not None:
                attempt.timer.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
        self._executor.shutdown(wait=False, cancel_futures=True)
        self.runner.close()


def _describe_retry(attempt: PartitionUploadState) -> str:
    failed = f"attempt {attempt.failures} failed: {printable(str(attempt.error))}"
    if attempt.timer is None:
        return failed
    left_s = max(0.0, attempt.timer.when() - asyncio.get_running_loop().time())
    return f"{failed}; retrying in {left_s:.0f} s"


def expired_below(context: TiererContext, view: PartitionView, copied_to: int | None) -> int:
    """Return the offset below which segments have expired and need no upload, or 0 while deletion is suspended."""
    now_ms = context.clock.now_ms()
    if not view.settings.remote_storage_enable or not may_have_expired(view, copied_to, now_ms):
        return 0
    if not context.held or context.clock_guard.blocking_reason(context.bucket.store.now_ms()) is not None:
        return 0
    target = log_start_target(view, context.catalog.views(view.id), now_ms=now_ms)
    return target if target > view.log_start else 0


def may_have_expired(view: PartitionView, copied_to: int | None, now_ms: int) -> bool:
    """Return whether the next segment to upload may have expired. This quick test uses only the local log."""
    settings, segment = view.settings, next(iter(uncopied(view, copied_to)), None)
    if segment is None or not settings.deletes:
        return False
    keep_ms, keep_bytes = settings.retention_ms, settings.retention_bytes
    if keep_ms is not None and max(0, segment.age_anchor_ms) + keep_ms < now_ms:
        return True
    if keep_bytes is None:
        return False
    later_bytes = sum(later.size_bytes for later in view.closed if later.base >= segment.next_base) + view.active_bytes
    return later_bytes >= keep_bytes
