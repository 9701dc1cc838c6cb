"""The ownership checks of a run that has claimed the bucket. `ownership.py` explains the whole rule and its terms.

A write must never proceed on a check that did not pass. The result of a check decides as follows:

    The check finds                       `verify` returns    The claim becomes
    this run's claim and no later one     True                unchanged
    a later claim                         False               lost
    neither of them                       False               pending, until the objects are back
    an error, or an unreadable claim      False               unchanged, so the next call checks again

The two checks around a manifest run in an upload's thread. They only raise, and after ClaimLost the upload calls
`mark_fenced`.
"""

import logging
from contextlib import suppress
from dataclasses import dataclass, field, replace

from tierd.base.errors import DiskFull, RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import printable
from tierd.reader.catalog.catalog import OTHER_OWNER
from tierd.remote.errors import ClaimLost, ClaimMissing
from tierd.remote.format import claims
from tierd.remote.format.failures import Operation
from tierd.remote.format.heads import Head
from tierd.remote.format.views import Claim, ClaimState
from tierd.remote.transfer.priority import Priority, use_priority
from tierd.storage.view import PartitionView
from tierd.tiering.context.tierer_context import TiererContext
from tierd.tiering.fencing.ownership import Ownership, SharedCheck
from tierd.tiering.interface.options import COMMIT_WITHIN_MS
from tierd.tiering.startup.comparison import correct_head

log = logging.getLogger(__name__)


@dataclass(slots=True)
class BucketClaimOwnership(Ownership):
    """Checks ownership with one LIST request for its own and newer claims. Once fenced, it stays fenced."""

    context: TiererContext
    check: SharedCheck = field(init=False)

    def __post_init__(self) -> None:
        self.check = SharedCheck(self._require_newest_claim, self.context.clock)

    @property
    def incarnation(self) -> Uuid | None:
        run = self.context.claim_status.run
        return None if run is None else run.incarnation

    async def verify(self, max_age_ms: int = 0) -> bool:
        context = self.context
        if not context.held:
            return False
        try:
            if not self.check.is_fresh(max_age_ms):
                await context.blocking(lambda: self.check.require(max_age_ms))
        except ClaimLost as lost:
            self._mark_claim_lost(str(lost))
        except ClaimMissing:
            claim_key = context.bucket.keys.owner(context.claim.epoch)
            context.claim_status.suspend(context.bucket.url, claim_key)
        except TierdError as error:
            self._record_failed_check(error)
            return False
        # The bucket has responded, whether or not this run still owns it.
        context.claim_status.verify_error = None
        context.failures.succeeded(Operation.CLAIM)
        return context.held

    def _record_failed_check(self, error: TierdError) -> None:
        if not isinstance(error, RemoteUnavailable):
            log.error("cannot verify bucket ownership: %s", error)
        self.context.claim_status.verify_error = f"cannot read the claim: {printable(str(error))}"
        self.context.failures.failed(Operation.CLAIM, error)

    def require_can_commit(self, part: PartitionId, epoch: int) -> None:
        """A recent check suffices, because `confirm_commit` follows."""
        self.check.require(max_age_ms=COMMIT_WITHIN_MS)

    def confirm_commit(self) -> None:
        """Check the claim after a manifest was written.

        Only a check that starts after the manifest was written proves that no fence preceded the manifest.
        """
        self.check.require(max_age_ms=0)

    def prepare_head(self, part: PartitionId, old: Head | None, new: Head) -> Head:
        """Do not pass on a log start offset that was altered in the bucket, because it would delete records.

        *new* has taken over the log start offset of *old* if that is higher than the catalog's.
        """
        row = self.context.catalog.partition(part)
        catalog_start = 0 if row is None else row.log_start or 0
        if old is None or new.log_start <= catalog_start:
            return new
        last_write = self.context.catalog.heads.written().get(part)
        written_head = None if last_write is None else last_write.head
        corrected = correct_head(old, written_head, latest_start=None)
        was_altered = corrected.log_start != old.log_start
        if not was_altered:
            return new
        log.error(
            "a head had a log start offset that tierd did not write", extra={"of": f"{old.topic}-{old.partition}"}
        )
        return replace(new, log_start=max(catalog_start, corrected.log_start))

    def mark_fenced(self, part: PartitionId, detail: str) -> None:
        """One claim covers all partitions, so all are lost."""
        self._mark_claim_lost(detail)

    def owns(self, part: PartitionId) -> bool:
        return True

    def leader_epoch(self, part: PartitionId) -> int:
        return self.context.claim.epoch

    def is_current_leader(self, topic: str, part: PartitionId, epoch: int) -> bool:
        """Always False, because own mode has no Kafka leaders."""
        return False

    def is_log_reconciled(self, view: PartitionView) -> bool:
        """The broker gives a log this run's epoch only after it has applied the startup's repairs to it."""
        return self.context.held and view.leader_epoch == self.context.claim.epoch

    def _mark_claim_lost(self, detail: str) -> None:
        context = self.context
        context.claim_status.update(Claim(state=ClaimState.LOST, epoch=context.claim.epoch, detail=detail))
        if not context.catalog.get(OTHER_OWNER):
            with suppress(DiskFull):
                context.catalog.put(OTHER_OWNER, detail)

    def _require_newest_claim(self) -> None:
        bucket = self.context.bucket
        with use_priority(Priority.METADATA):  # callers of any priority wait for this request
            claims.check_not_fenced(bucket.store, bucket.keys, self.context.claim.epoch, must_exist=True)
