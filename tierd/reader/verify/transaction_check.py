"""Checks that readers get the right outcome for the transactions that continue past a segment. Blocking."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from tierd.base.errors import CorruptFile
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.segments.log_stream import remote_batches
from tierd.reader.segments.transactions import (
    Decision,
    OpenTransaction,
    RangeTransactions,
    SegmentLookup,
    TransactionOutcome,
    follow_transactions,
    list_open,
    outcome_of,
    read_aborted,
    read_producers,
)
from tierd.reader.verify.checkpoint import Cost
from tierd.reader.verify.findings import Finding, FindingKind, LossEvidence, Verdict
from tierd.reader.verify.partition_check import PartitionCheck
from tierd.remote.errors import KeyMissing, NotFound, RequestRefused
from tierd.remote.format.heads import LossState
from tierd.remote.format.rewrites import is_rewritten
from tierd.remote.stores.factory import Bucket
from tierd.storage.format.snapshot_file import HEAD_BYTES

_UNINDEXED = "no transaction index lists it, so readers take its records as committed; run `tierd verify --deep --heal`"
UNKNOWN = "a part of it is lost, or Kafka's cleaner has removed its marker before it was archived"
_IN_GAP = "its marker may be in the missing offsets that follow"


def find_uncommitted(
    bucket: Bucket, segment: RemoteSegment, covering: SegmentLookup, *, include_open: bool = False
) -> dict[OpenTransaction, Decision | None]:
    """Return the records at the end of *segment* whose outcome is unknown, or that readers wrongly take as committed.

    With *include_open*, also return those without a decision, including their records in earlier segments.
    Raises CorruptFile, KeyMissing and the store's errors.
    """
    if not (transactions := list_open(read_producers(bucket, segment))):
        return {}
    entries, decisions = read_aborted(bucket, segment), dict[OpenTransaction, Decision]()
    for transaction in transactions:
        if (entry := transaction.find_entry(entries)) is not None:
            decisions[transaction] = Decision(outcome_of(entry), is_indexed=True)
    pending = [transaction for transaction in transactions if transaction not in decisions]
    decisions |= follow_transactions(bucket, segment.view, pending, covering, trusts_commits=True)
    faulty = {
        transaction.producer_id: decision
        for transaction in transactions
        if (include_open if (decision := decisions.get(transaction)) is None else _is_faulty(decision))
    }
    found = RangeTransactions(segment.base)
    if faulty:  # Kafka's snapshot also lists transactions whose records compaction has removed
        with remote_batches(bucket, segment) as batches:
            for _, header, batch in batches:
                found.add(header, batch)
    undecided = (transaction for transaction in transactions if transaction not in decisions)
    from_earlier = {item.producer_id: item for item in undecided if item.first_offset < segment.base}
    affected = found.open | from_earlier
    return {records: faulty[producer_id] for producer_id, records in affected.items() if producer_id in faulty}


def _list_hidden(
    bucket: Bucket, segment: RemoteSegment, known: Iterable[OpenTransaction]
) -> dict[OpenTransaction, Decision | None]:
    """Return the transactions whose index entry says that the outcome is unknown, except for the *known* ones."""
    ends = {(item.producer_id, item.last_offset) for item in known}
    unknown = (entry for entry in read_aborted(bucket, segment) if outcome_of(entry) is TransactionOutcome.UNKNOWN)
    hidden = (OpenTransaction(entry.producer_id, entry.first_offset, entry.marker_offset) for entry in unknown)
    decision = Decision(TransactionOutcome.UNKNOWN, is_indexed=True)
    return {item: decision for item in hidden if (item.producer_id, item.last_offset) not in ends}


def _is_faulty(decision: Decision) -> bool:
    return decision.outcome is TransactionOutcome.UNKNOWN or not decision.is_indexed


@dataclass(frozen=True, slots=True)
class TransactionCheck:
    """Follows the transactions of one partition across its segments. Thread-safe."""

    partition: PartitionCheck
    may_disagree: bool
    """Whether the segments may be from different replicas, or from different passes of the cleaner."""
    lost: Sequence[Span] = ()
    """The recorded losses, unless compaction can explain a missing marker too."""

    @classmethod
    def of(cls, partition: PartitionCheck, evidence: LossEvidence) -> TransactionCheck:
        may_disagree = bool(evidence.compacted_below) or _may_disagree(item.row for item in partition.authoritative)
        return cls(partition, may_disagree, () if evidence.compacted_below else evidence.losses.recorded)

    def estimate_cost(self, segment: RemoteSegment) -> Cost:
        """Return the cost of `run` if no transaction is open after *segment*."""
        size_bytes = segment.layout.producer_snapshot.length
        cost = Cost(1, size_bytes) if self.may_disagree and size_bytes > HEAD_BYTES else Cost()
        return cost.plus(Cost(1, 0)) if self._may_hide_transactions(segment) else cost

    def run(self, bucket: Bucket, segment: RemoteSegment) -> list[Finding]:
        """Makes requests only if an outcome can be wrong or unknown. Raises RemoteUnavailable."""
        covering, end = self.partition.authoritative.find_covering, segment.next_base
        while (later := covering(end)) is not None and not later.size_bytes:
            end = later.next_base
        precedes_gap = later is None and end < (self.partition.copied_to or 0)
        found: dict[OpenTransaction, Decision | None] = {}
        try:
            if self.may_disagree or precedes_gap:
                found = find_uncommitted(bucket, segment, covering, include_open=precedes_gap)
            if self._may_hide_transactions(segment):
                found = _list_hidden(bucket, segment, found) | found
        except CorruptFile, KeyMissing, NotFound, RequestRefused:
            return []  # the check of that segment reports it
        findings = []
        for (producer_id, first, last), decision in found.items():
            if (start := max(first, self.partition.log_start or 0)) > last:
                continue
            gap_start = end if decision is None else self._find_loss_of_marker(decision, last)
            states = {loss.state for loss in self.partition.losses.classify_transaction(start, last + 1, gap_start)}
            is_accepted = LossState.UNACCEPTED not in states
            if gap_start is not None and states == {LossState.PURGED}:
                continue  # its records were purged together with its marker
            if decision is None or gap_start is not None:
                outcome, kind = f"has an unknown outcome: {_IN_GAP}", FindingKind.OTHER
            else:
                is_accepted &= decision.is_indexed
                outcome = _describe(decision)
                kind = FindingKind.OTHER if decision.is_indexed else FindingKind.UNINDEXED_TRANSACTION
            verdict = Verdict.WARNING if is_accepted else Verdict.FAILURE
            reason = f"a transaction of producer {producer_id} {outcome}"
            findings.append(Finding(verdict, start, last + 1, reason, segment.segment_id, kind))
        return findings

    def _may_hide_transactions(self, segment: RemoteSegment) -> bool:
        """Return whether a transaction may be hidden although it is not open at the segment's end.

        After a loss, it may lack its first records. In a merged segment, it may have been open at the end of a source.
        """
        follows_loss = any(start < segment.next_base for start, _ in self.partition.losses.recorded)
        return segment.layout.transaction is not None and (follows_loss or is_rewritten(segment.segment_id))

    def _find_loss_of_marker(self, decision: Decision, last_offset: int) -> int | None:
        """Return the start of the recorded loss that explains why a transaction has no marker."""
        if decision.is_indexed or decision.outcome is not TransactionOutcome.UNKNOWN:
            return None
        return next((start for start, _ in self.lost if start > last_offset), None)


def _may_disagree(rows: Iterable[CatalogSegment]) -> bool:
    epochs: set[int] = set()
    for row in rows:
        epochs.update(entry.epoch for entry in row.remote.epochs)
        if len(epochs) > 1 or (row.records is not None and not row.has_all_records):
            return True
    return False


def _describe(decision: Decision) -> str:
    if decision.is_indexed:
        return f"has an unknown outcome: {UNKNOWN}; `tierd gaps accept --offsets` accepts the loss"
    outcome = "was aborted" if decision.outcome is TransactionOutcome.ABORTED else "may have been aborted"
    return f"{outcome}, but {_UNINDEXED}"
