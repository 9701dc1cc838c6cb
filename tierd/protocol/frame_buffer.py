"""Splits a byte stream into length-prefixed frames, using one buffer and without copying complete frames.

This module does no I/O: the connection receives into `space()`, calls `received`, and then takes frames until there are
none. Memory is bounded by what the peer has actually sent: a length prefix reserves nothing, and the buffer at most
doubles. To enforce a shared memory limit, check `wanted_bytes` before calling `space()`.
"""

import mmap
from typing import Final

from tierd.protocol.codes import FrameTooLarge

LENGTH_BYTES: Final = 4
INITIAL_CAPACITY_BYTES: Final = 4 * 1024
"""The capacity of a new or idle connection. It is small so that thousands of idle connections are cheap."""
STEADY_CAPACITY_BYTES: Final = 256 * 1024
"""A connection that fills its buffer grows to this size, even for small frames. That saves receive calls and lets one
send answer several 64 KiB batches, which saves CPU time."""
_SHRINK_AFTER_FRAMES: Final = 32
"""A larger buffer is released after this many consecutive frames that fit in STEADY_CAPACITY_BYTES."""


class FrameBuffer:
    """The receive buffer of one connection, which splits its bytes into length-prefixed frames. Not thread-safe."""

    def __init__(self, max_frame_bytes: int) -> None:
        self._max = max_frame_bytes
        self._view = memoryview(b"")
        self._pages: mmap.mmap | None = None  # backs the view above STEADY_CAPACITY_BYTES
        self._start = 0  # the first byte that is not part of a returned frame
        self._stop = 0  # after the last byte received
        self.wanted_bytes = INITIAL_CAPACITY_BYTES
        """The capacity that the next `space()` grows to, if it exceeds the current one."""
        self.needed_bytes = 0
        """The size, including its prefix, of a frame that does not fit in the buffer. 0 if there is none."""
        self._small_frames = 0

    @property
    def capacity_bytes(self) -> int:
        """The memory currently held, which counts against the request memory limit."""
        return len(self._view)

    @property
    def pending_bytes(self) -> int:
        """The bytes received but not yet returned as a frame."""
        return self._stop - self._start

    @property
    def begun(self) -> bool:
        """Whether a frame is partly received and none has been returned since the last `space()`."""
        return self._start == 0 < self._stop

    def space(self) -> memoryview:
        """Return a non-empty buffer to receive into. This invalidates all frames returned earlier."""
        if self._start == self._stop:
            self._start = self._stop = 0
            if self._small_frames >= _SHRINK_AFTER_FRAMES and len(self._view) > STEADY_CAPACITY_BYTES:
                self._small_frames = 0
                self.wanted_bytes = STEADY_CAPACITY_BYTES
                self._release()
        if len(self._view) < self.wanted_bytes or self._stop == len(self._view):
            self._compact_or_grow()
        return self._view[self._stop :]

    def received(self, size_bytes: int) -> None:
        """Record that *size_bytes* were received into the last `space()`."""
        self._stop += size_bytes
        if self._stop == len(self._view) and self.wanted_bytes < STEADY_CAPACITY_BYTES:
            self.wanted_bytes = min(2 * len(self._view), STEADY_CAPACITY_BYTES)

    def allow(self, max_frame_bytes: int) -> None:
        """Change the maximum frame size."""
        self._max = max_frame_bytes

    def stay(self) -> None:
        """Keep the current capacity: cancel growth that would only improve throughput."""
        self.wanted_bytes = len(self._view)

    def take_whole(self) -> None:
        """Make the next `space()` large enough for the whole frame that is being received."""
        self.wanted_bytes = max(self.needed_bytes, len(self._view))

    def next_frame(self) -> memoryview | None:
        """Return a writable view of the next complete frame without its length prefix, or None if there is none yet.

        The view is valid until the next `space()`. Raise FrameTooLarge as soon as an invalid prefix has been received.
        """
        body = self._start + LENGTH_BYTES
        if body > self._stop:
            return None
        size = int.from_bytes(self._view[self._start : body], "big", signed=True)
        if not 0 <= size <= self._max:
            raise FrameTooLarge(size, self._max)
        stop = body + size
        if stop > self._stop:
            self._plan_growth(LENGTH_BYTES + size)
            return None
        self._start = stop
        self._small_frames = self._small_frames + 1 if size < STEADY_CAPACITY_BYTES else 0
        return self._view[body:stop]

    def release_idle(self) -> None:
        """Release the buffer if nothing is pending. Frames returned earlier remain valid."""
        if self._start == self._stop:
            self._start = self._stop = self._small_frames = 0
            self.wanted_bytes = INITIAL_CAPACITY_BYTES
            self.needed_bytes = 0
            self._release()

    def discard(self) -> None:
        """Drop the pending bytes and release the buffer. Frames returned earlier remain valid."""
        self._start = self._stop
        self.release_idle()

    def shrink(self) -> None:
        """Shrink the buffer to the pending bytes. Frames returned earlier remain valid."""
        self.release_idle()
        if self._start < self._stop:
            self._reallocate(max(self.pending_bytes, INITIAL_CAPACITY_BYTES))
            self.wanted_bytes = len(self._view)
            self._plan_growth(self._pending_frame_bytes())

    def _pending_frame_bytes(self) -> int:
        """Return the size of the pending frame including its prefix, or 0 if the prefix is incomplete."""
        body = self._start + LENGTH_BYTES
        return 0 if body > self._stop else LENGTH_BYTES + int.from_bytes(self._view[self._start : body], "big")

    def _plan_growth(self, needed: int) -> None:
        """Plan to grow, at most to twice the size, so that memory follows the bytes received and not those
        announced."""
        if needed > len(self._view):
            self.needed_bytes = needed
            self.wanted_bytes = min(needed, 2 * len(self._view))

    def _compact_or_grow(self) -> None:
        length = self._stop - self._start
        if length < len(self._view) and len(self._view) >= self.wanted_bytes:
            # Regions may overlap; a memoryview assignment of overlapping bytes moves them correctly.
            self._view[:length] = self._view[self._start : self._stop]
            self._start, self._stop = 0, length
            return
        size = max(self.wanted_bytes, length + INITIAL_CAPACITY_BYTES)
        if self._pages is None or self._start or not self._grow_in_place(size):
            self._reallocate(size)

    def _reallocate(self, size: int) -> None:
        pending = self._view[self._start : self._stop]
        # Large buffers use anonymous mappings: untouched pages take no memory, and they can grow without a copy.
        pages = mmap.mmap(-1, size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS) if size > STEADY_CAPACITY_BYTES else None
        grown = memoryview(bytearray(size) if pages is None else pages)
        grown[: len(pending)] = pending
        self._view, self._pages = grown, pages
        self._start, self._stop = 0, len(pending)
        self.needed_bytes = 0

    def _grow_in_place(self, size: int) -> bool:
        """Grow the mapping in place. Return False if a frame returned earlier still references it."""
        assert self._pages is not None
        self._view.release()
        try:
            self._pages.resize(size)
        except BufferError:
            return False
        finally:
            self._view = memoryview(self._pages)
        self.needed_bytes = 0
        return True

    def _release(self) -> None:
        self._view = memoryview(b"")
        self._pages = None
