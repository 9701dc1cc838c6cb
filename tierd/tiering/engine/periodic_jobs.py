"""Runs periodic background jobs at intervals that are measured on the monotonic clock."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from apscheduler.events import EVENT_JOB_ERROR, JobExecutionEvent
from apscheduler.schedulers.asyncio import AsyncIOScheduler

from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import DiskFull
from tierd.remote.status.failures import BUCKET_ERRORS, Operation
from tierd.tiering.core.failure_tracker import FailureTracker

log = logging.getLogger(__name__)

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


class PeriodicJobs:
    """Runs the tierer's background jobs, each at its own interval.

    Event loop thread only. Runs of one job never overlap.

    An error from the bucket is recorded as a failure and the job runs again. Any unexpected error is fatal.
    """

    def __init__(
        self, stopping: Callable[[], bool], fatal: Callable[[BaseException], None] | None, failures: FailureTracker
    ) -> None:
        self._stopping = stopping
        self._fatal = fatal
        self._failures = failures
        self._scheduler: MonotonicScheduler | None = None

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
            if self._stopping():
                return  # the job became due just as the catalog was closed
            try:
                await job()
            except asyncio.CancelledError:
                if not self._stopping():
                    raise
            except BUCKET_ERRORS as error:
                log.warning("a scheduled job failed and will run again: %s", error, extra={"job": job.__qualname__})
                self._failures.failed(Operation.MAINTENANCE, error, job)
            else:
                self._failures.succeeded(Operation.MAINTENANCE, job)

        return run

    def _on_job_error(self, event: JobExecutionEvent) -> None:
        if self._stopping():
            return  # shutdown cancels the running jobs
        if isinstance(event.exception, DiskFull):
            log.warning("a scheduled job failed for lack of disk space and will run again: %s", event.exception)
            return
        log.error("a scheduled job failed: %s", event.traceback)
        if self._fatal is not None:
            self._fatal(event.exception)
