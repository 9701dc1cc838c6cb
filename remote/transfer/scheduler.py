"""The transfer scheduler, of which a process has one. All of its bucket work runs here.

It has three parts: threads for blocking tasks (`task_group.py`), a limit on the requests in flight (`concurrency.py`)
and a budget for buffers (`MemoryBudget`). It needs no shutdown, because its threads exit when they are idle.
"""

import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from itertools import islice
from typing import Self

from tierd.base.clock import Clock, SystemClock
from tierd.config.topic_settings import MIB
from tierd.remote.transfer.concurrency import ConcurrencyLimiter
from tierd.remote.transfer.priority import Priority, current_priority
from tierd.remote.transfer.task_group import Task, TaskGroup, WorkerPool

_MIN_SLOTS = 8
"""Tasks also wait for disks and for retries, so a low request limit does not reduce the threads below this."""


class TransferScheduler:
    """Runs blocking bucket work by priority, within the request limit and the memory budget. Thread-safe."""

    def __init__(self, clock: Clock | None = None, memory_bytes: int = 128 * MIB) -> None:
        self.concurrency = ConcurrencyLimiter(clock or SystemClock())
        self.memory = MemoryBudget(memory_bytes)
        self._pool = WorkerPool(lambda: self.width)

    @property
    def width(self) -> int:
        """The number of tasks of one priority and nesting level that can run at once."""
        return max(_MIN_SLOTS, self.concurrency.limit)

    def yield_cpu(self) -> None:
        """Let other processes go first on a busy core, except before METADATA work, such as the write-ahead log."""
        self._pool.yield_cpu()

    def group(self, priority: Priority | None = None, max_running: int | None = None) -> TaskGroup:
        """Create a group of tasks. Without a *priority*, each has that of the thread that submits it."""
        return TaskGroup(self._pool, priority, max_running)

    def map[Item, Result](self, work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """Run *work* for all *items* in parallel, and return the results in their order. Blocking."""
        with self.group() as group:
            return list(group.imap(work, items))

    async def run[Result](self, work: Callable[[], Result], priority: Priority = Priority.METADATA) -> Result:
        """Run *work* in a thread. Cancellation stops it only if it has not started."""
        import asyncio  # the caller has loaded it; commands without an event loop start faster without it

        task = Task(work, priority)
        self._pool.submit(task)
        return await asyncio.wrap_future(task.future)

    async def for_each[Item](
        self, items: Iterable[Item], work: Callable[[Item], Awaitable[object]], max_running: int | None = None
    ) -> None:
        """Await `work(item)` for all *items*, `width` at a time, so that other work never queues behind all of them.

        `run_concurrently` describes what follows an error.
        """
        await run_concurrently(items, work, lambda: min(self.width, max_running or self.width))


# --- Runs a limited number of asyncio tasks at a time.
async def run_concurrently[Item](
    items: Iterable[Item], work: Callable[[Item], Awaitable[object]], width: Callable[[], int]
) -> None:
    """Await `work(item)` for all *items*, `width()` at a time.

    After an error, start no further item, wait for those in progress, and raise the first error.
    """
    import asyncio

    remaining = iter(items)
    running: set[asyncio.Future[object]] = set()
    finished: asyncio.Queue[asyncio.Future[object]] = asyncio.Queue()
    try:
        while True:
            for item in islice(remaining, max(0, width() - len(running))):
                task: asyncio.Future[object] = asyncio.ensure_future(work(item))
                running.add(task)
                task.add_done_callback(finished.put_nowait)
            if not running:
                return
            running.remove(task := await finished.get())
            task.result()
    except asyncio.CancelledError:
        for task in running:
            task.cancel()
        raise
    finally:
        await asyncio.gather(*running, return_exceptions=True)


# --- The memory budget for the buffers of all transfers. Thread-safe.
_NON_CONSUMER_FRACTION = 0.75
"""The rest of the budget is kept for consumers."""


class Reservation:
    """Reserved memory. Any thread may release it, and releasing it again has no effect."""

    def __init__(self, budget: MemoryBudget, size_bytes: int, priority: Priority) -> None:
        self.size_bytes = size_bytes
        self.priority = priority
        self._budget = budget

    def shrink(self, size_bytes: int) -> None:
        """Release all but *size_bytes*."""
        self._budget.shrink(self, size_bytes)

    def release(self) -> None:
        self._budget.release(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


class MemoryBudget:
    """Grants memory by priority, and in order of arrival within a priority.

    A priority that holds nothing is always granted one reservation. No priority is starved, therefore, and a buffer
    that is larger than the budget is still possible.
    """

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self._lock = threading.Lock()
        self._granted: dict[Priority, set[Reservation]] = {priority: set() for priority in Priority}
        self._waiting: dict[Priority, deque[tuple[Reservation, threading.Event]]] = {
            priority: deque() for priority in Priority
        }

    def reserve(self, size_bytes: int, priority: Priority | None = None) -> Reservation:
        """Block until *size_bytes* are available. Never call this while holding memory that only the caller releases.

        *priority* defaults to that of the thread.
        """
        reservation = self._create(size_bytes, priority)
        with self._lock:
            if self._try_grant(reservation):
                return reservation
            granted = threading.Event()
            self._waiting[reservation.priority].append((reservation, granted))
        try:
            granted.wait()
        except BaseException:  # KeyboardInterrupt
            with self._lock:
                if not granted.is_set():
                    self._waiting[reservation.priority].remove((reservation, granted))
            self.release(reservation)
            raise
        return reservation

    def try_reserve(self, size_bytes: int, priority: Priority | None = None) -> Reservation | None:
        """Like `reserve`, but return None instead of blocking."""
        reservation = self._create(size_bytes, priority)
        with self._lock:
            return reservation if self._try_grant(reservation) else None

    def release(self, reservation: Reservation) -> None:
        with self._lock:
            if reservation in self._granted[reservation.priority]:
                self._granted[reservation.priority].remove(reservation)
                self.used_bytes -= reservation.size_bytes
            self._grant_waiting()

    def shrink(self, reservation: Reservation, size_bytes: int) -> None:
        with self._lock:
            if reservation in self._granted[reservation.priority] and size_bytes < reservation.size_bytes:
                self.used_bytes -= reservation.size_bytes - size_bytes
                reservation.size_bytes = size_bytes
                self._grant_waiting()

    def _grant_waiting(self) -> None:
        for queue in self._waiting.values():
            while queue and self._fits(queue[0][0]):
                waiter, granted = queue.popleft()
                self._grant(waiter)
                granted.set()

    def _create(self, size_bytes: int, priority: Priority | None) -> Reservation:
        return Reservation(self, size_bytes, current_priority() if priority is None else priority)

    def _try_grant(self, reservation: Reservation) -> bool:
        if self._waiting[reservation.priority] or not self._fits(reservation):
            return False
        self._grant(reservation)
        return True

    def _fits(self, reservation: Reservation) -> bool:
        priority = reservation.priority
        if not self._granted[priority]:
            return True
        if any(queue for other, queue in self._waiting.items() if other < priority):
            return False
        fraction = 1 if priority is Priority.CONSUMER else _NON_CONSUMER_FRACTION
        return self.used_bytes + reservation.size_bytes <= fraction * self.limit_bytes

    def _grant(self, reservation: Reservation) -> None:
        self._granted[reservation.priority].add(reservation)
        self.used_bytes += reservation.size_bytes
