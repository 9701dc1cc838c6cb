"""The scheduler: virtual time, simulated processes, and their tasks, of which exactly one runs at a time.

A task is a greenlet. It runs until it waits for a lock, a socket or a point in time. Time advances only when every task
waits, so the order of events depends on nothing but the delays that the seed has chosen.
"""

import asyncio
import heapq
import io
import itertools
import math
import select
import sys
import traceback
from collections import Counter, deque
from contextlib import suppress

import greenlet

START_US = 1_609_459_200 * 10**6
"""2021-01-01. It is in the past, so that a real file time is never taken for a virtual one."""


class Violation(Exception):
    """The product has broken a guarantee."""


class Process:
    """A group of tasks that are frozen and killed together. Its standard output and error are captured."""

    def __init__(self, name, parent=None):
        self.name = name
        self.children = []
        self.exit_code = None
        self.is_frozen = False
        self.stdout, self.stderr = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
        self.resources = []
        """Sockets and database connections, which are closed when the process ends."""
        self.signal_handlers = {}
        self.on_exit = []
        self.accept = None
        """If the process has a Kafka listener: the function that gives it a connected socket."""
        self._held = []
        self._interruption = None
        if parent is not None:
            parent.children.append(self)

    @property
    def is_alive(self):
        return self.exit_code is None

    @property
    def out(self):
        return self.stdout.buffer.getvalue().decode()

    @property
    def err(self):
        return self.stderr.buffer.getvalue().decode()

    def kill(self, exit_code=-9):
        """End the process without running any more of its code. Does not return if a task of its own calls it."""
        if not self.is_alive:
            return
        self.exit_code = exit_code
        for resource in self.resources:
            with suppress(OSError):
                resource.close()
        for callback in self.on_exit:
            callback()
        if kernel.task is not None and kernel.task.process is self:
            kernel.wait()

    def interrupt(self, steps, action):
        """Call *action* after the process has taken this many more steps: see `Kernel.step`."""
        self._interruption = iter([None] * steps + [action])

    def freeze(self):
        self.is_frozen = True

    def thaw(self):
        self.is_frozen = False
        kernel.ready.extend(self._held)
        self._held.clear()

    def wait(self, timeout_s=None):
        """Wait for the process to end. Return its exit code, or None after the timeout."""
        if self.is_alive:
            self.on_exit.append(kernel.waker())
            kernel.wait(timeout_s)
        return self.exit_code


class Task:
    def __init__(self, process, function):
        self.process = process
        self.id = next(kernel.ids)
        self.loop = None
        self.asyncgen_hooks = (None, None)
        """With another task's hooks, the end of that task's loop would close this one's asynchronous generators."""
        self.waits = 0
        """Identifies the current wait, so that the end of an earlier one does not wake the task."""
        self.is_done = False
        self.joiners = []
        self._function = function
        self.greenlet = greenlet.greenlet(self._run, kernel.main)

    def _run(self):
        try:
            self._function()
        except Violation as violation:
            kernel.fail(str(violation))
        except BaseException:  # noqa: BLE001 (it fails the seed)
            kernel.fail(f"uncaught exception in {self.process.name}:\n{traceback.format_exc()}")
        self.is_done = True
        for wake in self.joiners:
            wake()

    def join(self, timeout_s=None):
        if not self.is_done:
            self.joiners.append(kernel.waker())
            kernel.wait(timeout_s)


