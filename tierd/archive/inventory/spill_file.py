"""Keeps rarely needed data on disk instead of in memory, for as long as an object refers to it. Blocking."""

import errno
import os
import tempfile
import threading
import weakref
from collections import defaultdict, deque
from contextlib import suppress
from pathlib import Path

import zstandard

from tierd.remote.crc import crc32c

_MIN_SLOT_BYTES = 256


class InMemory:
    """Compressed data for which there is no file, or no space in it."""

    __slots__ = ("_packed",)

    def __init__(self, packed: bytes) -> None:
        self._packed = packed

    def read(self) -> bytes:
        return zstandard.decompress(self._packed)


class OnDisk:
    """Compressed data in a slot of a spill file. The slot is freed when this object is collected."""

    __slots__ = ("_crc", "_file", "_position", "_size_bytes")

    def __init__(self, file: SpillFile, position: int, packed: bytes) -> None:
        self._file, self._position, self._size_bytes, self._crc = file, position, len(packed), crc32c(packed)

    def read(self) -> bytes:
        """Raises OSError."""
        packed = self._file.read_slot(self._position, self._size_bytes)
        if crc32c(packed) != self._crc:
            raise OSError(errno.EIO, "a temporary file is corrupt; check the disk", str(self._file.directory))
        return zstandard.decompress(packed)

    def __del__(self) -> None:
        self._file.free_slot(self._position, self._size_bytes)


Spilled = InMemory | OnDisk


class SpillFile:
    """An unnamed file in *directory*, which is created on first use and disappears with the process. Thread-safe.

    Slot sizes are powers of two, and freed slots are reused. Nothing needs to be durable.
    """

    def __init__(self, directory: Path | None) -> None:
        self.directory = directory
        self.size_bytes = 0
        self._descriptor = -1
        self._lock = threading.Lock()
        self._free: dict[int, deque[int]] = defaultdict(deque)
        """The positions of the free slots, by size."""

    def put(self, data: bytes) -> Spilled:
        """Store *data*. It stays in memory if there is no directory or the write fails, as on a full disk."""
        if self.directory is not None:
            with suppress(OSError):
                return self.write(data)
        return InMemory(zstandard.compress(data, 1))

    def write(self, data: bytes) -> OnDisk:
        """Store *data* in the file. Raises OSError."""
        packed = zstandard.compress(data, 1)
        position = self._allocate(_slot_bytes(len(packed)))
        stored = OnDisk(self, position, packed)
        if os.pwrite(self._descriptor, packed, position) < len(packed):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return stored

    def read_slot(self, position: int, size_bytes: int) -> bytes:
        return os.pread(self._descriptor, size_bytes, position)

    def free_slot(self, position: int, size_bytes: int) -> None:
        """Make a slot available for reuse.

        This takes no lock, because the garbage collector may call it while the same thread allocates.
        """
        self._free[_slot_bytes(size_bytes)].append(position)

    def _allocate(self, slot_bytes: int) -> int:
        with self._lock:
            if self._descriptor < 0:
                with tempfile.TemporaryFile(dir=self.directory) as file:
                    self._descriptor = os.dup(file.fileno())
                weakref.finalize(self, os.close, self._descriptor).atexit = False
            if free := self._free[slot_bytes]:
                return free.pop()
            self.size_bytes += slot_bytes
            return self.size_bytes - slot_bytes


def _slot_bytes(size_bytes: int) -> int:
    return max(_MIN_SLOT_BYTES, 1 << (size_bytes - 1).bit_length())
