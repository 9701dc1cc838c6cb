"""Tracks the committed segments whose objects are missing or damaged, and decides whether an object has changed."""

import json
import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import Protocol

from tierd.base.errors import DiskFull, RemoteUnavailable
from tierd.base.ids import PartitionId, Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment, CopyState
from tierd.remote.crc import crc32c
from tierd.remote.errors import PreconditionFailed
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import ObjectInfo, ObjectStore

log = logging.getLogger(__name__)

# --- Tracks committed segments whose objects are missing from the bucket, have the wrong size or are corrupt.
# A lost segment stays COPY_FINISHED until it is uploaded again from the local file. Meanwhile, neither it nor any later
# segment is evicted. Losses are stored in the catalog and survive a restart. Event loop thread only.
_KEY = "lost"
_DAMAGED = "damaged"
_KINDS = "lost kinds"


class FaultKind(StrEnum):
    """What a repair has to replace. The values are stored in the catalog."""

    MISSING_MANIFEST = "missing manifest"
    """The data objects are intact, so the manifest alone may be written again."""
    DAMAGED = "damaged"


@dataclass(frozen=True, slots=True)
class Fault:
    """Why a segment cannot be read from the bucket."""

    kind: FaultKind
    why: str
    needs_read: bool = field(default=False, compare=False)
    """Whether only a read may clear it. A row that is loaded from a head does not have the size of its manifest."""

    def __str__(self) -> str:
        return self.why


@dataclass(frozen=True, slots=True)
class LostSegment:
    segment_id: Uuid
    base: int
    next_base: int
    size_bytes: int
    fault: Fault


