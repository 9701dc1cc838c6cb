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
from bisect import bisect_left, bisect_right
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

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
_MAX_CHANGES = 64
"""A partition that changes this often between two reads is scanned again."""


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
    bases: array[int]
    end: int
    """The highest end offset of the scanned segments."""
    last: RemoteSegment | None = None
    """The last scanned segment that has records."""
    before_gaps: list[RemoteSegment] = field(default_factory=list)
    changes: deque[Span] = field(default_factory=lambda: deque(maxlen=_MAX_CHANGES))
    """The base offsets of the segments that have changed since `is_valid_from`. Other threads append to it."""

    def is_valid_from(self, base: int) -> bool:
        """Return whether no scanned segment from *base* on has changed, and none was added among them."""
        if len(self.changes) == _MAX_CHANGES:  # earlier ones may be lost
            return False
        while self.changes:
            start, stop = self.changes.popleft()
            if start < self.stop:
                self.start = max(self.start, stop)
        return self.start <= base and self.start < self.stop

    def add(self, segment: RemoteSegment) -> None:
        if segment.layout.transaction is not None:
            self.bases.append(segment.base)
        if self.last is not None and segment.base > self.end:
            self.before_gaps.append(self.last)
        self.end = max(self.end, segment.next_base)
        if segment.size_bytes:
            self.last = segment
        self.stop = segment.base + 1  # in archive mode, segments may overlap


class LocatedIndexes(NamedTuple):
    bases: list[int]
    """The ascending base offsets of the segments that have a transaction index."""
    before_gap: RemoteSegment | None
    """The first segment that is followed by a gap."""


class TxnIndexLocator:
    """Caches which segments have a transaction index, to avoid a catalog query for every segment on every fetch.

    Call `invalidate` for every change of the segments. An outdated result could make aborted records visible.
    """

    def __init__(self, source: SegmentSource, is_skippable_gap: Callable[[PartitionId, int, int], bool]) -> None:
        self._is_skippable_gap = is_skippable_gap
        self._source = source
        self._scanned: OrderedDict[PartitionId, _ScannedRange] = OrderedDict()
        self.versions: dict[PartitionId, object] = {}
        """A partition's value is replaced whenever its segments change."""

    async def locate(self, part: PartitionId, base: int) -> LocatedIndexes:
        """Describe the segments from *base* on."""
        scanned, lookups = self._find_valid(part, base), 0
        while (segment := self._source.next_after(part, scanned.stop)) is not None:
            scanned.add(segment)
            lookups += 1
            if lookups % LOOKUPS_PER_YIELD == 0:
                await asyncio.sleep(0)
                if not scanned.is_valid_from(base):
                    scanned = self._find_valid(part, base)
        last = scanned.last if self._is_skippable_gap(part, scanned.end, scanned.end + 1) else None
        before_gap = next((segment for segment in scanned.before_gaps if segment.base >= base), last)
        return LocatedIndexes(scanned.bases[bisect_left(scanned.bases, base) :].tolist(), before_gap)

    def _find_valid(self, part: PartitionId, base: int) -> _ScannedRange:
        scanned = self._scanned.get(part)
        if scanned is None or not scanned.is_valid_from(base):
            scanned = self._scanned[part] = _ScannedRange(base, base, array("q"), base)
        self._scanned.move_to_end(part)
        while len(self._scanned) > MAX_CACHED_PARTITIONS:
            self._scanned.popitem(last=False)
        return scanned

    def invalidate(self, part: PartitionId, bases: Span) -> None:
        """Record that segments with these base offsets were added, changed or removed. Thread-safe."""
        self.versions[part] = object()
        if (scanned := self._scanned.get(part)) is not None:
            scanned.changes.append(bases)


async def collect_aborted(
    first: RemoteSegment,
    start: int,
    stop: int,
    locator: TxnIndexLocator,
    source: SegmentSource,
    indexes: RemoteIndexCache,
    holes: Sequence[Span] = (),
) -> AbortedTxnCollector:
    """Collect the aborted transactions for offsets [start, stop), which begin in segment *first*.

    Segments with other bounds may replace those of the write-ahead log at any time. The search is then repeated, so
    that it misses no index.
    """
    while True:
        version = locator.versions.get(first.part)
        current = source.covering(first.part, first.base) or first
        collected = AbortedTxnCollector(start, stop, holes=holes)
        await _collect_once(current, collected, locator, source, indexes)
        if locator.versions.get(first.part) is version:
            return collected


async def _collect_once(
    first: RemoteSegment,
    collected: AbortedTxnCollector,
    locator: TxnIndexLocator,
    source: SegmentSource,
    indexes: RemoteIndexCache,
) -> None:
    load = indexes.aborted
    if first.layout.transaction is not None and collected.add(await load(first)):
        return
    bases, before_gap = await locator.locate(first.part, first.base)
    for base in bases[bisect_right(bases, first.base) :]:
        segment = source.covering(first.part, base)
        if segment is None:  # it was removed during this call, and may have left a gap
            locator.invalidate(first.part, (base, base + 1))
            return
        if segment.layout.transaction is not None and collected.add(await load(segment)):
            if before_gap is None or base <= before_gap.base:
                return
            break
    if before_gap is not None:
        collected.add(await indexes.aborted_by_gap(before_gap))
