"""What the tierer does by the clock. An error that nobody expects there is fatal."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from apscheduler.events import EVENT_JOB_ERROR, JobExecutionEvent
from apscheduler.schedulers.asyncio import AsyncIOScheduler

from tierd.base.errors import DiskFull

log = logging.getLogger(__name__)

Job = Callable[[], Coroutine[Any, Any, None]]


class Jobs:
    """Loop thread only. The next run of a job waits for its last one."""

    def __init__(self, stopping: Callable[[], bool], fatal: Callable[[BaseException], None] | None) -> None:
        self._stopping = stopping
        self._fatal = fatal
        self._scheduler: AsyncIOScheduler | None = None

    def begin(self, *jobs: tuple[Job, int]) -> None:
        """Each with the ms between its runs."""
        self._scheduler = scheduler = AsyncIOScheduler(timezone="UTC")
        for job, every_ms in jobs:
            scheduler.add_job(
                self._until_stopped(job),
                "interval",
                seconds=every_ms / 1000,
                name=job.__qualname__,
                coalesce=True,
                max_instances=1,
                misfire_grace_time=None,
            )
        scheduler.add_listener(self._failed, EVENT_JOB_ERROR)
        scheduler.start()

    def end(self) -> None:
        if self._scheduler is not None:
            self._scheduler.shutdown(wait=False)

    def _until_stopped(self, job: Job) -> Job:
        """The scheduler cancels what runs when it is shut down, and would log that as a failure."""

        async def run() -> None:
            if self._stopping():
                return  # it was due in the turn of the loop in which the catalog was closed
            try:
                await job()
            except asyncio.CancelledError:
                if not self._stopping():
                    raise

        return run

    def _failed(self, event: JobExecutionEvent) -> None:
        if self._stopping():
            return  # the scheduler cancels what runs
        if isinstance(event.exception, DiskFull):
            log.warning("a scheduled job waits for room: %s", event.exception)  # it comes again
            return
        log.error("a scheduled job failed: %s", event.traceback)
        if self._fatal is not None:
            self._fatal(event.exception)
