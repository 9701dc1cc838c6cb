"""Decides whether an object with an unexpected ETag still has the content that was uploaded.

An ETag is only a hint. It depends on the upload method and on encryption, so it changes when objects are restored from
a backup or moved to another server, and some servers omit it. The size and the recorded CRC-32C identify the content.
"""

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.remote.crc import crc32c
from tierd.remote.errors import PreconditionFailed
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import ObjectInfo, ObjectStore

log = logging.getLogger(__name__)


DATA_KINDS = (ObjectKind.LOG, ObjectKind.INDEXES)
"""The objects of a segment whose ETag and CRC-32C the catalog records."""
_RANGE_BYTES = 64 * 1024 * 1024
"""Size of one GET while a checksum is computed. A failed request repeats only this much."""
_CACHED_OBJECTS = 10_000


class EtagRecorder(Protocol):
    def record_etag(self, segment: RemoteSegment, kind: ObjectKind, etag: str) -> None:
        """Store the ETag of an object whose content has been checked. May be called from any thread."""


@dataclass(frozen=True, slots=True)
class RecordedObject:
    """What the catalog records about the `.log` or `.indexes` object of a segment."""

    key: str
    size_bytes: int
    crc: int | None
    etag: str | None

    @classmethod
    def of(cls, segment: RemoteSegment, kind: ObjectKind) -> RecordedObject:
        if kind is ObjectKind.LOG:
            return cls(segment.log_key, segment.log_bytes, segment.log_crc, segment.log_etag or None)
        return cls(segment.indexes_key, segment.indexes_bytes, segment.indexes_crc, segment.indexes_etag or None)


def find_difference(store: ObjectStore, recorded: RecordedObject, info: ObjectInfo) -> str | None:
    """Describe how the object differs from *recorded*, or return None if it does not. *info* is its HEAD response.

    The object is downloaded unless the server reports the expected checksum. Without a recorded checksum (segments
    written by Aiven's plugin) only the size is compared; readers still check every batch. Blocking. Raises NotFound,
    RemoteUnavailable.
    """
    if info.size != recorded.size_bytes:
        return f"it has {info.size} bytes, {recorded.size_bytes} were uploaded"
    if recorded.crc is None or info.crc32c == recorded.crc:
        return None
    found = _compute_crc(store, info)
    if found != recorded.crc:
        found = _compute_crc(store, info)  # the first download may have been corrupted in transit
    if _version(store.head(info.key)) != _version(info):
        raise RemoteUnavailable(f"{info.key}: the object was replaced while its checksum was computed")
    return None if found == recorded.crc else f"it has CRC-32C {found:08x}, {recorded.crc:08x} was uploaded"


def _compute_crc(store: ObjectStore, info: ObjectInfo) -> int:
    crc = 0
    for start in range(0, info.size, _RANGE_BYTES):
        crc = store.pieces(info.key, start, min(start + _RANGE_BYTES, info.size), partial(_extend_crc, crc))
    return crc


def _extend_crc(crc: int, pieces: Iterator[bytes]) -> int:
    for piece in pieces:
        crc = crc32c(piece, crc)
    return crc


def _version(info: ObjectInfo) -> tuple[str, int, int]:
    return info.etag, info.size, info.modified_ms


@dataclass(slots=True)
class _Check:
    """The result of the last content check of one object."""

    lock: threading.Lock = field(default_factory=threading.Lock)
    version: tuple[str, int, int] | None = None
    difference: str | None = None
    condition: tuple[str | None] | None = None
    """The If-Match value for reads, once the content is accepted; `(None,)` means an unconditional read."""


class ConditionalReads:
    """Runs GET requests with If-Match, and accepts a new ETag once the content has been checked. Thread-safe.

    Each version of an object is checked once, however many readers wait for it.
    """

    def __init__(self, store: ObjectStore, recorder: EtagRecorder | None = None) -> None:
        self._store = store
        self._recorder = recorder
        self._lock = threading.Lock()
        self._checks: OrderedDict[str, _Check] = OrderedDict()

    def run[T](self, segment: RemoteSegment, kind: ObjectKind, request: Callable[[str | None], T]) -> T:
        """Call *request* with the If-Match value to send, and again if the server rejects an outdated one.

        Raises PreconditionFailed if the object has different content, and whatever the store raises.
        """
        recorded = RecordedObject.of(segment, kind)
        check = self._checks.get(recorded.key)
        accepted = None if check is None else check.condition
        etag = recorded.etag if accepted is None else accepted[0]
        if etag is not None or accepted is not None:
            try:
                return request(etag)
            except PreconditionFailed:
                pass
        etag = self._accept(segment, kind, rejected=etag)
        try:
            return request(etag)
        except PreconditionFailed:
            return request(self._accept(segment, kind, rejected=etag))

    def _accept(self, segment: RemoteSegment, kind: ObjectKind, rejected: str | None) -> str | None:
        """Check the current version of the object and return the If-Match value for it."""
        recorded = RecordedObject.of(segment, kind)
        check = self._check_for(recorded.key)
        with check.lock:
            info = self._store.head(recorded.key)
            if check.version != _version(info):
                check.difference = find_difference(self._store, recorded, info)
                check.version, check.condition = _version(info), None
                if check.difference is None and info.etag and info.etag != recorded.etag:
                    record_etag(self._recorder, segment, kind, info.etag)
            if check.difference is not None:
                raise PreconditionFailed(recorded.key, check.difference)
            # If-Match is useless on a server that omits ETags or rejects the one that it has just reported.
            usable = info.etag not in ("", rejected) and check.condition != (None,)
            check.condition = (info.etag if usable else None,)
            return check.condition[0]

    def _check_for(self, key: str) -> _Check:
        with self._lock:
            check = self._checks.setdefault(key, _Check())
            self._checks.move_to_end(key)
            if len(self._checks) > _CACHED_OBJECTS:
                self._checks.popitem(last=False)
            return check


def record_etag(recorder: EtagRecorder | None, segment: RemoteSegment, kind: ObjectKind, etag: str) -> None:
    """Store the ETag of an unchanged object. A full disk is ignored: the check is then repeated later."""
    if RecordedObject.of(segment, kind).etag is not None:  # otherwise, this is only the first time that it is seen
        log.info("object has a new ETag and unchanged content", extra={"object": segment.stem + kind})
    if recorder is not None:
        with suppress(DiskFull):
            recorder.record_etag(segment, kind, etag)