class LostSegments:
    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._lost: dict[PartitionId, dict[Uuid, LostSegment]] = {}
        self.on_changed: Callable[[PartitionId], None] = lambda part: None
        self._log_throttle = FailureLogThrottle()
        self._corrupt: dict[Uuid, Fault] = {
            Uuid.parse(segment_id): Fault(FaultKind.DAMAGED, why)
            for segment_id, why in json.loads(catalog.get(_DAMAGED) or "{}").items()
        }
        """Segments whose content failed a check. A listing with correct sizes does not clear them."""
        stored = json.loads(catalog.get(_KEY) or "{}")
        kinds = json.loads(catalog.get(_KINDS) or "{}")
        for row in catalog.find_by_ids(map(Uuid.parse, stored)):
            segment_id = str(row.remote.segment_id)
            kind = FaultKind(kinds[segment_id]) if segment_id in kinds else _infer_old_kind(row, stored[segment_id])
            self._add(row, Fault(kind, stored[segment_id]))

    def of(self, part: PartitionId) -> list[LostSegment]:
        """Return the partition's lost segments in offset order."""
        return sorted(self._lost.get(part, {}).values(), key=lambda loss: loss.base)

    def ids(self, part: PartitionId) -> set[Uuid]:
        return set(self._lost.get(part, ()))

    def ranges(self, part: PartitionId) -> tuple[tuple[int, int], ...]:
        return tuple((loss.base, loss.next_base) for loss in self.of(part))

    def list_ranges(self) -> dict[PartitionId, tuple[tuple[int, int], ...]]:
        """Return the `ranges` of each partition that has any."""
        return {part: self.ranges(part) for part, lost in self._lost.items() if lost}

    def record_listing(
        self, part: PartitionId, name: str, checked: Iterable[CatalogSegment], faults: Mapping[Uuid, Fault]
    ) -> bool:
        """Record the *faults* that a listing found among the *checked* segments. Return whether anything changed.

        A loss is logged the 1st, 2nd, 4th, 8th, ... time that it is found.
        """
        before = self.of(part)
        for row in checked:
            fault = faults.get(row.remote.segment_id) or self._corrupt.get(row.remote.segment_id)
            if fault is None:
                self._drop(part, row.remote.segment_id)
                continue
            if fault.needs_read:
                self._corrupt[row.remote.segment_id] = fault
            self._add(row, fault)
            if (times := self._log_throttle.failed(row.remote.segment_id)) is not None:
                fields = {"partition": name, "base": row.remote.base, "next_base": row.remote.next_base, "times": times}
                log.error("a remote segment is missing or corrupt: %s", fault, extra=fields)
        return self._save_if_changed(part, before)

    def record_content_check(self, part: PartitionId, name: str, row: CatalogSegment, why: str | None) -> bool:
        """Record the fault that a full read found, or None. Return whether anything changed."""
        if why is None:
            self._corrupt.pop(row.remote.segment_id, None)
        else:
            self._corrupt[row.remote.segment_id] = Fault(FaultKind.DAMAGED, why)
        return self.record_listing(part, name, [row], {})

    def is_corrupt(self, segment_id: Uuid) -> bool:
        return segment_id in self._corrupt

    def list_corrupt(self) -> dict[PartitionId, list[tuple[int, int]]]:
        """Return the offset ranges of the segments whose content failed a check."""
        ranges = {
            part: [(loss.base, loss.next_base) for loss in lost.values() if self.is_corrupt(loss.segment_id)]
            for part, lost in self._lost.items()
        }
        return {part: spans for part, spans in ranges.items() if spans}

    def clear(self, part: PartitionId, rows: Iterable[CatalogSegment]) -> bool:
        """Stop tracking *rows*, which were replaced or are no longer needed. Return whether any of them was lost."""
        before = self.of(part)
        for row in rows:
            self._drop(part, row.remote.segment_id)
        return self._save_if_changed(part, before)

    def retain(self, part: PartitionId, needed: Container[Uuid]) -> bool:
        """Stop tracking the partition's segments that are not *needed*. Return whether any of them was lost."""
        before = self.of(part)
        for loss in (loss for loss in before if loss.segment_id not in needed):
            self._drop(part, loss.segment_id)
        return self._save_if_changed(part, before)

    def _add(self, row: CatalogSegment, fault: Fault) -> None:
        remote = row.remote
        loss = LostSegment(remote.segment_id, remote.base, remote.next_base, remote.size_bytes, fault)
        self._lost.setdefault(remote.part, {})[remote.segment_id] = loss

    def _drop(self, part: PartitionId, segment_id: Uuid) -> None:
        self._log_throttle.well(segment_id)
        self._corrupt.pop(segment_id, None)
        self._lost.get(part, {}).pop(segment_id, None)

    def _save_if_changed(self, part: PartitionId, before: list[LostSegment]) -> bool:
        if before == self.of(part):
            return False
        faults = {str(loss.segment_id): loss.fault for by_id in self._lost.values() for loss in by_id.values()}
        self._catalog.put(_DAMAGED, json.dumps({str(key): fault.why for key, fault in self._corrupt.items()}))
        self._catalog.put(_KINDS, json.dumps({key: fault.kind for key, fault in faults.items()}))
        self._catalog.put(_KEY, json.dumps({key: fault.why for key, fault in faults.items()}))
        self.on_changed(part)
        return True


def read_lost_ids(catalog: Catalog) -> set[Uuid]:
    """Return the ids of the lost segments of all partitions. Usable from any thread."""
    return set(map(Uuid.parse, json.loads(catalog.get(_KEY) or "{}")))


def _infer_old_kind(row: CatalogSegment, why: str) -> FaultKind:
    """Convert a fault that release 0.2.0 or earlier stored as text only."""
    key = row.remote.manifest_key
    lacks_manifest = why in (f"{key} is missing from the bucket", f"{key} is not there any more")
    return FaultKind.MISSING_MANIFEST if lacks_manifest else FaultKind.DAMAGED


def find_faults(rows: Iterable[CatalogSegment], listed: Iterable[ObjectInfo]) -> dict[Uuid, Fault]:
    sizes = {info.key: info.size for info in listed}
    found = {row.remote.segment_id: find_fault(row, sizes) for row in rows if row.remote.size_bytes}
    return {segment_id: fault for segment_id, fault in found.items() if fault is not None}


