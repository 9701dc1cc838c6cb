"""Classifies unused objects as orphaned or unexplained, from their keys and the catalog. Performs no I/O.

An object is deletable only if it is provably redundant: its offsets are in an authoritative segment, below the log
start offset or still on local disk, or its topic is deleted. Anything else is kept and reported.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.keys import PROBE, HeadKey, Keys, ObjectKind, PageKey, SegmentName, SegmentObject
from tierd.remote.store import ObjectInfo, UploadInfo


class Kind(StrEnum):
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


GOES = frozenset({Kind.ORPHAN, Kind.UPLOAD, Kind.DELETED})


@dataclass(frozen=True, slots=True, kw_only=True)
class Leftover:
    """An unused object, segment or multipart upload."""

    kind: Kind
    keys: tuple[str, ...]
    """In deletion order, with the manifest first."""
    bytes: int
    why: str
    upload_id: str | None = None
    """Set for a multipart upload, whose single key is not an object yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Holdings:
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
    named: frozenset[Uuid] | None = frozenset()
    """The segment and page ids that the head lists. None if the head is unreadable."""
    kept: bool = False
    """If so, retention is responsible for deleting its head."""
    live: bool = True
    """Whether its topic is in the registry."""
    deleted: bool = False
    """Whether its topic has a tombstone."""

    def needless(self, base: int) -> bool:
        """Return whether *base* is in a committed segment, below the log start offset, or still on local disk."""
        if base < self.log_start or any(start <= base < stop for start, stop in self.ranges):
            return True
        return self.local is not None and self.local[0] <= base < self.local[1]

    def given_up(self, base: int) -> bool:
        return any(start <= base < stop for start, stop in self.accepted)


@dataclass(slots=True)
class _SegmentObjects:
    name: SegmentName
    objects: dict[ObjectKind, ObjectInfo] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Guard:
    """Protects objects younger than *age_ms*, by the bucket's clock."""

    now_ms: int
    age_ms: int

    def old(self, since_ms: int) -> bool:
        return self.now_ms - since_ms >= self.age_ms


def leftovers(
    keys: Keys, listed: Iterable[ObjectInfo], holdings: Mapping[PartitionId, Holdings], guard: Guard
) -> list[Leftover]:
    """Return the unused objects among *listed*. *holdings* must cover all of their partitions."""
    stems: dict[SegmentName, _SegmentObjects] = {}
    found: list[Leftover] = []
    for info in listed:
        key = keys.parse(info.key)
        if isinstance(key, SegmentObject):
            stems.setdefault(key.name, _SegmentObjects(key.name)).objects[key.kind] = info
        elif is_probe(keys, info.key):
            old = guard.old(info.modified_ms)
            found.append(_leftover(Kind.ORPHAN if old else Kind.YOUNG, [info], "left by the startup capability probe"))
        elif key is None:
            found.append(_leftover(Kind.UNEXPLAINED, [info], "not a key that tierd or Aiven's plugin creates"))
        elif isinstance(key, HeadKey | PageKey):
            known = holdings.get(PartitionId(key.topic_id, key.partition), NOTHING)
            found += _classify_head(info, key, known, guard)
    for name in sorted(stems):
        known = holdings.get(PartitionId(name.topic_id, name.partition), NOTHING)
        found += _segment_leftovers(stems[name], known, guard)
    return found


NOTHING = Holdings(live=False)


def is_probe(keys: Keys, key: str) -> bool:
    """Return whether the startup capability probe created *key*. Such an object remains if its delete was denied."""
    return key.startswith(f"{keys.own_folder}{PROBE}")


_IN_GAP = "remains of a segment in an accepted gap"
_ONLY_COPY = "no manifest, and possibly the only copy of its offsets"


def _classify_head(info: ObjectInfo, key: HeadKey | PageKey, known: Holdings, guard: Guard) -> list[Leftover]:
    if known.deleted and not known.live and not known.kept:
        kind, why = Kind.DELETED, "its topic is deleted"
    elif isinstance(key, PageKey) and known.live and known.named and key.page_id not in known.named:
        kind, why = Kind.ORPHAN, "a page that its head no longer lists"
    else:
        return []
    return [_leftover(kind if guard.old(info.modified_ms) else Kind.YOUNG, [info], why)]


def _segment_leftovers(stem: _SegmentObjects, known: Holdings, guard: Guard) -> list[Leftover]:
    if stem.name.segment_id in known.rows:
        return []
    objects = [stem.objects[kind] for kind in reversed(ObjectKind) if kind in stem.objects]  # the manifest first
    kind, why = _classify_segment(stem, known)
    if kind in GOES and not guard.old(max(info.modified_ms for info in objects)):
        kind = Kind.YOUNG
    return [_leftover(kind, objects, why)]


def _classify_segment(stem: _SegmentObjects, known: Holdings) -> tuple[Kind, str]:
    if known.deleted and not known.live:
        return Kind.DELETED, "its topic is deleted"
    in_gap = known.given_up(stem.name.base)
    if ObjectKind.MANIFEST in stem.objects:
        if in_gap:
            return Kind.UNEXPLAINED, _IN_GAP
        return Kind.UNEXPLAINED, "a committed segment that is not in the catalog; it is evaluated at the next startup"
    if known.named is None:
        return Kind.UNEXPLAINED, "no manifest, and the partition's head is unreadable"
    if stem.name.segment_id in known.named:
        return Kind.UNEXPLAINED, "listed in the head, but its manifest is missing"
    if not known.needless(stem.name.base):
        return Kind.UNEXPLAINED, _IN_GAP if in_gap else _ONLY_COPY
    return Kind.ORPHAN, "an upload that was never committed"


def old_uploads(
    keys: Keys, uploads: Iterable[UploadInfo], holdings: Mapping[PartitionId, Holdings], guard: Guard
) -> list[Leftover]:
    """Return the abandoned multipart uploads. *holdings* must cover all of their partitions."""
    found = []
    for upload in uploads:
        key = keys.parse(upload.key)
        kind, why = Kind.UPLOAD, "a multipart upload that was neither completed nor aborted"
        if isinstance(key, SegmentObject):
            known = holdings.get(PartitionId(key.name.topic_id, key.name.partition), NOTHING)
            if key.name.segment_id in known.rows and key.name.segment_id not in known.committed:
                continue
        elif not is_probe(keys, upload.key):
            kind, why = Kind.UNEXPLAINED, "a multipart upload whose key is not a segment key"
        if kind is Kind.UPLOAD and not guard.old(upload.started_ms):
            kind = Kind.YOUNG
        found.append(Leftover(kind=kind, keys=(upload.key,), bytes=0, why=why, upload_id=upload.upload_id))
    return found


def _leftover(kind: Kind, objects: Sequence[ObjectInfo], why: str) -> Leftover:
    keys = tuple(info.key for info in objects)
    return Leftover(kind=kind, keys=keys, bytes=sum(info.size for info in objects), why=why)
