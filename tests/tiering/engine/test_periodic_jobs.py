"""Periodic jobs across steps of the wall clock, errors and a stop."""

import asyncio
import logging
from datetime import datetime, timedelta

import pytest

from tierd.base.clock import SystemClock
from tierd.config.topic_settings import DAY_MS
from tierd.remote.errors import RequestRefused
from tierd.tiering.engine.base_tierer import PeriodicJobs
from tierd.tiering.failures import FailureTracker


def step_wall_clock(monkeypatch, step_ms):
    class SteppedDatetime(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + timedelta(milliseconds=step_ms)

    real_now_ms = SystemClock.now_ms
    monkeypatch.setattr("apscheduler.schedulers.base.datetime", SteppedDatetime)
    monkeypatch.setattr(SystemClock, "now_ms", lambda self: real_now_ms(self) + step_ms)


@pytest.mark.parametrize("step_ms", [-240_000, -3650 * DAY_MS, 2 * DAY_MS])
def test_jobs_keep_their_intervals_across_a_step(monkeypatch, step_ms):
    async def work():
        runs = asyncio.Queue()

        async def frequent():
            runs.put_nowait("frequent")

        async def daily():
            runs.put_nowait("daily")

        jobs = PeriodicJobs(lambda: False, None, FailureTracker())
        jobs.start((frequent, 50), (daily, DAY_MS))
        await runs.get()
        step_wall_clock(monkeypatch, step_ms)
        async with asyncio.timeout(30):
            assert [await runs.get() for _ in range(5)] == ["frequent"] * 5
        jobs.stop()

    asyncio.run(work())


def test_bucket_error_in_a_job_is_reported_and_not_fatal():
    async def work():
        fatal, failures, runs = [], FailureTracker(), asyncio.Queue()

        async def job():
            runs.put_nowait(None)
            raise RequestRefused("key", "MissingContentMD5", "refused")

        jobs = PeriodicJobs(lambda: False, fatal.append, failures)
        jobs.start((job, 10))
        await runs.get()
        await runs.get()
        jobs.stop()
        assert fatal == []
        assert [failure.error for failure in failures.current()] == ["key: MissingContentMD5: refused"]

    asyncio.run(work())


def test_job_that_becomes_due_during_the_stop_logs_no_error(caplog):
    async def work():
        async def job():
            pass

        jobs = PeriodicJobs(lambda: True, None, FailureTracker())
        jobs.start((job, DAY_MS), first_delays_ms={job: 0})
        jobs.stop()
        for _ in range(10):
            await asyncio.sleep(0)

    asyncio.run(work())
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []
