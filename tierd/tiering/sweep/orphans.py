"""Classifies unused objects as orphaned or unexplained, from their keys and the catalog. Performs no I/O.

An object is deletable only if it is provably redundant: its offsets are in an authoritative segment, below the log
start offset or still on local disk, or its topic is deleted. Anything else is kept and reported.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from operator import itemgetter

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import counted
from tierd.reader.catalog.status_queries import REFUSED_RETRY_MS, RefusedDelete
from tierd.reader.key_index import IndexObject, select_current
from tierd.remote.format.purge_record import Damage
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
from tierd.tiering.interface.command_results import CommandOutcome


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


# --- The result of a sweep, and the running totals from which it is built. Performs no I/O.
MAX_ROWS = 1000
"""Limits the rows in a result. The totals include all leftovers."""


@dataclass(frozen=True, slots=True)
class SweptRow:
    """An unused object, segment or multipart upload that a sweep found, and whether it was deleted."""

    kind: str
    keys: tuple[str, ...]
    bytes: int
    why: str
    gone: bool
    refused: str | None = None
    """Why the bucket refused to delete it."""
    until_ms: int | None = None
    """The end of the object lock, if the server reported it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SweepResult:
    outcome: CommandOutcome
    detail: str = ""
    rows: tuple[SweptRow, ...] = ()
    found: int = 0
    """The number of leftovers of all kinds."""
    gone: int = 0
    """The number deleted, or deletable in a dry run. `bytes` is their size."""
    bytes: int = 0
    unexplained: int = 0
    versions: int | None = None
    """The number of noncurrent versions and delete markers. None if versioning is disabled or unknown."""
    version_bytes: int = 0
    kept_version_bytes: int = 0
    """The size of the noncurrent versions that a purge has decided to keep."""
    damage: tuple[Damage, ...] = ()
    """The latest changes for which a purge keeps the archive as it was."""
    refused: tuple[RefusedDelete, ...] = ()
    """All refused deletes, including those of retention."""
    not_checked: tuple[str, ...] = ()
    """Why the old versions were not counted."""


class SweepTally:
    """Sums up the rows of a sweep, and keeps only as many as a result lists."""

    def __init__(self) -> None:
        self.damage: tuple[Damage, ...] = ()
        self.purge_error: TierdError | None = None
        self._not_checked: tuple[str, ...] = ()
        self._skipped_purge = ""
        self._versions: int | None = None
        self._version_bytes = self._kept_version_bytes = 0
        self._listed: list[SweptRow] = []
        self._found = self._gone = self._gone_bytes = self._unexplained = 0
        self._refused = self._refused_bytes = 0
        self._first_refusal = ""
        self._locked_until_ms: int | None = None

    def add_versions(self, count: int, size_bytes: int) -> None:
        self._versions = (self._versions or 0) + count
        self._version_bytes += size_bytes

    def skip_versions(self, reason: str, *, was_purge: bool) -> None:
        """A skipped purge fails the result. Unlike `purge_error`, it does not affect the daemon's health."""
        self._versions = None
        self._not_checked = (reason,)
        self._skipped_purge = f"old versions were not deleted: {reason}" if was_purge else ""

    def add(self, rows: Iterable[SweptRow]) -> None:
        for row in rows:
            self._listed.append(row)
            self._found += 1
            self._unexplained += row.kind == LeftoverKind.UNEXPLAINED
            if row.gone:
                self._gone += 1
                self._gone_bytes += row.bytes
            elif row.kind == LeftoverKind.VERSION and row.refused is None:
                self._kept_version_bytes += row.bytes
            if row.refused is not None:
                self._refused += 1
                self._refused_bytes += row.bytes
                self._first_refusal = self._first_refusal or row.refused
                if row.until_ms is not None:
                    self._locked_until_ms = max(row.until_ms, self._locked_until_ms or 0)
        self._listed.sort(key=lambda row: (row.kind != LeftoverKind.UNEXPLAINED, row.refused is None))
        del self._listed[MAX_ROWS:]

    @property
    def needs_attention(self) -> bool:
        """Whether a leftover is unexplained, or its delete was refused."""
        return bool(self._unexplained or self._refused)

    def result(self) -> SweepResult:
        """Return the result so far. Unexplained objects are listed first, then refused deletes."""
        refusal = f"the bucket refused {counted(self._refused, 'delete')}: {self._first_refusal}"
        failure = self.purge_error or (refusal if self._refused else self._skipped_purge)
        return SweepResult(
            outcome=CommandOutcome.FAILED if failure else CommandOutcome.DONE,
            detail=str(failure),
            rows=tuple(self._listed),
            found=self._found,
            gone=self._gone,
            bytes=self._gone_bytes,
            unexplained=self._unexplained,
            versions=self._versions,
            version_bytes=self._version_bytes,
            kept_version_bytes=self._kept_version_bytes,
            damage=self.damage[-MAX_ROWS:],
            not_checked=self._not_checked,
        )

    def refused_deletes(self, now_ms: int) -> RefusedDelete | None:
        if not self._refused:
            return None
        return RefusedDelete(
            where="the sweep",
            objects=f"{self._refused} leftovers",
            bytes=self._refused_bytes,
            why=self._first_refusal,
            until_ms=self._locked_until_ms,
            again_ms=now_ms + REFUSED_RETRY_MS,
        )
