"""Keeps a stalled reader of stderr from stopping a daemon's processes.

A pipe, socket or terminal blocks its writers, so output to those is queued. A file is written directly, which loses no
line in a crash.
"""

import atexit
import io
import logging
import os
import select
import signal
import stat
import sys
import threading
from collections import deque
from collections.abc import Callable

log = logging.getLogger(__name__)

MAX_QUEUED_BYTES = 1 << 20
_DRAIN_S = 1.0


class QueuedStream(io.TextIOBase):
    """Queues text for a thread that writes it to a descriptor. Thread-safe.

    Text that does not fit into the queue is dropped. The line that *describe_drop* returns for the number of dropped
    lines takes its place. The descriptor stays blocking, because other processes share its flags.
    """

    encoding = "utf-8"
    errors = "backslashreplace"

    def __init__(self, fd: int, describe_drop: Callable[[int], str], max_bytes: int = MAX_QUEUED_BYTES) -> None:
        self._fd = fd
        self._describe_drop = describe_drop
        self._max_bytes = max_bytes
        self._changed = threading.Condition()
        self._queue: deque[bytes] = deque()
        """Its first item stays until it is written."""
        self._queued_bytes = 0
        self._dropped_lines = 0
        self._partial_line = ""
        self._start_thread()

    def _start_thread(self) -> None:
        """The thread inherits a mask that leaves all signals to the other threads."""
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            threading.Thread(target=self._run, name="log-output", daemon=True).start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def fileno(self) -> int:
        return self._fd

    def isatty(self) -> bool:
        return os.isatty(self._fd)

    def writable(self) -> bool:
        return True

    def write(self, text: str) -> int:
        """Queue the lines that *text* completes."""
        with self._changed:
            lines, newline, self._partial_line = (self._partial_line + text).rpartition("\n")
            if self._dropped_lines or self._queued_bytes >= self._max_bytes:
                self._dropped_lines += text.count("\n")
            elif newline:
                self._enqueue(lines)
        return len(text)

    def drain(self, timeout_s: float) -> bool:
        """Wait until all complete lines are written, and return whether they are."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._queue, timeout_s)

    def _enqueue(self, lines: str) -> None:
        raw = f"{lines}\n".encode(self.encoding, self.errors)
        self._queue.append(raw)
        self._queued_bytes += len(raw)
        self._changed.notify_all()

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue)
                raw = self._queue[0]
            self._write_all(raw)
            with self._changed:
                self._queued_bytes -= len(self._queue.popleft())
                if self._dropped_lines and self._queued_bytes <= self._max_bytes // 2:
                    self._enqueue(self._describe_drop(self._dropped_lines))
                    self._dropped_lines = 0
                self._changed.notify_all()

    def _write_all(self, raw: bytes) -> None:
        """Each item gets its own write, which a pipe does not interleave with those of other processes."""
        while raw:
            try:
                raw = raw[os.write(self._fd, raw) :]
            except BlockingIOError:
                poll = select.poll()
                poll.register(self._fd, select.POLLOUT)
                poll.poll()
            except OSError:
                return  # The reader is gone, and there is no other place to report that.


def queue_stderr() -> None:
    """Each process of a daemon calls this once, after `configure_logging`.

    It replaces the stream itself, so that tracebacks and the last error message neither block nor overtake the log.
    """
    original = sys.__stderr__
    if original is None or sys.stderr is not original or stat.S_ISREG(os.fstat(original.fileno()).st_mode):
        return
    sys.stderr = QueuedStream(original.fileno(), _describe_drop)
    atexit.register(drain_stderr)
    for handler in logging.getLogger().handlers:
        if isinstance(handler, logging.StreamHandler) and handler.stream is original:
            handler.setStream(sys.stderr)
    stdout = sys.__stdout__
    if stdout is not None and sys.stdout is stdout and os.path.sameopenfile(stdout.fileno(), original.fileno()):
        sys.stdout = sys.stderr


def drain_stderr() -> None:
    """Wait briefly for the queued output. Call it before `os._exit`."""
    if isinstance(sys.stderr, QueuedStream):
        sys.stderr.drain(_DRAIN_S)


def _describe_drop(lines: int) -> str:
    message = "dropped log lines, because stderr was not read fast enough"
    record = log.makeRecord(log.name, logging.WARNING, "", 0, message, (), None, extra={"lines": lines})
    handlers = logging.getLogger().handlers
    return handlers[0].format(record) if handlers else f"{message}: {lines}"
