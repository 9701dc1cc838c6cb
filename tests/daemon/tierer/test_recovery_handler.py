"""The tierer limits the reads of the recovery point, and keeps the last one while the bucket fails or hangs."""

import asyncio
from dataclasses import replace

from kit.fakes.clock import FakeClock
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.daemon.status.queries import build_recovery_samples
from tierd.daemon.tierer.assembly import RecoveryHandler
from tierd.remote.format.node_reports import MARGIN_MS
from tierd.status.recovery_point import RecoveryState, RecoveryStatus


def test_last_result_survives_errors_and_hanging_reads():
    asyncio.run(query_during_outage())


async def query_during_outage():
    first, failed, hanging = reads = [asyncio.Future() for _ in range(3)]
    first.set_result(RecoveryStatus(state=RecoveryState.AVAILABLE, time_ms=1))
    failed.set_exception(RemoteUnavailable("down"))
    handler = RecoveryHandler(lambda: reads.pop(0), SystemClock())

    async def get(max_age_ms, wait_ms=60_000):
        status = await handler.get(max_age_ms, wait_ms)
        return status.time_ms, status.error

    assert await get(60_000) == await get(60_000) == (1, None)
    assert await get(0) == (1, "down")
    assert await get(0, wait_ms=0) == await get(0, wait_ms=0) == (1, "the bucket has not responded")
    hanging.set_result(RecoveryStatus(state=RecoveryState.AVAILABLE, time_ms=2))
    assert await get(0) == (2, None)


def test_refused_recovery_is_exported_as_time_zero():
    (sample,) = build_recovery_samples(RecoveryStatus(state=RecoveryState.REFUSED))
    assert sample.value == 0


class Archive:
    """Its recovery point is current until `time_ms` is set."""

    def __init__(self):
        self.clock, self.time_ms, self.reads = FakeClock(), None, 0
        self.handler = RecoveryHandler(self.read, self.clock, self.advance)

    async def read(self):
        self.reads += 1
        time_ms = self.time_ms or self.clock.now_ms()
        return RecoveryStatus(state=RecoveryState.AVAILABLE, time_ms=time_ms, max_age_ms=MARGIN_MS + 5_000)

    async def advance(self, status):
        return replace(status, time_ms=self.clock.now_ms())

    async def wait(self, minutes):
        for _ in range(minutes):
            self.clock.advance(60_000)
            await self.handler.check()
        return self.handler.problem


def test_old_recovery_point_becomes_a_problem_without_any_query():
    async def run():
        archive = Archive()
        assert (await archive.wait(60), archive.reads) == (None, 12)
        archive.time_ms = archive.clock.now_ms()
        assert await archive.wait(6) is None
        assert (await archive.wait(1)).detail == "7m old, although the settings explain at most 5m 5s"
        archive.time_ms = None
        assert await archive.wait(1) is None

    asyncio.run(run())


def test_scrapes_between_two_reads_see_what_the_mirror_has_written():
    async def run():
        archive = Archive()
        for _ in range(4):
            status = await archive.handler.get(60_000, 60_000)
            assert (status.time_ms, archive.reads) == (archive.clock.now_ms(), 1)
            archive.clock.advance(15_000)

    asyncio.run(run())
