"""Limits the offsets of the write-ahead log (WAL) by the claims of later runs. No I/O.

`plan.py` explains the recovery. An offset must never be recovered with one run's record after a later run has assigned
it to another. Each claim lists, for each partition, the offset of its run's *first append*. From there on, whatever an
earlier run has logged is superseded. If run 3 has logged up to offset 179 and run 5 began at 150, only the offsets
below 150 are taken from the objects of run 3.

A run normally recovers the WAL first, and begins after it. Release 0.2.0 does not know the WAL, so it begins at the end
of the segments, and *reuses* the offsets of records that may have been acknowledged. That is reported.
"""

from collections.abc import Sequence

from tierd.base.ids import PartitionId
from tierd.remote.metadata.claims import OwnerClaim, list_runs_ignoring_wal
from tierd.remote.metadata.heads import ALL_OFFSETS


class LaterRuns:
    """The runs after an epoch. The methods return ALL_OFFSETS, which is above every offset, if no run applies."""

    def __init__(self, claims: Sequence[OwnerClaim], epoch: int) -> None:
        self._claims = [claim for claim in claims if claim.epoch > epoch]
        self._ignoring_wal = list_runs_ignoring_wal(self._claims)
        """The runs of release 0.2.0. They start a topic that their claim does not list at offset 0."""

    def find_first_append(self, part: PartitionId) -> int:
        """Return the lowest offset at which any of the runs has begun to append."""
        lowest = ALL_OFFSETS
        for claim in self._claims:
            first_append = claim.first_append(part)
            if first_append is not None:
                lowest = min(lowest, first_append)
        for claim in self._ignoring_wal:
            lowest = min(lowest, claim.first_append(part) or 0)
        return lowest

    def find_first_reused(self, part: PartitionId) -> int:
        """Like `find_first_append`, but only for release 0.2.0. A mirror is exempt: it fetches the same records."""
        first_appends = (claim.first_append(part) or 0 for claim in self._ignoring_wal if not claim.mirror)
        return min(first_appends, default=ALL_OFFSETS)
