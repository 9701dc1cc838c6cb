"""The first step of a purge: search the new part of the bucket's history for damage, and record it. Blocking."""

from dataclasses import replace

from tierd.archive.versions.damage_search import find_damage, read_purge_record
from tierd.remote.errors import PreconditionFailed
from tierd.remote.features.versioning import VersionReader
from tierd.remote.metadata.purge_record import DAMAGE_MARGIN_MS, PURGE_RECORD, PurgeRecord, merge_damage
from tierd.remote.store_factory import Bucket
from tierd.tiering.sweep.orphans import AgeGuard


def update_purge_record(bucket: Bucket, reader: VersionReader, guard: AgeGuard, *, dry: bool) -> PurgeRecord:
    """Return a record that allows purging up to the age guard. Unless *dry*, it is in the bucket by then."""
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
    found = find_damage(bucket, reader, record.searched_to_ms, until_ms)
    return replace(record, searched_to_ms=until_ms, damage=tuple(merge_damage([*record.damage, *found])))
