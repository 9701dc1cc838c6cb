"""Responds to queries for the archive's recovery point. Nothing is read while there are none. Event loop only."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.ipc.rpc import Call
from tierd.status.recovery_point import RecoveryState, RecoveryStatus
from tierd.tierer import messages as m

_NO_RESPONSE = "the bucket has not responded"


class RecoveryHandler:
    """Keeps the last result, so that the recovery point is still reported, and grows older, during an outage."""

    def __init__(self, read: Callable[[], Awaitable[RecoveryStatus]], clock: Clock) -> None:
        self._read = read
        self._clock = clock
        self._status = RecoveryStatus(state=RecoveryState.UNKNOWN)
        self._task: asyncio.Task[None] | None = None
        self._started_ms = 0

    async def get(self, request: m.GetRecoveryStatus, _: Call) -> RecoveryStatus:
        now_ms = self._clock.monotonic_ms()
        task = self._task
        if task is None or (task.done() and now_ms - self._started_ms >= request.max_age_ms):
            task = self._task = asyncio.create_task(self._refresh())
            self._started_ms = now_ms
        await asyncio.wait([task], timeout=max(0, self._started_ms + request.wait_ms - now_ms) / 1000)
        if not task.done():
            return replace(self._status, error=_NO_RESPONSE)
        task.result()
        return self._status

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _refresh(self) -> None:
        try:
            self._status = await self._read()
        except (TierdError, OSError) as error:
            self._status = replace(self._status, error=str(error))
