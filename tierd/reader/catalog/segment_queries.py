"""The catalog's queries of one partition's segments by offset. Their cost does not depend on the partition's length."""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from typing import Any, NamedTuple

from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span, merge_spans
from tierd.reader.catalog.caches import Key, to_key
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import COLUMNS, CatalogSegment, CopyState, from_row
from tierd.reader.catalog.segment_totals import Block, Query, SegmentTotals
from tierd.reader.catalog.unloaded_pages import CatalogPages, NotLoaded, UnloadedPages
from tierd.remote.format.head_pages import HeadEntry, Page
from tierd.storage.view import SegmentView

MAX_OFFSET = 2**63 - 1

_SELECT = f"SELECT {COLUMNS} FROM segments "  # noqa: S608 (names of columns, no input)
_VIEWS = "SELECT base, next_base, size_bytes, largest_timestamp_ms, append_ms FROM segments "
OF = "WHERE topic_id = ? AND partition = ? "
OF_SEGMENT = OF + "AND base = ? AND segment_id = ? "
READABLE = f"AND state = {int(CopyState.COPY_FINISHED)} "
_OVERLAPPING = OF + READABLE + "AND base >= ? AND base < ? AND next_base > ? "
UNFINISHED = f"INDEXED BY segments_unfinished WHERE state <> {int(CopyState.COPY_FINISHED)} AND state = ? "


