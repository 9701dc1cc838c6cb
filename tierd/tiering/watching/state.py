"""What the parts of the tierer share where a Kafka cluster decides whose each partition is. Loop thread only."""

import logging
from dataclasses import dataclass, field, replace

from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import ClaimLost
from tierd.remote.heads import Head
from tierd.remote.manifest import EpochStart
from tierd.storage.view import PartitionView
from tierd.tiering.state import TierState

log = logging.getLogger(__name__)


Stamp = tuple[Uuid, int, int | None, int] | None
"""Tells one version of a head from another; None: there is no head."""


def stamp_of(head: Head | None) -> Stamp:
    return None if head is None else (head.incarnation, head.updated_ms, head.copied_to, len(head.entries))


@dataclass(slots=True)
class Term:
    """The time in which this broker leads a partition, from when it was taken."""

    epoch: int
    lineage: tuple[EpochStart, ...]
    """Of the leader's log."""
    found: Stamp
    """The head out of which the catalog was filled."""
    noticed: Stamp = None
    """The last one of somebody else's that a look at the bucket has shown."""


@dataclass(slots=True)
class WatchState(TierState):
    """The bucket is nobody's as a whole: every head says under which leader epoch it was written, and a later one wins
    (remote/LAYOUT.md, "Beside a Kafka cluster")."""

    led: dict[PartitionId, Term] = field(default_factory=dict)
    """Partitions that this broker leads and that have been taken."""

    def lose(self, detail: str, part: PartitionId) -> None:
        """Somebody else has written of *part*: it is taken anew, if this broker still leads it."""
        if self.led.pop(part, None) is not None:
            log.info("partition is let go", extra={"partition": self.name_of(part), "why": detail})

    def epoch_of(self, part: PartitionId) -> int:
        term = self.led.get(part)
        return -1 if term is None else term.epoch

    def checked_head(self, part: PartitionId, old: Head | None, new: Head) -> Head:
        """Raises ClaimLost when *old* may name what the catalog does not know: the partition is taken anew then."""
        term = self.led.get(part)
        if term is None or self._is_foreign(term, old):
            raise ClaimLost("somebody else has written its head")
        # Not joined to the old head's: leaders between the two may have written none, and their epochs are forgotten.
        return replace(new, lineage=term.lineage, begun_at=old.begun_at if old else new.log_start)

    def notice(self, part: PartitionId, head: Head | None) -> None:
        """A look at the bucket has shown *head*, perhaps long ago: the next write finds out whether it is news."""
        term = self.led.get(part)
        if term is not None and self._is_foreign(term, head) and stamp_of(head) != term.noticed:
            term.noticed = stamp_of(head)
            self.catalog.touch_head(part)

    def _is_foreign(self, term: Term, head: Head | None) -> bool:
        assert self.run is not None
        return head is not None and head.incarnation != self.run.incarnation and stamp_of(head) != term.found

    def looks_after(self, part: PartitionId) -> bool:
        return part in self.led

    def is_begun(self, view: PartitionView) -> bool:
        """Never: what leaves Kafka's disk is Kafka's business."""
        return False

    def require_committing(self, part: PartitionId, epoch: int) -> None:
        """Raises ClaimLost when this broker leads *part* no more, or in another epoch."""
        if part not in self.led or self.epoch_of(part) != epoch:
            raise ClaimLost(f"{self.name_of(part)} is not led in epoch {epoch} any more")

    def require_owned(self, within_ms: int = 0) -> None:
        """There is no claim on the whole bucket."""
