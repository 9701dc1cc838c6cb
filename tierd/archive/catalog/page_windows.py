"""Lets a client's read use a few segments of an unloaded page (unloaded_pages.py), without loading all of it.

A *window* is a run of a page's entries whose objects have been listed and found intact, and whose rows are in the
catalog. Only `WindowedQueries` counts those rows. For every other query the page stays unloaded, so nothing is written,
repaired or deleted because of a window, and the load of the whole page checks its segments again. Windows are recorded
in memory only.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple

from tierd.archive.catalog.range_cache import Key, to_key
from tierd.archive.catalog.segment_queries import SegmentQueries
from tierd.archive.catalog.segment_totals import Block, Query, SegmentTotals
from tierd.archive.catalog.unloaded_pages import CatalogPages, NotLoaded, UnloadedPages
from tierd.base.ids import PartitionId
from tierd.base.offset_ranges import Span, merge_spans
from tierd.remote.metadata.head_pages import HeadEntry, Page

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
