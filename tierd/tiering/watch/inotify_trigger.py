"""Uses inotify to trigger a scan early when files are created in Kafka's log directories.

Notifications are unreliable because of watch limits, queue overflows and directories that were offline at startup, so
only scans determine what exists. Event loop only; the observer has its own threads.
"""

import asyncio
import errno
import logging
from collections.abc import Iterable
from pathlib import Path

from watchdog.events import DirCreatedEvent, FileCreatedEvent, FileSystemEvent, FileSystemEventHandler
from watchdog.observers import Observer

log = logging.getLogger(__name__)

DEBOUNCE_S = 1.0
"""The delay after the first event. With many partitions, rolls are continuous, and each scan covers all of them."""

_LIMIT_HINTS = {
    errno.ENOSPC: "raise fs.inotify.max_user_watches; each partition needs one watch",
    errno.EMFILE: "raise fs.inotify.max_user_instances",
}


class InotifyTrigger(FileSystemEventHandler):
    """Signals that a file was created in Kafka's log directories, so that the next scan can start early.

    Call `start` once, and `wait` between scans.
    """

    def __init__(self, log_dirs: Iterable[Path], *, debounce_s: float = DEBOUNCE_S) -> None:
        self._debounce_s = debounce_s
        self._loop = asyncio.get_running_loop()
        self._created = asyncio.Event()
        self._log_dirs = tuple(log_dirs)
        self._observer = Observer()

    async def start(self) -> None:
        """Add the watches in a thread, because that is slow with many partitions. Failures are logged once."""
        await asyncio.to_thread(self._start)

    def _start(self) -> None:
        self._observer.start()
        for log_dir in self._log_dirs:
            try:  # writes are not of interest
                self._observer.schedule(
                    self, str(log_dir), recursive=True, event_filter=[FileCreatedEvent, DirCreatedEvent]
                )
            except OSError as error:
                fields = {"log_dir": str(log_dir), "why": str(error), "hint": _LIMIT_HINTS.get(error.errno or 0, "")}
                log.warning("inotify failed; new segments are found only by periodic scans", extra=fields)

    def on_any_event(self, event: FileSystemEvent) -> None:
        """Runs in the observer's thread."""
        self._loop.call_soon_threadsafe(self._created.set)

    async def wait(self, timeout_s: float) -> bool:
        """Return True shortly after a file has been created since the last call, or False after *timeout_s*."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._created.wait()
        except TimeoutError:
            return False
        await asyncio.sleep(min(self._debounce_s, timeout_s))
        self._created.clear()
        return True

    async def close(self) -> None:
        self._observer.stop()
        await asyncio.to_thread(self._observer.join)
