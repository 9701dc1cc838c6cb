"""Chooses end offsets that keep either all or none of the COMMIT markers of each transaction. No I/O.

A transaction without its marker is aborted by the restore, so only markers must be cut off, not the records before
them. The ends therefore move little, even if the transactions of several producers always overlap.

If the marker bumps the producer epoch, the producer id and epoch identify a transaction. Otherwise the markers of an
epoch are ordered by time, in which those of each transaction are adjacent: the coordinator writes all of them before
the next transaction can begin. That sequence is cut only where the log shows that one transaction has ended.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import nlargest

from tierd.base.ids import PartitionId
from tierd.tiering.restore.transaction_boundaries import SIMULTANEOUS_MS, SPREAD_MS

MAX_SEARCH_MS = 30_000
"""How much data may be cut off to reach certain boundaries, before probable ones are used instead."""
_MIN_CYCLE_MS = 2
"""The shortest time between the markers of consecutive transactions, which takes several requests and log writes."""
_MAX_JITTER_MS = 10
"""The longest pause between two markers that is ever assumed to be too short for a further transaction."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TransactionPart:
    """The records that a transaction has in one partition."""

    partition: PartitionId
    producer_id: int
    epoch: int
    first: int
    began_ms: int | None = None
    """The timestamp of the first record, if that was read. It comes from the client's clock or the application."""
    not_before_ms: int = -1
    """A time on the broker's clock at which the first record had not been appended yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Marker:
    part: TransactionPart
    offset: int
    time_ms: int
    is_commit: bool
    bumps_epoch: bool


@dataclass(frozen=True, slots=True)
class CommitCuts:
    ends: Mapping[PartitionId, int]
    earliest_ms: int
    """The time of the earliest COMMIT marker that is cut off, or else the requested time."""
    is_estimate: bool = False
    """Whether the markers of some transactions were matched by probable boundaries."""


def find_commit_cuts(
    ends: Mapping[PartitionId, int],
    markers: Iterable[Marker],
    unfinished: Sequence[TransactionPart],
    until_ms: int,
    skew_ms: int,
) -> CommitCuts:
    """Lower *ends* until no transaction has a COMMIT marker in only some partitions, or in the last *skew_ms*.

    *markers* were written before *until_ms*, and *unfinished* are the parts that had no marker by then. The result is
    valid if *markers* is complete from `MAX_SEARCH_MS + SPREAD_MS` before its `earliest_ms`.
    """
    by_epoch: dict[tuple[int, int], list[Marker]] = defaultdict(list)
    ends = dict(ends)
    for marker in markers:
        by_epoch[marker.part.producer_id, marker.part.epoch].append(marker)
        if marker.is_commit and marker.time_ms >= until_ms - skew_ms:
            ends[marker.part.partition] = min(ends[marker.part.partition], marker.offset)
    sequences = {key: _MarkerSequence(found) for key, found in by_epoch.items()}
    certain = _lower_ends(ends, sequences, unfinished, until_ms, is_estimate=False)
    probable = _lower_ends(ends, sequences, unfinished, until_ms, is_estimate=True)
    return certain if certain.earliest_ms >= probable.earliest_ms - MAX_SEARCH_MS else probable


class _MarkerSequence:
    """The markers of one producer epoch in time order, and the indexes at which a new transaction starts."""

    def __init__(self, markers: Iterable[Marker]) -> None:
        self.markers = sorted(markers, key=lambda marker: (marker.time_ms, marker.offset))
        # A record that is dated after its own marker shows that the client's clock is ahead.
        self._trusts_client = all((marker.part.began_ms or 0) <= marker.time_ms for marker in self.markers)
        certain, probable = {0}, set[int]()
        if not any(marker.is_commit and marker.bumps_epoch for marker in self.markers):
            pauses = [at for at in range(1, len(self.markers)) if self._pause_ms(at)]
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

    def may_end_with(self, part: TransactionPart) -> bool:
        """Return whether *part*, which has no marker yet, may belong to the transaction of the last marker."""
        last = self.markers[-1]
        if last.bumps_epoch or not last.is_commit:
            return last.is_commit
        for marker in reversed(self.markers):
            if last.time_ms - marker.time_ms >= _MIN_CYCLE_MS:
                break
            if marker.part.partition == part.partition:
                return False
        began_later = self._trusts_client and (part.began_ms or 0) > last.time_ms + SIMULTANEOUS_MS
        return not began_later and part.not_before_ms <= last.time_ms

    def _pause_ms(self, at: int) -> int:
        return self.markers[at].time_ms - self.markers[at - 1].time_ms

    def _starts_transaction(self, at: int) -> bool:
        before, marker = self.markers[at - 1], self.markers[at]
        if before.is_commit != marker.is_commit or marker.part.not_before_ms > before.time_ms:
            return True
        began_later = self._trusts_client and (marker.part.began_ms or 0) > before.time_ms
        return self._pause_ms(at) > (SIMULTANEOUS_MS if began_later else SPREAD_MS)

    def _longest_pauses(self, pauses: Sequence[int]) -> Iterator[tuple[int, int]]:
        """Between two markers in one partition, a transaction has ended. For each such window, yield the index after
        its longest pause and the length of the second longest. *pauses* are the indexes at which the time advances."""
        last_seen: dict[PartitionId, int] = {}
        start = -1
        for at, marker in enumerate(self.markers):
            previous = last_seen.get(marker.part.partition, -1)
            last_seen[marker.part.partition] = at
            if previous > start:  # otherwise the window contains the previous one
                start = previous
                inside = pauses[bisect_left(pauses, start + 1) : bisect_right(pauses, at)]
                if longest := nlargest(2, inside, key=self._pause_ms):
                    yield longest[0], self._pause_ms(longest[1]) if len(longest) > 1 else 0


def _lower_ends(
    ends: Mapping[PartitionId, int],
    sequences: Mapping[tuple[int, int], _MarkerSequence],
    unfinished: Iterable[TransactionPart],
    until_ms: int,
    *,
    is_estimate: bool,
) -> CommitCuts:
    """Cut off each transaction that has lost a marker, and its producer's later ones. Each marker is visited once."""
    result, earliest_ms = dict(ends), until_ms
    kept_count = {sequence: len(sequence.markers) for sequence in sequences.values()}
    kept: dict[PartitionId, list[tuple[int, _MarkerSequence, int]]] = defaultdict(list)
    for sequence in sequences.values():
        for at, marker in enumerate(sequence.markers):
            if marker.is_commit:
                kept[marker.part.partition].append((marker.offset, sequence, at))
    broken = [
        (own, len(own.markers) - 1)
        for part in unfinished
        if (own := sequences.get((part.producer_id, part.epoch))) is not None and own.may_end_with(part)
    ]

    def lower(partition: PartitionId, offset: int) -> None:
        result[partition] = min(result[partition], offset)
        while kept[partition] and kept[partition][-1][0] >= offset:
            broken.append(kept[partition].pop()[1:])

    for partition, commits in kept.items():
        commits.sort(key=lambda commit: commit[0])
        lower(partition, ends[partition])
    while broken:
        sequence, at = broken.pop()
        start = sequence.transaction_start(at, is_estimate=is_estimate)
        for marker in sequence.markers[start : kept_count[sequence]]:
            if marker.is_commit:
                lower(marker.part.partition, marker.offset)
                earliest_ms = min(earliest_ms, marker.time_ms)
        kept_count[sequence] = min(kept_count[sequence], start)
    return CommitCuts(result, earliest_ms, is_estimate)