def find_fault(row: CatalogSegment, sizes: Mapping[str, int]) -> Fault | None:
    """Compare the segment's objects with the listed *sizes*. Return None if they match."""
    wanted = {
        ObjectKind.LOG: row.remote.log_bytes,
        ObjectKind.INDEXES: row.remote.indexes_bytes,
        ObjectKind.MANIFEST: row.manifest_bytes if row.remote.key_id is None else 0,  # key rotation changes the size
    }
    for kind, size in wanted.items():
        key = row.remote.stem + kind
        if key not in sizes:
            fault_kind = FaultKind.MISSING_MANIFEST if kind is ObjectKind.MANIFEST else FaultKind.DAMAGED
            return Fault(fault_kind, f"{key} is missing from the bucket")
        if sizes[key] != size and (size or kind is not ObjectKind.MANIFEST):
            why = f"{key} has {sizes[key]} bytes, but {size} were uploaded"
            return Fault(FaultKind.DAMAGED, why, needs_read=kind is ObjectKind.MANIFEST)
    return None


# --- Decides which superseded segments are kept although their deletion is due.
# This is a part of the rule in overlap_resolution.py. A superseded segment may have the only copy of some records, for
# example after a takeover. Its row stays DELETE_STARTED, so it is not read, but its objects stay in the bucket until
# one of these is true:
#
# - Each of its records has expired, or is also in an authoritative segment that is not known to be lost. In watch mode,
#   the records that an election in Kafka has discarded need not be.
# - Its topic is deleted.
# - Any of its offsets is erased. An erasure must remove every copy, even if the segment has later records too.
#
# This is decided at the time of the deletion, not when it is scheduled. So it covers an authoritative segment that has
# been lost in between, and the rows that earlier releases have scheduled.
def without_kept(catalog: Catalog, rows: Iterable[CatalogSegment]) -> list[CatalogSegment]:
    """Return *rows* without the superseded segments that must not be deleted yet."""
    return [row for row in rows if not is_only_copy(catalog, row)]


def list_kept(catalog: Catalog) -> list[CatalogSegment]:
    return [row for row in catalog.in_state(CopyState.DELETE_STARTED) if is_only_copy(catalog, row)]


def is_only_copy(catalog: Catalog, row: CatalogSegment) -> bool:
    """Return whether *row* is a superseded segment that must be kept."""
    if not row.is_superseded:
        return False
    remote = row.remote
    if catalog.is_topic_deleted(remote.part.topic_id):
        return False
    has_erased_offsets = remote.base < catalog.erased.of(remote.part)
    if has_erased_offsets:
        return False
    from tierd.reader.catalog.overlap_resolution import find_unique_offsets

    lost_ids = read_lost_ids(catalog)
    authoritative = catalog.committed(remote.part, remote.base, remote.next_base)
    readable = [other for other in authoritative if other.remote.segment_id not in lost_ids]
    retained_from = _find_retained_start(catalog, remote.part)
    follows_elections = not catalog.has_held_claim  # Without claims, the leader epochs are Kafka's.
    return bool(find_unique_offsets(row, readable, retained_from, follows_elections=follows_elections))


def _find_retained_start(catalog: Catalog, part: PartitionId) -> int:
    """Return the log start offset, or a lower one if a raised retention limit has cancelled deletes below it."""
    partition = catalog.partition(part)
    kept_from = catalog.expiries.find_kept_from(part)
    if kept_from is not None:
        return kept_from
    if partition is None or partition.log_start is None:
        return 0
    return partition.log_start


# --- Decides whether an object with an unexpected ETag still has the content that was uploaded.
# An ETag is only a hint. It depends on the upload method and on encryption, so it changes when objects are restored
# from a backup or moved to another server, and some servers omit it. The size and the recorded CRC-32C identify the
# content.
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
