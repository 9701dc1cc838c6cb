"""Tracks which batches of a compaction pass are aborted, and which transaction markers can be removed.

A marker can be removed once a full pass finds no batch of its transaction. Its `.txnindex` entry is removed with the
last data batch, before the marker, so an index never lists a transaction without a marker.
"""

from collections.abc import Iterable
from heapq import heapify, heappop

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch import ControlType, parse_control
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.records import iter_records
from tierd.storage.format.txn_index import AbortedEntry

UNINDEXED_ABORT = "an abort marker has no entry in the .txnindex"
"""The reason of a CorruptFile whose position is the marker's offset."""


class _AbortedTransaction:
    """An aborted transaction whose first offset the compaction pass has reached."""

    __slots__ = ("has_data", "marker_offset")

    def __init__(self, marker_offset: int) -> None:
        self.marker_offset = marker_offset
        self.has_data = False


class TransactionTracker:
    """Tracks transactions during a compaction pass, to find aborted batches and removable markers.

    Must be given every batch in offset order. *aborted* lists all aborted transactions that overlap the pass.
    """

    def __init__(self, aborted: Iterable[AbortedEntry]) -> None:
        entries = list(aborted)
        self._by_marker = {entry.marker_offset: entry for entry in entries}
        self._upcoming = [(entry.first_offset, entry.producer_id, entry.marker_offset) for entry in entries]
        heapify(self._upcoming)
        self._aborted: dict[int, _AbortedTransaction] = {}
        """Keyed by producer id."""
        self._committed: set[int] = set()
        """The producers with data batches in a transaction that is not aborted."""

    def on_data(self, header: BatchHeader) -> bool:
        """Return whether the data batch belongs to an aborted transaction."""
        if not header.transactional:
            return False
        self._advance(header.last_offset)
        aborted = self._aborted.get(header.producer_id)
        if aborted is not None and header.base_offset < aborted.marker_offset:
            aborted.has_data = True
            return True
        self._committed.add(header.producer_id)
        return False

    def on_control(self, header: BatchHeader, batch: memoryview, where: str) -> bool:
        """Return whether the marker's transaction has no batches left. Raise CorruptFile if it aborts records that were
        treated as committed, because they would supersede committed ones."""
        self._advance(header.last_offset)
        if not header.count:
            return True  # an earlier run emptied it because its transaction had no batches
        kind, _ = parse_control(next(iter_records(batch, header, where)))
        if kind == ControlType.ABORT:
            aborted = self._aborted.pop(header.producer_id, None)
            if aborted is None and header.producer_id in self._committed:
                raise CorruptFile(where, header.base_offset, UNINDEXED_ABORT)
            return aborted is None or not aborted.has_data
        if kind == ControlType.COMMIT:
            if header.producer_id not in self._committed:
                return True
            self._committed.discard(header.producer_id)
        return False

    def entry_of(self, marker_offset: int) -> AbortedEntry | None:
        """Return the `.txnindex` entry of the abort marker at this offset."""
        return self._by_marker.get(marker_offset)

    def _advance(self, offset: int) -> None:
        """Activate the transactions that start by *offset*. A producer's later one replaces its earlier one."""
        while self._upcoming and self._upcoming[0][0] <= offset:
            _, producer_id, marker_offset = heappop(self._upcoming)
            self._aborted[producer_id] = _AbortedTransaction(marker_offset)
