"""What a reader of segments needs to say that newer records are in the write-ahead log. Blocking."""

import logging
from collections.abc import Sequence

from tierd.archive.catalog.overlap_resolution import list_run_starts
from tierd.base.errors import Archived, CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.object_keys import WalKey, WalRecordKey
from tierd.remote.store_factory import Bucket

log = logging.getLogger(__name__)

WAL_ADVICE = "`tierd restore` and `tierd replay` include them, and `tierd copy --roll` uploads them as segments"


def has_wal(bucket: Bucket) -> bool:
    """Look for the record and the objects with one request. Raise RemoteUnavailable."""
    keys = bucket.keys
    try:
        listed = bucket.store.list(keys.wal_folder.removesuffix("/"))
        return any(isinstance(keys.parse(info.key), WalKey | WalRecordKey) for info in listed)
    except AccessRefused as error:
        if not error.denied:
            raise
        log.warning("cannot tell whether the bucket has newer records in a write-ahead log: %s", error)
        return False


def read_logged_ends(bucket: Bucket, claims: Sequence[OwnerClaim]) -> dict[PartitionId, int]:
    """Return the end offset of each partition that has undeleted records. Raise RemoteUnavailable.

    An unreadable WAL only causes a warning, because the segments do not depend on it.
    """
    from tierd.archive.wal.tail import read_wal_tail  # most buckets have no WAL

    try:
        tail = read_wal_tail(bucket, claims)
    except (Archived, CorruptFile, RequestRefused, AccessRefused) as error:
        log.warning("cannot read the write-ahead log, which may have newer records: %s", error)
        return {}
    if tail.has_unknown_end:
        log.warning("the end of the write-ahead log is missing or corrupt; run `tierd verify`")
    later = [claim for claim in claims if claim.epoch > tail.state_position.epoch]
    ends = {}
    for part, state in tail.state.items():
        end = min([state.logged_end, *(run.first_append for run in list_run_starts(later, part))])
        if end > state.log_start:
            ends[part] = end
    return ends
