"""Finds and purges noncurrent object versions in a versioned bucket.

Versions that tierd itself deleted or replaced are purged on request. Versions that another client deleted are kept,
because they may be the only copy of their offsets.

Lists object versions in batches.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from tierd.base.ids import PartitionId
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.features.versioning import ObjectVersion, VersionedStore, as_versioned_store
from tierd.remote.object_keys import HeadKey, Key, Keys, NumberedKey, ObjectKind, PageKey, SegmentObject
from tierd.remote.store import DeleteOutcome
from tierd.remote.store_factory import Bucket
from tierd.tiering.gc.orphans import UNKNOWN_PARTITION, AgeGuard, PartitionInventory, is_probe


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


@dataclass(frozen=True, slots=True)
class _Verdict:
    goes: bool
    why: str


def classify_versions(
    keys: Keys,
    groups: Iterable[Sequence[ObjectVersion]],
    holdings: Mapping[PartitionId, PartitionInventory],
    guard: AgeGuard,
) -> list[OldVersions]:
    """Classify each key's versions, given newest first. *holdings* must cover all partitions of these keys."""
    found = []
    for versions in groups:
        key, current = keys.parse(versions[0].key), versions[0]
        is_deleted = current.marker
        old = [
            version
            for index, version in enumerate(versions)
            if (index or is_deleted) and _is_old(versions, index, guard)
        ]
        if not old:
            continue
        verdict = (
            _classify_deleted(keys, current.key, key, holdings)
            if is_deleted
            else _classify_replaced(keys, current.key, key)
        )
        data = [version for version in old if not version.marker]
        found.append(
            OldVersions(
                key=current.key,
                versions=tuple(version.version_id for version in data),
                markers=tuple(version.version_id for version in old if version.marker),
                bytes=sum(version.size for version in data),
                why=verdict.why,
                deletable=verdict.goes,
            )
        )
    return found


def _is_old(versions: Sequence[ObjectVersion], index: int, guard: AgeGuard) -> bool:
    """Return whether the version has been noncurrent for longer than the age guard."""
    return guard.is_old(versions[max(index - 1, 0)].modified_ms)


def _classify_replaced(keys: Keys, name: str, key: Key | None) -> _Verdict:
    if key is None and not is_probe(keys, name):
        return _Verdict(False, "not a key that tierd or Aiven's plugin creates")
    if isinstance(key, SegmentObject) and key.kind is not ObjectKind.MANIFEST:
        return _Verdict(False, "a segment object that was overwritten; either version may be corrupt")
    return _Verdict(True, "replaced by a newer version")


def _classify_deleted(
    keys: Keys, name: str, key: Key | None, holdings: Mapping[PartitionId, PartitionInventory]
) -> _Verdict:
    ours = _Verdict(True, "deleted by tierd")
    if isinstance(key, PageKey | NumberedKey) or is_probe(keys, name):
        return ours
    if isinstance(key, HeadKey):
        known = holdings.get(PartitionId(key.topic_id, key.partition), UNKNOWN_PARTITION)
        if known.deleted and not known.live:
            return _Verdict(True, "its topic is deleted")
        return _Verdict(False, "a head that another client deleted")
    if not isinstance(key, SegmentObject):
        return _Verdict(False, "deleted by another client")
    return _classify_deleted_segment(
        key, holdings.get(PartitionId(key.name.topic_id, key.name.partition), UNKNOWN_PARTITION)
    )


def _classify_deleted_segment(key: SegmentObject, known: PartitionInventory) -> _Verdict:
    if key.name.segment_id in known.rows:
        return _Verdict(False, "another client deleted this object of a live segment; restore this version")
    if known.deleted and not known.live:
        return _Verdict(True, "its topic is deleted")
    if known.is_redundant(key.name.base):
        return _Verdict(True, "deleted by tierd")
    return _Verdict(False, "may be the only copy of its offsets")


def purge(store: VersionedStore, batch: Sequence[OldVersions]) -> dict[str, DeleteOutcome]:
    """Permanently delete the deletable versions and return the refusals by key. Idempotent. Raises
    RemoteUnavailable."""
    deletable = [old for old in batch if old.deletable]
    outcomes = store.delete_versions([(old.key, version) for old in deletable for version in old.versions])
    refused = {outcome.key: outcome for outcome in outcomes if outcome.refused is not None}
    markers = [(old.key, marker) for old in deletable if old.key not in refused for marker in old.markers]
    return refused | {outcome.key: outcome for outcome in store.delete_versions(markers) if outcome.refused is not None}


log = logging.getLogger(__name__)

_BATCH_VERSIONS = 5_000
"""The approximate number of versions per batch. A bucket may have far more versions than objects."""
_BATCH_KEYS = 1_000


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


def iter_version_batches(
    store: VersionedStore,
    bucket: Bucket,
    holdings: Callable[[Iterable[str]], Mapping[PartitionId, PartitionInventory]],
    guard: AgeGuard,
    ours: Callable[[str], bool] = lambda key: True,
) -> Iterator[list[OldVersions]]:
    """Yield the noncurrent versions of the keys that are *ours*. Stop if listing is denied. Raises
    RemoteUnavailable."""
    try:
        for group in _groups(listed for listed in store.list_versions(bucket.keys.prefix) if ours(listed[0].key)):
            known = holdings(versions[0].key for versions in group)
            found = classify_versions(bucket.keys, group, known, guard)
            if found:
                yield found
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
