"""Classifies unused objects as orphaned or unexplained, from their keys and the catalog. Performs no I/O.

An object is deletable only if it is provably redundant: its offsets are in an authoritative segment, below the log
start offset or still on local disk, or its topic is deleted. Anything else is kept and reported.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from operator import itemgetter

from tierd.archive.key_index.objects import IndexObject, select_current
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.object_keys import (
    PROBE_PREFIX,
    HeadKey,
    IndexKey,
    Keys,
    ObjectKind,
    PageKey,
    SegmentName,
    SegmentObject,
    WalKey,
    WalPosition,
)
from tierd.remote.store import ObjectInfo, UploadInfo


class LeftoverKind(StrEnum):
    ORPHAN = "orphan"
    """Objects of an upload that was never committed and is no longer in progress."""
    UPLOAD = "upload"
    """An abandoned multipart upload."""
    DELETED = "deleted topic"
    """Objects of a topic whose tombstone is in the bucket."""
    YOUNG = "young"
    """Not yet deletable, because a request for it may still be in flight."""
    UNEXPLAINED = "unexplained"
    VERSION = "old version"
    """A noncurrent version in a versioned bucket. It is deleted only on request."""


DELETABLE = frozenset({LeftoverKind.ORPHAN, LeftoverKind.UPLOAD, LeftoverKind.DELETED})
_IN_GAP = "remains of a segment in an accepted gap"


@dataclass(frozen=True, slots=True, kw_only=True)
class Leftover:
    """An unused object, segment or multipart upload."""

    kind: LeftoverKind
    keys: tuple[str, ...]
    """In deletion order, with the manifest first."""
    bytes: int
    why: str
    upload_id: str | None = None
    """Set for a multipart upload, whose single key is not an object yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownPartition:
    """What the catalog, the head and the local log record about the listed objects of one partition."""

    rows: frozenset[Uuid] = frozenset()
    """Segments with a catalog row in any state. The uploader and retention manage their objects."""
    committed: frozenset[Uuid] = frozenset()
    """A multipart upload that is still open for one of these was started by a request whose response was lost."""
    ranges: Sequence[tuple[int, int]] = ()
    """The offset ranges of intact committed segments, ascending and disjoint."""
    accepted: Sequence[tuple[int, int]] = ()
    """The accepted gaps."""
    log_start: int = 0
    erased_to: int = 0
    local: tuple[int, int] | None = None
    """The offset range of the local log, if there is one."""
    in_head: frozenset[Uuid] | None = frozenset()
    """The segment and page ids that the head lists. None if the head is unreadable."""
    in_catalog: bool = False
    """If so, retention is responsible for deleting its head."""
    live: bool = True
    """Whether its topic is in the registry."""
    deleted: bool = False
    """Whether its topic has a tombstone."""
    restorable: Sequence[tuple[int, int]] = ()
    """The expired offsets without a segment, unless the size limit would expire them again."""
    retention_ms: int | None = None

    def may_be_put_back(self, base: int, age_ms: int) -> bool:
        """Return whether an object of this age may be of an expired segment that the current limits would keep."""
        is_too_old = self.retention_ms is not None and age_ms > self.retention_ms
        return not is_too_old and any(start <= base < stop for start, stop in self.restorable)

    def is_redundant(self, base: int) -> bool:
        """Return whether *base* is in a committed segment, below the log start offset, or still on local disk."""
        index = bisect_right(self.ranges, base, key=itemgetter(0))
        if base < self.log_start or (index and base < self.ranges[index - 1][1]):
            return True
        return self.local is not None and self.local[0] <= base < self.local[1]


KnownPartitions = Mapping[PartitionId, KnownPartition]


def look_up(partitions: KnownPartitions, key: SegmentName | HeadKey | PageKey | IndexKey) -> KnownPartition:
    return partitions.get(PartitionId(key.topic_id, key.partition)) or KnownPartition(live=False)


@dataclass(frozen=True, slots=True)
class AgeGuard:
    """Protects objects younger than *age_ms*, by the bucket's clock."""

    now_ms: int
    age_ms: int

    def is_old(self, since_ms: int) -> bool:
        return self.now_ms - since_ms >= self.age_ms


def find_leftovers(
    keys: Keys, listed: Iterable[ObjectInfo], partitions: KnownPartitions, guard: AgeGuard
) -> list[Leftover]:
    """Return the unused objects among *listed*. *partitions* must cover all of them."""
    segments: dict[SegmentName, dict[ObjectKind, ObjectInfo]] = {}
    indexes: dict[tuple[Uuid, int], list[IndexObject]] = {}
    found: list[Leftover] = []
    for info in listed:
        key = keys.parse(info.key)
        if isinstance(key, SegmentObject):
            segments.setdefault(key.name, {})[key.kind] = info
        elif isinstance(key, IndexKey):
            indexes.setdefault((key.topic_id, key.partition), []).append(IndexObject(key, info.key, info.size))
        elif is_probe(keys, info.key):
            found.append(_leftover([info], LeftoverKind.ORPHAN, "left by the startup capability probe", guard))
        elif key is None:
            why = "not a key that tierd or Aiven's plugin creates"
            found.append(_leftover([info], LeftoverKind.UNEXPLAINED, why, guard))
        elif isinstance(key, HeadKey | PageKey) and (verdict := _classify_head(key, look_up(partitions, key))):
            found.append(_leftover([info], *verdict, guard))
    for name in sorted(segments):
        known, by_kind = look_up(partitions, name), segments[name]
        if name.segment_id not in known.rows:
            objects = [by_kind[kind] for kind in reversed(ObjectKind) if kind in by_kind]  # the manifest first
            verdict = _classify_segment(name, ObjectKind.MANIFEST in by_kind, known)
            age_ms = guard.now_ms - max(info.modified_ms for info in objects)
            if verdict[0] is LeftoverKind.ORPHAN and known.may_be_put_back(name.base, age_ms):
                verdict = LeftoverKind.UNEXPLAINED, "possibly an expired segment that was put back without its manifest"
            found.append(_leftover(objects, *verdict, guard))
    return found + [item for objects in indexes.values() for item in _find_unused_indexes(objects, partitions)]


