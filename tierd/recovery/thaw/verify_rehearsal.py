"""Rehearses `tierd verify`, with its sample, budget and checkpoint. Blocking."""

from collections.abc import Sequence
from dataclasses import replace

from tierd.base.clock import Clock
from tierd.reader.verify.checkpoint import Budget, Cost, LocalState, VerifyCheckpoint
from tierd.reader.verify.findings import Finding, LossEvidence, Verdict
from tierd.reader.verify.partition_check import SegmentToVerify
from tierd.reader.verify.segment_check import estimate_cost
from tierd.reader.verify.verifier import Verifier
from tierd.recovery.thaw.needed_objects import NeededObjects
from tierd.remote.object_keys import ObjectKind
from tierd.remote.stores.factory import Bucket


def rehearse_verification(
    bucket: Bucket,
    clock: Clock,
    checkpoint: VerifyCheckpoint,
    budget: Budget,
    topics: Sequence[str],
    local: LocalState | None,
    needed: NeededObjects,
) -> None:
    """Add what a run from *checkpoint* would read. Raises like `Verifier.run`."""

    class Rehearsal(Verifier):
        def _check_objects(self, segment: SegmentToVerify, evidence: LossEvidence) -> list[Finding]:
            if not checkpoint.deep:
                return super()._check_objects(segment, evidence)
            needed.add_segments([segment.row.remote])
            self._store.charge(_find_spent(segment))
            return []

        def _verify_wal(self) -> None:
            self._checkpoint = replace(checkpoint, deep=False)  # the preambles show which objects are archived
            super()._verify_wal()

    verifier = Rehearsal(
        bucket, clock, checkpoint, budget=budget, threads=None, save=_ignore, report=_ignore, local=local, topics=topics
    )
    if verifier.run().verdict is Verdict.FAILURE:
        needed.problems.append("the verification has already found a failure, which it reports without --thaw")


def _find_spent(segment: SegmentToVerify) -> Cost:
    """Return what a deep check takes from the budget. It does not download a manifest that the listing has read."""
    cost = estimate_cost(segment, deep=True)
    return cost if segment.manifest is None else cost.plus(Cost(-1, -segment.objects[ObjectKind.MANIFEST].size))


def _ignore(_: object) -> None:
    pass
