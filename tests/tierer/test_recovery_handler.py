"""The tierer limits the reads of the recovery point, and keeps the last one while the bucket fails or hangs."""

import asyncio

from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.daemon.status.recovery_point import build_recovery_samples
from tierd.status.recovery_point import RecoveryState, RecoveryStatus
from tierd.tierer.messages import GetRecoveryStatus
from tierd.tierer.recovery_handler import RecoveryHandler


def test_last_result_survives_errors_and_hanging_reads():
    asyncio.run(query_during_outage())


async def query_during_outage():
    first, failed, hanging = reads = [asyncio.Future() for _ in range(3)]
    first.set_result(RecoveryStatus(state=RecoveryState.AVAILABLE, time_ms=1))
    failed.set_exception(RemoteUnavailable("down"))
    handler = RecoveryHandler(lambda: reads.pop(0), SystemClock())

    async def get(max_age_ms, wait_ms=60_000):
        status = await handler.get(GetRecoveryStatus(max_age_ms, wait_ms), None)
        return status.time_ms, status.error

    assert await get(60_000) == await get(60_000) == (1, None)
    assert await get(0) == (1, "down")
    assert await get(0, wait_ms=0) == await get(0, wait_ms=0) == (1, "the bucket has not responded")
    hanging.set_result(RecoveryStatus(state=RecoveryState.AVAILABLE, time_ms=2))
    assert await get(0) == (2, None)


def test_refused_recovery_is_exported_as_time_zero():
    (sample,) = build_recovery_samples(RecoveryStatus(state=RecoveryState.REFUSED))
    assert sample.value == 0
