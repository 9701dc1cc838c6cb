"""Finds and purges noncurrent object versions in a versioned bucket.

Versions that tierd itself deleted or replaced are purged on request. Versions that another client deleted are kept,
because they may be the only copy of their offsets.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise

from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.features.versioning import ObjectVersion, VersionedStore, as_versioned_store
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
)
from tierd.remote.store import DeleteOutcome
from tierd.remote.store_factory import Bucket
from tierd.tiering.sweep.orphans import AgeGuard, KnownPartitions, is_probe, look_up

log = logging.getLogger(__name__)

_BATCH_VERSIONS = 5_000
"""The approximate number of versions that are classified together. A bucket may have far more versions than objects."""
_BATCH_KEYS = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class OldVersions:
    """The noncurrent versions of one key."""

    key: str
    versions: tuple[str, ...]
    markers: tuple[str, ...]
    """Delete markers. They are removed last, because removing them first would make an old version current again."""
    bytes: int
    why: str
    deletable: bool


def classify_versions(
    keys: Keys, groups: Iterable[Sequence[ObjectVersion]], partitions: KnownPartitions, guard: AgeGuard
) -> list[OldVersions]:
    """Classify each key's versions, given newest first. *partitions* must cover all these keys."""
    found = []
    for versions in groups:
        name, is_deleted = versions[0].key, versions[0].marker
        old = _past_age_guard(versions, guard)
        if not old:
            continue
        deletable, why = _classify_deleted(keys, name, partitions) if is_deleted else _classify_replaced(keys, name)
        data = [version for version in old if not version.marker]
        found.append(
            OldVersions(
                key=name,
                versions=tuple(version.version_id for version in data),
                markers=tuple(version.version_id for version in old if version.marker),
                bytes=sum(version.size for version in data),
                why=why,
                deletable=deletable,
            )
        )
    return found


def _past_age_guard(versions: Sequence[ObjectVersion], guard: AgeGuard) -> list[ObjectVersion]:
    """Return the versions that have been noncurrent for long enough, and the current one if it is an old delete marker.

    *versions* are newest first. A version became noncurrent when its successor was written.
    """
    current = versions[0]
    old = [current] if current.marker and guard.is_old(current.modified_ms) else []
    return old + [version for successor, version in pairwise(versions) if guard.is_old(successor.modified_ms)]


def _classify_replaced(keys: Keys, name: str) -> tuple[bool, str]:
    key = keys.parse(name)
    if key is None and not is_probe(keys, name):
        return False, "not a key that tierd or Aiven's plugin creates"
    if isinstance(key, SegmentObject) and key.kind is not ObjectKind.MANIFEST:
        return False, "a segment object that was overwritten; either version may be corrupt"
    return True, "replaced by a newer version"


def _classify_deleted(keys: Keys, name: str, partitions: KnownPartitions) -> tuple[bool, str]:
    key = keys.parse(name)
    if isinstance(key, PageKey | IndexKey | NumberedKey | KafkaSnapshotKey | CommitFileKey) or is_probe(keys, name):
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
    """Permanently delete the deletable versions and return the refusals by key. Safe to repeat after an error."""
    deletable = [old for old in batch if old.deletable]
    outcomes = store.delete_versions([(old.key, version) for old in deletable for version in old.versions])
    refused = {outcome.key: outcome for outcome in outcomes if outcome.refused is not None}
    markers = [(old.key, marker) for old in deletable if old.key not in refused for marker in old.markers]
    return refused | {outcome.key: outcome for outcome in store.delete_versions(markers) if outcome.refused is not None}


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


def iter_old_versions(
    store: VersionedStore,
    bucket: Bucket,
    load_partitions: Callable[[Iterable[str]], KnownPartitions],
    guard: AgeGuard,
    is_owned: Callable[[str], bool] = lambda key: True,
) -> Iterator[OldVersions]:
    """Yield the noncurrent versions of the keys for which *is_owned* is true. Stop if the listing is denied."""
    try:
        for group in _groups(listed for listed in store.list_versions(bucket.keys.prefix) if is_owned(listed[0].key)):
            partitions = load_partitions(versions[0].key for versions in group)
            yield from classify_versions(bucket.keys, group, partitions, guard)
    except (AccessRefused, RequestRefused) as error:
        if isinstance(error, AccessRefused) and not error.denied:
            raise
        log.warning("cannot list old object versions: %s", error)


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
