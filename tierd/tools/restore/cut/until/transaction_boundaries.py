"""Chooses end offsets at which every transaction is either complete or absent in all partitions. No I/O.

The log has no transaction id that is shared between partitions. It has the producer id and epoch, and all markers of a
transaction are written before the producer can start the next one. If every transaction bumps the epoch, as with
current brokers and clients, that pair identifies it. Otherwise the markers that are closest in time belong together,
unless one transaction began after the other ended. Markers that are far apart, as after the outage of a partition,
belong together only if the records show that the two overlapped. In case of doubt, more is cut off rather than less.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from tierd.base.ids import PartitionId
from tierd.tools.restore.cut.transaction_scan import MAX_DELAY_MS, SIMULTANEOUS_MS, SPREAD_MS, Transaction


def lower_to_boundaries(
    cuts: Mapping[PartitionId, int], logs: Mapping[PartitionId, Sequence[Transaction]]
) -> dict[PartitionId, int]:
    """Return the highest offsets at or below *cuts* at which no transaction is open, or complete in only some
    partitions. *logs* lists each transaction of a partition once."""
    result = dict(cuts)
    open_ranges = {part: _OpenRanges(txns) for part, txns in logs.items()}
    shared = _group_by_producer_epoch(logs)
    while True:
        before = dict(result)
        for part in logs:
            result[part] = open_ranges[part].below(result[part])
        for by_partition in shared:
            _cut_everywhere(result, by_partition)
        if result == before:
            return result


class _OpenRanges:
    """The offset ranges of a partition in which at least one transaction is open."""

    def __init__(self, txns: Iterable[Transaction]) -> None:
        self._starts: list[int] = []
        self._stops: list[int] = []
        for txn in sorted(txns, key=lambda txn: txn.first):
            stop = txn.marker_offset + 1
            if self._stops and txn.first < self._stops[-1]:
                self._stops[-1] = max(self._stops[-1], stop)
            else:
                self._starts.append(txn.first)
                self._stops.append(stop)

    def below(self, cut: int) -> int:
        """Return the start of the range that contains *cut*, or else *cut* itself."""
        at = bisect_left(self._starts, cut) - 1
        return self._starts[at] if at >= 0 and cut < self._stops[at] else cut


class _EpochTransactions:
    """The transactions of one producer epoch in one partition."""

    def __init__(self, rows: Sequence[Transaction]) -> None:
        ended = sorted((txn for txn in rows if not txn.is_open), key=lambda txn: (txn.marker_ms, txn.first))
        self.by_end: dict[int, list[Transaction]] = defaultdict(list)
        """The ended transactions by marker epoch, sorted by marker time."""
        for txn in ended:
            self.by_end[txn.marker_epoch].append(txn)
        self.times = {epoch: [txn.marker_ms for txn in ended] for epoch, ended in self.by_end.items()}
        self.last = ended[-1] if ended else None
        self._from_end = sorted(rows, key=lambda txn: txn.marker_offset, reverse=True)
        self._yielded = 0

    def newly_cut(self, cut: int) -> Iterator[Transaction]:
        """Yield the transactions cut off by *cut* that no earlier call yielded. Cuts only decrease."""
        while self._yielded < len(self._from_end) and self._from_end[self._yielded].is_cut_at(cut):
            self._yielded += 1
            yield self._from_end[self._yielded - 1]

    def nearest(self, txn: Transaction) -> Transaction | None:
        """Return the transaction that may be the same as *txn* and has the closest marker time."""
        alike = self.by_end.get(txn.marker_epoch, [])
        if txn.bumps_epoch:  # there is at most one match
            return alike[0] if alike else None
        at = bisect_left(self.times.get(txn.marker_epoch, []), txn.marker_ms)
        close = [other for other in alike[max(0, at - 1) : at + 1] if _may_be_same(txn, other)]
        return min(close, key=lambda other: abs(other.marker_ms - txn.marker_ms), default=None)


def _group_by_producer_epoch(
    logs: Mapping[PartitionId, Sequence[Transaction]],
) -> list[dict[PartitionId, _EpochTransactions]]:
    """Group the transactions by producer epoch, for the epochs that appear in more than one partition."""
    found: dict[tuple[int, int], dict[PartitionId, list[Transaction]]] = defaultdict(lambda: defaultdict(list))
    for part, txns in logs.items():
        for txn in txns:
            found[txn.producer_id, txn.epoch][part].append(txn)
    return [
        {part: _EpochTransactions(rows) for part, rows in _without_skewed_times(by_part).items()}
        for by_part in found.values()
        if len(by_part) > 1
    ]


def _without_skewed_times(logs: dict[PartitionId, list[Transaction]]) -> dict[PartitionId, list[Transaction]]:
    """Discard the start times if any is later than its marker, which shows that the client's clock is ahead."""
    rows = [txn for txns in logs.values() for txn in txns if not txn.is_open and txn.began_ms is not None]
    if all(txn.began_ms is None or txn.began_ms <= txn.marker_ms for txn in rows):
        return logs
    return {part: [replace(txn, began_ms=None) for txn in txns] for part, txns in logs.items()}


def _cut_everywhere(cuts: dict[PartitionId, int], logs: Mapping[PartitionId, _EpochTransactions]) -> None:
    """Lower *cuts* so that a transaction cut off in one partition is cut off in all, for one producer epoch."""
    for part, own in logs.items():
        for txn in own.newly_cut(cuts[part]):
            for other, theirs in logs.items():
                counterpart = None if other == part else theirs.last if txn.is_open else theirs.nearest(txn)
                if (
                    counterpart is not None
                    and not counterpart.is_cut_at(cuts[other])
                    and _is_same_transaction(txn, own, counterpart)
                ):
                    cuts[other] = min(cuts[other], counterpart.first)


def _is_same_transaction(txn: Transaction, own: _EpochTransactions, counterpart: Transaction) -> bool:
    """Return whether *counterpart*, the best match in another partition, is the same transaction as *txn* in *own*."""
    if txn.is_open:  # an open transaction follows all that have a marker
        return counterpart.marker_ms + SPREAD_MS >= txn.open_ms and own.nearest(counterpart) is None
    return own.nearest(counterpart) is txn


def _may_be_same(txn: Transaction, other: Transaction) -> bool:
    earlier, later = (txn, other) if txn.marker_ms <= other.marker_ms else (other, txn)
    apart_ms = later.marker_ms - earlier.marker_ms
    if apart_ms > SPREAD_MS:
        return 0 <= earlier.marker_ms - find_earliest_end_ms(later) <= MAX_DELAY_MS
    return apart_ms <= SIMULTANEOUS_MS or later.began_ms is None or later.began_ms <= earlier.marker_ms


def find_earliest_end_ms(txn: Transaction) -> int:
    """Return the earliest time at which other partitions may have the marker of *txn*, apart from `SPREAD_MS`.

    A start time that is well before the partition's previous marker is an event time, and proves nothing.
    """
    if txn.is_open:
        return txn.open_ms
    if txn.began_ms is None or txn.began_ms < txn.not_before_ms - SPREAD_MS:
        return txn.marker_ms
    return min(txn.began_ms, txn.marker_ms)
