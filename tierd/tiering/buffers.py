"""Uploads one object, with a single PUT if it fits into one part and as a multipart upload otherwise. Blocking."""

import mmap
import threading


class PartBuffers:
    """A thread-safe pool of part-sized buffers. It grows to the largest number that were in use at once.

    Buffers are reused because having the kernel zero fresh pages costs more CPU than reading the part.
    """

    def __init__(self, part_bytes: int) -> None:
        self.part_bytes = part_bytes
        self._free: list[memoryview] = []
        self._lock = threading.Lock()

    def acquire(self) -> memoryview:
        """Return a buffer with arbitrary content."""
        with self._lock:
            if self._free:
                return self._free.pop()
        return memoryview(mmap.mmap(-1, self.part_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))

    def release(self, *buffers: memoryview) -> None:
        with self._lock:
            self._free.extend(buffers)

    def trim(self) -> None:
        with self._lock:
            self._free.clear()
