"""The send side of a connection: writes bytes and file ranges (spans) to its socket without blocking on the disk.

`sendfile` blocks on disk reads even if the socket is non-blocking. Spans are therefore probed first (RWF_NOWAIT, 1 us
per probe), and a thread reads cold ones into the page cache. Small bodies are sent together with their header.
"""

import errno
import os
import socket
from collections import deque
from dataclasses import dataclass
from enum import Enum, auto
from typing import Protocol

from tierd.storage.view import FileSpan, LogSlice

Reply = bytes | list[bytes | LogSlice]
"""The response to one request. Its slices are released when they are sent or the connection closes."""

INLINE_BYTES = 16 * 1024
"""Records of up to this size per partition, on average, are read into memory and sent together with their headers."""
_MAX_INLINE_BYTES = 256 * 1024
WINDOW_BYTES = 4 * 1024 * 1024
"""The amount that is probed and passed to sendfile at a time."""
TURN_BYTES = WINDOW_BYTES
"""File data sent before yielding, so that a fast consumer cannot hold the event loop for its whole response. This takes
about a millisecond. A quarter of this value costs a third more CPU on a 50 MiB response."""
PROBE_BYTES = 128 * 1024
COLD_BYTES = 1024 * 1024
"""The amount that a thread reads into the page cache at a time."""
_READ_BYTES = 256 * 1024
_NOWAIT = 0x8
"""RWF_NOWAIT from linux/fs.h. Python has the constant, and preadv2, only if it was built against a glibc of 2017 or
later, which conda's was not."""
_ONE_SLICE = 3  # A response with the records of one partition: prefix, records, suffix.


class SendResult(Enum):
    DONE = auto()
    FULL = auto()
    COLD = auto()


class SpanTruncated(ConnectionError):
    """A file is shorter than its span. The frame length has already been sent, so the connection must be closed."""


class ReadFailed(OSError):
    """A disk error while reading a span. `filename` is the affected file."""

    def __init__(self, error: OSError, fd: int) -> None:
        super().__init__(error.errno, error.strerror, os.readlink(f"/proc/self/fd/{fd}"))


_DISK_ERRNOS = frozenset({errno.EIO, errno.EROFS, errno.ENODEV, errno.ENXIO, errno.EUCLEAN, errno.EBADMSG})
"""The sendfile errors that concern the file, not the socket."""


@dataclass(slots=True)
class ColdRead:
    """Part of a span that is not in the page cache."""

    fd: int
    position: int
    length: int

    def run(self) -> None:
        """Read it into the page cache and start readahead. Call in a thread. Raise ReadFailed."""
        try:
            self._read()
        except OSError as error:
            raise ReadFailed(error, self.fd) from error

    def _read(self) -> None:
        os.posix_fadvise(self.fd, self.position, 2 * self.length, os.POSIX_FADV_WILLNEED)
        scratch = bytearray(min(self.length, _READ_BYTES))
        position, stop = self.position, self.position + self.length
        while position < stop:
            count = os.preadv(self.fd, [scratch], position)
            if count == 0:
                return
            position += count


class SendSocket(Protocol):
    """The methods used on a non-blocking socket."""

    def fileno(self) -> int: ...
    def send(self, data: bytes | memoryview, flags: int = 0, /) -> int: ...


