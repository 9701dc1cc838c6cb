"""Responds to queries for the archive's recovery point, and watches it for the health. Event loop only.

A read takes about ten bucket requests. Without queries, it happens every five minutes, and every minute while the last
result would be a problem by now.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.base.grace_period import GRACE_MS, GracePeriod
from tierd.ipc.rpc import Call
from tierd.remote.metadata.expected_lag import MARGIN_MS
from tierd.status.problems import Problem
from tierd.status.recovery_point import RecoveryState, RecoveryStatus
from tierd.status.recovery_problem import find_recovery_problem
from tierd.tierer import messages as m

_NO_RESPONSE = "the bucket has not responded"

Advance = Callable[[RecoveryStatus], Awaitable[RecoveryStatus]]
"""Adds what this process has written since the last read to its result."""


class RecoveryHandler:
    """Keeps the last result, so that the recovery point is still reported, and grows older, during an outage."""

    def __init__(
        self, read: Callable[[], Awaitable[RecoveryStatus]], clock: Clock, advance: Advance | None = None
    ) -> None:
        self.problem: Problem | None = None
        """What the last read has found, once that has lasted. A daemon needs a moment to catch up after a stop."""
        self._read = read
        self._advance = advance
        self._clock = clock
        self._status = RecoveryStatus(state=RecoveryState.UNKNOWN)
        self._task: asyncio.Task[None] | None = None
        self._started_ms = 0
        self._failing = GracePeriod(clock)
        self._reading = asyncio.Lock()

    async def get(self, request: m.GetRecoveryStatus, _: Call) -> RecoveryStatus:
        task = self._start_read(request.max_age_ms)
        if task.done():
            task.result()
            return await self._advance_last_result()
        left_ms = self._started_ms + request.wait_ms - self._clock.monotonic_ms()
        await asyncio.wait([task], timeout=max(0, left_ms) / 1000)
        if not task.done():
            return replace(self._status, error=_NO_RESPONSE)
        task.result()
        return self._status

    async def run(self) -> None:
        """Keep `problem` current, until cancelled."""
        while True:
            await asyncio.sleep(GRACE_MS / 1000)
            await self.check()

    async def check(self) -> None:
        is_doubtful = find_recovery_problem(self._status, self._clock.now_ms()) is not None
        await self._start_read(max_age_ms=GRACE_MS if is_doubtful else MARGIN_MS)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _start_read(self, max_age_ms: int) -> asyncio.Task[None]:
        """Return the last read instead if it is in progress, or recent enough."""
        now_ms = self._clock.monotonic_ms()
        if self._task is None or (self._task.done() and now_ms - self._started_ms >= max_age_ms):
            self._task = asyncio.create_task(self._refresh())
            self._started_ms = now_ms
        return self._task

    async def _refresh(self) -> None:
        try:
            async with self._reading:
                self._status = await self._read()
        except (TierdError, OSError) as error:
            self._status = replace(self._status, error=str(error))
        problem = find_recovery_problem(self._status, self._clock.now_ms())
        self._failing.update(holds=problem is not None)
        self.problem = problem if self._failing.is_over else None

    async def _advance_last_result(self) -> RecoveryStatus:
        """Return the last status, advanced without a read of the bucket if it is sound.

        Only a read can end a refusal or a problem, because the bucket may have lost what was written.
        """
        status = self._status
        is_sound = status.state is RecoveryState.AVAILABLE and status.error is None and self.problem is None
        if self._advance is None or not is_sound:
            return status
        try:
            async with self._reading:
                return await self._advance(status)
        except TierdError, OSError:
            return status
