"""Finds and purges noncurrent object versions in a versioned bucket (PROTOCOLS.md, "Old versions").

The purge record shows up to which time all changes are tierd's own, apart from the damage that it lists. A purge keeps
the whole archive as it was at each damage, because a damaged object is of no use without the metadata of its time.
"""

import logging
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, islice, pairwise, takewhile

from tierd.base.clock import format_timestamp
from tierd.config.topic_settings import DAY_MS
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.versions.changes import read_document
from tierd.remote.errors import AccessRefused, PreconditionFailed, RequestRefused
from tierd.remote.features.versioning import ObjectVersion, VersionedStore, VersionReader, as_versioned_store
from tierd.remote.format.documents import DocumentCodec
from tierd.remote.format.heads import HEAD
from tierd.remote.format.purge_record import DAMAGE_MARGIN_MS, PURGE_RECORD, Damage, PurgeRecord, merge_damage
from tierd.remote.object_keys import (
    CommitFileKey,
    HeadKey,
    IndexKey,
    KafkaSnapshotKey,
    Keys,
    NumberedKey,
    ObjectKind,
    PageKey,
    SegmentObject,
    WalKey,
)
from tierd.remote.store import DeleteOutcome
from tierd.remote.stores.factory import Bucket
from tierd.tiering.sweep.orphans import AgeGuard, KnownPartitions, is_probe, look_up

log = logging.getLogger(__name__)