class Sender:
    """The send queue of one socket. Event loop thread only."""

    bytes_per_yield = TURN_BYTES
    __slots__ = ("_position", "_resident_end", "_sock", "_sock_fd", "_stop", "_yield_at_bytes", "items", "sent_bytes")

    def __init__(self, sock: SendSocket) -> None:
        self._sock = sock
        self._sock_fd = sock.fileno()
        self.items: deque[bytes | memoryview | FileSpan | LogSlice] = deque()
        # For the first queued span: the next byte, its end, and the end of the pages known to be resident.
        self._position = self._stop = self._resident_end = 0
        self.sent_bytes = self._yield_at_bytes = 0

    def send(self, reply: Reply) -> SendResult:
        """Queue *reply* and send as much as the socket accepts. Raise OSError if the peer has disconnected."""
        if not isinstance(reply, bytes):
            if len(reply) == _ONE_SLICE and type(records := reply[1]) is LogSlice and self._can_send_directly(records):
                return self._send_records(reply[0], records, reply[2])  # type: ignore[arg-type]
            body = sum([part.length for part in reply if type(part) is LogSlice])
            is_small = body <= min(INLINE_BYTES * (len(reply) // 2), _MAX_INLINE_BYTES)
            data = self._inlined(reply) if is_small else None
            if data is None:
                self._queue(reply)
                return self.pump()
            reply = data
        if not self.items:
            return self._send_now(reply)
        self.items.append(reply)
        return self.pump()

    def pump(self) -> SendResult:
        """Send until the queue is empty (DONE), the socket is full (FULL), or pages must be read from disk (COLD).

        It also returns FULL to yield; the event loop calls back immediately if the socket is still writable.
        """
        items = self.items
        self._yield_at_bytes = self.sent_bytes + self.bytes_per_yield
        while items:
            item = items[0]
            if type(item) is FileSpan:
                state = self._send_span(item)
                if state is not SendResult.DONE:
                    return state
            elif type(item) is LogSlice:
                item.release()
            elif not self._send_bytes(item):  # type: ignore[arg-type]
                return SendResult.FULL
            items.popleft()
        return SendResult.DONE

    def next_cold_read(self) -> ColdRead:
        """Return the read that `pump` is waiting for. Call `mark_resident` after running it."""
        span = self.items[0]
        assert isinstance(span, FileSpan)
        return ColdRead(span.fd, self._position, min(COLD_BYTES, self._stop - self._position))

    def mark_resident(self, read: ColdRead) -> None:
        self._resident_end = read.position + read.length

    @property
    def held_bytes(self) -> int:
        """The memory of queued data, excluding file spans. A partly sent buffer counts in full."""
        buffers = [item.obj if type(item) is memoryview else item for item in self.items]
        return sum([len(item) for item in buffers if isinstance(item, bytes)])

    def drop(self) -> None:
        """Discard the queue and release its slices."""
        for item in self.items:
            if type(item) is LogSlice:
                item.release()
        self.items.clear()

    def _inlined(self, reply: list[bytes | LogSlice]) -> bytes | None:
        parts: list[bytes | bytearray] = []
        for part in reply:
            if type(part) is not LogSlice:
                parts.append(part)  # type: ignore[arg-type]
                continue
            for span in part.spans:
                body = bytearray(span.length)
                try:
                    if os.preadv(span.fd, [body], span.position, _NOWAIT) != span.length:
                        return None
                except OSError, NotImplementedError:
                    return None  # Not resident, or the probe is unsupported. The sendfile path handles both.
                parts.append(body)
        for part in reply:
            if type(part) is LogSlice:
                part.release()
        return b"".join(parts)

    def _queue(self, reply: list[bytes | LogSlice]) -> None:
        for part in reply:
            if type(part) is LogSlice:
                self.items.extend(part.spans)
                self.items.append(part)
            elif part:
                self.items.append(part)

    def _can_send_directly(self, records: LogSlice) -> bool:
        return len(records.spans) == 1 and records.length > INLINE_BYTES and not self.items

    def _send_records(self, head: bytes, records: LogSlice, tail: bytes) -> SendResult:
        """Fast path for the common response with records from one file. Queue what the socket does not accept."""
        span = records.spans[0]
        state = self._send_now(head, socket.MSG_MORE)
        if state is SendResult.DONE:
            self._yield_at_bytes = self.sent_bytes + self.bytes_per_yield
            try:
                state = self._send_span(span)
            except OSError:
                self.items.append(records)  # So that `drop` releases it.
                raise
            if state is SendResult.DONE:
                records.release()
                return self._send_now(tail)
        self.items.extend((span, records, tail))
        return state

    def _send_now(self, data: bytes, flags: int = 0) -> SendResult:
        try:
            sent = self._sock.send(data, flags)
        except BlockingIOError, InterruptedError:
            sent = 0
        self.sent_bytes += sent
        if sent == len(data):
            return SendResult.DONE
        self.items.append(memoryview(data)[sent:])
        return SendResult.FULL

    def _send_bytes(self, data: bytes | memoryview) -> bool:
        # Hold a header back until its records follow, to save the client a wakeup.
        more = socket.MSG_MORE if len(self.items) > 1 and type(self.items[1]) is FileSpan else 0
        try:
            sent = self._sock.send(data, more)
        except BlockingIOError, InterruptedError:
            return False
        self.sent_bytes += sent
        if sent < len(data):
            self.items[0] = memoryview(data)[sent:]
            return False
        return True

    def _send_span(self, span: FileSpan) -> SendResult:
        if self._stop == 0:
            self._position = self._resident_end = span.position
            self._stop = span.position + span.length
        while self._position < self._stop:
            left = self._yield_at_bytes - self.sent_bytes
            if left <= 0:
                return SendResult.FULL
            if self._position >= self._resident_end:
                self._resident_end = resident_until(
                    span.fd, self._position, min(self._stop, self._position + WINDOW_BYTES)
                )
                if self._position >= self._resident_end:
                    return SendResult.COLD
            try:
                sent = os.sendfile(
                    self._sock_fd, span.fd, self._position, min(self._resident_end - self._position, left)
                )
            except BlockingIOError, InterruptedError:
                return SendResult.FULL
            except OSError as error:
                if error.errno not in _DISK_ERRNOS:
                    raise
                raise ReadFailed(error, span.fd) from error
            if sent == 0:
                raise SpanTruncated(f"file ends at or before {self._position}, span at {self._stop}")
            self._position += sent
            self.sent_bytes += sent
        self._stop = 0
        return SendResult.DONE


_ONE_BYTE = [bytearray(1)]


def resident_until(fd: int, position: int, stop: int) -> int:
    """Return the position up to which [position, stop) is in the page cache, probing every 128 KiB."""
    at = position
    while True:
        try:
            os.preadv(fd, _ONE_BYTE, at, _NOWAIT)
        except BlockingIOError:
            return at
        except OSError, NotImplementedError:
            return stop  # RWF_NOWAIT is unsupported, or the read failed and sendfile will report that.
        if at == stop - 1:
            return stop
        at = min(at + PROBE_BYTES, stop - 1)


def release(reply: Reply | None) -> None:
    """Release the slices of a response that will not be sent."""
    if isinstance(reply, list):
        for part in reply:
            if not isinstance(part, bytes):
                part.release()
