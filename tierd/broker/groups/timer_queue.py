"""A queue of deadlines that uses a single event loop timer, however many entries it has."""

import asyncio
import heapq
import itertools
from collections.abc import Callable, Iterator


class TimerQueue[Item]:
    """A queue of deadlines that shares one event loop timer. Event loop thread only.

    Entries cannot be cancelled; the caller ignores stale ones when they are due.
    """

    def __init__(self, now_ms: Callable[[], int], on_due: Callable[[], None]) -> None:
        """*on_due* is called when the earliest deadline passes, and must exhaust `due`."""
        self._now_ms = now_ms
        self._on_due = on_due
        self._heap: list[tuple[int, int, Item]] = []
        self._order = itertools.count()
        self._timer: asyncio.TimerHandle | None = None

    def set(self, at_ms: int, item: Item) -> None:
        heapq.heappush(self._heap, (at_ms, next(self._order), item))
        if self._heap[0][0] == at_ms:
            self._schedule()

    def due(self, now_ms: int) -> Iterator[tuple[int, Item]]:
        """Remove and yield each due (deadline, item), earliest first, then set the timer for the next deadline."""
        while self._heap and self._heap[0][0] <= now_ms:
            at_ms, _, item = heapq.heappop(self._heap)
            yield at_ms, item
        self._schedule()

    def close(self) -> None:
        self._heap.clear()
        self._schedule()

    def _schedule(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._heap:
            delay_ms = max(self._heap[0][0] - self._now_ms(), 1)
            self._timer = asyncio.get_running_loop().call_later(delay_ms / 1000, self._on_due)
