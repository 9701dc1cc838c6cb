"""The components that every writer of the archive needs: upload, retention, integrity and cleanup.

Own mode, watch mode and `tierd import` share them. Event loop thread only. A tierer object does not depend on the
tierer process, so tests can drive it directly.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from apscheduler.events import EVENT_JOB_ERROR, JobExecutionEvent
from apscheduler.schedulers.asyncio import AsyncIOScheduler

from tierd.base.clock import Clock, SystemClock
from tierd.base.clock_guard import ClockGuard, load_clock_record
from tierd.base.errors import DiskFull
from tierd.base.files import Disk
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import printable
from tierd.config.state_files import CLOCK, PAUSED, SET_ASIDE
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.lost_segments import LostSegments
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.remote.format.failures import BUCKET_ERRORS, Failure, Operation
from tierd.remote.format.views import RemoteStatus
from tierd.remote.stores.factory import Bucket
from tierd.status.retention import describe_clock_alarm
from tierd.status.text import age
from tierd.storage.fs.posix_disk import PosixDisk
from tierd.storage.state.quarantine import Quarantine
from tierd.tiering.commands import CopyCommand, EvictCommand
from tierd.tiering.context.bucket_probe import check_bucket_config
from tierd.tiering.context.bucket_usage import Pause, PauseResult, save_pause
from tierd.tiering.context.claim_ownership import BucketClaimOwnership
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.failures import FailureTracker
from tierd.tiering.fencing.ownership import Ownership
from tierd.tiering.interface.options import TOPIC_CHECK_INTERVAL_MS, LocalTier, TiererOptions
from tierd.tiering.key_rotation import KeyRotation
from tierd.tiering.repair.checker import FullCheck, IntegrityChecker
from tierd.tiering.repair.gap_manager import GapManager
from tierd.tiering.repair.presence_check import PresenceCheck, ScheduledVerifier
from tierd.tiering.retention.emergency_drop import DiskSpaceMonitor, EmergencyDropper, SpaceReclaimer
from tierd.tiering.retention.manager import RetentionManager
from tierd.tiering.rewrite.replacement import SegmentReplacer
from tierd.tiering.rewrite.report import RewriteReports
from tierd.tiering.rewrite.rewriter import Rewriter
from tierd.tiering.snapshots.report_writer import NoticeTracker
from tierd.tiering.status import partition_statuses, status_notes
from tierd.tiering.sweep.sweeper import Sweeper
from tierd.tiering.upload.publisher import MetadataPublisher
from tierd.tiering.upload.scheduler import UploadScheduler
from tierd.tiering.why import Explanation

log = logging.getLogger(__name__)

_POLICY_POLL_MS = 5_000
_LIMIT_CHANGE_POLL_MS = 2_000
_LOW_SPACE_POLL_MS = 2_000


class BaseTierer:
    """The base class of tierers. It owns the upload, retention, integrity and cleanup components.

    Subclasses acquire write access to the bucket and supply the partition views, then call `schedule`.
    """

    def __init__(
        self,
        options: TiererOptions,
        clock: Clock,
        bucket: Bucket,
        catalog: Catalog,
        local: LocalTier,
        *,
        disk: Disk | None = None,
        drop_cached: Callable[[Uuid], None] = lambda _: None,
        fatal: Callable[[BaseException], None] | None = None,
        ownership: Callable[[TiererContext], Ownership] = BucketClaimOwnership,
    ) -> None:
        catalog.use_prefix(bucket.keys)
        self.context = context = TiererContext(
            options=options,
            clock=clock,
            bucket=bucket,
            catalog=catalog,
            local=local,
            clock_guard=ClockGuard(clock, options.clock_limit_ms, bucket.independent_time_ms),
            losses=LostSegments(catalog),
            create_ownership=ownership,
            drop_cached=drop_cached,
        )
        context.clock_guard.restore(load_clock_record(options.state_dir / CLOCK))
        self._jobs = PeriodicJobs(lambda: context.stopping, fatal, context.failures)
        self._disk = disk or PosixDisk()
        self.publisher = MetadataPublisher(context, Quarantine(options.state_dir / SET_ASIDE, self._disk))
        self.scheduler = UploadScheduler(context, self.publisher, self._record_upload)
        self.integrity = IntegrityChecker(context, self._schedule_repair)
        self.presence = PresenceCheck(context, self.publisher, self.integrity, self.scheduler)
        self.disk_space = DiskSpaceMonitor(options.disk_evict_bytes, clock)
        self.retention = retention = RetentionManager(
            context, self.publisher, self.integrity, self.scheduler.expedite, self.disk_space.is_low
        )
        self.reclaimer = SpaceReclaimer(context, retention, self.publisher)
        self.dropper = EmergencyDropper(context, self.scheduler, retention, self._disk)
        self.copy_command = CopyCommand(context, self.scheduler, self.publisher, self.presence)
        self.evict_command = EvictCommand(context, self.scheduler, retention)
        self.rotation = KeyRotation(context)
        self.rewriter = Rewriter(
            context, SegmentReplacer(context, self.publisher, self.scheduler.runner, self.recheck_object)
        )
        self.rewrite_reports = RewriteReports(context, self.rewriter)
        self.gaps = GapManager(context, self.scheduler, self.publisher)
        self.notices = NoticeTracker(context)
        full_check = FullCheck(context, self.integrity)
        self.sweeper = Sweeper(context, full_check, retention.blocking_reason, retention.deleter.retry_refused)
        self.verifier = ScheduledVerifier(context, self._disk, self.publisher, self.recheck_range)
        self._tasks: set[asyncio.Task[None]] = set()
        self._pause_lock = asyncio.Lock()
        context.failures.add_source(self._retention_failures)
        context.policies.on_change = context.views.apply_policy

    def schedule(self, *extra_jobs: tuple[Job, int]) -> None:
        """Start the periodic jobs. Each of *extra_jobs* is given with its interval in milliseconds."""
        options = self.context.options
        if self.context.paused is not None:
            log.warning("%s", self.context.paused)
        if options.has_source:
            policy_ms = min(options.retention_interval_ms, _POLICY_POLL_MS)
            extra_jobs = (*extra_jobs, (self.context.policies.refresh, policy_ms))
        self._jobs.start(
            (self._verify_ownership, options.owner_interval_ms),
            (self.presence.check_topics, TOPIC_CHECK_INTERVAL_MS),
            (self.publisher.tick, options.remote.head_interval_ms),
            (self.notices.tick, options.remote.refresh_interval_ms),
            (self.retention.limit_changes.report, _LIMIT_CHANGE_POLL_MS),
            (self.retention.tick, options.retention_interval_ms),
            (self.delete_expired, options.delete_interval_ms),
            (self.publisher.replaced_pages.delete_due, options.delete_interval_ms),
            (self.retention.tick_if_low_on_space, min(options.disk_space_poll_ms, _LOW_SPACE_POLL_MS)),
            (self.sweeper.tick, options.sweep_poll_ms),
            (self.verifier.tick, options.verify_poll_ms),
            (self.dropper.tick, options.disk_space_poll_ms),
            (self._check_bucket_config, options.bucket_config_poll_ms),
            *extra_jobs,
            first_delays_ms={self.sweeper.tick: self.sweeper.plan_first_poll()},
        )

    def reconfigure(self, options: TiererOptions) -> None:
        """Apply reloaded settings. *options* differ from the current ones only in settings that can change at run
        time."""
        before, self.context.options = self.context.options, options
        self.disk_space.limit_bytes = options.disk_evict_bytes
        self.dropper.limit_bytes = options.disk_drop_bytes
        if options.client_properties != before.client_properties:
            self._change_client_properties(options.client_properties)

    def _change_client_properties(self, properties: Mapping[str, str]) -> None:
        """Pass changed credentials to the mode's Kafka clients."""

    async def _verify_ownership(self) -> None:
        """Detect a takeover or an emptied bucket even while there is nothing to upload, because the broker accepts
        writes until it is fenced."""
        await self.presence.check_bucket(self.context.options.owner_interval_ms // 2)

    def retry_after_outage(self) -> None:
        """Repeat the uploads, heads and ownership check now, whose errors are reported until they succeed."""
        if not self.context.stopping:
            self._spawn(self._verify_ownership())
            self._spawn(self.publisher.tick())
            self.scheduler.retry_now()

    async def delete_expired(self) -> None:
        with suppress(NotLoaded):  # a partition was reloaded during the tick
            await self.retention.deleter.tick()
            await self.reclaimer.tick()

    async def _check_bucket_config(self) -> None:
        if self.context.held:
            await check_bucket_config(self.context)

    def _record_upload(self, part: PartitionId) -> None:
        self.presence.record_upload(part)
        self.rewriter.on_uploaded(part)
        self._on_uploaded(part)

    def _on_uploaded(self, part: PartitionId) -> None:
        self._spawn(self.retention.after_upload(part))

    def _schedule_repair(self, part: PartitionId) -> None:
        self.scheduler.wake(part)
        if lost := self.scheduler.planner.list_unrepairable(part):
            self._spawn(self.rewriter.repair(part, lost))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        if isinstance(error := task.exception(), DiskFull):
            log.warning("a background task failed for lack of disk space; a scheduled job repeats it: %s", error)
        elif isinstance(error, BUCKET_ERRORS):
            log.warning("a background task failed; a scheduled job repeats it: %s", error)
        else:
            task.result()

    def recheck_object(self, part: PartitionId, key: str) -> None:
        """Start an integrity check of the object *key*, on which a read has failed.

        Only the first failure starts one at once; those of a consumer's retries wait for the periodic check.
        """
        if self.integrity.suspect_object(part, key):
            self._spawn(self.retention.apply_now(part))

    def recheck_range(self, part: PartitionId, start: int, stop: int) -> int:
        """Check the segments of offsets [start, stop), which were reported corrupt, and upload the bad ones again.

        Returns the number of segments. The check runs in the background.
        """
        count = self.integrity.suspect_range(part, start, stop)
        if count:
            self._spawn(self.retention.apply_now(part))
        return count

    def _retention_failures(self) -> Iterator[Failure]:
        if (alarm := describe_clock_alarm(self.context.clock_guard.check())) is not None:
            yield Failure(operation=Operation.RETENTION, error=alarm)

    async def pause(self, pause: Pause | None, *, dry: bool) -> PauseResult:
        """Suspend all uploads, including those in progress, or resume them if *pause* is None.

        With *dry*, only report the effect. Raises DiskFull or OSError.
        """
        context = self.context
        tiered = [part for part, view in context.views.items() if view.settings.remote_storage_enable]
        waiting = [segment for part in tiered for segment in self.scheduler.planner.uncopied(part)]
        size_bytes, in_progress = sum(segment.size_bytes for segment in waiting), self.scheduler.in_progress
        # The lock keeps the pause file and the in-memory state consistent under concurrent requests.
        async with self._pause_lock:
            before = context.paused
            after = before if before is not None and pause is not None else pause
            if not dry and after != before:
                path = context.options.state_dir / PAUSED
                await asyncio.to_thread(save_pause, path, after, self._disk)
                context.paused = after
                _log_pause(before, after, context.clock.now_ms())
                self.scheduler.wake_all()
        return PauseResult(before=before, after=after, segments=len(waiting), bytes=size_bytes, in_progress=in_progress)

    async def status(self) -> list[RemoteStatus]:
        return await partition_statuses(self.context, self.scheduler, self.retention.waiting())

    def explain_without_view(self, part: PartitionId) -> Explanation | None:
        """Explain why a partition that the uploader has no view of is not uploaded, if that is known."""
        return None

    def notes(self) -> list[str]:
        """Return the `tierd status` messages about the bucket, the disks and the upload backlog."""
        upload_notes = status_notes(self.context, self.scheduler, self.disk_space)
        return [*self.context.policies.notes(), *upload_notes, *self.rewrite_reports.list_notes()]

    async def close(self) -> None:
        """Abandon uploads and close the store and the catalog. Idempotent.

        The catalog rows of abandoned uploads record the objects that they have left in the bucket.
        """
        if self.context.stopping:
            return
        self.context.pages.loads_in_background = False
        self.retention.flush_on_shutdown()
        await self.publisher.flush_on_shutdown()
        self.context.stopping = True
        self._jobs.stop()
        await self._on_stopping()
        self.context.bucket.store.close()
        await self.scheduler.close()
        await self.rewriter.close()
        await self.publisher.close()
        await self.context.pages.close()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.context.catalog.close()

    async def _on_stopping(self) -> None:
        """A hook that `close` calls after the last metadata writes and before it closes the store."""


def _log_pause(before: Pause | None, after: Pause | None, now_ms: int) -> None:
    if after is not None:
        log.warning("uploads paused%s", f": {printable(after.why)}" if after.why else "")
    elif before is not None:
        log.info("uploads resumed after %s", age(now_ms - before.since_ms))


# --- Runs periodic background jobs at intervals that are measured on the monotonic clock.
Job = Callable[[], Coroutine[Any, Any, None]]

_MIN_STEP_MS = 50
"""A smaller change in the difference between the two clocks is measurement noise."""
_MAX_SLEEP_S = 5.0
"""Bounds the delay if the wall clock steps while the scheduler computes its next wakeup."""


class MonotonicScheduler(AsyncIOScheduler):  # type: ignore[misc]
    """A scheduler whose interval jobs are not affected by steps of the wall clock.

    APScheduler sleeps on the event loop's monotonic timer but stores wall clock deadlines. Each time it wakes, this
    class first moves the deadlines by any step since the previous time.
    """

    def __init__(self, clock: Clock) -> None:
        super().__init__(timezone="UTC")
        self._clock = clock
        self._wall_offset_ms = clock.now_ms() - clock.monotonic_ms()
        self._watchdog: asyncio.TimerHandle | None = None

    def wakeup(self) -> None:
        if not self.running:
            return
        if self._watchdog is not None:
            self._watchdog.cancel()
        self._watchdog = asyncio.get_running_loop().call_later(_MAX_SLEEP_S, self.wakeup)
        now_ms = self._clock.now_ms()
        step_ms = now_ms - self._clock.monotonic_ms() - self._wall_offset_ms
        if abs(step_ms) >= _MIN_STEP_MS:
            self._wall_offset_ms += step_ms
            now = datetime.fromtimestamp(now_ms / 1000, UTC)
            for job in self.get_jobs():
                deadline = job.next_run_time + timedelta(milliseconds=step_ms)
                job.modify(next_run_time=min(max(deadline, now), now + job.trigger.interval))
        super().wakeup()


@dataclass(eq=False)
class PeriodicJobs:
    """Runs the tierer's background jobs, each at its own interval.

    Event loop thread only. Runs of one job never overlap.

    An error from the bucket is recorded as a failure and the job runs again. Any unexpected error is fatal.
    """

    stopping: Callable[[], bool]
    fatal: Callable[[BaseException], None] | None
    failures: FailureTracker
    _scheduler: MonotonicScheduler | None = None

    def start(self, *jobs: tuple[Job, int], first_delays_ms: Mapping[Job, int] | None = None) -> None:
        """Start the jobs. Each is given with its interval in milliseconds, which is also its default first delay."""
        clock = SystemClock()
        self._scheduler = scheduler = MonotonicScheduler(clock)
        for job, every_ms in jobs:
            delay_ms = (first_delays_ms or {}).get(job, every_ms)
            scheduler.add_job(
                self._wrap(job),
                "interval",
                seconds=every_ms / 1000,
                next_run_time=datetime.fromtimestamp((clock.now_ms() + delay_ms) / 1000, UTC),
                name=job.__qualname__,
                coalesce=True,
                max_instances=1,
                misfire_grace_time=None,
            )
        scheduler.add_listener(self._on_job_error, EVENT_JOB_ERROR)
        scheduler.start()

    def stop(self) -> None:
        if self._scheduler is not None:
            # The shutdown is only queued. APScheduler logs an error for a job that it cancels before its first step.
            self._scheduler.pause()
            self._scheduler.shutdown(wait=False)

    def _wrap(self, job: Job) -> Job:
        """Wrap *job* so that it handles bucket errors, and so that cancellation at shutdown is not logged as a
        failure."""

        async def run() -> None:
            if self.stopping():
                return  # the job became due just as the catalog was closed
            try:
                await job()
            except asyncio.CancelledError:
                if not self.stopping():
                    raise
            except BUCKET_ERRORS as error:
                log.warning("a scheduled job failed and will run again: %s", error, extra={"job": job.__qualname__})
                self.failures.failed(Operation.MAINTENANCE, error, job)
            else:
                self.failures.succeeded(Operation.MAINTENANCE, job)

        return run

    def _on_job_error(self, event: JobExecutionEvent) -> None:
        if self.stopping():
            return  # shutdown cancels the running jobs
        if isinstance(event.exception, DiskFull):
            log.warning("a scheduled job failed for lack of disk space and will run again: %s", event.exception)
            return
        log.error("a scheduled job failed: %s", event.traceback)
        if self.fatal is not None:
            self.fatal(event.exception)