class SegmentQueries:
    """Finds a partition's segments. Thread-safe. A query whose result depends on an unloaded page raises NotLoaded."""

    def __init__(self, query: Query, pages: CatalogPages, totals: SegmentTotals) -> None:
        self._query = query
        self.pages = pages
        self._totals = totals

    def snapshot_unloaded(self, part: PartitionId) -> UnloadedPages:
        return self.pages.snapshot(part)

    def _segments(self, where: str, values: Sequence[Any] = ()) -> list[CatalogSegment]:
        return [from_row(row) for row in self._query(_SELECT + where, values)]

    def _segments_of(self, part: PartitionId, condition: str, values: Sequence[Any] = ()) -> list[CatalogSegment]:
        """Select from one partition's rows. A new partition is searched many times before its first upload."""
        key = to_key(part)
        return [] if self._totals.is_known_empty(key) else self._segments(OF + condition, (*key, *values))

    def list_blocks(self, part: PartitionId) -> Sequence[Block]:
        """Return the totals of the partition's segments in ascending blocks, whether they are loaded or not."""
        return self._totals.list_blocks(to_key(part))

    def find_lowest_base(self, part: PartitionId, offset: int) -> int:
        """Return a lower bound for the base offsets of the committed segments that end above *offset*."""
        blocks = self.list_blocks(part)
        return next((block for block in blocks if block.end_offset > offset), blocks[-1]).start

    def list_spans(self, part: PartitionId) -> list[Span]:
        """Return the merged offset ranges of the committed segments, whether they are loaded or not."""
        return merge_spans(span for block in self.list_blocks(part) for span in block.spans)

    def has_overlaps(self, part: PartitionId) -> bool:
        """Return whether two committed segments have a common offset."""
        blocks = [block for block in self.list_blocks(part) if block.spans]
        reaches_next = (first.end_offset > second.spans[0][0] for first, second in pairwise(blocks))
        return any(block.has_overlaps for block in blocks) or any(reaches_next)

    def count_segments(self, part: PartitionId) -> int:
        """Return the number of committed segments, whether they are loaded or not."""
        return sum(block.committed for block in self.list_blocks(part))

    def covering(self, part: PartitionId, offset: int) -> RemoteSegment | None:
        self.snapshot_unloaded(part).require_loaded(offset, offset + 1)
        condition = READABLE + "AND base >= ? AND base <= ? AND next_base > ? ORDER BY base DESC LIMIT 1"
        found = self._segments_of(part, condition, (self.find_lowest_base(part, offset), offset, offset))
        return found[0].remote if found else None

    def next_after(self, part: PartitionId, offset: int) -> RemoteSegment | None:
        found = self.find_first(part, offset, MAX_OFFSET)
        return found[0] if found else None

    def find_first(self, part: PartitionId, start: int, stop: int, condition: str = "1") -> list[RemoteSegment]:
        """Return the first committed segment with a base offset in [start, stop) that meets the SQL *condition*."""
        unloaded = self.snapshot_unloaded(part)
        found = self.find_ordered(part, start, stop, condition, "base", 1)
        unloaded.require_loaded(start, found[0].base + 1 if found else stop)
        return found

    def find_last(
        self, part: PartitionId, start: int = 0, stop: int = MAX_OFFSET, condition: str = "1", *, limit: int = 1
    ) -> list[RemoteSegment]:
        """Like `find_first`, but return the last ones, ascending."""
        unloaded = self.snapshot_unloaded(part)
        found = self.find_ordered(part, start, stop, condition, "base DESC", limit)
        unloaded.require_loaded(found[-1].base if len(found) == limit else start, stop, backwards=True)
        return found[::-1]

    def find_ordered(
        self, part: PartitionId, start: int, stop: int, condition: str, order: str, limit: int
    ) -> list[RemoteSegment]:
        """Like `find_first`, in any *order*. The caller must check that the offsets are loaded."""
        where = f"{READABLE} AND base >= ? AND base < ? AND {condition} ORDER BY {order} LIMIT ?"
        return [row.remote for row in self._segments_of(part, where, (start, stop, limit))]

    def in_range(self, part: PartitionId, start: int, stop: int) -> Sequence[RemoteSegment]:
        return [row.remote for row in self.committed(part, start, stop)]

    def segments(self, part: PartitionId, state: CopyState | None = None) -> list[CatalogSegment]:
        """Return the partition's rows in offset order, optionally only those in *state*."""
        if state in (None, CopyState.COPY_FINISHED):
            self.snapshot_unloaded(part).require_loaded(0, MAX_OFFSET)
        if self._totals.is_known_empty(to_key(part)):
            return []
        if state is None:
            if not (rows := self._segments_of(part, "ORDER BY base")):
                self._totals.list_blocks(to_key(part))  # so that it is known to be empty
            return rows
        if state is CopyState.COPY_FINISHED:
            return self._segments_of(part, READABLE + "ORDER BY base")
        where = UNFINISHED + "AND topic_id = ? AND partition = ? ORDER BY base"
        return self._segments(where, (int(state), *to_key(part)))

    def segments_between(
        self, part: PartitionId, start: int, stop: int = MAX_OFFSET, *, limit: int = -1
    ) -> list[CatalogSegment]:
        """Return the rows, in any state, whose base offset is in [start, stop), ascending."""
        unloaded = self.snapshot_unloaded(part)
        rows = self._segments_of(part, "AND base >= ? AND base < ? ORDER BY base LIMIT ?", (start, stop, limit))
        unloaded.require_loaded(start, rows[-1].remote.base + 1 if rows and len(rows) == limit else stop)
        return rows

    def segments_to_reload(self, part: PartitionId, start: int, stop: int) -> list[CatalogSegment]:
        """Like `segments_between`, but with the rows that a range still has from before it became unloaded."""
        return self._segments_of(part, "AND base >= ? AND base < ? ORDER BY base", (start, stop))

    def committed_exactly(self, part: PartitionId, base: int, next_base: int) -> list[CatalogSegment]:
        """Return the committed segments whose offset range is [base, next_base)."""
        self.snapshot_unloaded(part).require_loaded(base, base + 1)
        return self._segments_of(part, READABLE + "AND base = ? AND next_base = ?", (base, next_base))

    def committed(self, part: PartitionId, start: int, stop: int) -> list[CatalogSegment]:
        """Return the committed segments that overlap [start, stop), ascending."""
        return self._segments(_OVERLAPPING + "ORDER BY base", self._bind_overlapping(part, start, stop))

    def _bind_overlapping(self, part: PartitionId, start: int, stop: int) -> Sequence[Any]:
        self.snapshot_unloaded(part).require_loaded(start, stop)
        return *to_key(part), self.find_lowest_base(part, start), stop, start

    def segment(self, part: PartitionId, base: int, segment_id: Uuid) -> CatalogSegment | None:
        unloaded = self.snapshot_unloaded(part)
        if not (found := self._segments(OF_SEGMENT, (*to_key(part), base, segment_id.raw))):
            unloaded.require_loaded(base, base + 1)
        return found[0] if found else None

    def last(self, part: PartitionId) -> CatalogSegment | None:
        """Return the committed segment with the highest base offset, even if retention has released it for deletion."""
        unloaded = self.snapshot_unloaded(part)
        found = self._segments_of(part, READABLE + "ORDER BY base DESC LIMIT 1")
        unloaded.require_loaded(found[0].remote.base if found else 0, MAX_OFFSET, backwards=True)
        return found[0] if found else None

    def views(self, part: PartitionId, *, below: int = MAX_OFFSET) -> list[SegmentView]:
        """Return summaries of the committed segments, ascending. This is ten times cheaper than reading full rows."""
        self.snapshot_unloaded(part).require_loaded(0, below)
        if self._totals.is_known_empty(to_key(part)):
            return []
        query = _VIEWS + OF + READABLE + "AND base < ? ORDER BY base"
        return [to_view(row) for row in self._query(query, (*to_key(part), below))]

    def iter_views(self, part: PartitionId, start: int = 0) -> Iterator[SegmentView]:
        """Yield the committed segments that end above *start*, by base offset and the longer one first.

        Each block is read when it is reached, and may raise NotLoaded.
        """
        query = _VIEWS + _OVERLAPPING + "ORDER BY base, next_base DESC"
        for block in self.list_blocks(part):
            if block.end_offset > start:
                self.snapshot_unloaded(part).require_loaded(block.start, block.stop)
                yield from map(to_view, self._query(query, (*to_key(part), block.start, block.stop, start)))

    def oldest_above(self, part: PartitionId, offset: int) -> SegmentView | None:
        """Return the first committed segment that ends above *offset*."""
        unloaded, first = self.snapshot_unloaded(part), self.find_lowest_base(part, offset)
        where = _OVERLAPPING + "ORDER BY base, next_base DESC LIMIT 1"
        rows = self._query(_VIEWS + where, (*to_key(part), first, MAX_OFFSET, offset))
        unloaded.require_loaded(offset, max(offset, rows[0][0]) + 1 if rows else MAX_OFFSET)
        return to_view(rows[0]) if rows else None

    def bytes_above(self, part: PartitionId, offset: int) -> int:
        """Return the total size of the committed segments that end above *offset*. Overlaps count twice."""
        query, size_bytes = f"SELECT coalesce(sum(size_bytes), 0) FROM segments {_OVERLAPPING}", 0  # noqa: S608
        for block in self.list_blocks(part):
            if block.spans and block.spans[0][0] >= offset:
                size_bytes += block.committed_bytes
            elif block.end_offset > offset:
                self.snapshot_unloaded(part).require_loaded(block.start, block.stop)
                size_bytes += self._query(query, (*to_key(part), block.start, block.stop, offset))[0][0]
        return size_bytes

    def ids_in(self, part: PartitionId, start: int, stop: int) -> set[Uuid]:
        """Return the ids of the committed segments that overlap [start, stop)."""
        query = f"SELECT segment_id FROM segments {_OVERLAPPING}"  # noqa: S608
        return {Uuid(raw) for (raw,) in self._query(query, self._bind_overlapping(part, start, stop))}


