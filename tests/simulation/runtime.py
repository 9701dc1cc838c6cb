"""Replaces the standard library's time, threads, event loop, child processes and randomness with the kernel's.

`install` must run before tierd is imported, and changes the interpreter for good. Files, SQLite and Unix sockets are
real.
"""

import asyncio
import concurrent.futures
import fcntl
import gc
import logging
import math
import os
import queue
import random
import selectors
import signal
import socket
import sqlite3
import sys
import threading
import time
from collections import deque
from datetime import datetime
from functools import partial
from types import SimpleNamespace

from simulation.kernel import START_US, kernel

_TURN_S = 1e-5
"""The duration of an event loop iteration that does not wait. Without it, a polling loop would stop the time."""
_FIRST_REAL_NS = (START_US + 1000 * 86_400 * 10**6) * 1000
_real = SimpleNamespace(**vars(os))
_entropy = random.Random(0)
_MAIN_THREAD_ID = threading.get_ident()
exit_now, on_signal = os._exit, signal.signal
real_seconds = time.monotonic


class Lock:
    def __init__(self):
        self._is_locked = False
        self._waiters = deque()

    def acquire(self, blocking=True, timeout=-1):
        deadline_us = None if timeout < 0 else kernel.now_us + math.ceil(timeout * 1e6)
        while self._is_locked:
            if not blocking or (deadline_us is not None and kernel.now_us >= deadline_us):
                return False
            self._waiters.append(kernel.waker())
            kernel.wait(None if deadline_us is None else (deadline_us - kernel.now_us) / 1e6)
        self._is_locked = True
        return True

    def release(self):
        if not self._is_locked:
            raise RuntimeError("release unlocked lock")
        self._is_locked = False
        while self._waiters and not self._waiters.popleft()():
            pass

    def locked(self):
        return self._is_locked

    def _at_fork_reinit(self):
        self.__init__()

    __enter__ = acquire

    def __exit__(self, *_):
        self.release()


class Thread:
    def __init__(self, group=None, target=None, name="thread", args=(), kwargs=None, *, daemon=False):
        self.name, self.daemon, self._task = name, daemon, None
        self._call = target and partial(target, *args, **kwargs or {})

    def run(self):
        self._call()

    def start(self):
        self._task = kernel.spawn(self.run)

    def join(self, timeout=None):
        self._task.join(timeout)

    def is_alive(self):
        return self._task is not None and not self._task.is_done


class Timer(Thread):
    def __init__(self, interval, function):
        super().__init__(target=function)
        self._interval_s = interval
        self._cancelled = threading.Event()

    def cancel(self):
        self._cancelled.set()

    def run(self):
        if not self._cancelled.wait(self._interval_s):
            super().run()


def _task_id():
    return _MAIN_THREAD_ID if kernel.task is None else kernel.task.id


class Local:
    """`threading.local`, with one set of attributes for each task."""

    __slots__ = ("__dict__", "_state")

    def __new__(cls, *arguments, **options):
        self = super().__new__(cls)
        object.__setattr__(self, "_state", ({_task_id(): {}}, arguments, options))
        return self

    def __getattribute__(self, name):
        Local._select(self)
        return object.__getattribute__(self, name)

    def __setattr__(self, name, value):
        Local._select(self)
        object.__setattr__(self, name, value)

    def _select(self):
        by_task, arguments, options = object.__getattribute__(self, "_state")
        is_new = _task_id() not in by_task
        object.__setattr__(self, "__dict__", by_task.setdefault(_task_id(), {}))
        if is_new:
            type(self).__init__(self, *arguments, **options)


class Socket(socket.socket):
    """A socket that its process owns, and whose blocking reads let other tasks run."""

    def __init__(self, family=-1, *arguments, **options):
        super().__init__(family, *arguments, **options)
        if kernel.task is not None:
            kernel.task.process.resources.append(self)

    def recv_into(self, *arguments):
        if self.getblocking():
            kernel.wait(readable=self.fileno())
        return super().recv_into(*arguments)


class Selector(selectors.EpollSelector):
    wake = None

    def select(self, timeout=None):
        if timeout != 0 and (events := super().select(0)):
            return events
        self.wake = kernel.waker() if timeout != 0 else None
        kernel.wait(_TURN_S if timeout == 0 else timeout, None if timeout == 0 else self.fileno())
        return super().select(0)


def _serial_number(self):
    """A hash in order of first use. The default is the address, which would make the order of sets unrepeatable."""
    if not hasattr(self, "_serial_number"):
        self._serial_number = next(kernel.ids)
    return self._serial_number


class Future(asyncio.Future):
    __hash__ = _serial_number


class AsyncTask(asyncio.Task):
    __hash__ = _serial_number


class EventLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        super().__init__(Selector())
        self._clock_resolution = 1e-6
        self.set_task_factory(lambda loop, coroutine, **options: AsyncTask(coroutine, loop=loop, **options))

    def create_future(self):
        return Future(loop=self)

    def add_signal_handler(self, number, callback, *arguments):
        kernel.task.process.signal_handlers[number] = partial(self.call_soon_threadsafe, callback, *arguments)

    def _write_to_self(self):
        if self._selector is not None and self._selector.wake is not None:
            self._selector.wake()


class DateTime(datetime):
    @classmethod
    def now(cls, tz=None):
        return datetime.fromtimestamp(kernel.wall_us / 1e6, tz)


class _TraceHandler(logging.Handler):
    def emit(self, record):
        kernel.record(kernel.task.process.name if kernel.task else "", record, "log")


def _connect(connect, *arguments, **options):
    connection = connect(*arguments, **options)
    kernel.task.process.resources.append(connection)
    return connection


def _touching(write):
    """Wrap a function that changes the file behind a descriptor, so that the file gets the virtual time."""

    def call(fd, *arguments):
        result = write(fd, *arguments)
        _real.utime(fd, ns=(kernel.wall_us * 1000,) * 2)
        return result

    return call


def _stepping(change):
    """Wrap a function that changes a file or a directory, so that the process can be interrupted before it."""

    def call(*arguments, **options):
        kernel.step()
        return change(*arguments, **options)

    return call


def _stat(path, **options):
    """`os.stat`. A file that was changed in another way than by `_touching` counts as changed now."""
    result = _real.stat(path, **options)
    if result.st_mtime_ns < _FIRST_REAL_NS or not _is_simulated(path):
        return result
    _real.utime(path, ns=(kernel.wall_us * 1000,) * 2, **options)
    return _real.stat(path, **options)


def _is_simulated(path):
    where = _real.readlink(f"/proc/self/fd/{path}") if isinstance(path, int) else os.fsdecode(path)
    return _root is not None and where.startswith(_root)


_root = None


def _ignore(*_, **__):
    return None


def install():
    assert "tierd" not in sys.modules, "tierd would keep references to the real functions"
    time.time, time.time_ns = lambda: kernel.wall_us / 1e6, lambda: kernel.wall_us * 1000
    time.monotonic_ns = lambda: (kernel.now_us - START_US + 10**9) * 1000
    time.monotonic = threading._time = queue.time = lambda: (kernel.now_us - START_US + 10**9) / 1e6
    time.sleep = kernel.sleep

    threading.Lock = threading._allocate_lock = Lock
    threading.RLock, threading.Thread, threading.local = threading._PyRLock, Thread, Local
    threading.Timer = Timer
    threading.get_ident, threading.current_thread = _task_id, Thread
    queue.SimpleQueue = queue._PySimpleQueue
    concurrent.futures.Future.__hash__ = _serial_number
    asyncio.new_event_loop = asyncio.events.new_event_loop = EventLoop
    socket.socket = Socket
    sqlite3.connect = partial(_connect, sqlite3.connect)

    os.urandom = random._urandom = lambda size: _entropy.randbytes(size)
    os._exit = lambda code: kernel.task.process.kill(code)
    os.pwrite, os.ftruncate = _touching(os.pwrite), _touching(os.ftruncate)
    for name in ("pwrite", "rename", "replace", "link", "unlink"):
        setattr(os, name, _stepping(getattr(os, name)))
    os.stat = os.fstat = _stat
    os.statvfs = lambda _: os.statvfs_result((4096, 4096, *[2**28] * 6, 0, 255))
    os.fsync = os.fdatasync = os.posix_fallocate = os.nice = fcntl.lockf = fcntl.flock = signal.signal = _ignore
    os.sched_setscheduler = _ignore
    time.thread_time = lambda: 0.0  # real CPU time would decide when a job yields

    logging.basicConfig = _ignore
    logging.root.addHandler(_TraceHandler())

    import apscheduler.executors.base
    import apscheduler.job
    import apscheduler.schedulers.base
    import apscheduler.triggers.interval

    for module in (apscheduler.executors.base, apscheduler.schedulers.base, apscheduler.triggers.interval):
        module.datetime = DateTime
    # tierd coalesces missed runs. After a day has passed, listing them all would take a tenth of a seed's time.
    apscheduler.job.Job._get_run_times = lambda job, now: [now] if job.next_run_time <= now else []
    gc.disable()  # a finalizer would run code of a killed process


def start_seed(seed, root):
    """Seed all sources of randomness. The files below the directory *root* get virtual times."""
    global _root
    _root = str(root)
    _entropy.seed(f"entropy {seed}")
    random.seed(f"jitter {seed}")
