"""Fencing in watch mode: the tierd on a partition's leader owns its objects (remote/LAYOUT.md, "Watch mode").

There is no claim on the whole bucket. Each head records the leader epoch of its writer, and the higher epoch wins.
"""

import logging
import os
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import ClaimLost
from tierd.remote.metadata.heads import Head, read_head
from tierd.remote.segment.manifest import EpochStart
from tierd.storage.view import PartitionView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.ownership import Ownership
from tierd.watch.model.head_coverage import find_reused_start, with_begun_at, with_lower_log_start

log = logging.getLogger(__name__)

HeadVersion = tuple[Uuid, int, int | None, int] | None
"""Identifies one version of a head. None means that there is no head."""


def head_version(head: Head | HeadSummary | None) -> HeadVersion:
    return None if head is None else (head.incarnation, head.updated_ms, head.copied_to, head.entry_count)


@dataclass(slots=True)
class Term:
    """One period in which this tierd owns a partition because the watched broker leads it."""

    epoch: int
    epoch_history: tuple[EpochStart, ...]
    loaded_head: HeadVersion
    """The head from which the catalog was loaded."""
    observed_head: HeadVersion = None
    """The last head by another writer that a bucket scan has found."""
    earlier_start: int | None = None
    """Kafka's log start offset, if the archive began above it."""


@dataclass(slots=True)
class LeaderOwnership(Ownership):
    context: TiererContext
    terms: dict[PartitionId, Term] = field(default_factory=dict)
    """The partitions that the broker leads and that this tierd has acquired."""
    on_fenced: Callable[[PartitionId], None] = lambda _: None
    _incarnation: Uuid = field(default_factory=lambda: Uuid(os.urandom(16)))

    @property
    def incarnation(self) -> Uuid:
        return self._incarnation

    async def verify(self, max_age_ms: int = 0) -> bool:
        return self.context.held

    def require_can_commit(self, part: PartitionId, epoch: int) -> None:
        if part not in self.terms or self.leader_epoch(part) != epoch:
            raise ClaimLost(f"this broker no longer leads {self.context.views.name_of(part)} in epoch {epoch}")

    def confirm_commit(self) -> None:
        """There is nothing to check: the offsets stay pinned until a conditional write of the head lists them."""

    def prepare_head(self, part: PartitionId, old: Head | None, new: Head) -> Head:
        """Return the head to write in place of *old*: *new* with this leader's epoch history.

        Raise ClaimLost if *old* may list segments that the catalog lacks. The partition is then acquired again.
        """
        term = self.terms.get(part)
        if term is None or self._is_foreign(term, old):
            raise ClaimLost("another tierd has written the partition's head")
        # The old head's epoch history is not merged in: leaders in between may have written no head, so their epochs
        # would be missing.
        if old is None:
            return replace(new, lineage=term.epoch_history, begun_at=new.log_start)
        old = with_begun_at(old)
        new = replace(new, lineage=term.epoch_history, begun_at=old.begun_at)
        new = replace(new, erased_epoch_end=old.erased_epoch_end, erased_before_epoch=old.erased_before_epoch)
        if term.earlier_start is not None:
            new = with_lower_log_start(new, term.earlier_start)
        if (start := find_reused_start(old, term.epoch_history)) is None:
            return new
        return replace(new, log_start=start, begun_at=old.begun_at and min(old.begun_at, start))

    def mark_fenced(self, part: PartitionId, detail: str) -> None:
        """Release the partition. It is acquired again if the broker still leads it."""
        if self.terms.pop(part, None) is not None:
            log.info("released the partition", extra={"partition": self.context.views.name_of(part), "why": detail})
            self.on_fenced(part)

    def owns(self, part: PartitionId) -> bool:
        return part in self.terms

    def leader_epoch(self, part: PartitionId) -> int:
        term = self.terms.get(part)
        return -1 if term is None else term.epoch

    def is_current_leader(self, topic: str, part: PartitionId, epoch: int) -> bool:
        """Check the head, which a new leader writes before anything else."""
        bucket = self.context.bucket
        stored = read_head(bucket.store, bucket.keys, topic, part.topic_id, part.partition)
        return stored is not None and (stored.head.epoch, stored.head.node) == (epoch, self.context.node)

    def is_log_reconciled(self, view: PartitionView) -> bool:
        """Always False, because Kafka manages its own local log."""
        return False

    def observe_head(self, part: PartitionId, head: HeadSummary | None) -> None:
        """Schedule a head write if a scan found another writer's head. The write shows whether the scan was stale."""
        term = self.terms.get(part)
        if term is not None and self._is_foreign(term, head) and head_version(head) != term.observed_head:
            term.observed_head = head_version(head)
            self.context.catalog.mark_head_dirty(part)

    def release_if_replaced(self, part: PartitionId, head: Head) -> None:
        """Release the partition if another writer has stored *head* since it was acquired."""
        if part in self.terms and self._is_foreign(self.terms[part], head):
            self.mark_fenced(part, "its head was changed")

    def _is_foreign(self, term: Term, head: Head | HeadSummary | None) -> bool:
        return head is not None and head.incarnation != self.incarnation and head_version(head) != term.loaded_head