def to_view(row: tuple[Any, ...]) -> SegmentView:
    base, stop, size_bytes, largest_ms, append_ms = row
    return SegmentView(
        base=base, next_base=stop, size_bytes=size_bytes, largest_timestamp_ms=largest_ms, append_ms=append_ms
    )


# --- Lets a client's read use a few segments of an unloaded page (unloaded_pages.py), without loading all of it.
# A *window* is a run of a page's entries whose objects have been listed and found intact, and whose rows are in the
# catalog. Only `WindowedQueries` counts those rows. For every other query the page stays unloaded, so nothing is
# written, repaired or deleted because of a window, and the load of the whole page checks its segments again. Windows
# are recorded in memory only.
WINDOW_SEGMENTS = 32
"""Half of them precede the segment that a read needs, because a lookup by time also checks those."""


class _Layout(NamedTuple):
    windows: Sequence[Span] = ()
    segments: int = 0
    """The number of entries in the windows."""
    blocks: Sequence[Block] = ()
    """The totals of each window, and of the entries before, between and after them."""


@dataclass(slots=True)
class PageWindows:
    """The windows of one page. They are discarded with the page, so a load that this has overtaken has no effect."""

    layout: _Layout = field(default_factory=_Layout)

    @property
    def next_size(self) -> int:
        """Each window is as large as the earlier ones together, so that many reads seldom parse the page."""
        return max(WINDOW_SEGMENTS, self.layout.segments)

    def has_end_at(self, offset: int) -> bool:
        return any(stop == offset for _, stop in self.layout.windows)

    def choose(self, entries: Sequence[HeadEntry], needed: NotLoaded) -> Sequence[HeadEntry]:
        """Return the next window among all *entries* of the page."""
        center = bisect_right(entries, needed.offset, key=lambda entry: entry.next_base)
        if (since_ms := needed.since_ms) is not None:
            later = range(center, len(entries))
            center = next((at for at in later if self._is_candidate(entries[at], since_ms)), center)
        first = max(0, center - self.next_size // 2)
        return entries[first : first + self.next_size]

    def add(self, entries: Sequence[HeadEntry], window: Span) -> None:
        """Record that the catalog has the rows of *window*. *entries* are all of the page."""
        windows = merge_spans([*self.layout.windows, window])
        runs = [(is_loaded, [*run]) for is_loaded, run in groupby(entries, _is_in(windows))]
        segments = sum(len(run) for is_loaded, run in runs if is_loaded)
        self.layout = _Layout(windows, segments, [Block.of_entries(run) for _, run in runs])

    def _is_candidate(self, entry: HeadEntry, since_ms: int) -> bool:
        largest_ms = entry.largest_timestamp_ms
        return largest_ms is not None and largest_ms >= since_ms and not _is_in(self.layout.windows)(entry)


class WindowedQueries(SegmentQueries):
    """The catalog's queries for clients' reads, which count the windows of unloaded pages as loaded. Thread-safe."""

    def __init__(self, query: Query, pages: CatalogPages, totals: SegmentTotals) -> None:
        super().__init__(query, pages, totals)
        self._windows: dict[Key, dict[Page, PageWindows]] = {}
        pages.on_removed = self._discard

    def get_windows(self, part: PartitionId, page: Page) -> PageWindows:
        """Call this before the page is read."""
        return self._windows.setdefault(to_key(part), {}).setdefault(page, PageWindows())

    def snapshot_unloaded(self, part: PartitionId) -> UnloadedPages:
        windows = [window for _, layout in self._list_layouts(part) for window in layout.windows]
        return super().snapshot_unloaded(part)._replace(windows=windows)

    def list_blocks(self, part: PartitionId) -> Sequence[Block]:
        blocks = super().list_blocks(part)
        if not (divided := {page.span: layout.blocks for page, layout in self._list_layouts(part) if layout.blocks}):
            return blocks
        return [piece for block in blocks for piece in divided.get((block.start, block.stop), (block,))]

    def _list_layouts(self, part: PartitionId) -> list[tuple[Page, _Layout]]:
        return [(page, windows.layout) for page, windows in self._windows.get(to_key(part), {}).copy().items()]

    def _discard(self, key: Key, page: Page) -> None:
        self._windows.get(key, {}).pop(page, None)


def _is_in(windows: Sequence[Span]) -> Callable[[HeadEntry], bool]:
    return lambda entry: any(start <= entry.base < stop for start, stop in windows)
