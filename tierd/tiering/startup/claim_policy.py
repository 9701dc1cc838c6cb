"""The decisions of `claim_acquirer.py`: whether a fence must precede a claim, and whether a pending claim is lost.

`tiering/core/ownership.py` explains the whole rule and defines its terms. These functions write nothing and send no
request. They judge a `Reconciliation`, which is what one pass over the bucket has found, and the catalog after it.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from tierd.archive.catalog.catalog import HELD_EPOCH, Catalog
from tierd.base.ids import PartitionId
from tierd.remote.metadata.claims import OwnerClaim, is_foreign
from tierd.storage.view import PartitionView
from tierd.tiering.model.options import OpenRequest, Role
from tierd.tiering.model.repairs import RULES, Deadline, Repair, RepairKind
from tierd.tiering.startup.bucket_reconciler import Reconciliation
from tierd.tiering.startup.run_record import Run, build_claim, is_own_fence


def skips_epochs(epoch: int, newest: OwnerClaim) -> bool:
    """Return whether unclaimed epochs lie between the *newest* claim and *epoch*, as after starts without the bucket.

    Another run could claim one of those, and a conditional write of *epoch* would not notice. So a claim with first
    appends must directly follow the newest one, and a fence closes the distance first.
    """
    return epoch > newest.epoch + 1


def needs_fence(epoch: int, claims: Sequence[OwnerClaim], request: OpenRequest) -> bool:
    """Return whether a fence and a new listing must precede the claim of *epoch*. *claims* are oldest first.

    First appends exclude every segment that the listing has missed, so no other writer may be active during it.
    """
    if request.role is Role.IMPORT:
        return False  # its claim has no first appends
    if not claims:
        return request.lost_host  # the bucket may be that of watch mode, whose writers make no claims
    newest = claims[-1]
    if skips_epochs(epoch, newest):
        return True
    has_fenced_already = newest.incarnation == request.identity.incarnation
    if has_fenced_already:
        return False
    if request.lost_host:
        return True
    # After an interrupted takeover, the newest claim is this holder's fence, but the wait after it may not have ended.
    last_owner = next((claim for claim in reversed(claims) if claim.topics), newest)
    holder = request.identity.holder
    return is_foreign(last_owner, holder) or is_foreign(newest, holder)


def needs_restart_fence(found: Reconciliation, catalog: Catalog, request: OpenRequest) -> bool:
    """Return whether a restart needs a fence: to recover the write-ahead log, or because the last run may be alive.

    Unless that run has shut down cleanly here, it may be running on the host from which this one was cloned. Such a
    clone is the same holder, so `needs_fence` does not notice it.
    """
    newest = found.newest
    if found.wal.needs_recovery:
        return not is_own_fence(newest, request)
    if newest is None or newest.is_fence:
        return False
    is_restart = newest.incarnation != request.identity.incarnation and not is_foreign(newest, request.identity.holder)
    if not is_restart:
        return False
    has_run_here = _was_held_by_catalog(newest, catalog) and request.local_epoch == newest.epoch
    has_stopped_here = has_run_here and request.host.is_clean
    return not has_stopped_here


def find_claim_conflict(run: Run, found: Reconciliation, catalog: Catalog, request: OpenRequest) -> str | None:
    """Return why a run that already serves clients cannot have the claim, or None if it can.

    The run has started while the bucket was unavailable, or its tierer process has been restarted.
    """
    newest = found.newest
    if newest is not None and newest.incarnation != run.incarnation:
        is_fenced = newest.epoch >= run.epoch
        is_owned_by_other = is_foreign(newest, request.identity.holder) and not request.may_take_over
        if is_fenced or is_owned_by_other:
            return f"the bucket is claimed by {newest.describe()}"
    if run.held:
        return None  # the records beyond its first appends are its own uploads
    claim = build_claim(run, request, now_ms=0)
    for row in catalog.partitions():
        first = claim.first_append(row.part)
        if first is None or row.copied_to is None:
            continue
        would_hide_records = row.copied_to > first
        if would_hide_records:
            name = f"{row.topic}-{row.part.partition}"
            return f"{name}: the bucket has offsets up to {row.copied_to}, but this run started appending at {first}"
    return None


def find_late_repair(
    found: Reconciliation,
    views: Mapping[PartitionId, PartitionView],
    *,
    applied: Collection[Repair],
    waiting: Collection[PartitionId] = (),
) -> Repair | None:
    """Return a repair that the broker cannot apply once it serves clients, or None.

    It has *applied* those that needed no bucket, and has accepted no appends to the *waiting* partitions. *views* are
    its logs as they are now, whereas *found* was compared with those at startup.
    """
    applied_without_state = {replace(repair, state=None) for repair in applied}
    waiting_partitions = set(waiting)
    for repair in found.repairs:
        deadline = RULES[repair.kind].deadline
        if deadline is Deadline.NONE:
            continue
        if replace(repair, state=None) in applied_without_state:
            continue
        if deadline is Deadline.BEFORE_APPENDS and repair.part in waiting_partitions:
            continue
        if _is_log_start_raised(repair, views):  # by this run, as when retention frees a full bucket
            continue
        return repair
    return None


def _is_log_start_raised(repair: Repair, views: Mapping[PartitionId, PartitionView]) -> bool:
    if repair.kind is not RepairKind.RAISE_LOG_START:
        return False
    view = views.get(repair.part)
    return view is not None and view.log_start >= repair.stop


def find_epoch_still_owned(found: Reconciliation, catalog: Catalog, request: OpenRequest) -> int | None:
    """Return the newest claim's epoch if this catalog held it, and the local state is as recent as the bucket's."""
    newest = found.newest
    if newest is None:
        return None
    may_be_outdated = any(repair.kind is not RepairKind.REWRITE_HEAD for repair in found.repairs)
    if may_be_outdated or is_foreign(newest, request.identity.holder):
        return None
    return newest.epoch if _was_held_by_catalog(newest, catalog) else None


def _was_held_by_catalog(claim: OwnerClaim, catalog: Catalog) -> bool:
    """Return whether *claim* has the last epoch that this catalog has recorded as held."""
    return catalog.get(HELD_EPOCH) == str(claim.epoch)
