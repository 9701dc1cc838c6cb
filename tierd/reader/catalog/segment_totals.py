"""Summarizes a partition's segments in blocks, so that no query of the catalog reads all rows of a long partition.

A full block is stored in the table `blocks`, from which a trigger removes it when one of its segments changes. The
other rows are summed when they are needed. A page that is not loaded counts as a block, with the totals in its head.
"""

import json
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Self

from tierd.base.clock import END_OF_TIME_MS
from tierd.base.offset_ranges import Span, merge_spans, uncovered
from tierd.reader.catalog.caches import Key, SegmentRangeCache
from tierd.reader.catalog.schema import CopyState
from tierd.reader.catalog.unloaded_pages import CatalogPages
from tierd.remote.format.head_pages import HeadEntry, Page, PageTotals
from tierd.remote.format.heads import ALL_OFFSETS

_BLOCK_ROWS = 500
_ALL_BASES = (0, ALL_OFFSETS)
_OF = "WHERE topic_id = ? AND partition = ?"
_IN_BLOCK = f"FROM segments {_OF} AND base >= ? AND base < ?"
IS_COMMITTED = f"state = {int(CopyState.COPY_FINISHED)}"
_STORED = f"state <> {int(CopyState.COPY_STARTED)}"
IS_LIVE = f"{IS_COMMITTED} AND released_ms IS NULL"
HAS_RECORDS = f"{IS_COMMITTED} AND size_bytes > 0"
IS_UNDATED = "coalesce(largest_timestamp_ms, 0) = 0"
HAS_TXN_INDEX = "layout NOT LIKE '%null]'"
_TOTALS = f"""SELECT count(*), count(*) FILTER (WHERE {IS_COMMITTED}),
    coalesce(sum(size_bytes) FILTER (WHERE {IS_COMMITTED}), 0),
    count(*) FILTER (WHERE {IS_LIVE}), min(base) FILTER (WHERE {IS_LIVE}),
    coalesce(sum(size_bytes) FILTER (WHERE {IS_LIVE}), 0),
    coalesce(sum(size_bytes) FILTER (WHERE {_STORED} AND NOT ({IS_LIVE}) AND is_kept IS NULL), 0),
    count(*) FILTER (WHERE {_STORED} AND size_bytes > 0),
    coalesce(sum(coalesce(stored_bytes, size_bytes) + indexes_bytes + manifest_bytes)
        FILTER (WHERE {_STORED} AND size_bytes > 0), 0),
    max(largest_timestamp_ms) FILTER (WHERE {HAS_RECORDS}),
    max(append_ms) FILTER (WHERE {HAS_RECORDS} AND {IS_UNDATED}),
    count(*) FILTER (WHERE {IS_COMMITTED} AND {HAS_TXN_INDEX}) > 0,
    json_group_array(base) FILTER (WHERE {IS_COMMITTED}), json_group_array(next_base) FILTER (WHERE {IS_COMMITTED})
    {_IN_BLOCK}"""

type Query = Callable[[str, Sequence[Any]], list[tuple[Any, ...]]]


