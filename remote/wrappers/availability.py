"""Tracks how long the bucket has been unavailable, for the health check. Thread-safe."""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Protocol

from tierd.base.clock import Clock
from tierd.base.errors import RemoteUnavailable
from tierd.remote.errors import (
    AccessRefused,
    BucketFull,
    BucketMissing,
    NotFound,
    PreconditionFailed,
    SourceChanged,
    Throttled,
)
from tierd.remote.store import (
    PART_BYTES,
    DeleteOutcome,
    ObjectInfo,
    ObjectStore,
    Upload,
    UploadData,
    UploadInfo,
    size_of,
)

_REFUSALS = (AccessRefused, BucketMissing, BucketFull, Throttled)


class _Observer(Protocol):
    """Receives the result of each call, in the caller's thread. *begun_ms* is monotonic."""

    def succeeded(self, *, is_listing: bool) -> None: ...

    def failed(self, error: RemoteUnavailable, begun_ms: int, *, is_listing: bool) -> None: ...


class _ThreadState(threading.local):
    call: tuple[AvailabilityTracker, int] | None = None
    """The tracker and the number of this thread's call."""


_THREAD = _ThreadState()


def report_queued() -> None:
    """Record that this thread's call is waiting for the concurrency limiter, so that it does not count as stalled.

    This says nothing about the bucket, which may be unresponsive to the requests that hold the slots.
    """
    if (call := _THREAD.call) is not None:
        call[0].restart_call(call[1])


class AvailabilityTracker:
    """Records the calls in flight, and how long no call has received a usable response."""

    def __init__(self, clock: Clock, _observer: _Observer | None = None) -> None:
        self._clock = clock
        self._observer = _observer
        self._lock = threading.Lock()
        self._numbers = count()
        self._in_flight: dict[int, int] = {}
        self._since_ms: int | None = None
        self._has_failed = False
        """Whether a call has failed since the last usable response."""
        self.refusal: str | None = None
        """The last call's error if the server responded but refused it (access, missing bucket, quota or
        throttling)."""

    def record_activity(self, _: int) -> None:
        """Record that this thread's call waits for a rate limit or receives data: no outage, unless one has failed."""
        report_queued()
        with self._lock:
            if self._since_ms is not None and not self._has_failed:
                self._since_ms = self._clock.monotonic_ms()

    def restart_call(self, number: int) -> None:
        """Count the age of a call in flight from now."""
        with self._lock:
            if number in self._in_flight:
                self._in_flight[number] = self._clock.monotonic_ms()

    @contextmanager
    def one(self, *, _is_listing: bool = False, _may_be_local: bool = False) -> Iterator[None]:
        """Track one call. A success, NotFound or PreconditionFailed shows that the bucket is available.

        With *_may_be_local*, some backend can finish the call without a request, so only its failure is evidence.
        """
        number, begun_ms = next(self._numbers), self._clock.monotonic_ms()
        outer_call, _THREAD.call = _THREAD.call, (self, number)
        with self._lock:
            self._in_flight[number] = begun_ms
            if self._since_ms is None:
                self._since_ms = begun_ms
        has_failed, refusal, is_usable = False, None, False
        try:
            yield
            is_usable = not _may_be_local
        except NotFound, PreconditionFailed:
            is_usable = not _may_be_local
            raise
        except SourceChanged:
            raise  # a local failure, which must not report an outage
        except RemoteUnavailable as error:
            has_failed = True
            refusal = str(error) if isinstance(error, _REFUSALS) else None
            if (observer := self._observer) is not None:
                observer.failed(error, begun_ms, is_listing=_is_listing)
            raise
        finally:
            _THREAD.call = outer_call
            with self._lock:
                del self._in_flight[number]
                if has_failed or is_usable:
                    self._has_failed, self.refusal = has_failed, refusal
                if is_usable:
                    self._since_ms = self._clock.monotonic_ms() if self._in_flight else None
                elif not self._has_failed:  # only the calls in flight are unanswered
                    oldest_ms = min(self._in_flight.values(), default=None)
                    self._since_ms = None if oldest_ms is None else max(oldest_ms, self._since_ms or 0)
            if is_usable and (observer := self._observer) is not None:
                observer.succeeded(is_listing=_is_listing)

    @property
    def silent_ms(self) -> int:
        """The time since the first unanswered call, or 0 if the bucket has responded since."""
        since_ms = self._since_ms
        return 0 if since_ms is None else self._clock.monotonic_ms() - since_ms

    @property
    def oldest_ms(self) -> int:
        """The age of the oldest call in flight, or 0 if there is none."""
        with self._lock:
            begun_ms = min(self._in_flight.values(), default=None)
        return 0 if begun_ms is None else self._clock.monotonic_ms() - begun_ms


