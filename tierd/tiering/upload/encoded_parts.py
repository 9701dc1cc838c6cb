"""Compresses or encrypts a segment's chunks on several cores, and packs them into upload parts. Blocking."""

import mmap
import os
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress

from tierd.remote.crc import crc32c
from tierd.remote.segment.transform import Transform
from tierd.remote.transfer.memory import MemoryBudget
from tierd.remote.transfer.task_group import TaskGroup
from tierd.tiering.upload.multipart import ObjectUpload, Part, is_single_put

_MAX_CHUNKS_AHEAD = min(4, os.cpu_count() or 1)
"""The number of chunks that one segment encodes concurrently."""
_COPIES_PER_CHUNK = 2
"""A chunk that is being encoded is in memory as input and as output."""


def max_stored_bytes(size_bytes: int, chunk_bytes: int) -> int:
    """Return an upper bound of the encoded size. zstd adds at most 1/256 and 64 bytes to a chunk, and AES-GCM 28."""
    return size_bytes + size_bytes // 256 + 128 * -(-size_bytes // chunk_bytes)


class PartBuffer:
    """The reserved memory of one part, and of the chunks that are encoded for it."""

    def __init__(self, memory: MemoryBudget, capacity_bytes: int, working_bytes: int) -> None:
        self._reservation = memory.reserve(capacity_bytes + working_bytes)
        try:  # a mapping uses only the pages that are written, and returns them to the system at once
            self._mapping = mmap.mmap(-1, capacity_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        except BaseException:
            self._reservation.release()
            raise
        self.free_bytes = capacity_bytes
        self._size_bytes = 0
        self._crc = 0

    def use_huge_pages(self) -> None:
        """Page faults otherwise cost twice as much CPU time as filling a large buffer."""
        with suppress(OSError):  # the kernel may lack them
            self._mapping.madvise(mmap.MADV_HUGEPAGE)

    def fill(self, data: memoryview) -> memoryview:
        """Append as much of *data* as fits, and return the rest."""
        fits = data[: self.free_bytes]
        self._mapping[self._size_bytes : self._size_bytes + len(fits)] = fits
        self._crc = crc32c(fits, self._crc)
        self._size_bytes += len(fits)
        self.free_bytes -= len(fits)
        return data[len(fits) :] or memoryview(b"")

    def to_part(self) -> Part:
        """Return the filled part, and release the memory that it does not use."""
        self._reservation.shrink(self._size_bytes)
        return Part(memoryview(self._mapping)[: self._size_bytes], self._size_bytes, self._crc, self.release)

    def release(self) -> None:
        self._mapping.madvise(mmap.MADV_DONTNEED)  # it cannot be closed while a traceback holds a view of it
        self._reservation.release()


class ChunkEncoder:
    """Encodes one segment into the parts of an upload. Chunk boundaries are independent of part boundaries.

    Memory is reserved part by part. Between two parts, it holds only the rest of the chunk that spans them.
    """

    def __init__(
        self, read: Callable[[int, int], memoryview], size_bytes: int, transform: Transform, chunk_bytes: int
    ) -> None:
        """*read* takes a position and a length, and returns those bytes of the segment. It is called in order."""
        self._read = read
        self._size_bytes = size_bytes
        self._transform = transform
        self._chunk_bytes = min(chunk_bytes, size_bytes)
        self._position = 0
        self._rest = memoryview(b"")
        self._stored_sizes: list[int] = []

    def send(self, upload: ObjectUpload, memory: MemoryBudget) -> tuple[int, ...]:
        """Add all parts to *upload*, and return the stored size of each chunk."""
        is_single = is_single_put(self._size_bytes, upload.part_bytes)
        ahead = max(1, min(_MAX_CHUNKS_AHEAD, min(upload.part_bytes, self._size_bytes) // self._chunk_bytes))
        while not self._is_done:
            upload.wait_for_window()
            left_bytes = len(self._rest) + max_stored_bytes(self._size_bytes - self._position, self._chunk_bytes)
            capacity_bytes = left_bytes if is_single else min(left_bytes, upload.part_bytes)
            buffer = PartBuffer(memory, capacity_bytes, ahead * _COPIES_PER_CHUNK * self._chunk_bytes)
            try:
                upload.check_cancelled()
                self._fill(buffer, upload.tasks if ahead > 1 else None, ahead)
            except BaseException:
                buffer.release()
                raise
            upload.add_part(buffer.to_part(), last=self._is_done)
        return tuple(self._stored_sizes)

    @property
    def _is_done(self) -> bool:
        return self._position == self._size_bytes and not self._rest

    def _fill(self, buffer: PartBuffer, tasks: TaskGroup | None, ahead: int) -> None:
        """Fill *buffer* unless the segment ends first. Chunks are encoded ahead only while they are sure to fit."""
        self._rest = buffer.fill(self._rest)
        chunk_bound_bytes = max_stored_bytes(self._chunk_bytes, self._chunk_bytes)
        pending: deque[Future[bytes]] = deque()
        while pending or (buffer.free_bytes and self._position < self._size_bytes):
            may_read = self._position < self._size_bytes and len(pending) * chunk_bound_bytes < buffer.free_bytes
            if tasks is None:
                self._append(buffer, self._transform.store(self._next_chunk()))
            elif may_read and len(pending) < ahead:
                pending.append(tasks.submit(self._transform.store, self._next_chunk()))
            else:
                self._append(buffer, pending.popleft().result())

    def _next_chunk(self) -> memoryview:
        chunk = self._read(self._position, min(self._chunk_bytes, self._size_bytes - self._position))
        self._position += len(chunk)
        return chunk

    def _append(self, buffer: PartBuffer, stored: bytes) -> None:
        self._stored_sizes.append(len(stored))
        self._rest = buffer.fill(memoryview(stored))
