"""Chooses end offsets that keep either all or none of the COMMIT markers of each transaction. No I/O.

This is phase 2 of `consistent_offsets.py`. A transaction without its marker is not committed by the recovery, so only
markers must be cut off, not the records before them. The ends therefore move little, even if the transactions of
several producers always overlap. A commit is removed if:

- its transaction is, or may be, still open in another partition at the time of the cut;
- it is so close to that time that another broker may have dated the transaction's records after it;
- another marker of its transaction is removed, or an earlier commit in its partition or of its producer epoch;
- it is not earlier than a removed commit of any producer, on which it may depend. This makes the cut *ordered*.

For example, with the cut at 10.0 s:

    orders-0     A commits at 7.0    B commits at 8.0    C commits at 9.0
    payments-0   A commits at 7.0                                            B commits at 10.2

B is open in payments-0 at 10.0, so its marker in orders-0 is removed, and C's with it. Only A stays.

Which markers belong together
-----------------------------
A marker names its producer id and epoch, but no transaction. If each marker bumps the epoch, as in version 2 of
Kafka's protocol, those two identify the transaction. Otherwise the markers of an epoch are sorted by time, in which
those of each transaction are adjacent: the coordinator writes all of them before the next transaction can begin. That
sequence is split only at a *boundary*. A boundary is *certain* if the logs show that a transaction ended there, and
*probable* if only the pause suggests it. A cut that uses probable boundaries is an *estimate*.

Certainty and order each cost data. Either is given up, and reported, if it costs more than `MAX_SEARCH_MS`.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from heapq import nlargest
from typing import NamedTuple

from tierd.base.ids import PartitionId
from tierd.recovery.restore.cut.transaction_scan import SIMULTANEOUS_MS, SPREAD_MS, Transaction

MAX_SEARCH_MS = 30_000
"""How much further back the cut may move to be certain, and how much to be ordered."""
_MARKER_DELAY_MS = 10
"""The usual time by which a commit returns to the client before its first marker is written."""
_MIN_CYCLE_MS = 2
"""The shortest time between the markers of consecutive transactions, which takes several requests and log writes."""
_MAX_JITTER_MS = 10
"""The longest pause between two markers that is ever assumed to be too short for a further transaction."""


@dataclass(frozen=True, slots=True)
class CommitCuts:
    ends: Mapping[PartitionId, int]
    """The highest end offset of each partition that keeps no removed commit."""
    earliest_ms: int
    """The time of the earliest COMMIT marker that is cut off, or else the requested time."""
    is_estimate: bool = False
    """Whether the markers of some transactions were matched by probable boundaries."""
    is_ordered: bool = False
    """Whether all commits that are kept are before `earliest_ms`."""

    def removes(self, txn: Transaction) -> bool:
        return txn.is_cut_at(self.ends[txn.partition])


class CommitBoundaries:
    """The transactions around the time *until_ms*.

    *ended* have their marker before that time, and *unfinished* had no marker by then. Results are valid if *ended*
    is complete from `MAX_SEARCH_MS + SPREAD_MS` before the earliest one that is cut off.
    """

    def __init__(
        self, ended: Iterable[Transaction], unfinished: Sequence[Transaction], until_ms: int, skew_ms: int
    ) -> None:
        self._unfinished = unfinished
        self._until_ms = until_ms
        self._skew_ms = skew_ms
        by_epoch: dict[tuple[int, int], list[Transaction]] = defaultdict(list)
        for txn in ended:
            by_epoch[txn.producer_id, txn.epoch].append(txn)
        self._sequences = {key: _MarkerSequence(transactions) for key, transactions in by_epoch.items()}
        self._commits = [txn for transactions in by_epoch.values() for txn in transactions if txn.is_commit]

    @property
    def has_commits(self) -> bool:
        return bool(self._commits)

    def cut(self, ends: Mapping[PartitionId, int]) -> CommitCuts:
        """Lower *ends* until no transaction has a COMMIT marker in only some partitions, or in the last *skew_ms*."""
        ordered = self._lower_preferring_certainty(ends, is_ordered=True)
        unordered = self._lower_preferring_certainty(ends, is_ordered=False)
        return _choose_unless_costly(ordered, otherwise=unordered)

    def cut_exactly(self, ends: Mapping[PartitionId, int], time_ms: int) -> CommitCuts | None:
        """Return the cut at *ends*, where the logs ended at *time_ms*, or None if they are not between commits."""
        cuts = self._lower(ends, is_estimate=False, is_ordered=False)
        if cuts.ends != ends or not self.precedes(time_ms, cuts):
            return None
        return replace(cuts, is_ordered=True)

    def find_time(self, cuts: CommitCuts) -> int:
        """Return the time at which the records outside transactions must end, so that none depends on a lost commit.

        A client learns of its commit before the markers are written. The time is therefore *skew_ms* before the first
        marker that is cut off, or as much of that as the last remaining commit allows.
        """
        if not cuts.is_ordered or not self._removes_commits(cuts):
            return self._until_ms
        return max([cuts.earliest_ms - self._skew_ms, *(txn.marker_ms + 1 for txn in self.find_kept(cuts))])

    def find_kept(self, cuts: CommitCuts) -> Iterator[Transaction]:
        return (txn for txn in self._commits if not cuts.removes(txn))

    def precedes(self, time_ms: int, cuts: CommitCuts) -> bool:
        """Return whether no client knew at *time_ms* of a commit that is cut off."""
        return not self._removes_commits(cuts) or time_ms + _MARKER_DELAY_MS <= cuts.earliest_ms

    def _removes_commits(self, cuts: CommitCuts) -> bool:
        """An unfinished transaction counts, because it may have been committed just after the time."""
        return cuts.earliest_ms < self._until_ms or bool(self._unfinished)

    def _lower_preferring_certainty(self, ends: Mapping[PartitionId, int], *, is_ordered: bool) -> CommitCuts:
        certain = self._lower(ends, is_estimate=False, is_ordered=is_ordered)
        estimate = self._lower(ends, is_estimate=True, is_ordered=is_ordered)
        return _choose_unless_costly(certain, otherwise=estimate)

    def _lower(self, ends: Mapping[PartitionId, int], *, is_estimate: bool, is_ordered: bool) -> CommitCuts:
        """Remove commits until none of the reasons in the module's docstring applies. Each marker is visited once."""
        sequences = self._sequences.values()
        removal = _CommitRemoval(ends, sequences, self._commits)
        removal.pending += self._find_half_committed()
        removal.apply_ends(ends)
        removal.remove_since(self._until_ms - self._skew_ms)
        earliest_ms = self._until_ms
        kept_count = {sequence: len(sequence.ended) for sequence in sequences}
        while removal.pending:
            _, sequence, index = removal.pending.pop()
            start = sequence.find_transaction_start(index, is_estimate=is_estimate)
            for txn in sequence.ended[start : kept_count[sequence]]:
                if txn.is_commit:
                    removal.lower_end(txn.partition, txn.marker_offset)
                    earliest_ms = min(earliest_ms, txn.marker_ms)
            kept_count[sequence] = min(kept_count[sequence], start)
            removal.remove_since(earliest_ms if is_ordered else self._until_ms)
        return CommitCuts(removal.ends, earliest_ms, is_estimate=is_estimate, is_ordered=is_ordered)

    def _find_half_committed(self) -> Iterator[_Marker]:
        """Yield the last marker of each producer epoch if its transaction may still be open in another partition."""
        for txn in self._unfinished:
            sequence = self._sequences.get((txn.producer_id, txn.epoch))
            if sequence is not None and sequence.may_end_with(txn):
                yield _Marker(sequence.ended[-1].marker_offset, sequence, len(sequence.ended) - 1)


