"""Runs the reader's requests on the transfer scheduler: as CONSUMER if a client is waiting, otherwise as PREFETCH.

The bytes in flight are limited by the measured rate (`DownloadRate`). On a slow link, downloads therefore finish
one after another, instead of all together after a long time.
"""

import asyncio
import math
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from tierd.base.clock import Clock, SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.config.topic_settings import MIB
from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.scheduler import MemoryBudget, TransferScheduler

# --- Measures how fast remote reads download, and derives how much they may request at a time. No I/O.
# A reader is served when its range is complete, and concurrent downloads share the bandwidth. The bytes in flight
# therefore decide how long readers wait. It does not matter whether a rate limit or the bucket is the bottleneck.
BUDGET_MS = 4_000
"""The budget is what arrives in this time. It is many round trips, so it does not limit a fast bucket."""
MIN_BUDGET_BYTES = 4 * MIB
"""The budget while the rate is low or unknown."""
_MIN_SAMPLE_MS = 50
"""A shorter download may have been a burst that a rate limit allows."""
_DECAY_MS = 2 * BUDGET_MS
"""The measurements are scaled down to this much download time, so that older ones lose their weight."""
_EXPIRY_MS = 10_000
"""The measurements are discarded after this long without a download."""


class DownloadRate:
    """The bytes of finished downloads per time in which any download was in flight. Times are monotonic."""

    def __init__(self) -> None:
        self._running = 0
        self._received_bytes = 0.0
        self._busy_ms = 0.0
        self._changed_ms = 0

    def on_start(self, now_ms: int) -> None:
        self._advance(now_ms)
        self._running += 1

    def on_finish(self, now_ms: int, received_bytes: int) -> None:
        self._advance(now_ms)
        self._running -= 1
        self._received_bytes += received_bytes
        if self._busy_ms > _DECAY_MS:
            self._received_bytes *= _DECAY_MS / self._busy_ms
            self._busy_ms = _DECAY_MS

    def budget_bytes(self, now_ms: int) -> int:
        """Return how many bytes may be in flight."""
        if self._has_expired(now_ms):
            return MIN_BUDGET_BYTES
        busy_ms = self._busy_ms + (now_ms - self._changed_ms if self._running else 0)
        return max(MIN_BUDGET_BYTES, int(self._received_bytes * BUDGET_MS / max(busy_ms, _MIN_SAMPLE_MS)))

    def _advance(self, now_ms: int) -> None:
        if self._has_expired(now_ms):
            self._received_bytes = self._busy_ms = 0
        elif self._running:
            self._busy_ms += now_ms - self._changed_ms
        self._changed_ms = now_ms

    def _has_expired(self, now_ms: int) -> bool:
        return not self._running and now_ms - self._changed_ms > _EXPIRY_MS


# --- The queue, and the priority of each download.
_MIN_RANGES = 4
"""A range is at most this fraction of the budget."""
STALLED_MS = 2 * BUDGET_MS
"""A download that takes longer may be hanging, so it no longer holds back others."""


class Download[T]:
    """A blocking call that reads from the bucket. It may be submitted at two priorities, but runs only once."""

    def __init__(
        self, work: Callable[[], T], *, urgent: bool, size_bytes: int = 0, memory_bytes: Callable[[], int] = lambda: 0
    ) -> None:
        """*memory_bytes* returns how much to reserve during *work*. It runs in the same thread and may block."""
        self.size_bytes = size_bytes
        """What it downloads, after decoding. A negligible download has 0, and is never held back by the budget."""
        self.urgent = urgent
        """Whether a client is waiting for the result."""
        self.future: Future[T] = Future()
        self._work = work
        self._memory_bytes = memory_bytes
        self._claim = threading.Lock()

    @property
    def has_started(self) -> bool:
        return self._claim.locked()

    def run(self, memory: MemoryBudget) -> None:
        """Reserve the memory and do the work, unless another thread has started it by then."""
        if self.has_started:
            return
        if size_bytes := self._memory_bytes():
            with memory.reserve(size_bytes):
                self._run_once()
        else:
            self._run_once()

    def fail(self, error: BaseException) -> None:
        """Make *error* the result, unless the work has started."""
        if self._try_claim():
            self.future.set_exception(error)

    def _run_once(self) -> None:
        if self._try_claim():
            try:
                self.future.set_result(self._work())
            except BaseException as error:  # noqa: BLE001 - the future raises it
                self.future.set_exception(error)

    def _try_claim(self) -> bool:
        return self._claim.acquire(blocking=False) and self.future.set_running_or_notify_cancel()


