"""Verification findings and their verdicts, including those for the offsets of a segment that have no record."""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import pairwise

from tierd.base.errors import Exit
from tierd.base.ids import Uuid
from tierd.base.offset_ranges import Span, intersect, merge_spans, uncovered
from tierd.base.text import counted
from tierd.config.cleanup_policy import CleanupPolicy
from tierd.remote.format.documents import Id
from tierd.remote.format.heads import ALL_OFFSETS, HeadFields, LossMap, LossState
from tierd.remote.format.rewrites import is_rewritten, is_thinned
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries
from tierd.storage.state.offset_gaps import merge_gaps

# --- Finds the offsets of a committed segment that have no record, and decides whether they are lost. No I/O.
# A segment covers all offsets up to the next segment's base, whatever records it holds. Compaction removes records
# legitimately, so a missing offset is a FAILURE only with proof of a loss, and a WARNING otherwise.
COMPACTED = "some offsets have no record; the topic is or was compacted"
UNEXPLAINED = "compaction could explain this, but the bucket does not record whether the topic was compacted"
RECORDED_LOSS = "records are missing: their loss was recorded when the partition was archived"
_THINNED = "some offsets have no record; tierd has compacted the segment, or erased keys from it"
_INDEXED = "records are missing: the segment's indexes refer to records that it does not contain"
_NOT_COMPACTED = "records are missing, and the topic's cleanup policy does not include compaction"
_MAX_RANGES = 20
"""Per segment and reason. More ranges are reported as one, from the first to the last."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LossEvidence:
    """What the bucket records about a partition that proves or excuses missing offsets."""

    log_start: int = 0
    compacted_below: int | None = None
    """Compaction may have removed records below this offset, and none at or above it. None: not recorded."""
    losses: LossMap = field(default_factory=LossMap)
    purged_to: int = 0
    """For a repartition topic, Kafka has deleted the offsets below this one."""
    erased_keys_to: int = 0
    """Batches below this offset may lack the records of erased keys."""

    @classmethod
    def of(cls, head: HeadFields | None, config: Mapping[str, str]) -> LossEvidence:
        """Build the evidence from the partition's head and the topic's *config*.

        The head takes precedence over a `delete` policy in *config*, which has only the topic's current settings.
        """
        policy = CleanupPolicy.of(config)
        compacted_below = None if head is None else head.compacted_below
        if policy.is_compacted:
            compacted_below = ALL_OFFSETS
        elif policy is not CleanupPolicy.UNKNOWN and compacted_below is None:
            compacted_below = 0
        if head is None:
            return cls(compacted_below=compacted_below)
        return cls(
            log_start=head.log_start,
            compacted_below=compacted_below,
            losses=LossMap.of(head),
            purged_to=head.purged_to,
            erased_keys_to=head.rewrites.erased_keys_to if head.rewrites else 0,
        )


@dataclass(slots=True)
class Coverage:
    """The offsets of a segment over [base, next_base) that no batch covers. Add all batches in order."""

    base: int
    next_base: int
    lost: Sequence[Span] = ()
    """The recorded losses. A marker in one covers nothing, because it was written in place of a lost record."""
    indexed: list[int] = field(default_factory=list)
    """The offsets to which the offset and time indexes refer."""
    has_compacted_batch: bool = False
    """A batch has fewer records than offsets. Only compaction writes such a batch."""
    _holes: list[Span] = field(default_factory=list)
    _end: int | None = None

    def add(self, header: BatchHeader) -> None:
        expected = self.base if self._end is None else self._end
        is_in_gap = header.control and any(start <= header.base_offset < stop for start, stop in self.lost)
        if (covered_from := header.next_offset if is_in_gap else header.base_offset) > expected:
            self._holes.append((expected, covered_from))
        self._end = header.next_offset
        may_be_emptied_by_restore = header.control and not header.transactional
        self.has_compacted_batch |= header.count <= header.last_offset_delta and not may_be_emptied_by_restore

    def extend_to(self, next_offset: int) -> None:
        """Add batches that have a record for every offset from the last added batch up to *next_offset*."""
        self._end = next_offset

    @property
    def holes(self) -> list[Span]:
        end = self.base if self._end is None else self._end
        return [*self._holes, (end, self.next_base)] if end < self.next_base else self._holes


def indexed_offsets(offsets: OffsetEntries | None, times: TimeEntries | None) -> Iterator[int]:
    """The offsets to which the entries of both indexes refer. Compaction rewrites the indexes with the segment."""
    if offsets is not None:
        yield from (offsets.base + relative for relative in offsets.relatives)
    if times is not None:
        yield from (offset for time_ms, offset in zip(times.timestamps, times.offsets, strict=True) if time_ms >= 0)


def check_coverage(coverage: Coverage, evidence: LossEvidence, segment_id: Uuid) -> list[Finding]:
    """Report the exact missing offsets of a segment whose batches have all been read."""
    start = max(coverage.base, evidence.log_start)
    holes = intersect(coverage.holes, start, coverage.next_base)
    indexed = sorted(coverage.indexed)
    recorded = merge_spans(part for hole in holes for part in intersect(evidence.losses.recorded, *hole))
    holes = [part for hole in holes for part in uncovered(evidence.losses.recorded, *hole)] if recorded else holes
    in_index = [hole for hole in holes if bisect_right(indexed, hole[1] - 1) > bisect_right(indexed, hole[0] - 1)]
    holes = sorted(set(holes) - set(in_index))
    findings = _report_recorded_loss(recorded, segment_id)
    findings += _findings(Verdict.FAILURE, in_index, _INDEXED, segment_id)
    if is_thinned(segment_id):
        return [*findings, _thinned(start, coverage.next_base, segment_id)]
    has_compacted_batch = coverage.has_compacted_batch
    if has_compacted_batch and coverage.base < evidence.erased_keys_to:  # an erasure removes no batch
        findings.append(_thinned(start, coverage.next_base, segment_id))
        has_compacted_batch = False
    compacted_below = ALL_OFFSETS if has_compacted_batch else evidence.compacted_below
    if compacted_below is None:
        findings += _findings(Verdict.WARNING, holes, f"no record has these offsets; {UNEXPLAINED}", segment_id)
        return findings
    findings += _findings(Verdict.FAILURE, intersect(holes, compacted_below, ALL_OFFSETS), _NOT_COMPACTED, segment_id)
    if has_compacted_batch or intersect(holes, 0, compacted_below):
        findings.append(_compacted(start, min(coverage.next_base, compacted_below), segment_id))
    return findings


def check_record_count(
    span: Span, records: int | None, evidence: LossEvidence, segment_id: Uuid, *, index_proves_loss: bool = False
) -> list[Finding]:
    """Report missing offsets of the segment over *span* from its recorded number of *records* (None: unknown). The
    count does not tell which offsets are missing, so most findings cover the whole segment."""
    base, stop = span
    start = max(base, evidence.log_start)
    recorded = intersect(evidence.losses.recorded, start, stop)  # markers may fill their offsets
    findings = _report_recorded_loss(recorded, segment_id)
    if records is None or records >= _count_offsets(evidence, base, stop):
        return findings
    missing = stop - base - records
    verb = "has" if missing == 1 else "have"
    count = f"{missing} of the {counted(stop - base, 'offset')} of segment {base} {verb} no record"
    hint = f" ({count}; --deep lists them)" if records else ""
    compacted_below = evidence.compacted_below
    if index_proves_loss:
        return [*findings, Finding(Verdict.FAILURE, start, stop, _INDEXED + hint, segment_id)]
    if is_thinned(segment_id) or base < evidence.erased_keys_to:
        return [*findings, _thinned(start, stop, segment_id)]
    if compacted_below is None:
        return [*findings, Finding(Verdict.WARNING, start, stop, f"{count}; {UNEXPLAINED}", segment_id)]
    uncompacted = max(start, compacted_below)
    if records < _count_offsets(evidence, uncompacted, stop):
        findings.append(Finding(Verdict.FAILURE, uncompacted, stop, _NOT_COMPACTED + hint, segment_id))
    if start < compacted_below:
        findings.append(_compacted(start, min(stop, compacted_below), segment_id))
    elif records >= _count_offsets(evidence, start, stop):
        reason = f"{count}; they may be below the log start offset"
        findings.append(Finding(Verdict.WARNING, start, stop, reason, segment_id))
    return findings


def _count_offsets(evidence: LossEvidence, start: int, stop: int) -> int:
    """The number of offsets in [start, stop) that are not recorded as lost."""
    return sum(end - begin for begin, end in uncovered(evidence.losses.recorded, start, stop))


def _compacted(start: int, stop: int, segment_id: Uuid) -> Finding:
    """Return the warning for offsets [start, stop), which compaction may have removed.

    Its reason is the same for every segment, so that the segments of a compacted partition merge into one range.
    """
    return Finding(Verdict.WARNING, start, stop, COMPACTED, segment_id, FindingKind.COMPACTED)


def _thinned(start: int, stop: int, segment_id: Uuid) -> Finding:
    """Like `_compacted`, for records that a rewrite has removed on purpose, whatever the topic's cleanup policy is."""
    return Finding(Verdict.OK, start, stop, _THINNED, segment_id, FindingKind.COMPACTED)


def _report_recorded_loss(spans: list[Span], segment_id: Uuid) -> list[Finding]:
    findings = _findings(Verdict.FAILURE, spans, RECORDED_LOSS, segment_id)
    return [replace(finding, kind=FindingKind.RECORDED_LOSS) for finding in findings]


def _findings(verdict: Verdict, spans: Sequence[Span], reason: str, segment_id: Uuid) -> Iterator[Finding]:
    if len(spans) > _MAX_RANGES:
        count = sum(stop - start for start, stop in spans)
        spans, reason = [(spans[0][0], spans[-1][1])], f"{reason} ({count} offsets in {len(spans)} ranges)"
    return (Finding(verdict, start, stop, reason, segment_id) for start, stop in spans)


# --- Verification findings, and their aggregation into a verdict for each offset range. No I/O.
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
    random_bytes = segment_id.raw[-6:] if is_rewritten(segment_id) else segment_id.raw[:8]
    position = int.from_bytes(random_bytes, "big") % 10_000
    return (position - turn * share) % 10_000 < share
