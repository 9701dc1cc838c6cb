"""Lists object versions in batches."""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import groupby

from tierd.base.ids import PartitionId
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.open import Bucket
from tierd.remote.versions import ObjectVersion, VersionedStore, as_versioned_store
from tierd.tiering.old_versions import OldVersions, classify_versions
from tierd.tiering.orphans import AgeGuard, PartitionInventory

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
