"""A group of related tasks on the transfer scheduler's threads."""

import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Executor, Future
from functools import partial
from itertools import islice
from queue import SimpleQueue
from typing import Any, Self

from tierd.remote.transfer.priority import Priority
from tierd.remote.transfer.workers import Task, WorkerPool


class TaskGroup(Executor):
    """An executor for tasks that are awaited or cancelled together. Thread-safe.

    Leaving its `with` block waits for the tasks; after an error, those that have not started are cancelled first.
    A task must not wait for a later task of the same thread, nor for a task of its own group if that has *max_running*.
    """

    def __init__(self, pool: WorkerPool, priority: Priority | None, max_running: int | None) -> None:
        self._pool = pool
        self._priority = priority
        self._max_running = max_running
        self._changed = threading.Condition()
        self._held_back: deque[Task[Any]] = deque()
        self._dispatched: set[Future[Any]] = set()
        self._closed = False

    @property
    def width(self) -> int:
        """The number of tasks that can run at once. It follows the adaptive concurrency limit."""
        slots = self._pool.slots()
        return slots if self._max_running is None else min(slots, self._max_running)

    def submit[**Params, Result](
        self, fn: Callable[Params, Result], /, *args: Params.args, **kwargs: Params.kwargs
    ) -> Future[Result]:
        task = Task(partial(fn, *args, **kwargs), self._priority)
        with self._changed:
            if self._closed:
                raise RuntimeError("cannot submit a task to a group that is shut down")
            if self._max_running is not None and len(self._dispatched) >= self._max_running:
                self._held_back.append(task)
                return task.future
            self._dispatched.add(task.future)
        self._dispatch(task)
        return task.future

    def imap[Item, Result](
        self, work: Callable[[Item], Result], items: Iterable[Item], window: int | None = None
    ) -> Generator[Result]:
        """Yield `work(item)` in the order of *items*, which are read lazily.

        At most *window* results are pending or unread; the default is twice `width`. An error or closing the
        generator cancels the tasks that have not started.
        """
        remaining = iter(items)
        futures: deque[Future[Result]] = deque()
        try:
            while True:
                free = max(0, (window or 2 * self.width) - len(futures))
                futures.extend(self.submit(work, item) for item in islice(remaining, free))
                if not futures:
                    return
                yield futures.popleft().result()
        finally:
            for future in futures:
                future.cancel()

    def imap_unordered[Item, Result](
        self, work: Callable[[Item], Result], items: Iterable[Item], window: int | None = None
    ) -> Generator[Result]:
        """Like `imap`, but in order of completion, so that a slow task does not hold up the others."""
        remaining = iter(items)
        futures: set[Future[Result]] = set()
        finished: SimpleQueue[Future[Result]] = SimpleQueue()
        try:
            while True:
                for item in islice(remaining, max(0, (window or 2 * self.width) - len(futures))):
                    futures.add(future := self.submit(work, item))
                    future.add_done_callback(finished.put)
                if not futures:
                    return
                futures.remove(future := finished.get())
                yield future.result()
        finally:
            for future in futures:
                future.cancel()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        with self._changed:
            self._closed = True
            futures = [*(task.future for task in self._held_back), *self._dispatched] if cancel_futures else []
        for future in futures:
            future.cancel()
        if wait:
            with self._changed:
                self._changed.wait_for(lambda: not self._dispatched)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self.shutdown(cancel_futures=error_type is not None)

    def _dispatch(self, task: Task[Any]) -> None:
        task.future.add_done_callback(self._on_done)
        self._pool.submit(task)

    def _on_done(self, future: Future[Any]) -> None:
        with self._changed:
            self._dispatched.remove(future)
            while self._held_back and self._held_back[0].future.cancelled():
                self._held_back.popleft().future.set_running_or_notify_cancel()
            if not self._held_back:
                if not self._dispatched:
                    self._changed.notify_all()
                return
            task = self._held_back.popleft()
            self._dispatched.add(task.future)
        self._dispatch(task)