class Kernel:
    def __init__(self):
        self.now_us = START_US
        self.main = greenlet.getcurrent()
        self.task = None
        self.ready = deque()
        self.ids = itertools.count(1)
        self.failure = None
        self.trace = []
        """Rows of (time, actor, text, kind). The kind is "step", "detail", "request" or "log"."""
        self.counts = Counter()
        """How often each operation has run."""
        self._clock_offsets_us = {}
        self._clock_periods = []
        """The times since which a host has had each offset."""
        self._timers = []
        self._readers = {}
        self._tasks = []  # an unreferenced greenlet would be resumed with GreenletExit

    @property
    def now_ms(self):
        return self.now_us // 1000

    @property
    def wall_us(self):
        """The time on the clock of the calling task's host."""
        host = self.task.process.name.partition("/")[0] if self.task and self._clock_offsets_us else None
        return self.now_us + self._clock_offsets_us.get(host, 0)

    @property
    def has_had_wrong_clock(self):
        return bool(self._clock_offsets_us)

    def set_clock(self, host, offset_s):
        """Put the wall clock of *host* ahead of the true time, or behind it. Its monotonic clock is not affected."""
        self.record(host, f"its clock is off by {offset_s} s")
        self._clock_offsets_us[host] = offset_s * 10**6
        self._clock_periods.append((self.now_ms, offset_s * 1000))

    def to_true_ms(self, wall_ms):
        """Return the last time at which the clock of the host showed *wall_ms*. At most one clock is wrong."""
        periods = itertools.pairwise([(0, 0), *self._clock_periods, (self.now_ms, None)])
        times = [wall_ms - offset for (start, offset), (end, _) in periods if start <= wall_ms - offset <= end]
        return max(times, default=wall_ms)

    def format_time(self, at_us=None):
        return f"{((at_us or self.now_us) - START_US) / 1e6:.3f}"

    def record(self, actor, text, kind="step"):
        self.trace.append((self.now_us, actor, text, kind))

    def step(self):
        """Mark a write or a request of the calling task, before which its process can be interrupted."""
        process = self.task and self.task.process
        if process and process._interruption and (action := next(process._interruption, None)):
            action()

    def count(self, operation):
        self.counts[operation] += 1

    def fail(self, message):
        self.failure = self.failure or message

    def spawn(self, function, process=None):
        """Start a task, by default in the process of the calling one."""
        task = Task(process or self.task.process, function)
        self._tasks.append(task)
        self.ready.append(task)
        return task

    def call_later(self, delay_s, callback):
        """Call *callback* outside any task. It must not wait."""
        heapq.heappush(self._timers, (self.now_us + math.ceil(delay_s * 1e6), next(self.ids), callback))

    def waker(self):
        """Return a function that ends the calling task's next wait. It returns False if that has already ended."""
        task, waits = self.task, self.task.waits

        def wake():
            if task.waits != waits or not task.process.is_alive:
                return False
            task.waits += 1
            self.ready.append(task)
            return True

        return wake

    def wait(self, timeout_s=None, readable=None):
        """Suspend the calling task until its waker is called, *timeout_s* pass, or the descriptor is *readable*."""
        task = self.task
        if timeout_s is not None:
            self.call_later(max(timeout_s, 1e-6), self.waker())
        if readable is not None:
            self._readers[task] = readable, self.waker()
        task.loop, task.asyncgen_hooks = asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        # The interpreter keeps the running asyncio task for each thread, and all greenlets share one thread.
        suspended = task.loop and asyncio.tasks._swap_current_task(task.loop, None)
        self.main.switch()
        if suspended is not None:
            asyncio.tasks._swap_current_task(task.loop, suspended)
        self._readers.pop(task, None)

    def sleep(self, delay_s):
        self.wait(delay_s)

    def skip(self, delay_s):
        """Advance the time at once, as if every host had been suspended."""
        self.now_us += int(delay_s * 1e6)

    def run(self, function):
        """Run *function* as a task, until it returns or the seed fails."""
        streams = sys.stdout, sys.stderr
        root = self.spawn(function, Process("scenario"))
        while not root.is_done and self.failure is None:
            if self.ready:
                self._resume(self.ready.popleft())
            elif not self._poll():
                self._advance()
        sys.stdout, sys.stderr = streams

    def _resume(self, task):
        process = task.process
        if process.is_alive and process.is_frozen:
            process._held.append(task)
        elif process.is_alive:
            self.task, sys.stdout, sys.stderr = task, process.stdout, process.stderr
            asyncio._set_running_loop(task.loop)
            sys.set_asyncgen_hooks(*task.asyncgen_hooks)
            task.greenlet.switch()
            self.task = None

    def _poll(self):
        """Wake the tasks whose descriptor is readable. Unix sockets deliver at once, so the result is repeatable."""
        poll = select.poll()
        for task, (fd, _) in list(self._readers.items()):
            if task.process.is_alive:
                poll.register(fd, select.POLLIN)
            else:
                del self._readers[task]
        if readable := dict(poll.poll(0)):
            for task in [task for task, (fd, _) in self._readers.items() if fd in readable]:
                self._readers.pop(task)[1]()
        return bool(readable)

    def _advance(self):
        """Run timers until one has woken a task. Sockets are polled again only then."""
        while not self.ready and self.failure is None:
            if not self._timers:
                return self.fail("deadlock: every task waits, and no timer is set")
            at_us, _, callback = heapq.heappop(self._timers)
            self.now_us = max(self.now_us, at_us)
            callback()


kernel = Kernel()
"""The only instance. Each seed runs in a forked process of its own."""