def _choose_unless_costly(better: CommitCuts, *, otherwise: CommitCuts) -> CommitCuts:
    return better if better.earliest_ms >= otherwise.earliest_ms - MAX_SEARCH_MS else otherwise


class _Marker(NamedTuple):
    offset: int
    sequence: _MarkerSequence
    sequence_index: int


class _CommitRemoval:
    """End offsets that only decrease. Each COMMIT marker that an end passes is added to `pending`, once."""

    def __init__(
        self, ends: Mapping[PartitionId, int], sequences: Iterable[_MarkerSequence], commits: Iterable[Transaction]
    ) -> None:
        self.ends = dict(ends)
        self.pending: list[_Marker] = []
        """The removed markers whose transactions must still be removed from their other partitions."""
        self._by_time = sorted(commits, key=lambda txn: txn.marker_ms)
        self._kept: dict[PartitionId, list[_Marker]] = defaultdict(list)
        """In offset order."""
        for sequence in sequences:
            for index, txn in enumerate(sequence.ended):
                if txn.is_commit:
                    self._kept[txn.partition].append(_Marker(txn.marker_offset, sequence, index))
        for markers in self._kept.values():
            markers.sort(key=lambda marker: marker.offset)

    def apply_ends(self, ends: Mapping[PartitionId, int]) -> None:
        for partition in self._kept:
            self.lower_end(partition, ends[partition])

    def lower_end(self, partition: PartitionId, offset: int) -> None:
        self.ends[partition] = min(self.ends[partition], offset)
        kept = self._kept[partition]
        while kept and kept[-1].offset >= offset:
            self.pending.append(kept.pop())

    def remove_since(self, time_ms: int) -> None:
        while self._by_time and self._by_time[-1].marker_ms >= time_ms:
            txn = self._by_time.pop()
            self.lower_end(txn.partition, txn.marker_offset)


