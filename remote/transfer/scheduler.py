"""The transfer scheduler, of which a process has one. All of its bucket work runs here.

It has three parts: threads for blocking tasks (`workers.py`), a limit on the requests in flight (`concurrency.py`) and
a budget for buffers (`memory.py`). It needs no shutdown, because its threads exit when they are idle.
"""

from collections.abc import Awaitable, Callable, Iterable

from tierd.base.clock import Clock, SystemClock
from tierd.config.topic_settings import MIB
from tierd.remote.transfer.concurrency import ConcurrencyLimiter
from tierd.remote.transfer.concurrent_tasks import run_concurrently
from tierd.remote.transfer.memory import MemoryBudget
from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.task_group import TaskGroup
from tierd.remote.transfer.workers import Task, WorkerPool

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
