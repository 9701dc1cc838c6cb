"""Reports startup progress to systemd and the log, extends systemd's start timeout, and interrupts slow phases."""

import asyncio
import logging
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from tierd.base.text import counted
from tierd.config.topic_settings import MIB
from tierd.storage.segment.load_progress import LoadCancelled, LoadProgress
from tierd.web.systemd_notify import SystemdNotifier

log = logging.getLogger(__name__)

FIRST_POLL_S = 0.1
POLL_S = 1.0
LOG_INTERVAL_S = 10.0
"""The minimum time between log lines, and before the first one."""
EXTEND_MS = 90_000
"""The extension requested after any progress. It equals TimeoutStartSec of the unit."""


class StartupProgress:
    """Collects progress from the threads that open logs and from later startup phases. The event loop polls it."""

    def __init__(self, notifier: SystemdNotifier) -> None:
        self._notifier = notifier
        self._lock = threading.Lock()
        self._latest: dict[Path, LoadProgress] = {}
        self._stopped = False
        self._scan: asyncio.Timeout | None = None
        self._describe: Callable[[], str] = self._describe_log_loading

    def begin_phase(self, text: Callable[[], str]) -> None:
        """Switch to the next phase. *text* describes it, and must return a different string whenever it progresses."""
        self._describe = text

    def update(self, progress: LoadProgress) -> None:
        """Record the progress of a data directory, from any thread. Raise LoadCancelled after `stop`."""
        if self._stopped:
            raise LoadCancelled("startup was interrupted while opening logs")
        with self._lock:
            self._latest[progress.directory] = progress

    def stop(self) -> None:
        """Make the threads stop opening logs, or cancel the scan of the bucket. Event loop thread only."""
        if self._scan is not None and not self._stopped:
            self._scan.reschedule(0)
        self._stopped = True

    @asynccontextmanager
    async def interruptible_scan(self) -> AsyncIterator[None]:
        """Cancel the block on `stop`, and raise LoadCancelled. It must not write to the logs, which are closed next."""
        if self._stopped:
            raise LoadCancelled("startup was interrupted before scanning the bucket")
        try:
            async with asyncio.timeout(None) as self._scan:
                yield
        except TimeoutError:
            if not self._stopped:
                raise
            raise LoadCancelled("startup was interrupted while scanning the bucket") from None
        finally:
            self._scan = None

    def text(self) -> str:
        """Return a one-line description of the progress, which is empty at first."""
        return self._describe()

    def _describe_log_loading(self) -> str:
        with self._lock:
            latest = list(self._latest.values())
        if not latest:
            return ""
        logs, logs_left = sum(report.logs for report in latest), sum(report.logs_left for report in latest)
        segments, left_bytes = (
            sum(report.segments_left for report in latest),
            sum(report.bytes_left for report in latest),
        )
        text = f"opening logs: {logs - logs_left} of {logs} done"
        if segments:
            text += f", {counted(segments, 'segment')} and {left_bytes / MIB:.0f} MiB left to recover"
        return text

    async def report_until_done(self, phase: asyncio.Future[Any]) -> None:
        """Report progress and extend the start timeout until *phase* is done."""
        reported, quiet_s, poll_s = "", 0.0, FIRST_POLL_S
        while not phase.done():
            await asyncio.wait({phase}, timeout=poll_s)
            text, quiet_s, poll_s = self.text(), quiet_s + poll_s, POLL_S
            if phase.done() or text == reported:
                continue
            reported = text
            self._notifier.status(text)
            self._notifier.extend_timeout(EXTEND_MS)
            if quiet_s >= LOG_INTERVAL_S:
                log.info(text)
                quiet_s = 0.0
