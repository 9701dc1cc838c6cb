"""Finds offsets in the files of a log, so that another process can read them. Event loop thread only.

Functions raise SegmentsChanged, RepairInProgress, CorruptFile, DiskFull and OSError.
"""

import sys
from collections.abc import Iterator
from typing import NamedTuple

from tierd.storage.log.log import Log
from tierd.storage.segment.log_reader import iter_batch_positions
from tierd.storage.segment.segment import Segment

UNLIMITED_BYTES = sys.maxsize


class SegmentRange(NamedTuple):
    """The batches of a segment with offsets [start, stop). Some or all of these offsets may have no batch."""

    segment: Segment
    position: int
    size_bytes: int
    start: int
    stop: int


class LogMark(NamedTuple):
    """Where a log once ended."""

    segment: Segment
    position: int
    offset: int


def mark_end(log: Log) -> LogMark:
    active = log._segments.active
    return LogMark(active, active.size_bytes, log.log_end)


def locate_ranges(log: Log, start: int, stop: int, max_bytes: int = UNLIMITED_BYTES) -> tuple[list[SegmentRange], int]:
    """Return the local batches in [start, stop) up to about *max_bytes*, and the offset at which to continue.

    The first range begins earlier if *start* is within a batch. Gaps are in no range.
    """
    ranges: list[SegmentRange] = []
    for segment, first, end in _split(log, start, stop):
        found = _locate(log, segment, first, end, max_bytes)
        ranges.append(found)
        max_bytes -= found.size_bytes
        if found.stop < end or max_bytes <= 0:
            return ranges, found.stop
    return ranges, max(start, stop)


def count_bytes(log: Log, start: int, stop: int) -> int:
    """Return the size of the local batches in [start, stop). Only partly included segments are read."""
    total_bytes = 0
    for segment, first, end in _split(log, start, stop):
        is_whole = first == segment.base and end == _find_end(log, first)
        total_bytes += segment.size_bytes if is_whole else _locate(log, segment, first, end, UNLIMITED_BYTES).size_bytes
    return total_bytes


def _split(log: Log, start: int, stop: int) -> Iterator[tuple[Segment, int, int]]:
    """Split [start, stop) at segment boundaries and gaps."""
    offset, stop = max(start, log.local_start), min(stop, log.log_end)
    while offset < stop:
        first, end = log._gaps.pass_by(offset, stop) if log._gaps else (offset, stop)
        offset = min(end, _find_end(log, first))
        if first < offset:
            yield log._segments[log._segments.find(first)], first, offset


def _find_end(log: Log, offset: int) -> int:
    """Return the end offset of the segment that has *offset*."""
    return log._segments.next_base(log._segments.find(offset)) or log.log_end


def _locate(log: Log, segment: Segment, start: int, stop: int, max_bytes: int) -> SegmentRange:
    found = log._reader.read(start, max_bytes, stop, log.log_end, committed=False)
    try:
        if not found.length:
            return SegmentRange(segment, 0, 0, start, stop)
        fd, position, size_bytes = found.spans[0]
        _, base, _, _ = next(iter_batch_positions(fd, position, segment.size_bytes, segment.where))
        if position + size_bytes < segment.size_bytes:
            following = iter_batch_positions(fd, position + size_bytes, segment.size_bytes, segment.where)
            _, _, last, batch_bytes = next(following)
            if last < stop:  # The limit has ended the read. Only a last offset is known in every message format.
                stop, size_bytes = last + 1, size_bytes + batch_bytes
        return SegmentRange(segment, position, size_bytes, max(min(start, base), segment.base), stop)
    finally:
        found.release()