class Block(NamedTuple):
    """The totals of the rows whose base offset is in [start, stop). The order of the fields is stored.

    A segment is *live* if it is committed and not released for deletion.
    """

    start: int
    stop: int
    spans: tuple[Span, ...]
    """The merged offset ranges of the committed segments."""
    has_overlaps: bool
    rows: int
    committed: int
    committed_bytes: int
    live: int
    live_start: int | None
    live_bytes: int
    deleting_bytes: int
    stored_segments: int
    """The segments that have objects in the bucket. `stored_bytes` is the size of those."""
    stored_bytes: int
    largest_timestamp_ms: int | None
    undated_append_ms: int | None
    """The latest append time of a segment whose batch headers have no timestamp, or None if there is no such one."""
    has_txn_index: bool

    @property
    def end_offset(self) -> int:
        return self.spans[-1][1] if self.spans else 0

    @classmethod
    def query(cls, query: Query, key: Key, bases: Span) -> Self:
        *totals, starts, stops = query(_TOTALS, (*key, *bases))[0]
        starts, stops = json.loads(starts), json.loads(stops)
        is_contiguous = bool(starts) and starts[1:] == stops[:-1]
        spans = [(starts[0], stops[-1])] if is_contiguous else merge_spans(zip(starts, stops, strict=True))
        has_overlaps = sum(stops) - sum(starts) != sum(stop - start for start, stop in spans)
        return cls(*bases, tuple(spans), has_overlaps, *totals)

    @classmethod
    def parse(cls, text: str) -> Self:
        start, stop, spans, *totals = json.loads(text)
        return cls(start, stop, tuple(map(tuple, spans)), *totals)

    @classmethod
    def of_page(cls, page: Page) -> Self:
        """Describe a page that is not loaded. It may have whatever its totals do not rule out."""
        totals = page.totals
        assert totals is not None
        is_dated = totals.bounded_segments == totals.segments and bool(totals.smallest_timestamp_ms)
        return cls._of_totals(page.span, page.entries, totals, None if is_dated else totals.append_ms or END_OF_TIME_MS)

    @classmethod
    def of_entries(cls, entries: Sequence[HeadEntry]) -> Self:
        """Like `of_page`, for some of a page's entries."""
        undated = (entry for entry in entries if entry.size_bytes and not entry.largest_timestamp_ms)
        append_ms = max((entry.append_ms or END_OF_TIME_MS for entry in undated), default=None)
        span = entries[0].base, entries[-1].next_base
        return cls._of_totals(span, len(entries), PageTotals.of(entries, with_tag=False), append_ms)

    @classmethod
    def _of_totals(cls, span: Span, entries: int, totals: PageTotals, undated_append_ms: int | None) -> Self:
        return cls(
            start=span[0],
            stop=span[1],
            spans=(span,),
            has_overlaps=False,
            rows=entries,
            committed=entries,
            committed_bytes=totals.size_bytes,
            live=entries,
            live_start=span[0],
            live_bytes=totals.size_bytes,
            deleting_bytes=0,
            stored_segments=totals.segments,
            stored_bytes=totals.size_bytes,
            largest_timestamp_ms=totals.largest_timestamp_ms,
            undated_append_ms=undated_append_ms,
            has_txn_index=True,
        )


class SegmentTotals:
    """The blocks of each partition. Thread-safe. Their boundaries affect only the speed."""

    def __init__(self, query: Query, cache: SegmentRangeCache[Sequence[Block]], pages: CatalogPages) -> None:
        self._query = query
        self._cache = cache
        self._pages = pages

    def list_blocks(self, key: Key) -> Sequence[Block]:
        """Return blocks that together have all rows of the partition, ascending."""
        return self._cache.get(key, self._read_blocks)

    def is_known_empty(self, key: Key) -> bool:
        """Return whether `list_blocks` has found no row in any state, and none was added since. This runs no query."""
        blocks = self._cache.peek(key)
        return blocks is not None and not any(block.rows for block in blocks)

    def _read_blocks(self, key: Key) -> Sequence[Block]:
        # The pages are read first, so that one that is being loaded is not counted twice.
        blocks = [Block.of_page(page) for page in self._pages.list_unloaded(key)]
        unloaded = merge_spans(block[:2] for block in blocks)
        stored = (Block.parse(text) for (text,) in self._query(f"SELECT totals FROM blocks {_OF}", key))  # noqa: S608
        blocks += [block for block in stored if uncovered(unloaded, block.start, block.stop) == [block[:2]]]
        others = uncovered((block[:2] for block in blocks), *_ALL_BASES)
        return sorted([*blocks, *(Block.query(self._query, key, span) for span in others)])


def store_full_blocks(db: sqlite3.Connection, changed: Iterable[tuple[Key, Span]]) -> None:
    """Store the blocks that are full after the segments with the *changed* base offsets have been written."""

    def query(sql: str, values: Sequence[Any]) -> list[tuple[Any, ...]]:
        return db.execute(sql, values).fetchall()

    find_last = f"SELECT base {_IN_BLOCK} ORDER BY base LIMIT 1 OFFSET {_BLOCK_ROWS - 1}"
    taken = f"SELECT start, stop FROM blocks {_OF} UNION ALL SELECT start, stop FROM pages {_OF} AND NOT is_loaded"  # noqa: S608
    for key, (first, end) in changed:
        for start, stop in uncovered(query(taken, (*key, *key)), *_ALL_BASES):
            while start < end and first < stop and (last := query(find_last, (*key, start, stop))):
                block = Block.query(query, key, (start, last[0][0] + 1))
                db.execute("INSERT INTO blocks VALUES (?, ?, ?, ?, ?)", (*key, start, block.stop, json.dumps(block)))
                start = block.stop
