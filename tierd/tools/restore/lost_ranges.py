"""Decides which offsets a restored partition lacks, for a restore and for its dry run. No I/O."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from tierd.archive.verify.findings import Finding, Verdict
from tierd.archive.verify.partition_check import LOST_IN_SOURCE
from tierd.base.offset_ranges import Span
from tierd.remote.metadata.loss_map import LossState
from tierd.tiering.download.markerless_transactions import UNKNOWN_OUTCOME
from tierd.tools.restore.plan import PartitionRestorePlan


@dataclass(frozen=True, slots=True)
class LostRange:
    """Offsets [start, stop) that are missing from the bucket."""

    start: int
    stop: int
    reason: str
    accepted: bool = False


def list_lost_ranges(
    plan: PartitionRestorePlan,
    *,
    holes: Iterable[Span],
    findings: Iterable[Finding],
    unknown: Iterable[Span],
    errors: Mapping[int, str],
) -> tuple[LostRange, ...]:
    """Return the losses in offset order. Purged offsets are lost only if a group needs them.

    No segment covers the *holes*, and *errors* has the segments that have failed, by base offset. *findings* are about
    offsets inside segments. The records in *unknown* have a transaction index entry without an outcome.
    """
    missing = [(hole, _explain_hole(plan, hole, errors)) for hole in holes]
    missing += (((item.start, item.stop), item.reason) for item in findings if item.verdict is Verdict.FAILURE)
    missing += ((span, UNKNOWN_OUTCOME) for span in unknown)
    missing += ((span, LOST_IN_SOURCE) for span in plan.lost_end)
    lost = [item for span, reason in missing for item in _classify(plan, span, reason)]
    lost += (LostRange(gap.start, gap.stop, gap.reason) for gap in plan.needed)
    return tuple(sorted(lost, key=lambda item: item.start))


def _classify(plan: PartitionRestorePlan, span: Span, reason: str) -> Iterator[LostRange]:
    for start, stop, state in plan.evidence.losses.classify(*span):
        if state is not LossState.PURGED:
            yield LostRange(start, stop, reason, state.is_accepted)


def _explain_hole(plan: PartitionRestorePlan, hole: Span, errors: Mapping[int, str]) -> str:
    start, stop = hole
    losses = plan.evidence.losses
    reasons = [error for base, error in sorted(errors.items()) if start <= base < stop]
    if stop <= plan.source_start and not losses.list_unaccepted([hole]):
        reasons += losses.list_reasons(start, stop)
    return "; ".join(reasons) or "no segment has these offsets"