class DownloadQueue:
    """Submits downloads to the scheduler, and promotes read-ahead that a client now waits for. Event loop only."""

    def __init__(self, transfers: TransferScheduler, max_running: int | None, clock: Clock | None = None) -> None:
        """If *max_running* allows several downloads, read-ahead leaves one of them to waiting clients."""
        self._memory = transfers.memory
        self._consumer = transfers.group(Priority.CONSUMER)
        self._prefetch = transfers.group(Priority.PREFETCH)
        self._max_running = math.inf if max_running is None else max_running
        self._urgent: dict[Download[Any], None] = {}
        self._read_ahead: dict[Download[Any], None] = {}
        """These two are held back by *max_running*, in order of arrival."""
        self._submitted: dict[Download[Any], asyncio.Future[Any]] = {}
        self._closed = False
        self._clock = clock or SystemClock()
        self._rate = DownloadRate()
        self._over_budget: dict[Download[Any], None] = {}
        """Urgent downloads that are held back by the budget, in order of arrival."""
        self._admitted: dict[Download[Any], asyncio.TimerHandle] = {}
        """The urgent downloads that count against the budget, until they finish or their timer declares a stall."""
        self._admitted_bytes = 0
        self._outstanding: set[Download[Any]] = set()
        """All unfinished downloads that have a size."""
        self._outstanding_bytes = 0

    def max_range_bytes(self) -> int:
        """Return a new download's share of the budget."""
        return self._budget_bytes() // max(_MIN_RANGES, len(self._outstanding) + 1)

    def allows_read_ahead(self, size_bytes: int) -> bool:
        """Return whether read-ahead of *size_bytes* leaves half of the budget to waiting clients."""
        return not self._outstanding or self._outstanding_bytes + size_bytes <= self._budget_bytes() // 2

    def expect(self, download: Download[Any]) -> None:
        """Count *download* as outstanding before its `start`. Call `abandon` if it is not started."""
        if download.size_bytes and download not in self._outstanding:
            self._outstanding.add(download)
            self._outstanding_bytes += download.size_bytes

    def abandon(self, download: Download[Any]) -> None:
        """Undo `expect`."""
        if download in self._outstanding:
            self._outstanding.remove(download)
            self._outstanding_bytes -= download.size_bytes

    async def run[T](self, download: Download[T]) -> T:
        """Run *download* and return its result. Cancellation stops it only if it has not started."""
        self.start(download)
        return await asyncio.wrap_future(download.future)

    def start(self, download: Download[Any]) -> None:
        """Run *download* in the background."""
        if self._closed:
            download.fail(RemoteUnavailable("the remote reader is closed"))
            return
        self.expect(download)
        if not download.urgent:
            self._read_ahead[download] = None
        elif download.size_bytes:
            self._over_budget[download] = None
        else:
            self._urgent[download] = None
        self._dispatch()

    def promote(self, download: Download[Any]) -> None:
        """Make *download* urgent, so that it no longer waits behind read-ahead for a thread or for memory."""
        if download.urgent:
            return
        download.urgent = True
        if download in self._read_ahead:
            del self._read_ahead[download]
            self.start(download)
        elif download in self._submitted and not download.has_started:
            self._submit(download)

    async def close(self) -> None:
        """Cancel the downloads that have not started, and wait for the others."""
        self._closed = True
        for download in (*self._over_budget, *self._urgent, *self._read_ahead, *self._submitted):
            download.future.cancel()
        for timer in self._admitted.values():
            timer.cancel()
        await asyncio.gather(*self._submitted.values(), return_exceptions=True)

    def _budget_bytes(self) -> int:
        return self._rate.budget_bytes(self._clock.monotonic_ms())

    def _admit_within_budget(self) -> None:
        while self._over_budget and not self._closed:
            download = next(iter(self._over_budget))
            if self._admitted and self._admitted_bytes + download.size_bytes > self._budget_bytes():
                return
            del self._over_budget[download]
            self._urgent[download] = None
            self._admitted[download] = asyncio.get_running_loop().call_later(
                STALLED_MS / 1000, self._on_stall, download
            )
            self._admitted_bytes += download.size_bytes

    def _release_budget(self, download: Download[Any]) -> None:
        if (timer := self._admitted.pop(download, None)) is not None:
            timer.cancel()
            self._admitted_bytes -= download.size_bytes

    def _on_stall(self, download: Download[Any]) -> None:
        self._release_budget(download)
        self._dispatch()

    def _dispatch(self) -> None:
        self._admit_within_budget()
        for queue, limit in ((self._urgent, self._max_running), (self._read_ahead, max(1, self._max_running - 1))):
            while queue and len(self._submitted) < limit:
                download = next(iter(queue))
                del queue[download]
                self._submitted[download] = done = asyncio.wrap_future(download.future)
                done.add_done_callback(partial(self._on_done, download))
                if download.size_bytes:
                    self._rate.on_start(self._clock.monotonic_ms())
                if not download.future.cancelled():
                    self._submit(download)

    def _submit(self, download: Download[Any]) -> None:
        def forward_error(task: Future[None]) -> None:
            if (error := task.exception()) is not None:
                download.fail(error)

        group = self._consumer if download.urgent else self._prefetch
        group.submit(download.run, self._memory).add_done_callback(forward_error)

    def _on_done(self, download: Download[Any], done: asyncio.Future[Any]) -> None:
        has_succeeded = not done.cancelled() and done.exception() is None  # the caller of `run` handles an error
        if download.size_bytes:
            self._rate.on_finish(self._clock.monotonic_ms(), download.size_bytes if has_succeeded else 0)
        del self._submitted[download]
        self.abandon(download)
        self._release_budget(download)
        self._dispatch()
