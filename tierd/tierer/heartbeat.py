"""Pings the tierer, the child process that accesses the bucket, and kills it if it hangs. Event loop thread only.

Without this, an unresponsive tierer or a bucket request that never returns would stop uploads without any error.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass

from tierd.base.errors import TierdError
from tierd.tierer.messages import Health
from tierd.tiering.core.outage_detector import SILENCE_MS

log = logging.getLogger(__name__)

_REFRESH_TIMEOUT_S = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatTimeouts:
    """The heartbeat interval, and the limits after which the tierer is reported as unresponsive or killed.

    The limits are far above what a busy machine needs, because a killed tierer must restart its uploads.
    """

    interval_ms: int = 5_000
    tick_ms: int = 1_000
    report_after_ms: int = 10_000
    """Report the tierer as unresponsive after this long without a reply."""
    kill_after_ms: int = 60_000
    """Kill the tierer after this long without a reply."""
    bucket_report_after_ms: int = SILENCE_MS
    """After this long without a successful request, an outage is a `problem`, for which commands stop waiting."""
    bucket_kill_after_ms: int = 1_800_000
    """Kill the tierer if a single bucket request has been in flight for this long."""


class Heartbeat:
    """Pings the tierer process periodically, records its health, and kills it if it hangs.

    *ping* sends one Ping and *kill* kills the tierer.
    """

    def __init__(
        self, ping: Callable[[], Awaitable[Health]], kill: Callable[[], None], timeouts: HeartbeatTimeouts
    ) -> None:
        self._ping = ping
        self._kill = kill
        self._timeouts = timeouts
        self.health = Health()
        """The latest reply."""
        self.unresponsive_ms = 0
        """Time without a reply. It counts timer ticks, so that a stall of the broker is not blamed on the tierer."""

    async def refresh(self) -> None:
        """Query the tierer between two heartbeats. Keeps the last response unless it replies promptly."""
        if not self.unresponsive_ms:
            with suppress(TierdError, TimeoutError):
                async with asyncio.timeout(_REFRESH_TIMEOUT_S):
                    self.health = await self._ping()

    @property
    def unresponsive_reason(self) -> str | None:
        """A description of the problem if the tierer has stopped replying, otherwise None."""
        if self.unresponsive_ms < self._timeouts.report_after_ms:
            return None
        seconds, limit = self.unresponsive_ms // 1000, self._timeouts.kill_after_ms // 1000
        return f"the tierer has not responded for {seconds} s; it will be killed and restarted after {limit} s"

    @property
    def problem(self) -> str | None:
        """A description of the current problem with the tierer or the bucket, or None."""
        if self.unresponsive_reason is not None:
            return self.unresponsive_reason
        if (
            self.health.outage is not None
            and self.health.bucket_unresponsive_ms >= self._timeouts.bucket_report_after_ms
        ):
            return str(self.health.outage)
        if self.health.oldest_call_ms >= 2 * self._timeouts.bucket_report_after_ms:
            return f"a bucket request has been in flight for {self.health.oldest_call_ms // 1000} s"
        return None

    async def run(self) -> None:
        while True:
            await self._beat()
            await asyncio.sleep(self._timeouts.interval_ms / 1000)

    async def _beat(self) -> None:
        ping = asyncio.ensure_future(self._ping())
        try:
            while not (await asyncio.wait({ping}, timeout=self._timeouts.tick_ms / 1000))[0]:
                self.unresponsive_ms += self._timeouts.tick_ms
                if self.unresponsive_ms >= self._timeouts.kill_after_ms:
                    log.error("the tierer is unresponsive; killing it", extra={"silent_ms": self.unresponsive_ms})
                    self._kill()
                    break
        finally:
            ping.cancel()
            await asyncio.gather(ping, return_exceptions=True)
        self.unresponsive_ms = 0
        self._record_reply(ping)

    def _record_reply(self, ping: asyncio.Future[Health]) -> None:
        self.health = Health()
        if ping.cancelled() or isinstance(ping.exception(), TierdError):
            return  # the tierer is not running; the client restarts it
        self.health = ping.result()
        if self.health.oldest_call_ms >= self._timeouts.bucket_kill_after_ms:
            log.error(
                "a bucket request is stuck; the broker is restarting the tierer process",
                extra={"since_ms": self.health.oldest_call_ms},
            )
            self._kill()
