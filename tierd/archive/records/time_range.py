"""Finds the smallest and the largest timestamp of a partition without downloading its segments. Blocking."""

from collections.abc import Sequence
from dataclasses import dataclass

from tierd.archive.catalog.remote_segment import RemoteSegment
from tierd.archive.records.events import UNREADABLE
from tierd.remote.metadata.page_totals import PageTotals
from tierd.remote.store_factory import Bucket
from tierd.storage.format.batch_header import HEADER_BYTES, parse_header

_TIMESTAMP_BYTES = 8


@dataclass(frozen=True, slots=True)
class TimeRange:
    min_ms: int | None = None
    max_ms: int | None = None
    is_min_exact: bool = True
    """False if a segment does not record its smallest timestamp, or if the first one also has deleted records."""


def find_time_range(
    bucket: Bucket, totals: Sequence[PageTotals], first: RemoteSegment | None, log_start: int
) -> TimeRange:
    """Return the range of a partition's record timestamps.

    *totals* describe the partition's segments, and *first* is the first with objects. It can be None if its smallest
    timestamp is known and it has no deleted records. Makes at most one small request. Raises RemoteUnavailable.
    """
    bounds = (time_ms for item in totals for time_ms in (item.smallest_timestamp_ms, item.largest_timestamp_ms))
    if not (known := [time_ms for time_ms in bounds if time_ms is not None]):
        return TimeRange()
    is_exact = all(item.bounded_segments == item.segments for item in totals)
    if first is None:
        return TimeRange(min(known), max(known), is_exact)
    if not PageTotals.of([first]).bounded_segments and 0 <= (first_ms := _read_first_ms(bucket, first)) <= max(known):
        known.append(first_ms)
    return TimeRange(min(known), max(known), is_exact and first.base >= log_start)


def _read_first_ms(bucket: Bucket, segment: RemoteSegment) -> int:
    """Return the timestamp of an early record, or -1. A compressed or encrypted object has no small readable part."""
    index = segment.layout.timestamp
    try:
        if segment.stored_bytes is None:
            header = parse_header(bucket.store.get(segment.log_key, 0, HEADER_BYTES), 0, segment.log_key)
            is_base_a_timestamp = not header.log_append_time and not header.delete_horizon
            return header.base_timestamp_ms if is_base_a_timestamp else header.max_timestamp_ms
        if segment.key_id is None and index.length >= _TIMESTAMP_BYTES:
            raw = bucket.store.get(segment.indexes_key, index.start, index.start + _TIMESTAMP_BYTES)
            return int.from_bytes(raw, "big", signed=True) or -1
    except UNREADABLE:  # such as an object in Glacier
        pass
    return -1
