"""Fencing when tierd is the broker: each run writes a claim object, and the newest claim owns the whole bucket."""

import logging
from dataclasses import dataclass, field, replace

from tierd.base.errors import RemoteUnavailable, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.text import printable
from tierd.remote.errors import ClaimLost, ClaimMissing
from tierd.remote.metadata import claims
from tierd.remote.metadata.heads import Head
from tierd.remote.status.failures import Operation
from tierd.remote.status.views import Claim, ClaimState
from tierd.remote.transfer.priority import Priority, use_priority
from tierd.storage.view import PartitionView
from tierd.tiering.core.claim_check import SharedCheck
from tierd.tiering.core.context import TiererContext
from tierd.tiering.core.ownership import Ownership
from tierd.tiering.model.options import COMMIT_WITHIN_MS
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
            context.claim_status.suspend(context.bucket.url, context.bucket.keys.owner(context.claim.epoch))
        except TierdError as error:  # includes a newer claim that cannot be read: nothing is written meanwhile
            if not isinstance(error, RemoteUnavailable):
                log.error("cannot verify bucket ownership: %s", error)
            context.claim_status.verify_error = f"cannot read the claim: {printable(str(error))}"
            context.failures.failed(Operation.CLAIM, error)
            return False
        context.claim_status.verify_error = None
        context.failures.succeeded(Operation.CLAIM)
        return context.held

    def require_can_commit(self, part: PartitionId, epoch: int) -> None:
        self.check.require(COMMIT_WITHIN_MS)

    def confirm_commit(self) -> None:
        self.check.require(0)

    def prepare_head(self, part: PartitionId, old: Head | None, new: Head) -> Head:
        """Do not pass on a log start offset that was altered in the bucket."""
        row = self.context.catalog.partition(part)
        log_start = 0 if row is None else row.log_start or 0
        if old is None or new.log_start <= log_start:
            return new
        written = self.context.catalog.heads.written().get(part)
        corrected = correct_head(old, None if written is None else written.head, None)
        if corrected.log_start == old.log_start:
            return new
        log.error(
            "a head had a log start offset that tierd did not write", extra={"of": f"{old.topic}-{old.partition}"}
        )
        return replace(new, log_start=max(log_start, corrected.log_start))

    def mark_fenced(self, part: PartitionId, detail: str) -> None:
        self._mark_claim_lost(detail)

    def owns(self, part: PartitionId) -> bool:
        return True

    def leader_epoch(self, part: PartitionId) -> int:
        return self.context.claim.epoch

    def is_current_leader(self, topic: str, part: PartitionId, epoch: int) -> bool:
        """Always False, because own mode has no Kafka leaders."""
        return False

    def is_log_reconciled(self, view: PartitionView) -> bool:
        return self.context.held and view.leader_epoch == self.context.claim.epoch

    def _mark_claim_lost(self, detail: str) -> None:
        self.context.claim_status.update(Claim(state=ClaimState.LOST, epoch=self.context.claim.epoch, detail=detail))

    def _require_newest_claim(self) -> None:
        bucket = self.context.bucket
        with use_priority(Priority.METADATA):  # callers of any priority wait for this request
            claims.check_not_fenced(bucket.store, bucket.keys, self.context.claim.epoch, must_exist=True)
