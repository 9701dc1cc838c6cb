"""Selects the old versions of the write-ahead log (WAL) that every sweep purges. Blocking.

Every record passes through the WAL, so a versioned bucket would otherwise keep it twice forever. The rules are those of
a full purge (`old_versions.py`), with two differences:

- The search for damage is recorded in the catalog. The bucket's purge record stays as it is, because it tells `--as-of`
  that all old versions of a time are gone.
- Only objects that were written since the catalog began that record are purged. Those of an earlier release can hold
  the only copy of a deleted topic's last records, and an upgrade deletes nothing.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import groupby

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.versions.damage_search import read_purge_record
from tierd.config.topic_settings import DAY_MS
from tierd.remote.features.versioning import VersionReader
from tierd.remote.metadata.json_document import DocumentCodec
from tierd.remote.metadata.purge_record import PurgeRecord, merge_damage
from tierd.remote.object_keys import Keys, WalKey
from tierd.remote.store_factory import Bucket
from tierd.tiering.sweep.old_versions import OldVersions, classify_versions
from tierd.tiering.sweep.orphans import AgeGuard
from tierd.tiering.sweep.purge_preparation import extend_search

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
