"""Reports startup progress to systemd and the log, extends systemd's start timeout, and interrupts slow phases."""

import asyncio
import fcntl
import logging
import os
import socket
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

from tierd.base.text import counted
from tierd.config.topic_settings import MIB
from tierd.storage.segment.index_rebuild import LoadCancelled, LoadProgress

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
        segments = sum(report.segments_left for report in latest)
        left_bytes = sum(report.bytes_left for report in latest)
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


# --- Shows commands that a daemon is starting, until its control socket is open.
# The marker is a lock on the state directory itself, so it needs no disk space and ends with the process. A file system
# that refuses the lock does not prevent a startup.
@contextmanager
def mark_starting(state_dir: Path) -> Iterator[None]:
    """Make `is_starting` return True during the block."""
    with ExitStack() as stack:
        with suppress(OSError):
            stack.enter_context(_lock(state_dir, fcntl.LOCK_EX))
        yield


def is_starting(state_dir: Path) -> bool:
    try:
        with _lock(state_dir, fcntl.LOCK_SH):
            return False
    except OSError as error:
        return isinstance(error, BlockingIOError)


@contextmanager
def _lock(directory: Path, kind: int) -> Iterator[None]:
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
        yield
    finally:
        os.close(fd)


# --- systemd notifications (sd_notify(3)): one datagram per event to $NOTIFY_SOCKET, if that is set.
class SystemdNotifier:
    """Sends READY, STATUS, WATCHDOG and STOPPING. It never blocks: a message is dropped if systemd's queue is full."""

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        path = environment.get("NOTIFY_SOCKET", "")
        self._address = "\0" + path[1:] if path.startswith("@") else path
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) if path else None
        if self._socket is not None:
            self._socket.setblocking(False)
        watched = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        limit_us = int(environment.get("WATCHDOG_USEC", "0")) if watched else 0
        self.watchdog_interval_s: float | None = limit_us / 2_000_000 if limit_us else None
        """How often the event loop must call `watchdog`, or None if the watchdog is disabled."""

    def ready(self, status: str) -> None:
        self._send(f"READY=1\nSTATUS={status}")

    def status(self, text: str) -> None:
        self._send(f"STATUS={text}")

    def watchdog(self) -> None:
        self._send("WATCHDOG=1")

    def stopping(self, status: str) -> None:
        self._send(f"STOPPING=1\nSTATUS={status}")

    def extend_timeout(self, by_ms: int) -> None:
        """Ask for more time for a startup or shutdown that is making progress."""
        self._send(f"EXTEND_TIMEOUT_USEC={by_ms * 1000}")

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _send(self, message: str) -> None:
        if self._socket is None:
            return
        try:
            self._socket.sendto(message.encode(), self._address)
        except OSError:
            return  # keep running while the service manager restarts
