"""The threads of the transfer scheduler, and the groups of tasks that run on them."""

import os
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from queue import Empty, SimpleQueue
from typing import Any, Self

from tierd.base.errors import RemoteUnavailable
from tierd.remote.transfer.priority import Priority, current_priority, use_priority


# --- A group of related tasks on the transfer scheduler's threads.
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


# --- The threads of the transfer scheduler. They start on demand and exit when idle. Thread-safe.
# Tasks queue in lanes, one for each priority and nesting level, and each lane has its own slots. A task waits only for
# tasks of the next level, so waiting tasks can never occupy the threads that their children need.
#
# After `yield_cpu`, all tasks but those of METADATA priority run in *background threads*, which have a higher nice
# value. A thread cannot lower that value again, and passes it on to those that it starts, so the two kinds wait
# separately.
_IDLE_S = 5.0
BACKGROUND_NICE = 10
"""Such a thread gets a tenth of a contended core. With SCHED_IDLE, it could hold a lock for seconds."""


class _ThreadState(threading.local):
    level = 0
    """The nesting level of the tasks that this thread creates."""
    is_background = False


_THREAD = _ThreadState()


class Task[Result]:
    """A blocking call and its future. Its nesting level, and by default its priority, come from the creating thread."""

    def __init__(self, work: Callable[[], Result], priority: Priority | None) -> None:
        self.priority = current_priority() if priority is None else priority
        self.level = _THREAD.level
        self.future: Future[Result] = Future()
        self._work = work

    def run(self) -> None:
        if not self.future.set_running_or_notify_cancel():
            return
        try:
            result = self._call()
        except BaseException as error:  # noqa: BLE001 - the future raises it
            self.future.set_exception(error)
            del self  # break the cycle through the traceback, which would keep the task's buffers alive
        else:
            self.future.set_result(result)

    def _call(self) -> Result:
        work = self._work
        del self._work
        _THREAD.level = self.level + 1
        try:
            with use_priority(self.priority):
                return work()
        finally:
            _THREAD.level = 0
            del self


@dataclass(slots=True)
class _Lane:
    queue: deque[Task[Any]] = field(default_factory=deque)
    running: int = 0


@dataclass(slots=True)
class _IdleThreads:
    handoff: SimpleQueue[Task[Any]] = field(default_factory=SimpleQueue)
    count: int = 0
    """The number of threads that wait on `handoff`, less the tasks in it."""


class WorkerPool:
    """Runs the tasks of each lane in order of submission, at most `slots()` at a time."""

    def __init__(self, slots: Callable[[], int]) -> None:
        self.slots = slots
        self._lock = threading.Lock()
        self._lanes: defaultdict[tuple[Priority, int], _Lane] = defaultdict(_Lane)
        self._idle = {False: _IdleThreads(), True: _IdleThreads()}
        """By whether they are background threads."""
        self._yields_cpu = False

    def yield_cpu(self) -> None:
        self._yields_cpu = True

    def _is_background(self, task: Task[Any]) -> bool:
        return self._yields_cpu and task.priority is not Priority.METADATA

    def submit(self, task: Task[Any]) -> None:
        with self._lock:
            lane = self._lanes[task.priority, task.level]
            lane.queue.append(task)
            unassigned = self._dispatch(lane)
        self._start_threads(unassigned)

    def _dispatch(self, lane: _Lane) -> list[Task[Any]]:
        """Fill the lane's free slots. Return the tasks for which there is no idle thread."""
        unassigned = []
        while lane.queue and lane.running < self.slots():
            lane.running += 1
            task = lane.queue.popleft()
            if idle := self._find_idle(task):
                idle.count -= 1
                idle.handoff.put(task)
            else:
                unassigned.append(task)
        return unassigned

    def _find_idle(self, task: Task[Any]) -> _IdleThreads | None:
        """A background thread can start only background threads, so it uses idle ones for any task as well."""
        idle = self._idle[self._is_background(task)]
        if not idle.count and _THREAD.is_background:
            idle = self._idle[True]
        return idle if idle.count else None

    def _start_threads(self, tasks: list[Task[Any]]) -> None:
        while tasks:
            task = tasks.pop(0)
            arguments = [task], _THREAD.is_background
            try:
                threading.Thread(target=self._work, args=arguments, name="transfer", daemon=True).start()
            except RuntimeError as error:
                if task.future.set_running_or_notify_cancel():
                    cause = f"cannot start a transfer thread ({error}); raise the process's task limit"
                    task.future.set_exception(RemoteUnavailable(cause))
                tasks += self._free_slot(task, idle_threads=0)

    def _free_slot(self, task: Task[Any], *, idle_threads: int) -> list[Task[Any]]:
        with self._lock:
            lane = self._lanes[task.priority, task.level]
            lane.running -= 1
            self._idle[_THREAD.is_background].count += idle_threads
            return self._dispatch(lane)

    def _work(self, first: list[Task[Any]], has_background_parent: bool) -> None:
        """Run tasks until idle. *first* is a list, so that the Thread object does not keep that task's result alive."""
        task: Task[Any] | None = first.pop()
        _THREAD.is_background = has_background_parent
        while task is not None:
            if self._is_background(task) and not _THREAD.is_background:
                _enter_background()
            task.run()
            self._start_threads(self._free_slot(task, idle_threads=1))
            del task
            task = self._wait_for_task()

    def _wait_for_task(self) -> Task[Any] | None:
        idle = self._idle[_THREAD.is_background]
        while True:
            try:
                return idle.handoff.get(timeout=_IDLE_S)
            except Empty:
                with self._lock:
                    if idle.count:
                        idle.count -= 1
                        return None


def _enter_background() -> None:
    """On Linux, both calls affect only this thread. With SCHED_BATCH, its wakeups preempt no other thread."""
    _THREAD.is_background = True
    with suppress(PermissionError):  # a system call filter may forbid it
        os.nice(BACKGROUND_NICE)
        if os.sched_getscheduler(0) == os.SCHED_OTHER:  # otherwise the operator has chosen a policy
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
