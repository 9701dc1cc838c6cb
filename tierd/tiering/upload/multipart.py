"""Uploads one object, with a single PUT if it has one part and as a multipart upload otherwise. Blocking."""

from collections.abc import Callable, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from tierd.base.clock import Clock
from tierd.base.errors import TierdError
from tierd.config.topic_settings import MIB
from tierd.remote.crc import combine
from tierd.remote.errors import AccessRefused, BucketMissing, TransferCorrupted
from tierd.remote.store import ObjectInfo, ObjectStore, Upload, UploadData
from tierd.remote.transfer.task_group import TaskGroup
from tierd.tiering.upload.upload_window import UploadWindow

_MIN_PARTS_IN_FLIGHT = 2
_MIN_PART_BYTES = 5 * MIB
"""The minimum of S3 for all parts but the last."""


def is_single_put(size_bytes: int, part_bytes: int) -> bool:
    """Return whether a segment is sent with one PUT. A short second part is not worth two more round trips."""
    return size_bytes <= part_bytes + part_bytes // 4


def even_part_bytes(size_bytes: int, part_bytes: int) -> int:
    """Return the smallest part size that needs no more parts than *part_bytes*, so that they finish together."""
    if is_single_put(size_bytes, part_bytes):
        return size_bytes
    count = -(-size_bytes // part_bytes)
    return min(part_bytes, max(_MIN_PART_BYTES, -(-size_bytes // count)))


@dataclass(frozen=True, slots=True)
class Part:
    data: UploadData
    size_bytes: int
    crc: int
    release: Callable[[], None] = lambda: None
    """Frees the memory of *data*."""


@dataclass(slots=True, kw_only=True)
class ObjectUpload:
    """The upload of one object, whose parts are sent concurrently. Its size need not be known in advance.

    Call `add_part` for each part and then `finish`, or `abort` after any error. Not thread-safe.
    """

    store: ObjectStore
    tasks: TaskGroup
    window: UploadWindow
    clock: Clock
    part_bytes: int
    """It may be changed until the first part is added."""
    key: str
    metadata: Mapping[str, str]
    check_cancelled: Callable[[], None]
    """Called before each request, from any thread. It raises an exception to cancel the upload."""
    on_bytes: Callable[[int], None]
    size_bytes: int = 0
    crc: int = 0
    _single_put: Future[ObjectInfo] | None = None
    _multipart: Upload | None = None
    _in_flight: set[Future[Any]] = field(default_factory=set)
    _number: int = 0

    def wait_for_window(self) -> None:
        """Block until another part may be prepared. Raise the error of any part that has failed."""
        if self._in_flight:
            self._wait(max(_MIN_PARTS_IN_FLIGHT, self.window.size_bytes // self.part_bytes) - 1)
        self.check_cancelled()

    def add_part(self, part: Part, *, last: bool) -> None:
        """Start sending *part*, and release it afterwards, whatever the outcome. All but the *last* are part-sized."""
        self.crc = combine(self.crc, part.crc, part.size_bytes) if self._number else part.crc
        self.size_bytes += part.size_bytes
        self._number += 1
        try:
            future = self._submit(part, self._number, last=last)
        except BaseException:
            part.release()
            raise
        release = part.release
        future.add_done_callback(lambda _: release())
        self._in_flight.add(future)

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
        for future in [future for future in self._in_flight if not future.cancel()]:
            future.exception()
        if self._multipart is not None:
            with suppress(TierdError):  # deleting the catalog row later aborts the upload again
                self._multipart.abort()

    @property
    def stored_nothing(self) -> bool:
        """Whether it is certain that no request left data in the bucket. It is valid after `abort`."""
        put = self._single_put
        return self._multipart is None and (put is None or put.cancelled() or is_definite_refusal(put.exception()))

    def _submit(self, part: Part, number: int, *, last: bool) -> Future[Any]:
        if last and number == 1:
            self._single_put = self.tasks.submit(
                self._send, part, lambda: self.store.put(self.key, part.data, crc32c=part.crc, metadata=self.metadata)
            )
            return self._single_put
        if self._multipart is None:
            self._multipart = self.store.begin_upload(self.key, self.metadata, part_bytes=self.part_bytes)
        multipart = self._multipart
        return self.tasks.submit(self._send, part, lambda: multipart.put_part(number, part.data, crc32c=part.crc))

    def _send[Result](self, part: Part, request: Callable[[], Result]) -> Result:
        self.check_cancelled()
        started_ms = self.clock.monotonic_ms()
        result = request()
        self.window.record(part.size_bytes, self.clock.monotonic_ms() - started_ms)
        self.on_bytes(part.size_bytes)
        return result

    def _wait(self, max_in_flight: int) -> None:
        while True:
            for future in [future for future in self._in_flight if future.done()]:
                future.result()
                self._in_flight.remove(future)
            if len(self._in_flight) <= max_in_flight:
                return
            wait(self._in_flight, return_when=FIRST_COMPLETED)


def is_definite_refusal(error: BaseException | None) -> bool:
    """Return whether the first attempt of a request was refused, which proves that nothing was stored."""
    return isinstance(error, AccessRefused | BucketMissing) and error.at_once


def check_response(info: ObjectInfo, size_bytes: int, crc: int) -> None:
    if info.size != size_bytes or (info.crc32c is not None and info.crc32c != crc):
        raise TransferCorrupted(
            f"upload of {info.key} is corrupt: the bucket reports {info.size} bytes with CRC {info.crc32c}, but "
            f"{size_bytes} bytes with CRC {crc} were sent"
        )
