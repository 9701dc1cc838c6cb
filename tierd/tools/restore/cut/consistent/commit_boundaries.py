"""Chooses end offsets that keep either all or none of the COMMIT markers of each transaction. No I/O.

A transaction without its marker is aborted by the restore, so only markers must be cut off, not the records before
them. The ends therefore move little, even if the transactions of several producers always overlap. A later commit of
any producer may depend on one that is cut off, so it is cut off too.

If the marker bumps the producer epoch, the producer id and epoch identify a transaction. Otherwise the markers of an
epoch are ordered by time, in which those of each transaction are adjacent: the coordinator writes all of them before
the next transaction can begin. That sequence is cut only where the log shows that one transaction has ended.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from heapq import nlargest

from tierd.base.ids import PartitionId
from tierd.tools.restore.cut.transaction_scan import SIMULTANEOUS_MS, SPREAD_MS, Transaction

MAX_SEARCH_MS = 30_000
"""How much data may be cut off to reach certain boundaries, before probable ones are used instead."""
_MARKER_DELAY_MS = 10
"""The usual time by which a commit returns to the client before its first marker is written."""
_MIN_CYCLE_MS = 2
"""The shortest time between the markers of consecutive transactions, which takes several requests and log writes."""
_MAX_JITTER_MS = 10
"""The longest pause between two markers that is ever assumed to be too short for a further transaction."""


@dataclass(frozen=True, slots=True)
class CommitCuts:
    ends: Mapping[PartitionId, int]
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
        self._unfinished, self._until_ms, self._skew_ms = unfinished, until_ms, skew_ms
        by_epoch: dict[tuple[int, int], list[Transaction]] = defaultdict(list)
        for txn in ended:
            by_epoch[txn.producer_id, txn.epoch].append(txn)
        self._sequences = {key: _MarkerSequence(found) for key, found in by_epoch.items()}
        self._commits = [txn for found in by_epoch.values() for txn in found if txn.is_commit]

    @property
    def has_commits(self) -> bool:
        return bool(self._commits)

    def cut(self, ends: Mapping[PartitionId, int]) -> CommitCuts:
        """Lower *ends* until no transaction has a COMMIT marker in only some partitions, or in the last *skew_ms*.

        If commits follow each other too closely to be separated by a time, the result is not ordered.
        """
        unordered, ordered = (
            _prefer(self._lower(ends, False, is_ordered), self._lower(ends, True, is_ordered))
            for is_ordered in (False, True)
        )
        return _prefer(ordered, unordered)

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

    def cut_exactly(self, ends: Mapping[PartitionId, int], time_ms: int) -> CommitCuts | None:
        """Return the cut at *ends*, where the logs ended at *time_ms*, or None if they are not between commits."""
        cuts = self._lower(ends, False, False)
        return replace(cuts, is_ordered=True) if cuts.ends == ends and self.precedes(time_ms, cuts) else None

    def precedes(self, time_ms: int, cuts: CommitCuts) -> bool:
        """Return whether no client knew at *time_ms* of a commit that is cut off."""
        return not self._removes_commits(cuts) or time_ms + _MARKER_DELAY_MS <= cuts.earliest_ms

    def _removes_commits(self, cuts: CommitCuts) -> bool:
        return cuts.earliest_ms < self._until_ms or bool(self._unfinished)

    def _index_commits(self) -> dict[PartitionId, list[tuple[int, "_MarkerSequence", int]]]:
        """Return the offset, sequence and index of each COMMIT marker, in offset order."""
        commits: dict[PartitionId, list[tuple[int, _MarkerSequence, int]]] = defaultdict(list)
        for sequence in self._sequences.values():
            for at, txn in enumerate(sequence.ended):
                if txn.is_commit:
                    commits[txn.partition].append((txn.marker_offset, sequence, at))
        return {partition: sorted(found, key=lambda commit: commit[0]) for partition, found in commits.items()}

    def _lower(self, ends: Mapping[PartitionId, int], is_estimate: bool, is_ordered: bool) -> CommitCuts:
        """Cut off each transaction that has lost a marker, and its producer's later ones, or with *is_ordered* those
        of all producers. Each marker is visited once."""
        result, earliest_ms = dict(ends), self._until_ms
        kept_count = {sequence: len(sequence.ended) for sequence in self._sequences.values()}
        kept, by_time = self._index_commits(), sorted(self._commits, key=lambda txn: txn.marker_ms)
        broken = [
            (own, len(own.ended) - 1)
            for part in self._unfinished
            if (own := self._sequences.get((part.producer_id, part.epoch))) is not None and own.may_end_with(part)
        ]

        def lower(partition: PartitionId, offset: int) -> None:
            result[partition] = min(result[partition], offset)
            while kept[partition] and kept[partition][-1][0] >= offset:
                broken.append(kept[partition].pop()[1:])

        def cut_off_since(time_ms: int) -> None:
            while by_time and by_time[-1].marker_ms >= time_ms:
                lower(by_time[-1].partition, by_time.pop().marker_offset)

        for partition in kept:
            lower(partition, ends[partition])
        cut_off_since(self._until_ms - self._skew_ms)
        while broken:
            sequence, at = broken.pop()
            start = sequence.transaction_start(at, is_estimate=is_estimate)
            for txn in sequence.ended[start : kept_count[sequence]]:
                if txn.is_commit:
                    lower(txn.partition, txn.marker_offset)
                    earliest_ms = min(earliest_ms, txn.marker_ms)
            kept_count[sequence] = min(kept_count[sequence], start)
            cut_off_since(earliest_ms if is_ordered else self._until_ms)
        return CommitCuts(result, earliest_ms, is_estimate, is_ordered)


def _prefer(better: CommitCuts, later: CommitCuts) -> CommitCuts:
    return better if better.earliest_ms >= later.earliest_ms - MAX_SEARCH_MS else later


class _MarkerSequence:
    """The markers of one producer epoch in time order, and the indexes at which a new transaction starts."""

    def __init__(self, ended: Iterable[Transaction]) -> None:
        self.ended = sorted(ended, key=lambda txn: (txn.marker_ms, txn.marker_offset))
        # A record that is dated after its own marker shows that the client's clock is ahead.
        self._trusts_client = all((txn.began_ms or 0) <= txn.marker_ms for txn in self.ended)
        certain, probable = {0}, set[int]()
        if not any(txn.is_commit and txn.bumps_epoch for txn in self.ended):
            pauses = [at for at in range(1, len(self.ended)) if self._pause_ms(at)]
            certain.update(at for at in pauses if self._starts_transaction(at))
            probable.update(at for at in pauses if self._pause_ms(at) > SIMULTANEOUS_MS)
            windows = list(self._longest_pauses(pauses))
            cycle_ms = min((self._pause_ms(at) for at, _ in windows), default=0)
            jitter_ms = min(max(cycle_ms // 4, _MIN_CYCLE_MS - 1), _MAX_JITTER_MS)
            certain.update(at for at, other_ms in windows if other_ms <= jitter_ms and other_ms < self._pause_ms(at))
            probable.update(at for at, _ in windows)
        self._certain, self._probable = sorted(certain), sorted(certain | probable)

    def transaction_start(self, at: int, *, is_estimate: bool) -> int:
        """Return an index at or before the first marker of the transaction that has marker *at*."""
        starts = self._probable if is_estimate else self._certain
        return starts[bisect_right(starts, at) - 1]

    def may_end_with(self, part: Transaction) -> bool:
        """Return whether *part*, which has no marker yet, may belong to the transaction of the last marker."""
        last = self.ended[-1]
        if last.bumps_epoch or not last.is_commit:
            return last.is_commit
        for txn in reversed(self.ended):
            if last.marker_ms - txn.marker_ms >= _MIN_CYCLE_MS:
                break
            if txn.partition == part.partition:
                return False
        began_later = self._trusts_client and (part.began_ms or 0) > last.marker_ms + SIMULTANEOUS_MS
        return not began_later and part.not_before_ms <= last.marker_ms

    def _pause_ms(self, at: int) -> int:
        return self.ended[at].marker_ms - self.ended[at - 1].marker_ms

    def _starts_transaction(self, at: int) -> bool:
        before, txn = self.ended[at - 1], self.ended[at]
        if before.is_commit != txn.is_commit or txn.not_before_ms > before.marker_ms:
            return True
        began_later = self._trusts_client and (txn.began_ms or 0) > before.marker_ms
        return self._pause_ms(at) > (SIMULTANEOUS_MS if began_later else SPREAD_MS)

    def _longest_pauses(self, pauses: Sequence[int]) -> Iterator[tuple[int, int]]:
        """Between two markers in one partition, a transaction has ended. For each such window, yield the index after
        its longest pause and the length of the second longest. *pauses* are the indexes at which the time advances."""
        last_seen: dict[PartitionId, int] = {}
        start = -1
        for at, txn in enumerate(self.ended):
            previous = last_seen.get(txn.partition, -1)
            last_seen[txn.partition] = at
            if previous > start:  # otherwise the window contains the previous one
                start = previous
                inside = pauses[bisect_left(pauses, start + 1) : bisect_right(pauses, at)]
                if longest := nlargest(2, inside, key=self._pause_ms):
                    yield longest[0], self._pause_ms(longest[1]) if len(longest) > 1 else 0
