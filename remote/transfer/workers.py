"""The threads of the transfer scheduler. They start on demand and exit when idle. Thread-safe.

Tasks queue in lanes, one for each priority and nesting level, and each lane has its own slots. A task waits only for
tasks of the next level, so waiting tasks can never occupy the threads that their children need.
"""

import threading
from collections import defaultdict, deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from queue import Empty, SimpleQueue
from typing import Any, Generic, TypeVar

from tierd.base.errors import RemoteUnavailable
from tierd.remote.transfer.priority import Priority, current_priority, use_priority

Result = TypeVar("Result")

_IDLE_S = 5.0


class _ThreadState(threading.local):
    level = 0
    """The nesting level of the tasks that this thread creates."""


_THREAD = _ThreadState()


class Task(Generic[Result]):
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


class WorkerPool:
    """Runs the tasks of each lane in order of submission, at most `slots()` at a time."""

    def __init__(self, slots: Callable[[], int]) -> None:
        self.slots = slots
        self._lock = threading.Lock()
        self._lanes: defaultdict[tuple[Priority, int], _Lane] = defaultdict(_Lane)
        self._handoff: SimpleQueue[Task[Any]] = SimpleQueue()
        self._idle = 0
        """The number of threads that wait on `_handoff`, less the tasks in it."""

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
            if self._idle:
                self._idle -= 1
                self._handoff.put(lane.queue.popleft())
            else:
                unassigned.append(lane.queue.popleft())
        return unassigned

    def _start_threads(self, tasks: list[Task[Any]]) -> None:
        while tasks:
            task = tasks.pop(0)
            try:
                threading.Thread(target=self._work, args=([task],), name="transfer", daemon=True).start()
            except RuntimeError as error:
                if task.future.set_running_or_notify_cancel():
                    cause = f"cannot start a transfer thread ({error}); raise the process's task limit"
                    task.future.set_exception(RemoteUnavailable(cause))
                tasks += self._free_slot(task, idle_threads=0)

    def _free_slot(self, task: Task[Any], *, idle_threads: int) -> list[Task[Any]]:
        with self._lock:
            lane = self._lanes[task.priority, task.level]
            lane.running -= 1
            self._idle += idle_threads
            return self._dispatch(lane)

    def _work(self, first: list[Task[Any]]) -> None:
        """Run tasks until idle. *first* is a list, so that the Thread object does not keep that task's result alive."""
        task: Task[Any] | None = first.pop()
        while task is not None:
            task.run()
            self._start_threads(self._free_slot(task, idle_threads=1))
            del task
            task = self._wait_for_task()

    def _wait_for_task(self) -> Task[Any] | None:
        while True:
            try:
                return self._handoff.get(timeout=_IDLE_S)
            except Empty:
                with self._lock:
                    if self._idle:
                        self._idle -= 1
                        return None
