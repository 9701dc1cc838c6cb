"""Finds and visits the segments of a long partition in bounded memory."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import CatalogSegment
from tierd.reader.catalog.segment_queries import MAX_OFFSET, SegmentQueries, to_view
from tierd.reader.catalog.segment_totals import HAS_RECORDS, HAS_TXN_INDEX, IS_COMMITTED, IS_LIVE, IS_UNDATED, Block
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.scheduler import Reservation
from tierd.storage.format.timestamps import MAX_AHEAD_MS, NEARBY_SEGMENTS
from tierd.storage.view import SegmentView

# --- Reads the segments in a range of base offsets in batches, ascending. A few columns are far cheaper than a row.
# Thread-safe. Each batch is one query, so a scan may see changes that are made while it runs. Raises NotLoaded.
_BATCH_ROWS = 2_000


def read_window(catalog: Catalog, part: PartitionId, bases: Span, limit: int) -> tuple[list[CatalogSegment], int]:
    """Return about *limit* of the first whole rows in any state, and the base offset at which to continue."""
    start, stop = bases
    rows = catalog.segments_between(part, start, stop, limit=limit)
    if len(rows) < limit:
        return rows, stop
    last = rows[-1].remote.base  # the limit may have separated the rows of this offset
    return [*(row for row in rows if row.remote.base < last), *catalog.segments_between(part, last, last + 1)], last + 1


def iter_rows(catalog: Catalog, part: PartitionId, bases: Span) -> Iterator[CatalogSegment]:
    """Yield the whole rows in any state."""
    start, stop = bases
    while start < stop:
        rows, start = read_window(catalog, part, (start, stop), _BATCH_ROWS)
        yield from rows


def iter_stems(catalog: Catalog, part: PartitionId, bases: Span) -> Iterator[str]:
    """Yield the key stems of the rows in any state."""
    return (row[2] for row in _scan(catalog, part, bases, "stem"))


def iter_ids(catalog: Catalog, part: PartitionId, bases: Span) -> Iterator[tuple[Uuid, bool]]:
    """Yield the id of each row in any state, and whether it is committed."""
    return ((Uuid(raw), bool(is_committed)) for _, raw, is_committed in _scan(catalog, part, bases, IS_COMMITTED))


def iter_live_ids(catalog: Catalog, part: PartitionId, bases: Span) -> Iterator[Uuid]:
    """Yield the ids of the committed segments that are not released for deletion."""
    return (Uuid(raw) for _, raw, is_live in _scan(catalog, part, bases, IS_LIVE) if is_live)


def iter_object_sizes(catalog: Catalog, part: PartitionId, bases: Span) -> Iterator[tuple[int, str, int, int, int]]:
    """Yield the base offset, the key stem and the sizes of log, indexes and manifest of each live segment with objects.

    The size of a manifest is 0 if it is unknown, or if a key rotation may have changed it.
    """
    sizes = "coalesce(stored_bytes, size_bytes), indexes_bytes, CASE WHEN key_id IS NULL THEN manifest_bytes ELSE 0 END"
    rows = _scan(catalog, part, bases, f"{IS_LIVE} AND size_bytes > 0, stem, {sizes}")
    return ((row[0], row[3], row[4], row[5], row[6]) for row in rows if row[2])


def iter_future_timestamps(catalog: Catalog, part: PartitionId, now_ms: int) -> Iterator[tuple[int, int]]:
    """Yield the base offset and the largest timestamp of the committed segments in which that is after *now_ms*."""
    for block in catalog.list_blocks(part):
        if (block.largest_timestamp_ms or 0) > now_ms:
            rows = _scan(catalog, part, (block.start, block.stop), f"{IS_COMMITTED}, largest_timestamp_ms")
            yield from (
                (base, at_ms) for base, _, is_committed, at_ms in rows if is_committed and (at_ms or 0) > now_ms
            )


def iter_summary(catalog: Catalog, part: PartitionId, start: int, joinable: Sequence[Span]) -> Iterator[SegmentView]:
    """Like `Catalog.iter_views`, but join neighbors into one view with their total size and their latest times.

    Segments are joined only if they are within the same of the *joinable* ranges, and none overlaps an earlier one.
    A block that is joined as a whole is not read, and need not be loaded. Its append time is not known, and is 0.
    """
    cases = "".join(f"WHEN base >= ? AND next_base <= ? THEN {number} " for number in range(len(joinable)))
    query = (
        "SELECT min(base), max(next_base), sum(size_bytes), max(largest_timestamp_ms), max(append_ms) FROM segments"  # noqa: S608
        f" WHERE topic_id = ? AND partition = ? AND {IS_COMMITTED} AND base >= ? AND base < ? AND next_base > ?"
        f" GROUP BY CASE WHEN ? THEN segment_id {cases}ELSE segment_id END ORDER BY 1, 2 DESC"
    )
    reached = start
    for block in catalog.list_blocks(part):
        if block.end_offset <= start:
            continue
        first, end = block.spans[0][0], block.end_offset
        ranges = [(max(begin, reached), stop) for begin, stop in joinable]
        if not block.has_overlaps and any(begin <= first and end <= stop for begin, stop in ranges):
            rows = [(first, end, block.committed_bytes, block.largest_timestamp_ms, 0)]
        else:
            catalog.pages.require_loaded(part, block.start, block.stop)
            place = part.topic_id.raw, part.partition, block.start, block.stop, start
            rows = catalog.query(query, (*place, block.has_overlaps, *(offset for span in ranges for offset in span)))
        yield from map(to_view, rows)
        reached = max(reached, end)


def _scan(catalog: Catalog, part: PartitionId, bases: Span, columns: str) -> Iterator[tuple[Any, ...]]:
    """Yield the base offset, the raw id and the *columns* of each row, ascending."""
    start, stop = bases
    query = (
        f"SELECT base, segment_id, {columns} FROM segments WHERE topic_id = ? AND partition = ?"  # noqa: S608
        " AND (base, segment_id) > (?, ?) AND base < ? ORDER BY base, segment_id LIMIT ?"
    )
    position = (start, b"")
    while True:
        catalog.pages.require_loaded(part, position[0], stop)
        rows = catalog.query(query, (part.topic_id.raw, part.partition, *position, stop, _BATCH_ROWS))
        yield from rows
        if len(rows) < _BATCH_ROWS:
            return
        position = rows[-1][:2]


# --- Finds a partition's segments by time or transaction index. Only blocks whose totals allow a match are read.
# The functions block for a few short queries, and raise NotLoaded for an unloaded page that may have a match.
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


# --- Sizes the memory that work on all segments of one partition needs, before their rows are read.
_SEGMENT_BYTES = 4096
"""The approximate memory for one segment's catalog row, head entry and listed objects."""


def reserve_for_segments(bucket: Bucket, catalog: Catalog, *parts: PartitionId) -> Reservation:
    """Reserve memory for the metadata of all segments of *parts*. Blocks until it is available."""
    return bucket.transfers.memory.reserve(_SEGMENT_BYTES * sum(map(catalog.count_segments, parts)))


def count_partitions_at_once(bucket: Bucket, lengths: Iterable[int]) -> int:
    """Return how many partitions, with these numbers of segments, fit into half of the memory budget together.

    This is for work that cannot hold a reservation, because it spans several tasks or reserves buffers itself.
    """
    return max(1, bucket.transfers.memory.limit_bytes // 2 // (_SEGMENT_BYTES * max([1, *lengths])))
