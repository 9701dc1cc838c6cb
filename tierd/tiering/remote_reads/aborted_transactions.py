"""Finds the aborted transactions that a read_committed fetch response must list (storage/ENGINE.md, "Read").

A transaction is listed if its abort marker is at or after the fetch offset and it starts before the end of the returned
data. It is indexed in the segment that has the marker, which may be many segments later. Later indexes are therefore
read until an entry shows that no transaction from before the end of the data was still open. The local log supplies the
transactions that end after the last remote segment. A transaction that is open at a gap is treated as aborted.

A client ignores a listed producer's batches up to its next ABORT marker in the same response. A response must therefore
end with the last record of a listed transaction that has no marker, or before the hole in which its marker was lost.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.segment_queries import SegmentQueries
from tierd.archive.catalog.segment_search import find_txn_index
from tierd.archive.catalog.segment_totals import HAS_RECORDS
from tierd.archive.catalog.unloaded_pages import NotLoaded
from tierd.archive.segments.transaction_history import is_markerless, select_aborts
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.storage.format.txn_index import AbortedEntry
from tierd.storage.view import AbortedTxn
from tierd.tiering.remote_reads.index_cache import RemoteIndexCache


@dataclass(slots=True)
class AbortedTxnCollector:
    """Collects the aborted transactions that overlap offsets [start, stop)."""

    start: int
    stop: int
    found: list[AbortedTxn] = field(default_factory=list)
    limit: int = 2**63
    """The offset at which a response that lists these transactions must end."""
    holes: Sequence[Span] = ()
    """The ranges without a batch between the segments of the response."""

    @property
    def aborted(self) -> tuple[AbortedTxn, ...]:
        return tuple(dict.fromkeys(self.found))

    def add(self, entries: Iterable[AbortedEntry]) -> bool:
        """Add the index entries of the next segment. Return True if no later entry can be relevant."""
        found, is_complete = select_aborts(entries, self.start, self.stop)
        for entry in found:
            self.found.append(AbortedTxn(entry.producer_id, entry.first_offset))
            if is_markerless(entry):
                self.limit = min(self.limit, entry.marker_offset + 1)
            for start, stop in self.holes:
                if start <= entry.marker_offset < stop:
                    self.limit = min(self.limit, start)
        return is_complete


class AbortedTxnFinder:
    """Reads the transaction indexes that a response needs. Call `invalidate` for every change of the segments."""

    def __init__(
        self,
        catalog: SegmentQueries,
        indexes: RemoteIndexCache,
        is_skippable_gap: Callable[[PartitionId, int, int], bool],
    ) -> None:
        self._catalog = catalog
        self._indexes = indexes
        self._is_skippable_gap = is_skippable_gap
        self._versions: dict[PartitionId, object] = {}
        """A partition's value is replaced whenever its segments change."""

    def invalidate(self, part: PartitionId) -> None:
        """Record that segments were added, changed or removed. Thread-safe."""
        self._versions[part] = object()

    async def collect(
        self, first: RemoteSegment, start: int, stop: int, holes: Sequence[Span] = ()
    ) -> AbortedTxnCollector:
        """Collect the aborted transactions for offsets [start, stop), which begin in segment *first*.

        Segments with other bounds may replace those of the write-ahead log at any time. The search is then repeated, so
        that it misses no index. Raises NotLoaded.
        """
        while True:
            version = self._versions.get(first.part)
            current = self._catalog.covering(first.part, first.base) or first
            collected = AbortedTxnCollector(start, stop, holes=holes)
            await self._collect_once(current, collected)
            if self._versions.get(first.part) is version:
                return collected

    async def _collect_once(self, first: RemoteSegment, collected: AbortedTxnCollector) -> None:
        catalog, part, load = self._catalog, first.part, self._indexes.aborted
        if first.layout.transaction is not None and collected.add(await load(first)):
            return
        ends = [stop for _, stop in catalog.list_spans(part) if stop > first.base] or [first.next_base]
        position = first.base + 1
        while True:
            try:
                segment = find_txn_index(catalog, part, position)
            except NotLoaded as needed:
                if needed.offset < ends[0] and await self._is_decided_before(part, needed.offset, collected):
                    return
                raise
            if segment is None:
                break
            if collected.add(await load(segment)):
                if segment.base < ends[0]:
                    return
                break
            position = segment.base + 1
        if len(ends) > 1 or self._is_skippable_gap(part, ends[0], ends[0] + 1):
            for before_gap in catalog.find_last(part, first.base, ends[0], HAS_RECORDS):
                collected.add(await self._indexes.aborted_by_gap(before_gap))

    async def _is_decided_before(self, part: PartitionId, offset: int, collected: AbortedTxnCollector) -> bool:
        """Return whether the producer snapshot at *offset* has none of the response's transactions as open.

        That saves loading all later pages, because a head does not say which of them have a transaction index.
        """
        last = next(iter(self._catalog.find_last(part, 0, offset, HAS_RECORDS)), None)
        if last is None or offset < collected.stop or not last.layout.producer_snapshot.length:
            return False
        return all(entry.first_offset >= collected.stop for entry in await self._indexes.aborted_by_gap(last))
