"""Verification findings, and their aggregation into a verdict for each offset range. No I/O."""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import pairwise

from tierd.base.exit_codes import Exit
from tierd.base.ids import Uuid
from tierd.remote.metadata.json_document import Id
from tierd.remote.metadata.loss_map import LossMap, LossState
from tierd.storage.state.offset_gaps import merge_gaps


class Verdict(StrEnum):
    """The result of verifying an offset range. The members are in ascending order of severity."""

    OK = "OK"
    WARNING = "WARNING"
    """No new loss is proven, but some offsets have no record, metadata is missing, or a check could not be made."""
    FAILURE = "FAILURE"
    """Records are lost, or reading them fails or returns wrong results."""


_ORDER = tuple(Verdict)


class FindingKind(StrEnum):
    """The findings that a caller acts on. The values are stored in checkpoints and appear in JSON."""

    NOT_CHECKED = "not checked"
    """The segment cannot be read now: its key is missing, or it is in an archive storage class."""
    RECORDED_LOSS = "recorded loss"
    """The loss was recorded when the partition was archived, so no repair is possible."""
    UNINDEXED_TRANSACTION = "unindexed transaction"
    """No transaction index lists a transaction that was or may have been aborted. `--heal` adds the entry."""
    COMPACTED = "compacted"
    """Some offsets have no record, which compaction explains."""
    UNVERIFIED = "unverified"
    """The offsets are in an unverified range."""
    PURGED = "purged"
    """An application had consumed and purged the records before they were archived."""
    WAL = "wal"
    """The offsets follow the segments, so only the write-ahead log can have them."""
    OTHER = "other"


@dataclass(frozen=True, slots=True)
class Finding:
    verdict: Verdict
    start: int
    stop: int
    reason: str
    segment_id: Id | None = None
    """The segment whose check made the finding. None for a finding from the partition's metadata."""
    kind: FindingKind = FindingKind.OTHER


@dataclass(frozen=True, slots=True)
class RangeVerdict:
    verdict: Verdict
    start: int
    stop: int
    reasons: tuple[str, ...] = ()
    kinds: tuple[FindingKind, ...] = field(default=(), compare=False)


def choose_exit_code(verdict: Verdict, *, is_complete: bool) -> Exit:
    """A run that has reached its budget does not show that the rest is intact."""
    if verdict is Verdict.FAILURE:
        return Exit.FAILED
    return Exit.DONE if is_complete else Exit.PINNED


def worst_verdict(verdicts: Iterable[Verdict]) -> Verdict:
    """Return the most severe verdict, or OK if there is none."""
    return max(verdicts, key=_ORDER.index, default=Verdict.OK)


def range_verdicts(
    checked: Iterable[tuple[int, int]], findings: Sequence[Finding], losses: LossMap
) -> list[RangeVerdict]:
    """Split the *checked* offsets and those with *findings* into ranges that have the same verdict and reasons.

    A failure inside an accepted gap becomes a warning, and purged offsets are OK. Offsets that were not checked and
    have no finding are omitted.
    """
    known = list(merge_gaps((*checked, *((finding.start, finding.stop) for finding in findings))))
    spans = [*known, *((finding.start, finding.stop) for finding in findings), *losses.gap_spans]
    spans += ((gap.start, gap.stop) for gap in losses.expired)
    cuts = sorted({at for span in spans for at in span})
    upcoming, active = deque(sorted(findings, key=lambda finding: finding.start)), list[Finding]()
    result: list[RangeVerdict] = []
    for start, stop in pairwise(cuts):
        while upcoming and upcoming[0].start <= start:
            active.append(upcoming.popleft())
        active = [finding for finding in active if finding.stop > start]
        while known and known[0][1] <= start:
            del known[0]
        if known and known[0][0] <= start:
            _add(result, _range_verdict(start, stop, active, losses))
    return result


def _range_verdict(start: int, stop: int, findings: Sequence[Finding], losses: LossMap) -> RangeVerdict:
    verdict = worst_verdict(finding.verdict for finding in findings)
    state = losses.find_state(start)
    is_absent = all(finding.segment_id is None or finding.kind is FindingKind.RECORDED_LOSS for finding in findings)
    if state is LossState.PURGED and is_absent:
        return RangeVerdict(Verdict.OK, start, stop, tuple(losses.list_reasons(start, stop)), (FindingKind.PURGED,))
    if state.is_accepted and verdict is Verdict.FAILURE:
        reason = losses.list_reasons(start, stop)[0]
        return RangeVerdict(Verdict.WARNING, start, stop, (f"accepted as lost: {reason}",), (FindingKind.OTHER,))
    reasons = tuple(dict.fromkeys(finding.reason for finding in findings))
    kinds = tuple(dict.fromkeys(finding.kind for finding in findings))
    return RangeVerdict(verdict, start, stop, reasons, kinds)


def _add(result: list[RangeVerdict], new: RangeVerdict) -> None:
    last = result[-1] if result else None
    if last is not None and (last.stop, last.verdict, last.reasons) == (new.start, new.verdict, new.reasons):
        result[-1] = replace(new, start=last.start)
    else:
        result.append(new)


def is_in_sample(segment_id: Uuid, percent: float, turn: int) -> bool:
    """Return whether the segment is in the sample of pass *turn*. 100 / *percent* passes cover all segments."""
    share = round(percent * 100)
    position = int.from_bytes(segment_id.raw[:8], "big") % 10_000
    return (position - turn * share) % 10_000 < share
