"""Tells whether a bucket's earlier state may lack the end of its write-ahead log. Blocking."""

from tierd.remote.as_of.version_index import VersionIndex
from tierd.remote.as_of.wal_lag import may_lack_last_objects
from tierd.remote.features.versioning import as_version_reader
from tierd.remote.store_factory import Bucket

_PURGED_END = (
    "records and group offsets from up to a minute before the time of --as-of may be missing, because later WAL objects"
    " have been deleted with all their versions, as by a sweep or `tierd erase`; a later time has those that were"
    " not erased"
)


def describe_purged_wal_end(bucket: Bucket) -> str | None:
    """Return a warning if *bucket* shows an earlier time whose last WAL objects may be gone. Raise RemoteUnavailable.

    The WAL record of that time does not name them yet, so to a recovery they look unwritten.
    """
    reader = as_version_reader(bucket.store)
    if bucket.as_of_ms is None or reader is None:
        return None
    index = VersionIndex(reader, bucket.as_of_ms)
    record = index.find(bucket.keys.wal_record)
    may_lack_end = record.before is not None and may_lack_last_objects(index, bucket.keys, record)
    return _PURGED_END if may_lack_end else None
