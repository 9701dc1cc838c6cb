"""Fencing in watch mode, where one tierd runs on each Kafka broker and all of them share a bucket.

`tiering/core/ownership.py` explains the rule for the other modes, and the interface. Here there is no claim: Kafka has
already elected a leader for each partition, and the tierd on that broker owns the partition's objects. But each tierd
learns of an election late, so the old and the new owner can write at the same time.

The *head* is the partition's metadata object, which lists its segments. A *pin* is a hard link that keeps one of
Kafka's files until a head lists its records. So a head must never be replaced by one that lacks its segments merely
because the writer did not know them: their pins may be gone. Three things prevent that:

1. Heads are written conditionally, so a writer always knows the head that it replaces.
2. A head records Kafka's leader epoch, and a lower epoch never replaces a higher one (`remote/metadata/heads.py`).
3. An owner replaces only its own head, or the one from which it loaded its catalog (`prepare_head`). Any other head is
   *foreign*, whatever its epoch. The owner then releases the partition, and loads it again if it still leads it.

A former leader may still commit a segment, since the check before a manifest looks only at local state. That is
harmless: either the new leader's listing adds the segment to its head, or readers ignore it as an unlisted segment of
an older epoch. `leader_takeover.py` acquires a partition, with the steps in remote/PROTOCOLS.md, "Watch mode".
"""

import logging
import os
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from tierd.archive.inventory.head_summary import HeadSummary
from tierd.base.ids import PartitionId, Uuid
from tierd.remote.errors import ClaimLost
from tierd.remote.metadata.heads import Head, read_head
from tierd.remote.segment.epoch_start import EpochStart
from tierd.storage.view import PartitionView
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.ownership import Ownership
from tierd.watch.model.head_coverage import find_reused_start, with_begun_at, with_lower_log_start

log = logging.getLogger(__name__)


class _HeadWrite(NamedTuple):
    incarnation: Uuid
    updated_ms: int
    copied_to: int | None
    entry_count: int


HeadVersion = _HeadWrite | None
"""Identifies one version of a head. None means that there is no head."""


def head_version(head: Head | HeadSummary | None) -> HeadVersion:
    if head is None:
        return None
    return _HeadWrite(head.incarnation, head.updated_ms, head.copied_to, head.entry_count)


@dataclass(slots=True)
class Term:
    """One period in which this tierd owns a partition because the watched broker leads it."""

    epoch: int
    """Kafka's leader epoch."""
    epoch_history: tuple[EpochStart, ...]
    """The offsets at which the leader epochs start in the broker's log."""
    loaded_head: HeadVersion
    """The head from which the catalog was loaded."""
    observed_head: HeadVersion = None
    """The last head by another writer that a bucket scan has found."""
    earlier_start: int | None = None
    """Kafka's log start offset, if the archive began above it."""


@dataclass(slots=True)
class LeaderOwnership(Ownership):
    """Owns each partition that has a term. Its incarnation, a random id, marks the heads that this process writes."""

    context: TiererContext
    terms: dict[PartitionId, Term] = field(default_factory=dict)
    """The partitions that the broker leads and that this tierd has acquired."""
    on_fenced: Callable[[PartitionId], None] = lambda _: None
    _incarnation: Uuid = field(default_factory=lambda: Uuid(os.urandom(16)))

    @property
    def incarnation(self) -> Uuid:
        return self._incarnation

    async def verify(self, max_age_ms: int = 0) -> bool:
        """Send no request. "Held" means only that the bucket is usable; `owns` decides for each partition."""
        return self.context.held

    def require_can_commit(self, part: PartitionId, epoch: int) -> None:
        is_same_term = part in self.terms and self.leader_epoch(part) == epoch
        if not is_same_term:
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
        new = replace(new, lineage=term.epoch_history)
        if old is None:
            return replace(new, begun_at=new.log_start)
        return _continue_head(with_begun_at(old), new, term)

    def mark_fenced(self, part: PartitionId, detail: str) -> None:
        """Release the partition. It is acquired again if the broker still leads it."""
        if self.terms.pop(part, None) is not None:
            log.info(
                "stopped uploading the partition", extra={"partition": self.context.views.name_of(part), "why": detail}
            )
            self.on_fenced(part)

    def owns(self, part: PartitionId) -> bool:
        return part in self.terms

    def leader_epoch(self, part: PartitionId) -> int:
        term = self.terms.get(part)
        return -1 if term is None else term.epoch

    def is_current_leader(self, topic: str, part: PartitionId, epoch: int) -> bool:
        """Check the head, which a new leader writes before anything else."""
        bucket = self.context.bucket
        stored = read_head(bucket.store, bucket.keys, topic, part.topic_id, part.partition, omits=lambda page: True)
        return stored is not None and (stored.head.epoch, stored.head.node) == (epoch, self.context.node)

    def is_log_reconciled(self, view: PartitionView) -> bool:
        """Always False, because Kafka manages its own local log."""
        return False

    def observe_head(self, part: PartitionId, head: HeadSummary | None) -> None:
        """Schedule a head write if a scan found another writer's head. The write shows whether the scan was stale."""
        term = self.terms.get(part)
        if term is None or not self._is_foreign(term, head):
            return
        version = head_version(head)
        is_first_sighting = version != term.observed_head
        if is_first_sighting:
            term.observed_head = version
            self.context.catalog.mark_head_dirty(part)

    def release_if_replaced(self, part: PartitionId, head: Head) -> None:
        """Release the partition if another writer has stored *head* since it was acquired."""
        if part in self.terms and self._is_foreign(self.terms[part], head):
            self.mark_fenced(part, "its head was changed")

    def _is_foreign(self, term: Term, head: Head | HeadSummary | None) -> bool:
        """Return whether another process has written *head* since the term began."""
        if head is None or head.incarnation == self.incarnation:
            return False
        return head_version(head) != term.loaded_head


def _continue_head(old: Head, new: Head, term: Term) -> Head:
    """Return *new* with what only *old* records: the offset at which archiving began, and the epochs of an erasure.

    The log start offset is lowered if Kafka has records below it that the archive still needs.
    """
    new = replace(
        new,
        begun_at=old.begun_at,
        erased_epoch_end=old.erased_epoch_end,
        erased_before_epoch=old.erased_before_epoch,
    )
    if term.earlier_start is not None:
        new = with_lower_log_start(new, term.earlier_start)
    # An unclean election may have truncated Kafka's log below the head's log start offset, and reused those offsets.
    reused_start = find_reused_start(old, term.epoch_history)
    if reused_start is None:
        return new
    begun_at = None if old.begun_at is None else min(old.begun_at, reused_start)
    return replace(new, log_start=reused_start, begun_at=begun_at)
