"""Finds COMMIT markers whose timestamps contradict the order in which they were written. No I/O.

The cut assumes that the brokers' clocks agree. Kafka writes a partition's markers in offset order, and all markers of a
producer epoch before the next epoch begins. A marker that is dated well before one of its predecessors therefore
disproves that assumption. Clocks can also differ without leaving such a pair. A marker that a mirror has written shows
no broker's clock, and is left out. One that is dated well before its own last record may be a mirror's too, so its
successors are not compared with it.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import attrgetter

from tierd.base.ids import PartitionId
from tierd.remote.metadata.node_reports import MAX_CLOCK_SKEW_MS
from tierd.tools.restore.cut.transaction_scan import Transaction


def find_skewed_partitions(ended: Iterable[Transaction], since_ms: int) -> set[PartitionId]:
    """Return the partitions of the commits that are dated out of order. Pairs from before *since_ms* are ignored."""
    by_partition: dict[PartitionId, list[Transaction]] = defaultdict(list)
    by_producer: dict[int, list[Transaction]] = defaultdict(list)
    for txn in ended:
        if txn.is_commit and txn.has_broker_time:
            by_partition[txn.partition].append(txn)
            by_producer[txn.producer_id].append(txn)
    pairs = [pair for commits in by_partition.values() for pair in _find_reversed(commits, "marker_offset")]
    pairs += (pair for commits in by_producer.values() for pair in _find_reversed(commits, "epoch"))
    return {txn.partition for first, second in pairs if first.marker_ms >= since_ms for txn in (first, second)}


def _find_reversed(commits: Iterable[Transaction], order: str) -> Iterator[tuple[Transaction, Transaction]]:
    """Yield a commit and one that is dated before it, although its field *order* shows that it was written later."""
    position, marker_ms = attrgetter(order), attrgetter("marker_ms")
    latest: Transaction | None = None
    for _, group in groupby(sorted(commits, key=position), position):
        unordered = list(group)
        if latest is not None:
            yield from ((latest, txn) for txn in unordered if txn.marker_ms < latest.marker_ms - MAX_CLOCK_SKEW_MS)
        candidates = [txn for txn in (*unordered, latest) if txn is not None and not txn.may_be_dated_late]
        latest = max(candidates, key=marker_ms, default=None)