class _Repetition(NamedTuple):
    """The pauses between two consecutive markers in one partition. At least one of them is a boundary."""

    boundary: int
    """The index of the marker after the longest pause."""
    longest_ms: int
    second_longest_ms: int


class _MarkerSequence:
    """The markers of one producer epoch in time order. A boundary is the index of a transaction's first marker."""

    def __init__(self, ended: Iterable[Transaction]) -> None:
        self.ended = sorted(ended, key=lambda txn: (txn.marker_ms, txn.marker_offset))
        # A record that is dated after its own marker shows that the client's clock is ahead.
        self._trusts_client = all((txn.began_ms or 0) <= txn.marker_ms for txn in self.ended)
        is_one_transaction = any(txn.is_commit and txn.bumps_epoch for txn in self.ended)
        pauses = [] if is_one_transaction else [index for index in range(1, len(self.ended)) if self._pause_ms(index)]
        repetitions = list(self._find_repetitions(pauses)) if pauses else []
        certain = {0}
        certain.update(index for index in pauses if self._shows_new_transaction(index))
        certain.update(_find_unambiguous(repetitions))
        probable = {index for index in pauses if self._pause_ms(index) > SIMULTANEOUS_MS}
        probable.update(repetition.boundary for repetition in repetitions)
        self._certain = sorted(certain)
        self._probable = sorted(certain | probable)

    def find_transaction_start(self, index: int, *, is_estimate: bool) -> int:
        """Return the last boundary at or before the marker at *index*."""
        boundaries = self._probable if is_estimate else self._certain
        return boundaries[bisect_right(boundaries, index) - 1]

    def may_end_with(self, unfinished: Transaction) -> bool:
        """Return whether *unfinished*, which has no marker yet, may belong to a commit that the last marker is of."""
        last = self.ended[-1]
        if not last.is_commit:
            return False
        if last.bumps_epoch:
            return True  # the epoch has only this transaction
        for txn in reversed(self.ended):
            if last.marker_ms - txn.marker_ms >= _MIN_CYCLE_MS:
                break
            if txn.partition == unfinished.partition:
                return False  # the last transaction already has its marker in that partition
        if unfinished.not_before_ms > last.marker_ms:
            return False  # a broker's clock shows that it began later
        is_dated_later = (unfinished.began_ms or 0) > last.marker_ms + SIMULTANEOUS_MS
        return not (self._trusts_client and is_dated_later)

    def _pause_ms(self, index: int) -> int:
        return self.ended[index].marker_ms - self.ended[index - 1].marker_ms

    def _shows_new_transaction(self, index: int) -> bool:
        """Return whether the marker at *index* cannot belong to the same transaction as the one before it."""
        previous = self.ended[index - 1]
        txn = self.ended[index]
        if previous.is_commit != txn.is_commit:
            return True
        if txn.not_before_ms > previous.marker_ms:
            return True  # a broker's clock shows that its records follow the previous marker
        is_dated_later = self._trusts_client and (txn.began_ms or 0) > previous.marker_ms
        return self._pause_ms(index) > (SIMULTANEOUS_MS if is_dated_later else SPREAD_MS)

    def _find_repetitions(self, pauses: Sequence[int]) -> Iterator[_Repetition]:
        """A transaction has one marker per partition, so there is a boundary before a partition occurs again.

        *pauses* are the indexes at which the time advances.
        """
        last_index: dict[PartitionId, int] = {}
        start = -1
        for index, txn in enumerate(self.ended):
            previous = last_index.get(txn.partition, -1)
            last_index[txn.partition] = index
            if previous <= start:
                continue  # the partition is new, or this range contains the last one and so proves nothing more
            start = previous
            inside = pauses[bisect_left(pauses, start + 1) : bisect_right(pauses, index)]
            longest = nlargest(2, inside, key=self._pause_ms)
            if longest:
                second_longest_ms = self._pause_ms(longest[1]) if len(longest) > 1 else 0
                yield _Repetition(longest[0], self._pause_ms(longest[0]), second_longest_ms)


def _find_unambiguous(repetitions: Sequence[_Repetition]) -> Iterator[int]:
    """Yield the boundaries of the repetitions whose other pauses are all too short for a transaction."""
    shortest_cycle_ms = min((repetition.longest_ms for repetition in repetitions), default=0)
    jitter_ms = min(max(shortest_cycle_ms // 4, _MIN_CYCLE_MS - 1), _MAX_JITTER_MS)
    for repetition in repetitions:
        if repetition.second_longest_ms <= jitter_ms and repetition.second_longest_ms < repetition.longest_ms:
            yield repetition.boundary
