"""Limits the offsets of the WAL by the claims of later runs. No I/O."""

from collections.abc import Sequence

from tierd.base.ids import PartitionId
from tierd.remote.metadata.claims import OwnerClaim, list_runs_ignoring_wal
from tierd.remote.metadata.heads import ALL_OFFSETS


class LaterRuns:
    """The runs after an epoch. Their appends supersede what it has logged at the same offsets."""

    def __init__(self, claims: Sequence[OwnerClaim], epoch: int) -> None:
        self._claims = [claim for claim in claims if claim.epoch > epoch]
        self._ignoring_wal = list_runs_ignoring_wal(self._claims)

    def find_first_append(self, part: PartitionId) -> int:
        """Return the lowest one, or ALL_OFFSETS. Release 0.2.0 starts a topic that it does not list at offset 0."""
        listed = (first for claim in self._claims if (first := claim.first_append(part)) is not None)
        return min([ALL_OFFSETS, *listed, *(claim.first_append(part) or 0 for claim in self._ignoring_wal)])

    def find_first_reused(self, part: PartitionId) -> int:
        """Consider only release 0.2.0, and not as a mirror, which fetches the same records again."""
        firsts = (claim.first_append(part) or 0 for claim in self._ignoring_wal if not claim.mirror)
        return min(firsts, default=ALL_OFFSETS)