def _find_unused_indexes(objects: Sequence[IndexObject], partitions: KnownPartitions) -> Iterator[Leftover]:
    """Classify one partition's key index. It needs no age guard, because a read scans whatever is not indexed."""
    known = look_up(partitions, objects[0].name)
    current = set(select_current(objects, known.log_start))
    for item in objects:
        if known.deleted and not known.live:
            yield Leftover(
                kind=LeftoverKind.DELETED, keys=(item.key,), bytes=item.size_bytes, why="its topic is deleted"
            )
        elif item not in current or item.name.first < known.erased_to:
            why = "a key index that is superseded, or whose segments are expired or erased"
            yield Leftover(kind=LeftoverKind.ORPHAN, keys=(item.key,), bytes=item.size_bytes, why=why)


def find_wal_leftovers(
    keys: Keys, listed: Iterable[ObjectInfo], due_before: WalPosition | None, guard: AgeGuard
) -> Iterator[Leftover]:
    """Yield the WAL objects before *due_before*, whose grace period has ended. It is None if that is unknown."""
    for info in listed:
        if not isinstance(key := keys.parse(info.key), WalKey):
            continue
        if due_before is None:
            yield _leftover([info], LeftoverKind.UNEXPLAINED, "a WAL object, which this mode does not manage", guard)
        elif key.position < due_before:
            yield _leftover([info], LeftoverKind.ORPHAN, "a WAL object that is no longer needed", guard)


def is_probe(keys: Keys, key: str) -> bool:
    """Return whether the startup capability probe created *key*. Such an object remains if its delete was denied."""
    return key.startswith(f"{keys.own_folder}{PROBE_PREFIX}")


def _classify_head(key: HeadKey | PageKey, known: KnownPartition) -> tuple[LeftoverKind, str] | None:
    if known.deleted and not known.live and not known.in_catalog:
        return LeftoverKind.DELETED, "its topic is deleted"
    if isinstance(key, PageKey) and known.live and known.in_head and key.page_id not in known.in_head:
        return LeftoverKind.ORPHAN, "a page that its head no longer lists"
    return None


def _classify_segment(name: SegmentName, has_manifest: bool, known: KnownPartition) -> tuple[LeftoverKind, str]:
    if known.deleted and not known.live:
        return LeftoverKind.DELETED, "its topic is deleted"
    in_gap = any(start <= name.base < stop for start, stop in known.accepted)
    if has_manifest:
        why = "a committed segment that is not in the catalog; it is evaluated at the next startup"
        return LeftoverKind.UNEXPLAINED, _IN_GAP if in_gap else why
    if known.in_head is None:
        return LeftoverKind.UNEXPLAINED, "no manifest, and the partition's head is unreadable"
    if name.segment_id in known.in_head:
        return LeftoverKind.UNEXPLAINED, "listed in the head, but its manifest is missing"
    if not known.is_redundant(name.base):
        return LeftoverKind.UNEXPLAINED, _IN_GAP if in_gap else "no manifest, and possibly the only copy of its offsets"
    return LeftoverKind.ORPHAN, "an upload that was never committed"


def find_abandoned_uploads(
    keys: Keys, uploads: Iterable[UploadInfo], partitions: KnownPartitions, guard: AgeGuard
) -> list[Leftover]:
    """Return the abandoned multipart uploads. *partitions* must cover all of them."""
    found = []
    for upload in uploads:
        key = keys.parse(upload.key)
        kind, why = LeftoverKind.UPLOAD, "a multipart upload that was neither completed nor aborted"
        if isinstance(key, SegmentObject):
            known = look_up(partitions, key.name)
            if key.name.segment_id in known.rows and key.name.segment_id not in known.committed:
                continue
        elif not isinstance(key, WalKey) and not is_probe(keys, upload.key):
            kind, why = LeftoverKind.UNEXPLAINED, "a multipart upload whose key is not a segment key"
        if kind is LeftoverKind.UPLOAD and not guard.is_old(upload.started_ms):
            kind = LeftoverKind.YOUNG
        found.append(Leftover(kind=kind, keys=(upload.key,), bytes=0, why=why, upload_id=upload.upload_id))
    return found


def _leftover(objects: Sequence[ObjectInfo], kind: LeftoverKind, why: str, guard: AgeGuard) -> Leftover:
    if kind in DELETABLE and not guard.is_old(max(info.modified_ms for info in objects)):
        kind = LeftoverKind.YOUNG
    keys = tuple(info.key for info in objects)
    return Leftover(kind=kind, keys=keys, bytes=sum(info.size for info in objects), why=why)
