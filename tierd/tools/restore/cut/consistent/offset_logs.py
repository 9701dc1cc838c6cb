"""The partitions of `__consumer_offsets` as further partitions of a consistent cut. No I/O.

An exactly-once application commits its input offsets in the transaction that writes its output, so that transaction has
a marker in `__consumer_offsets` too. These partitions are not restored, but their markers take part in
`commit_boundaries.py` like any others. A transaction's offsets are therefore kept exactly if its records are.

An *offset log* is one such partition, as far as the commit history has it. See `cut_planner.py` for the whole rule.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from tierd.archive.listing.commit_history import PartitionHistory
from tierd.base.ids import ID_BYTES, PartitionId, Uuid
from tierd.remote.metadata.commit_coverage import HANGING_AFTER_MS
from tierd.remote.metadata.commit_files import CommitPoint
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.tiering.commit_history.entries import Commit, iter_newest_first
from tierd.tools.restore.cut.transaction_scan import Transaction
from tierd.tools.restore.plan import PartitionRestorePlan

Inputs = Mapping[tuple[str, int], PartitionRestorePlan]
"""The planned partitions, by the topic name and number under which groups committed at the time of the cut."""

_TOPIC_ID: Final = Uuid(b"\xff" * ID_BYTES)
"""Stands for `__consumer_offsets` among the restored topics."""


class OffsetLog:
    """The commits to the *inputs* in one partition of `__consumer_offsets`."""

    def __init__(self, point: CommitPoint, history: PartitionHistory, inputs: Inputs) -> None:
        self.id = PartitionId(_TOPIC_ID, point.partition)
        self.complete_ms = point.time_ms
        """The log has every entry that was committed before this time."""
        self.compacted_to = history.compacted_to
        """The entries below this offset are from a *checkpoint*, which lacks the superseded ones."""
        self._stop = history.stop.offset
        self.commits: list[Commit] = []
        """Newest first."""
        by_marker = {}
        for batch, marker in iter_newest_first(history.entries):
            offsets = tuple(value for value in batch.offsets if (value.topic, value.partition) in inputs)
            if not offsets:
                continue
            commit = Commit(batch._replace(offsets=offsets), marker)
            self.commits.append(commit)
            if commit.is_transactional:  # the oldest batch of a transaction comes last, and stays
                by_marker[batch.producer_id, marker] = self._to_transaction(commit)
        self.transactions = list(by_marker.values())

    def _to_transaction(self, commit: Commit) -> Transaction:
        batch, marker = commit
        assert batch.producer_id is not None
        txn = Transaction(
            partition=self.id,
            producer_id=batch.producer_id,
            epoch=batch.producer_epoch,
            first=batch.base_offset,
            open_ms=batch.time_ms,
            not_before_ms=batch.time_ms - MAX_CLOCK_SKEW_MS,
        )
        if marker is None:
            return txn
        return txn.with_marker(marker.base_offset, marker.time_ms, marker.producer_epoch, is_commit=marker.is_commit)

    def find_end(self, time_ms: int) -> int:
        """Return the offset of the first marker from *time_ms* on, or else the end of the log."""
        return min((txn.marker_offset for txn in self.transactions if txn.marker_ms >= time_ms), default=self._stop)


@dataclass(frozen=True, slots=True)
class OffsetLogs:
    logs: Mapping[int, OffsetLog] = field(default_factory=dict)
    """By number, the partitions whose history reaches the time of the cut, or ends shortly before it."""
    inputs: Inputs = field(default_factory=dict)
    partition_count: int = 0

    def reaching(self, time_ms: int) -> OffsetLogs:
        """Return only the logs that are complete through *time_ms*."""
        return replace(self, logs={number: log for number, log in self.logs.items() if log.complete_ms >= time_ms})

    def select_usable(self, time_ms: int, *, has_transactions: bool) -> OffsetLogs:
        """Return the logs that a cut at *time_ms* can use.

        Without recent transactions, snapshots can supply the rest of a history that ends shortly before the cut.
        """
        return self.reaching(time_ms) if has_transactions else self

    @property
    def has_all_partitions(self) -> bool:
        return 0 < self.partition_count == len(self.logs)

    def find_ends(self, time_ms: int) -> dict[PartitionId, int]:
        return {log.id: log.find_end(time_ms) for log in self.logs.values()}

    def list_ended(self, since_ms: int, until_ms: int) -> Iterator[Transaction]:
        for log in self.logs.values():
            end = log.find_end(until_ms)
            yield from (txn for txn in log.transactions if txn.marker_ms >= since_ms and not txn.is_cut_at(end))

    def list_unfinished(self, time_ms: int) -> Iterator[Transaction]:
        """Yield the transactions that were open at *time_ms*. A hanging one must not move the cut back."""
        for log in self.logs.values():
            end = log.find_end(time_ms)
            unfinished = (txn for txn in log.transactions if txn.is_cut_at(end))
            yield from (txn for txn in unfinished if time_ms - HANGING_AFTER_MS <= txn.open_ms < time_ms)

    def lacks_consumed_input(self, kept: Iterable[Transaction], ends: Mapping[PartitionId, int]) -> bool:
        """Return whether one of the *kept* transactions has consumed archived records after the *ends*."""
        markers = {(txn.partition, txn.marker_offset) for txn in kept}
        for log in self.logs.values():
            for batch, marker in log.commits:
                if marker is None or (log.id, marker.base_offset) not in markers:
                    continue
                for value in batch.offsets:
                    plan = self.inputs[value.topic, value.partition]
                    if value.offset is not None and ends[plan.source] < value.offset <= plan.source_end:
                        return True
        return False
