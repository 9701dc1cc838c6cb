"""Sums a partition's segments in blocks, and reads only the blocks that have changed."""

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from tierd.archive.catalog.range_cache import Key, SegmentRangeCache
from tierd.archive.catalog.segment_lifecycle import CopyState
from tierd.base.offset_ranges import Span
from tierd.remote.metadata.heads import ALL_OFFSETS

_BLOCK_ROWS = 1_000
_LIVE = f"state = {int(CopyState.COPY_FINISHED)} AND released_ms IS NULL"
_DELETING = f"state <> {int(CopyState.COPY_STARTED)} AND NOT ({_LIVE}) AND is_kept IS NULL"
_IN_BLOCK = "FROM segments WHERE topic_id = ? AND partition = ? AND base >= ? AND base < ?"
_TOTALS = (
    f"SELECT count(*), coalesce(max(next_base), 0), min(CASE WHEN {_LIVE} THEN base END),"
    f" coalesce(sum(CASE WHEN {_LIVE} THEN size_bytes END), 0),"
    f" coalesce(sum(CASE WHEN {_DELETING} THEN size_bytes END), 0) {_IN_BLOCK}"
)


class BlockTotals(NamedTuple):
    """A segment is *live* if it is committed and not released for deletion."""

    rows: int
    end_offset: int
    live_start: int | None
    live_bytes: int
    deleting_bytes: int


class SegmentTotals:
    """The totals of each partition's segments, summed in blocks.

    Thread-safe. The blocks always cover all base offsets, so their boundaries affect only the speed.
    """

    def __init__(self, query: Callable[[str, Sequence[Any]], list[tuple[Any, ...]]], cache: SegmentRangeCache) -> None:
        self._query = query
        self._cache = cache
        self._boundaries: dict[Key, Sequence[int]] = {}
        """The base offsets between the blocks of each long partition."""

    def list_blocks(self, key: Key) -> list[BlockTotals]:
        """Return the totals of the partition's blocks, ascending."""
        blocks = {bases: self._cache.get(self._sum, key, bases) for bases in self._list_ranges(key)}
        if any(totals.rows > 2 * _BLOCK_ROWS for totals in blocks.values()):
            starts = {start for bases, totals in blocks.items() for start in self._split(key, bases, totals.rows)}
            self._boundaries[key] = sorted(starts)[1:]
        return list(blocks.values())

    def is_known_empty(self, key: Key) -> bool:
        """Return whether `list_blocks` has found no row in any state, and none was added since. This runs no query."""
        totals = self._cache.peek(self._sum, key, (0, ALL_OFFSETS))
        return totals is not None and not totals.rows

    def find_lowest_base(self, key: Key, offset: int) -> int:
        """Return a lower bound for the base offsets of the segments that end above *offset*."""
        *older, newest = self._list_ranges(key)
        return next((bases for bases in older if self._cache.get(self._sum, key, bases).end_offset > offset), newest)[0]

    def _list_ranges(self, key: Key) -> list[Span]:
        return list(pairwise((0, *self._boundaries.get(key, ()), ALL_OFFSETS)))

    def _sum(self, key: Key, bases: Span) -> BlockTotals:
        return BlockTotals(*self._query(_TOTALS, (*key, *bases))[0])

    def _split(self, key: Key, bases: Span, rows: int) -> list[int]:
        """Return the starts of the blocks that replace one block: none if it is empty, and several if it is long."""
        if rows <= 2 * _BLOCK_ROWS:
            return [bases[0]] if rows else []
        return [
            base for (base,) in self._query(f"SELECT base {_IN_BLOCK} ORDER BY base", (*key, *bases))[::_BLOCK_ROWS]
        ]