_BATCH_VERSIONS = 5_000
"""The approximate number of versions that are classified together. A bucket may have far more versions than objects."""
_BATCH_KEYS = 1_000
_MAX_KEY_VERSIONS = 100_000
"""One purge handles only this many of a key's newest versions."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OldVersions:
    """Noncurrent versions of one key that are purged, or kept, for the same reason."""

    key: str
    versions: tuple[str, ...]
    markers: tuple[str, ...]
    """Delete markers. They are removed last, because removing them first would make an old version current again."""
    bytes: int
    why: str
    deletable: bool


def classify_versions(
    keys: Keys,
    versions: Sequence[ObjectVersion],
    partitions: KnownPartitions,
    record: PurgeRecord,
    records_erasure: Callable[[ObjectVersion], bool],
) -> list[OldVersions]:
    """Classify those of one key's *versions*, given newest first, that the *record* covers.

    *partitions* must cover the key. *records_erasure* is called for the last version of a deleted head.
    """
    name, is_deleted = versions[0].key, versions[0].marker
    deletable, why = _classify_deleted(keys, name, partitions) if is_deleted else _classify_replaced(keys, versions)
    kept = _find_needed(keys, versions, record, records_erasure) if deletable else {}
    by_verdict: dict[tuple[bool, str], list[ObjectVersion]] = defaultdict(list)
    for version in _select_noncurrent(versions, record.purged_to_ms):
        by_verdict[(False, kept[version]) if version in kept else (deletable, why)].append(version)
    return [
        OldVersions(
            key=name,
            versions=tuple(version.version_id for version in group if not version.marker),
            markers=tuple(version.version_id for version in group if version.marker),
            bytes=sum(version.size for version in group),
            why=reason,
            deletable=is_deletable,
        )
        for (is_deletable, reason), group in by_verdict.items()
    ]


def _select_noncurrent(versions: Sequence[ObjectVersion], time_ms: int) -> list[ObjectVersion]:
    """Return the versions that were noncurrent by *time_ms*, and the markers of a key that was deleted by then.

    *versions* are newest first. A version became noncurrent when its successor was written. A repeated delete adds a
    marker that hides nothing, so the first one counts.
    """
    markers = list(takewhile(lambda version: version.marker, versions))
    old = markers if markers and markers[-1].modified_ms <= time_ms else []
    remaining = versions[max(len(old) - 1, 0) :]
    return old + [version for successor, version in pairwise(remaining) if successor.modified_ms <= time_ms]


def _find_needed(
    keys: Keys, versions: Sequence[ObjectVersion], record: PurgeRecord, records_erasure: Callable[[ObjectVersion], bool]
) -> dict[ObjectVersion, str]:
    """Return the versions that must stay even if tierd has superseded them, each with the reason."""
    key, needed = keys.parse(versions[0].key), {}
    if key is None:  # a probe
        return {}
    stored = [version for version in versions if not version.marker]
    if isinstance(key, HeadKey) and versions[0].marker and stored and records_erasure(stored[0]):
        needed[stored[0]] = "it records which offsets are erased"
    if len(versions) >= _MAX_KEY_VERSIONS:
        needed[versions[-1]] = "the key has more versions than one sweep lists"
    for successor, version in pairwise(versions):
        damage = _find_overlap(record.damage, version.modified_ms, successor.modified_ms)
        if damage is not None and not version.marker:
            why = f"part of the archive before the damage at {format_timestamp(damage.first_ms)}"
            needed[version] = needed[successor] = why  # the successor shows until when the version was current
    reason = None
    for version in reversed(versions):
        reason = needed.get(version, reason)
        if version.marker and reason is not None:  # without it, the needed version would be current again
            needed[version] = reason
    return needed


def _find_overlap(damage: Sequence[Damage], first_ms: int, last_ms: int) -> Damage | None:
    """Return the earliest damage that keeps the versions of some time from *first_ms* to *last_ms*."""
    index = bisect_left(damage, first_ms, key=lambda item: item.last_ms)
    return damage[index] if index < len(damage) and damage[index].kept_from_ms <= last_ms else None


def _classify_replaced(keys: Keys, versions: Sequence[ObjectVersion]) -> tuple[bool, str]:
    name, etag = versions[0].key, versions[0].etag
    key = keys.parse(name)
    if key is None and not is_probe(keys, name):
        return False, "not a key that tierd or Aiven's plugin creates"
    is_unchanged = bool(etag) and all(version.marker or version.etag == etag for version in versions)
    if isinstance(key, SegmentObject) and key.kind is not ObjectKind.MANIFEST and not is_unchanged:
        return False, "a segment object that was overwritten; either version may be corrupt"
    return True, "replaced by a newer version"


def _classify_deleted(keys: Keys, name: str, partitions: KnownPartitions) -> tuple[bool, str]:
    """The catalog is a second check, because it knows of segments that no head has listed."""
    key = keys.parse(name)
    is_transient = isinstance(key, PageKey | IndexKey | NumberedKey | KafkaSnapshotKey | CommitFileKey | WalKey)
    if is_transient or is_probe(keys, name):
        return True, "deleted by tierd"
    if not isinstance(key, HeadKey | SegmentObject):
        return False, "deleted by another client"
    known = look_up(partitions, key if isinstance(key, HeadKey) else key.name)
    if isinstance(key, SegmentObject) and key.name.segment_id in known.rows:
        return False, "another client deleted this object of a live segment; restore this version"
    if known.deleted and not known.live:
        return True, "its topic is deleted"
    if isinstance(key, HeadKey):
        return False, "a head that another client deleted"
    if known.is_redundant(key.name.base):
        return True, "deleted by tierd"
    return False, "may be the only copy of its offsets"


def purge_versions(store: VersionedStore, batch: Sequence[OldVersions]) -> dict[str, DeleteOutcome]:
    """Permanently delete the deletable versions, oldest first, and return the refusals by key. Safe to repeat."""
    deletable = [old for old in batch if old.deletable]
    outcomes = store.delete_versions([(old.key, version) for old in deletable for version in reversed(old.versions)])
    refused = index_refused(outcomes)
    markers = [(old.key, marker) for old in deletable if old.key not in refused for marker in old.markers]
    return refused | index_refused(store.delete_versions(markers))


def index_refused(outcomes: Iterable[DeleteOutcome]) -> dict[str, DeleteOutcome]:
    """Return the refused deletes by key."""
    return {outcome.key: outcome for outcome in outcomes if outcome.refused is not None}


def versioned_store(bucket: Bucket) -> VersionedStore | None:
    """Return the store if versioning is known to be enabled, and None otherwise. Raises RemoteUnavailable."""
    store = as_versioned_store(bucket.store)
    try:
        return store if store is not None and store.keeps_versions() else None
    except (AccessRefused, RequestRefused) as error:
        if isinstance(error, AccessRefused) and not error.denied:
            raise
        log.warning("cannot determine whether bucket versioning is enabled: %s", error)
        return None


def count_old_versions(
    store: VersionedStore, keys: Keys, guard: AgeGuard, is_owned: Callable[[str], bool]
) -> tuple[int, int]:
    """Return the number and size of the owned keys' versions past the age guard. Raises the listing's errors."""
    count = size_bytes = 0
    for versions in store.list_versions(keys.prefix):
        old = _select_noncurrent(versions, guard.now_ms - guard.age_ms)
        if old and is_owned(versions[0].key):
            count += len(old)
            size_bytes += sum(version.size for version in old)
    return count, size_bytes


def iter_old_versions(
    reader: VersionReader,
    keys: Keys,
    load_partitions: Callable[[Iterable[str]], KnownPartitions],
    record: PurgeRecord,
    is_owned: Callable[[str], bool],
) -> Iterator[OldVersions]:
    """Classify the noncurrent versions of the keys for which *is_owned* is true."""

    def records_erasure(version: ObjectVersion) -> bool:
        head = read_document(reader, HEAD, version)
        return head is None or head.erased_end > 0

    by_key = groupby(reader.iter_versions(keys.prefix), lambda version: version.key)
    owned = (tuple(islice(listed, _MAX_KEY_VERSIONS)) for key, listed in by_key if is_owned(key))
    for group in _groups(owned):
        partitions = load_partitions(versions[0].key for versions in group)
        for versions in group:
            yield from classify_versions(keys, versions, partitions, record, records_erasure)


def _groups(listed: Iterable[tuple[ObjectVersion, ...]]) -> Iterator[list[tuple[ObjectVersion, ...]]]:
    """Yield the keys that have noncurrent versions, in batches that each stay within one folder."""
    for _, folder in groupby(listed, lambda versions: versions[0].key.rpartition("/")[0]):
        group: list[tuple[ObjectVersion, ...]] = []
        size = 0
        for versions in folder:
            if len(versions) == 1 and not versions[0].marker:
                continue
            group.append(versions)
            size += len(versions)
            if size >= _BATCH_VERSIONS or len(group) >= _BATCH_KEYS:
                yield group
                group, size = [], 0
        if group:
            yield group


# --- Selects the old versions of the write-ahead log (WAL) that every sweep purges. Blocking.
# Every record passes through the WAL, so a versioned bucket would otherwise keep it twice forever. The rules are those
# of a full purge (`classify_versions`), with two differences:
#
# - The search for damage is recorded in the catalog. The bucket's purge record stays as it is, because it tells
#   `--as-of` that all old versions of a time are gone.
# - Only objects that were written since the catalog began that record are purged. Those of an earlier release can hold
#   the only copy of a deleted topic's last records, and an upgrade deletes nothing.
_CATALOG_KEY = "wal_purge"


@dataclass(frozen=True, slots=True, kw_only=True)
class WalPurge:
    first_epoch: int
    """The objects of earlier claims are not purged."""
    record: PurgeRecord
    obstacle: str | None = None
    """Why the last sweep has left old versions."""
    kept_bytes: int | None = None
    """Their size, if they could be listed."""


_CODEC = DocumentCodec(WalPurge)


def load_wal_purge(catalog: Catalog) -> WalPurge | None:
    """Return None if no WAL object has been written with this catalog."""
    text = catalog.get(_CATALOG_KEY)
    return None if text is None else _CODEC.parse(text.encode(), f"the catalog's {_CATALOG_KEY}")


def store_wal_purge(catalog: Catalog, purge: WalPurge) -> None:
    catalog.put(_CATALOG_KEY, _CODEC.encode(purge).decode())


def begin_wal_purge(catalog: Catalog, url: str, epoch: int, now_ms: int) -> None:
    """Let sweeps purge the objects from the claim *epoch* on, unless they already do. Raises DiskFull."""
    if catalog.get(_CATALOG_KEY) is None:
        record = PurgeRecord(url=url, searched_to_ms=max(0, now_ms - DAY_MS))
        store_wal_purge(catalog, WalPurge(first_epoch=epoch, record=record))


def search_damage(bucket: Bucket, reader: VersionReader, purge: WalPurge, guard: AgeGuard) -> WalPurge:
    """Extend the record up to the age guard. A full purge has destroyed the evidence of the time that it covers."""
    from tierd.reader.versions.damage_search import read_purge_record

    stored, _ = read_purge_record(bucket, reader)
    known = replace(
        purge.record,
        searched_to_ms=max(purge.record.searched_to_ms, stored.searched_to_ms),
        damage=tuple(merge_damage({*purge.record.damage, *stored.damage})),
    )
    return replace(purge, record=extend_search(bucket, reader, known, guard))


def iter_old_wal_versions(reader: VersionReader, keys: Keys, purge: WalPurge) -> Iterator[OldVersions]:
    for key, versions in groupby(reader.iter_versions(keys.wal_folder), lambda version: version.key):
        if isinstance(name := keys.parse(key), WalKey):
            for old in classify_versions(keys, list(versions), {}, purge.record, lambda _: False):
                is_earlier = name.position.epoch < purge.first_epoch
                yield replace(old, deletable=False, why="an earlier release or host wrote them") if is_earlier else old


# --- The first step of a purge: search the new part of the bucket's history for damage, and record it. Blocking.
def update_purge_record(bucket: Bucket, reader: VersionReader, guard: AgeGuard, *, dry: bool) -> PurgeRecord:
    """Return a record that allows purging up to the age guard. Unless *dry*, it is in the bucket by then."""
    from tierd.reader.versions.damage_search import read_purge_record

    record, etag = read_purge_record(bucket, reader)
    record = extend_search(bucket, reader, record, guard)
    if not dry:
        try:
            PURGE_RECORD.put(bucket.store, bucket.keys.purge_record, record, if_none_match=etag is None, if_match=etag)
        except PreconditionFailed:  # another instance has begun to purge, so this search may have missed versions
            return read_purge_record(bucket, reader)[0]
    return record


def extend_search(bucket: Bucket, reader: VersionReader, record: PurgeRecord, guard: AgeGuard) -> PurgeRecord:
    """Return *record* with the damage up to the age guard."""
    until_ms = min(guard.now_ms - guard.age_ms + DAMAGE_MARGIN_MS, guard.now_ms)
    if until_ms <= record.searched_to_ms:
        return record
    from tierd.reader.versions.damage_search import find_damage

    found = find_damage(bucket, reader, record.searched_to_ms, until_ms)
    return replace(record, searched_to_ms=until_ms, damage=tuple(merge_damage([*record.damage, *found])))
