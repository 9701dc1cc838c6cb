"""Classifies unused objects as orphaned or unexplained, from their keys and the catalog. Performs no I/O.

An object is deletable only if it is provably redundant: its offsets are in an authoritative segment, below the log
start offset or still on local disk, or its topic is deleted. Anything else is kept and reported.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.object_keys import PROBE_PREFIX, HeadKey, Keys, ObjectKind, PageKey, SegmentName, SegmentObject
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
class PartitionInventory:
    """What the catalog, the head and the local log record about one partition."""

    rows: frozenset[Uuid] = frozenset()
    """Segments with a catalog row in any state. The uploader and retention manage their objects."""
    committed: frozenset[Uuid] = frozenset()
    """A multipart upload that is still open for one of these was started by a request whose response was lost."""
    ranges: Sequence[tuple[int, int]] = ()
    """The offset ranges of intact committed segments."""
    accepted: Sequence[tuple[int, int]] = ()
    """The accepted gaps."""
    log_start: int = 0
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

    def is_redundant(self, base: int) -> bool:
        """Return whether *base* is in a committed segment, below the log start offset, or still on local disk."""
        if base < self.log_start or any(start <= base < stop for start, stop in self.ranges):
            return True
        return self.local is not None and self.local[0] <= base < self.local[1]

    def is_accepted_gap(self, base: int) -> bool:
        return any(start <= base < stop for start, stop in self.accepted)


@dataclass(slots=True)
class _SegmentObjects:
    name: SegmentName
    objects: dict[ObjectKind, ObjectInfo] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class AgeGuard:
    """Protects objects younger than *age_ms*, by the bucket's clock."""

    now_ms: int
    age_ms: int

    def is_old(self, since_ms: int) -> bool:
        return self.now_ms - since_ms >= self.age_ms


def find_leftovers(
    keys: Keys, listed: Iterable[ObjectInfo], holdings: Mapping[PartitionId, PartitionInventory], guard: AgeGuard
) -> list[Leftover]:
    """Return the unused objects among *listed*. *holdings* must cover all of their partitions."""
    stems: dict[SegmentName, _SegmentObjects] = {}
    found: list[Leftover] = []
    for info in listed:
        key = keys.parse(info.key)
        if isinstance(key, SegmentObject):
            stems.setdefault(key.name, _SegmentObjects(key.name)).objects[key.kind] = info
        elif is_probe(keys, info.key):
            old = guard.is_old(info.modified_ms)
            found.append(
                _leftover(
                    LeftoverKind.ORPHAN if old else LeftoverKind.YOUNG, [info], "left by the startup capability probe"
                )
            )
        elif key is None:
            found.append(_leftover(LeftoverKind.UNEXPLAINED, [info], "not a key that tierd or Aiven's plugin creates"))
        elif isinstance(key, HeadKey | PageKey):
            known = holdings.get(PartitionId(key.topic_id, key.partition), UNKNOWN_PARTITION)
            found += _classify_head(info, key, known, guard)
    for name in sorted(stems):
        known = holdings.get(PartitionId(name.topic_id, name.partition), UNKNOWN_PARTITION)
        found += _segment_leftovers(stems[name], known, guard)
    return found


UNKNOWN_PARTITION = PartitionInventory(live=False)


def is_probe(keys: Keys, key: str) -> bool:
    """Return whether the startup capability probe created *key*. Such an object remains if its delete was denied."""
    return key.startswith(f"{keys.own_folder}{PROBE_PREFIX}")


_IN_GAP = "remains of a segment in an accepted gap"
_ONLY_COPY = "no manifest, and possibly the only copy of its offsets"


def _classify_head(
    info: ObjectInfo, key: HeadKey | PageKey, known: PartitionInventory, guard: AgeGuard
) -> list[Leftover]:
    if known.deleted and not known.live and not known.in_catalog:
        kind, why = LeftoverKind.DELETED, "its topic is deleted"
    elif isinstance(key, PageKey) and known.live and known.in_head and key.page_id not in known.in_head:
        kind, why = LeftoverKind.ORPHAN, "a page that its head no longer lists"
    else:
        return []
    return [_leftover(kind if guard.is_old(info.modified_ms) else LeftoverKind.YOUNG, [info], why)]


def _segment_leftovers(stem: _SegmentObjects, known: PartitionInventory, guard: AgeGuard) -> list[Leftover]:
    if stem.name.segment_id in known.rows:
        return []
    objects = [stem.objects[kind] for kind in reversed(ObjectKind) if kind in stem.objects]  # the manifest first
    kind, why = _classify_segment(stem, known)
    if kind in DELETABLE and not guard.is_old(max(info.modified_ms for info in objects)):
        kind = LeftoverKind.YOUNG
    return [_leftover(kind, objects, why)]


def _classify_segment(stem: _SegmentObjects, known: PartitionInventory) -> tuple[LeftoverKind, str]:
    if known.deleted and not known.live:
        return LeftoverKind.DELETED, "its topic is deleted"
    in_gap = known.is_accepted_gap(stem.name.base)
    if ObjectKind.MANIFEST in stem.objects:
        if in_gap:
            return LeftoverKind.UNEXPLAINED, _IN_GAP
        return (
            LeftoverKind.UNEXPLAINED,
            "a committed segment that is not in the catalog; it is evaluated at the next startup",
        )
    if known.in_head is None:
        return LeftoverKind.UNEXPLAINED, "no manifest, and the partition's head is unreadable"
    if stem.name.segment_id in known.in_head:
        return LeftoverKind.UNEXPLAINED, "listed in the head, but its manifest is missing"
    if not known.is_redundant(stem.name.base):
        return LeftoverKind.UNEXPLAINED, _IN_GAP if in_gap else _ONLY_COPY
    return LeftoverKind.ORPHAN, "an upload that was never committed"


def find_abandoned_uploads(
    keys: Keys, uploads: Iterable[UploadInfo], holdings: Mapping[PartitionId, PartitionInventory], guard: AgeGuard
) -> list[Leftover]:
    """Return the abandoned multipart uploads. *holdings* must cover all of their partitions."""
    found = []
    for upload in uploads:
        key = keys.parse(upload.key)
        kind, why = LeftoverKind.UPLOAD, "a multipart upload that was neither completed nor aborted"
        if isinstance(key, SegmentObject):
            known = holdings.get(PartitionId(key.name.topic_id, key.name.partition), UNKNOWN_PARTITION)
            if key.name.segment_id in known.rows and key.name.segment_id not in known.committed:
                continue
        elif not is_probe(keys, upload.key):
            kind, why = LeftoverKind.UNEXPLAINED, "a multipart upload whose key is not a segment key"
        if kind is LeftoverKind.UPLOAD and not guard.is_old(upload.started_ms):
            kind = LeftoverKind.YOUNG
        found.append(Leftover(kind=kind, keys=(upload.key,), bytes=0, why=why, upload_id=upload.upload_id))
    return found


def _leftover(kind: LeftoverKind, objects: Sequence[ObjectInfo], why: str) -> Leftover:
    keys = tuple(info.key for info in objects)
    return Leftover(kind=kind, keys=keys, bytes=sum(info.size for info in objects), why=why)
