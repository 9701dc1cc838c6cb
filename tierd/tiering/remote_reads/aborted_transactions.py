"""Finds the aborted transactions that a read_committed fetch response must list (storage/ENGINE.md, "Read").

A transaction is listed if its abort marker is at or after the fetch offset and it starts before the end of the returned
data. It is indexed in the segment that has the marker, which may be many segments later. Later indexes are therefore
read until an entry shows that no transaction from before the end of the data was still open. The local log supplies the
transactions that end after the last remote segment. A transaction that is open at a gap is treated as aborted.

A client ignores a listed producer's batches up to its next ABORT marker in the same response. A response must therefore
end with the last record of a listed transaction that has no marker, or before the hole in which its marker was lost.
"""

import asyncio
from array import array
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from tierd.archive.catalog.remote_segment import RemoteSegment, SegmentSource
from tierd.archive.segments.transaction_history import is_markerless, select_aborts
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span
from tierd.storage.format.txn_index import AbortedEntry
from tierd.storage.view import AbortedTxn
from tierd.tiering.remote_reads.index_cache import RemoteIndexCache

MAX_CACHED_PARTITIONS = 1024
LOOKUPS_PER_YIELD = 64
"""This many catalog lookups take about a millisecond."""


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


@dataclass(slots=True)
class _ScannedRange:
    """The base offsets in [start, stop) of the segments that have a transaction index."""

    start: int
    stop: int
    bases: "array[int]"
    end: int
    """The highest end offset of the scanned segments."""
    last: RemoteSegment | None = None
    """The last scanned segment that has records."""
    before_gaps: list[RemoteSegment] = field(default_factory=list)


class TxnIndexLocator:
    """Caches which segments have a transaction index, to avoid a catalog query for every segment on every fetch.

    Committed segments never change and new ones are appended, so the results stay valid. Callers skip a base offset
    whose segment has been deleted since.
    """

    def __init__(self, source: SegmentSource, is_skippable_gap: Callable[[PartitionId, int, int], bool]) -> None:
        self._is_skippable_gap = is_skippable_gap
        self._source = source
        self._scanned: OrderedDict[PartitionId, _ScannedRange] = OrderedDict()

    async def bases_from(self, part: PartitionId, base: int) -> list[int]:
        """Return the ascending base offsets, from *base* on, of the segments that have a transaction index."""
        scanned = self._scanned.get(part)
        if scanned is None or base < scanned.start:
            scanned = self._scanned[part] = _ScannedRange(base, base, array("q"), base)
        self._scanned.move_to_end(part)
        while len(self._scanned) > MAX_CACHED_PARTITIONS:
            self._scanned.popitem(last=False)
        lookups = 0
        while (segment := self._source.next_after(part, scanned.stop)) is not None:
            if segment.layout.transaction is not None:
                scanned.bases.append(segment.base)
            if scanned.last is not None and segment.base > scanned.end:
                scanned.before_gaps.append(scanned.last)
            scanned.end = max(scanned.end, segment.next_base)
            if segment.size_bytes:
                scanned.last = segment
            scanned.stop = segment.base + 1  # in archive mode, segments may overlap
            lookups += 1
            if lookups % LOOKUPS_PER_YIELD == 0:
                await asyncio.sleep(0)
        return scanned.bases[bisect_left(scanned.bases, base) :].tolist()

    def segment_before_gap(self, part: PartitionId, base: int) -> RemoteSegment | None:
        """Return the first segment from *base* on that is followed by a gap. Call this directly after `bases_from`."""
        scanned = self._scanned.get(part)
        if scanned is None:
            return None
        last = scanned.last if self._is_skippable_gap(part, scanned.end, scanned.end + 1) else None
        return next((segment for segment in scanned.before_gaps if segment.base >= base), last)

    def forget(self, part: PartitionId) -> None:
        self._scanned.pop(part, None)


async def collect_aborted(
    first: RemoteSegment,
    start: int,
    stop: int,
    locator: TxnIndexLocator,
    source: SegmentSource,
    indexes: RemoteIndexCache,
    holes: Sequence[Span] = (),
) -> AbortedTxnCollector:
    """Collect the aborted transactions for offsets [start, stop), which begin in segment *first*."""
    collected, load = AbortedTxnCollector(start, stop, holes=holes), indexes.aborted
    if first.layout.transaction is not None and collected.add(await load(first)):
        return collected
    bases = await locator.bases_from(first.part, first.base)
    before_gap = locator.segment_before_gap(first.part, first.base)
    for base in bases:
        segment = source.covering(first.part, base) if base > first.base else None
        if segment is not None and segment.layout.transaction is not None and collected.add(await load(segment)):
            if before_gap is None or base <= before_gap.base:
                return collected
            break
    if before_gap is not None:
        collected.add(await indexes.aborted_by_gap(before_gap))
    return collected
