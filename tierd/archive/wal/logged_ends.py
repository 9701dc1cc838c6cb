"""Lets a command that reads only segments say that the write-ahead log (WAL) has newer records. Blocking.

A recovery, which must not ignore an unreadable WAL, uses `plan.py` instead.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tierd.archive.wal.later_runs import LaterRuns
from tierd.base.errors import Archived, CorruptFile
from tierd.base.ids import PartitionId
from tierd.remote.errors import AccessRefused, RequestRefused
from tierd.remote.metadata.claims import OwnerClaim
from tierd.remote.metadata.wal_coverage import WalPoint, find_wal_points
from tierd.remote.store_factory import Bucket

log = logging.getLogger(__name__)

WAL_ADVICE = "`tierd restore` and `tierd replay` include them, and `tierd copy --roll` uploads them as segments"


@dataclass(frozen=True, slots=True)
class LoggedEnds:
    offsets: Mapping[PartitionId, int] = field(default_factory=dict)
    """The end offset of each partition that has undeleted records."""
    points: Mapping[PartitionId, WalPoint] = field(default_factory=dict)
    """The recovery points in a mirror's last object."""


def read_logged_ends(bucket: Bucket, claims: Sequence[OwnerClaim]) -> LoggedEnds:
    """Raise RemoteUnavailable. An unreadable WAL only causes a warning, because the segments do not depend on it."""
    from tierd.archive.wal.mirror_section_reader import find_coverage, find_sections  # most buckets have no WAL
    from tierd.archive.wal.tail import read_wal_tail

    try:
        tail = read_wal_tail(bucket, claims)
    except (Archived, CorruptFile, RequestRefused, AccessRefused) as error:
        log.warning("cannot read the write-ahead log, which may have newer records: %s", error)
        return LoggedEnds()
    if tail.has_unknown_end:
        log.warning("the end of the write-ahead log is missing or corrupt; run `tierd verify`")
    later = LaterRuns(claims, tail.state_position.epoch)
    ends = {}
    for part, state in tail.state.items():
        end = min(state.logged_end, later.find_first_append(part))
        if end > state.log_start:
            ends[part] = end
    try:
        return LoggedEnds(ends, find_wal_points([find_coverage(find_sections(tail), tail.stored_ms)]))
    except CorruptFile as error:
        log.warning("cannot read the recovery points in the write-ahead log: %s", error)
        return LoggedEnds(ends)
