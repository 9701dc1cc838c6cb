"""Finds a partition's segments by time or transaction index. Only blocks whose totals allow a match are read.

The functions block for a few short queries, and raise NotLoaded for an unloaded page that may have a match.
"""

from collections.abc import Callable, Iterable, Iterator

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.catalog.segment_queries import MAX_OFFSET, SegmentQueries
from tierd.archive.catalog.segment_totals import HAS_RECORDS, HAS_TXN_INDEX, IS_UNDATED, Block
from tierd.base.ids import PartitionId
from tierd.storage.log.hidden_timestamps import MAX_AHEAD_MS, NEARBY_SEGMENTS

_LARGEST_CANDIDATES = 4
"""The segments at both ends of a range may have their largest timestamp outside it."""


def find_txn_index(catalog: SegmentQueries, part: PartitionId, start: int) -> RemoteSegment | None:
    """Return the first segment from base offset *start* on that has a transaction index."""
    return next(_iter_matches(catalog, part, start, MAX_OFFSET, lambda block: block.has_txn_index, HAS_TXN_INDEX), None)


def iter_since(
    catalog: SegmentQueries, part: PartitionId, timestamp_ms: int, start: int, stop: int
) -> Iterator[RemoteSegment]:
    """Yield the segments with offsets in [start, stop) whose batch headers reach *timestamp_ms*, ascending."""

    def reaches(block: Block) -> bool:
        return block.largest_timestamp_ms is not None and block.largest_timestamp_ms >= timestamp_ms

    condition = f"{HAS_RECORDS} AND largest_timestamp_ms >= {timestamp_ms:d}"
    return _iter_matches(catalog, part, start, stop, reaches, condition, overlapping=True, since_ms=timestamp_ms)


def list_for_time(
    catalog: SegmentQueries, part: PartitionId, timestamp_ms: int, start: int, stop: int
) -> tuple[list[RemoteSegment], RemoteSegment | None]:
    """Return the segments that a lookup of *timestamp_ms* in [start, stop) needs, and the first one that reaches it.

    They end with that one. `plan_checks` selects the same among them as among all segments.
    """
    first = next(iter_since(catalog, part, timestamp_ms, start, stop), None)
    end = stop if first is None else first.base
    with_records = f"{HAS_RECORDS} AND next_base > {start:d}"
    lowest = catalog.find_lowest_base(part, start)
    found = catalog.find_last(part, lowest, end, with_records, limit=NEARBY_SEGMENTS)
    if len(found) == NEARBY_SEGMENTS and not any(segment.largest_timestamp_ms for segment in found):
        found += _find_last_dated(catalog, part, lowest, end, with_records)

    def has_recent_undated(block: Block) -> bool:
        return block.undated_append_ms is not None and block.undated_append_ms + MAX_AHEAD_MS >= timestamp_ms

    condition = f"{HAS_RECORDS} AND {IS_UNDATED} AND append_ms >= {timestamp_ms - MAX_AHEAD_MS:d}"
    found += _iter_matches(catalog, part, start, end, has_recent_undated, condition, overlapping=True)
    return sort_segments([*found, *([] if first is None else [first])]), first


def list_largest(catalog: SegmentQueries, part: PartitionId, start: int, stop: int) -> list[RemoteSegment]:
    """Return the segments whose batch headers may have the largest timestamp in [start, stop)."""
    unloaded = catalog.snapshot_unloaded(part)
    blocks = (block for block in catalog.list_blocks(part) if block.end_offset > start and block.start < stop)
    found: list[RemoteSegment] = []
    known_ms = -1
    for block in sorted(blocks, key=lambda block: -(block.largest_timestamp_ms or 0)):
        if block.largest_timestamp_ms is None or block.largest_timestamp_ms < known_ms:
            continue
        unloaded.require_loaded(block.start, block.stop, since_ms=block.largest_timestamp_ms)
        condition, bases = f"{HAS_RECORDS} AND next_base > {start:d}", (block.start, min(block.stop, stop))
        best = catalog.find_ordered(part, *bases, condition, "largest_timestamp_ms DESC, base", _LARGEST_CANDIDATES)
        inside = (segment for segment in best if start <= segment.base and segment.next_base <= stop)
        known_ms = max([known_ms, *(segment.largest_timestamp_ms or 0 for segment in inside)])
        found += best
    return found


def sort_segments(segments: Iterable[RemoteSegment]) -> list[RemoteSegment]:
    """Return *segments* in offset order, each once."""
    return sorted({segment.segment_id: segment for segment in segments}.values(), key=lambda segment: segment.base)


def _find_last_dated(
    catalog: SegmentQueries, part: PartitionId, start: int, stop: int, condition: str
) -> list[RemoteSegment]:
    for block in reversed(catalog.list_blocks(part)):
        bases = max(start, block.start), min(stop, block.stop)
        may_match = bases[0] < bases[1] and block.largest_timestamp_ms
        if may_match and (found := catalog.find_last(part, *bases, f"{condition} AND NOT {IS_UNDATED}")):
            return found
    return []


def _iter_matches(
    catalog: SegmentQueries,
    part: PartitionId,
    start: int,
    stop: int,
    may_match: Callable[[Block], bool],
    condition: str,
    *,
    overlapping: bool = False,
    since_ms: int | None = None,
) -> Iterator[RemoteSegment]:
    """Yield the matching segments that begin in [start, stop) or, with *overlapping*, have any offset there."""
    for block in catalog.list_blocks(part):
        if block.end_offset <= start or block.start >= stop or not may_match(block):
            continue
        unloaded = catalog.snapshot_unloaded(part)
        unloaded.require_loaded(max(start, block.start), min(stop, block.stop), since_ms=since_ms)
        position = block.start if overlapping else max(start, block.start)
        while found := catalog.find_first(
            part, position, min(stop, block.stop), f"{condition} AND next_base > {start:d}"
        ):
            yield found[0]
            position = found[0].base + 1