class MonitoredUpload:
    """Reports the calls of an upload to an `AvailabilityTracker`."""

    def __init__(self, upload: Upload, calls: AvailabilityTracker) -> None:
        self._upload = upload
        self._calls = calls
        self._is_complete = False

    def put_part(self, number: int, data: UploadData, *, crc32c: int) -> None:
        with self._calls.one(_may_be_local=not size_of(data)):
            self._upload.put_part(number, data, crc32c=crc32c)

    def complete(self) -> ObjectInfo:
        with self._calls.one(_may_be_local=self._is_complete):
            info = self._upload.complete()
        self._is_complete = True
        return info

    def abort(self) -> None:
        with self._calls.one():
            self._upload.abort()


class MonitoredStore:
    """Wraps the store *plain* and reports its calls to an `AvailabilityTracker`."""

    def __init__(self, plain: ObjectStore, clock: Clock, _observer: _Observer | None = None) -> None:
        self.plain = plain
        self.calls = AvailabilityTracker(clock, _observer)

    def put(
        self,
        key: str,
        data: UploadData,
        *,
        crc32c: int,
        metadata: Mapping[str, str] | None = None,
        if_none_match: bool = False,
        if_match: str | None = None,
    ) -> ObjectInfo:
        with self.calls.one(_may_be_local=if_match == ""):
            return self.plain.put(
                key, data, crc32c=crc32c, metadata=metadata, if_none_match=if_none_match, if_match=if_match
            )

    def begin_upload(
        self, key: str, metadata: Mapping[str, str] | None = None, *, part_bytes: int = PART_BYTES
    ) -> MonitoredUpload:
        with self.calls.one(_may_be_local=True):
            return MonitoredUpload(self.plain.begin_upload(key, metadata, part_bytes=part_bytes), self.calls)

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        with self.calls.one():
            return self.plain.get(key, start, stop, if_match=if_match)

    def pieces[Item](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], Item], *, if_match: str | None = None
    ) -> Item:
        with self.calls.one():
            return self.plain.pieces(key, start, stop, lambda body: use(self._track_body(body)), if_match=if_match)

    def _track_body(self, pieces: Iterator[bytes]) -> Iterator[bytes]:
        for piece in pieces:
            self.calls.record_activity(0)
            yield piece

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        with self.calls.one():
            return self.plain.get_with_info(key)

    def head(self, key: str) -> ObjectInfo:
        with self.calls.one():
            return self.plain.head(key)

    def list(self, prefix: str, start_after: str | None = None) -> Iterator[ObjectInfo]:
        return self._track_listing(lambda: self.plain.list(prefix, start_after))

    def list_folders(self, prefix: str) -> Iterator[str]:
        return self._track_listing(lambda: self.plain.list_folders(prefix))

    def _track_listing[Item](self, begin: Callable[[], Iterator[Item]]) -> Iterator[Item]:
        with self.calls.one(_is_listing=True):
            items = begin()
            item = next(items, None)
        while item is not None:
            yield item
            with self.calls.one(_may_be_local=True):  # most items are from a page that has already arrived
                item = next(items, None)

    def delete(self, keys: Sequence[str]) -> tuple[DeleteOutcome, ...]:
        with self.calls.one(_may_be_local=not keys):
            return self.plain.delete(keys)

    def list_uploads(self, prefix: str) -> Iterator[UploadInfo]:
        return self._track_listing(lambda: self.plain.list_uploads(prefix))

    def abort_upload(self, key: str, upload_id: str) -> None:
        with self.calls.one():
            self.plain.abort_upload(key, upload_id)

    def now_ms(self) -> int | None:
        return self.plain.now_ms()

    def close(self) -> None:
        self.calls._observer = None  # the calls that this interrupts are no outage
        self.plain.close()
