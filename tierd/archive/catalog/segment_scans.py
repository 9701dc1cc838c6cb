"""Reads the segments in a range of base offsets in batches, ascending. A few columns are far cheaper than a row.

Thread-safe. Each batch is one query, so a scan may see changes that are made while it runs. Raises NotLoaded.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from tierd.archive.catalog.catalog import Catalog
from tierd.archive.catalog.schema import CatalogSegment
from tierd.archive.catalog.segment_totals import IS_COMMITTED, IS_LIVE
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span
from tierd.storage.view import SegmentView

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
        for base, next_base, size_bytes, largest_ms, append_ms in rows:
            yield SegmentView(
                base=base,
                next_base=next_base,
                size_bytes=size_bytes,
                largest_timestamp_ms=largest_ms,
                append_ms=append_ms,
            )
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
