"""Uploads one object, with a single PUT if it fits into one part and as a multipart upload otherwise. Blocking."""

import mmap
import threading
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from tierd.base.errors import TierdError
from tierd.remote.crc import combine
from tierd.remote.errors import AccessRefused, BucketMissing, TransferCorrupted
from tierd.remote.store import ObjectInfo, ObjectStore, Upload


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


PARTS_AHEAD = 2
"""The number of parts in flight while the next one is being filled."""


@dataclass(frozen=True, slots=True)
class _Part:
    buffer: memoryview
    length: int
    crc: int


@dataclass(slots=True)
class ObjectUpload:
    """The upload of one object, with a single PUT or as a multipart upload.

    Call `add_part` for each part, then `close` and `finish`, or `abort` after any error. Not thread-safe.

    The size need not be known in advance: the first part is held back until a second one starts a multipart upload.
    """

    store: ObjectStore
    uploads: Executor
    buffers: PartBuffers
    key: str
    metadata: Mapping[str, str]
    check_cancelled: Callable[[], None]
    """Called between parts. It raises an exception to cancel the upload."""
    on_bytes: Callable[[int], None]
    size_bytes: int = 0
    crc: int = 0
    _first: _Part | None = None
    _single_put: Future[ObjectInfo] | None = None
    _multipart: Upload | None = None
    _in_flight: deque[Future[None]] = field(default_factory=deque)
    _number: int = 0

    def begin(self) -> None:
        """Start the multipart upload early, when the object is known to have several parts."""
        self._multipart = self.store.begin_upload(self.key, self.metadata, part_bytes=self.buffers.part_bytes)

    def add_part(self, buffer: memoryview, length: int, crc: int) -> None:
        """Add *length* bytes from a pooled buffer, which is released once sent. Only the last part may be shorter."""
        self.crc = combine(self.crc, crc, length)
        self.size_bytes += length
        part = _Part(buffer, length, crc)
        if self._multipart is None and self._first is None:
            self._first = part
            return
        if self._multipart is None:
            self.begin()
        first, self._first = self._first, None
        for ready in (first, part):
            if ready is not None:
                self._send(ready)

    def close(self) -> None:
        """Declare that there are no more parts. An object with a single part is now sent with one PUT."""
        if self._first is not None:
            self.check_cancelled()
            self._single_put = self.uploads.submit(self._put, self._first)

    def finish(self) -> ObjectInfo:
        """Wait for the upload to complete. Raise TransferCorrupted if the server reports another size or checksum."""
        if self._single_put is not None:
            info = self._single_put.result()
        else:
            assert self._multipart is not None
            self._wait(0)
            self.check_cancelled()
            info = self._multipart.complete()
        check_response(info, self.size_bytes, self.crc)
        return info

    def abort(self) -> None:
        """Wait for the requests in flight, so that no part arrives after the abort, and then abort. Ignore errors."""
        futures: list[Future[Any]] = [*self._in_flight, *([self._single_put] if self._single_put else [])]
        for future in futures:
            if not future.cancel():
                future.exception()
        if self._multipart is not None:
            with suppress(TierdError):  # deleting the catalog row later aborts the upload again
                self._multipart.abort()

    @property
    def stored_nothing(self) -> bool:
        """After `abort`: whether it is certain that no request left data in the bucket."""
        put = self._single_put
        return self._multipart is None and (put is None or put.cancelled() or is_definite_refusal(put.exception()))

    def _put(self, part: _Part) -> ObjectInfo:
        info = self.store.put(self.key, part.buffer[: part.length], crc32c=part.crc, metadata=self.metadata)
        self._on_sent(part)
        return info

    def _send(self, part: _Part) -> None:
        assert self._multipart is not None
        self._wait(PARTS_AHEAD - 1)
        self._number += 1
        self._in_flight.append(self.uploads.submit(self._put_part, self._multipart, self._number, part))

    def _put_part(self, parts: Upload, number: int, part: _Part) -> None:
        parts.put_part(number, part.buffer[: part.length], crc32c=part.crc)
        self._on_sent(part)

    def _on_sent(self, part: _Part) -> None:
        """Return the part's buffer to the pool and count its bytes.

        Called only on success: the buffer of a failed request is never reused.
        """
        self.buffers.release(part.buffer)
        self.on_bytes(part.length)

    def _wait(self, max_in_flight: int) -> None:
        while len(self._in_flight) > max_in_flight:
            self._in_flight[0].result()
            self._in_flight.popleft()


def is_definite_refusal(error: BaseException | None) -> bool:
    """Return whether the first attempt of a request was refused, which proves that nothing was stored."""
    return isinstance(error, AccessRefused | BucketMissing) and error.at_once


def check_response(info: ObjectInfo, size_bytes: int, crc: int) -> None:
    if info.size != size_bytes or (info.crc32c is not None and info.crc32c != crc):
        raise TransferCorrupted(
            f"upload of {info.key} is corrupt: the bucket reports {info.size} bytes with CRC {info.crc32c}, but "
            f"{size_bytes} bytes with CRC {crc} were sent"
        )
