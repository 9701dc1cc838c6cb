"""Lets a command that reads only segments say that the write-ahead log (WAL) has newer records. Blocking.

A recovery, which must not ignore an unreadable WAL, uses `plan.py` instead.
"""

import logging
from collections.abc import Sequence

from tierd.archive.wal.later_runs import LaterRuns
from tierd.base.errors import Archived, CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.store_factory import Bucket

log = logging.getLogger(__name__)

WAL_ADVICE = "`tierd restore` and `tierd replay` include them, and `tierd copy --roll` uploads them as segments"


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
    later = LaterRuns(claims, tail.state_position.epoch)
    ends = {}
    for part, state in tail.state.items():
        end = min(state.logged_end, later.find_first_append(part))
        if end > state.log_start:
            ends[part] = end
    return ends
