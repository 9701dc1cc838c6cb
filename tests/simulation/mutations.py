"""Safety rules that `--disable` turns off, each by replacing one function of tierd."""

import pkgutil
import sys
from pathlib import Path

_OWNERSHIP = "tierd.tiering.core.claim_ownership:BucketClaimOwnership"
_WATCH = "tierd.tiering.watch"
_OVERLAPS = "tierd.tiering.catalog.overlap_resolution"


def replacing(owner, name, replacement):
    """Return a mutation that sets the attribute *name* of the module or class *owner*."""

    def mutate():
        assert hasattr(pkgutil.resolve_name(owner), name), f"{owner} has no {name}"
        setattr(pkgutil.resolve_name(owner), name, replacement)

    return mutate


def returning(owner, name, result=None):
    return replacing(owner, name, lambda *_, **__: result)


def skipping_check_in(*modules):
    """Return a mutation after which the ownership checks of these modules send no request."""

    async def assume(ownership):
        return ownership.context.held

    def verify(ownership, *arguments):
        caller = sys._getframe(1)
        caller = caller.f_back if caller.f_code.co_name == "require_ownership" else caller
        return assume(ownership) if Path(caller.f_code.co_filename).stem in modules else real(ownership, *arguments)

    real = pkgutil.resolve_name(_OWNERSHIP).verify
    return replacing(_OWNERSHIP, "verify", verify)


async def _continue_at_once(*_):
    pass


def _put_head_unconditionally():
    codec = pkgutil.resolve_name("tierd.remote.metadata.heads:HEAD")
    real = type(codec).put

    def put(self, *arguments, **conditions):
        return real(self, *arguments, **({} if self is codec else conditions))

    type(codec).put = put


def _trust_any_leader(replicas, reported):
    return {replica.id: reported[replica.name] for replica in replicas if replica.name in reported}


MUTATIONS = {
    "overlap-later-run": returning(_OVERLAPS, "extends_into_later_run", False),
    "overlap-unlisted": returning(_OVERLAPS, "is_unlisted_and_older_than_head", False),
    "overlap-accepted-gap": returning(_OVERLAPS, "is_in_accepted_gap", False),
    "overlap-erased": returning(_OVERLAPS, "is_erased", False),
    "overlap-ranking": replacing(_OVERLAPS, "rank_segment", lambda segment, _: segment.remote.segment_id),
    "head-epoch": returning("tierd.remote.metadata.heads", "_fences", False),
    "own-fence": returning("tierd.tiering.startup.claim_acquirer", "needs_fence", False),
    "own-fence-wait": replacing(
        "tierd.tiering.startup.claim_acquirer:ClaimAcquirer", "_wait_after_fence", _continue_at_once
    ),
    "own-foreign-claim": returning("tierd.tiering.startup.bucket_reconciler", "check_owner"),
    "own-pending-claim": returning("tierd.tiering.startup.claim_acquirer", "find_claim_conflict"),
    "own-divergence": returning("tierd.tiering.startup.bucket_reconciler", "find_diverged", {}),
    "own-lower-end-offset": returning("tierd.tiering.startup.bucket_reconciler:BucketReconciler", "_lower_end_offsets"),
    "own-before-manifest": returning(_OWNERSHIP, "require_can_commit"),
    "own-after-manifest": returning(_OWNERSHIP, "confirm_commit"),
    "own-periodic": skipping_check_in("base_tierer"),
    "own-before-head": skipping_check_in("publisher", "own_tierer", "gap_manager"),
    "own-before-eviction": skipping_check_in("evictor", "evict_command", "manager"),
    "own-before-delete": skipping_check_in("remote_deleter", "manager"),
    "own-before-sweep": skipping_check_in("sweeper"),
    "own-before-erase": skipping_check_in("own_eraser"),
    "head-if-match": _put_head_unconditionally,
    "watch-head-incarnation": returning(f"{_WATCH}.leader_ownership:LeaderOwnership", "_is_foreign", False),
    "watch-before-manifest": returning(f"{_WATCH}.leader_ownership:LeaderOwnership", "require_can_commit"),
    "watch-topic-file": returning(f"{_WATCH}.leader_ownership:LeaderOwnership", "is_current_leader", True),
    "watch-second-listing": replacing(f"{_WATCH}.leader_takeover:LeaderTakeover", "reload", lambda *words: words[3]),
    "watch-divergence": returning(f"{_WATCH}.leader_takeover", "first_divergent_offset"),
    "watch-divergent-pins": returning(f"{_WATCH}.pin_manager", "divergence_start"),
    "watch-divergent-gap": returning(f"{_WATCH}.gap_filler:GapFiller", "_require_not_divergent"),
    "watch-replica-epoch": replacing(f"{_WATCH}.cluster_poller", "applicable_ends", _trust_any_leader),
}
