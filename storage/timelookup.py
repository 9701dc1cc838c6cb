"""Finding records by time in the local log (ENGINE.md, "Read").

The loop knows the segments and where in them to look; reading through batches and records may take long, so it is cut
out as Scans that any thread may run. Unlike Kafka the search goes on when the first segment that might have the record
has none: compaction empties segments.
"""

import os
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from tierd.base.errors import CorruptFile
from tierd.storage.header import HEADER_BYTES, BatchHeader, parse_header
from tierd.storage.hidden_timestamps import Check, SegmentTimes, max_timestamp_of, plan_checks
from tierd.storage.indexcache import IndexCache
from tierd.storage.indexing import NO_TIMESTAMP
from tierd.storage.log_read import LogReader, heads
from tierd.storage.records import iter_records
from tierd.storage.scan import read_header
from tierd.storage.segment import Segment
from tierd.storage.segments import Segments

Result = TypeVar("Result")
Found = tuple[int, int]
"""Offset and timestamp of a record."""
Batches = Iterator[tuple[BatchHeader, Callable[[], bytes]]]
"""Each header with a function that reads the batch."""


@dataclass(frozen=True, slots=True)
class Scan:
    """A part of a `.log` to read through. It has a descriptor of its own: close it, whether it was run or not."""

    fd: int
    begin: int
    end: int
    where: str
    look: Callable[[Batches], Found | None]

    def run(self) -> Found | None:
        """Any thread. Raises CorruptFile, OSError."""
        return self.look(self._batches())

    def close(self) -> None:
        os.close(self.fd)

    def _batches(self) -> Batches:
        for position, _, _, size in heads(self.fd, self.begin, self.end, self.where):
            header = read_header(self.fd, position, self.where)
            yield header, partial(os.pread, self.fd, size, position)


Search = Generator[Scan, Found | None, Result]
"""Gives scans, takes what they have found, returns the result. Loop thread only. Raises CorruptFile, OSError."""


class TimeLookup:
    """Loop thread only."""

    def __init__(self, segments: Segments, indexes: IndexCache, reader: LogReader) -> None:
        self._segments = segments
        self._indexes = indexes
        self._reader = reader

    def first_at(self, timestamp_ms: int, start: int, stop: int) -> Search[Found | None]:
        """The first record in [start, stop) with a timestamp >= *timestamp_ms*."""
        checks = plan_checks(self._times(start, stop), timestamp_ms)
        for segment in self._from(start, stop):
            yield from self._find_hidden(segment, checks.get(segment.base))
            largest = segment.largest_timestamp()
            if segment.hidden_ms is not None and segment.hidden_ms >= max(timestamp_ms, 0):
                begin = start
            elif largest is None or largest[0] < timestamp_ms:
                continue
            else:
                begin = max(self._floor(segment, timestamp_ms), start)
            found = yield self._scan(segment, begin, partial(_first_at, timestamp_ms, start, stop, segment.where))
            if found is not None:
                return found
        return None

    def largest(self, start: int, stop: int) -> Search[Found | None]:
        """The earliest record in [start, stop) that has the largest timestamp of the local log, if any."""
        best: Found | None = None
        times = list(self._times(start, None))
        indexed_ms = max((one.largest_timestamp_ms or 0 for one in times), default=0)
        checks = plan_checks(times, indexed_ms + 1)
        for segment in self._from(start, None):
            yield from self._find_hidden(segment, checks.get(segment.base))
            if start <= segment.base and segment.hidden_ms in (None, NO_TIMESTAMP):
                largest = segment.largest_timestamp()
            elif segment.size_bytes:
                largest = yield self._scan(segment, start, partial(_largest_from, start, segment.where))
            else:
                largest = None
            if largest is not None and (best is None or largest[0] > best[0]):
                best = largest
        if best is None:
            return None
        timestamp_ms, last_offset = best
        begin = max(last_offset, start)
        segment = self._segments[self._segments.find(begin)]
        found = yield self._scan(segment, begin, partial(_first_at, timestamp_ms, start, stop, segment.where))
        return found

    def _times(self, start: int, stop: int | None) -> Iterator[SegmentTimes]:
        for segment in self._from(start, stop):
            largest = segment.largest_timestamp()
            yield SegmentTimes(segment.base, segment.size_bytes, largest and largest[0], segment.append_ms)

    def _find_hidden(self, segment: Segment, check: Check | None) -> Search[None]:
        """Set `segment.hidden_ms` if *check* calls for it. A corrupt batch ends the check, not the search."""
        if check is None or segment.hidden_ms is not None:
            return
        if check is Check.IF_LAST and not (yield self._scan(segment, self._last_indexed(segment), _last_if_lacking)):
            return
        found = yield self._scan(segment, segment.base, partial(_largest_hidden, check is Check.IF_FIRST))
        segment.hidden_ms = NO_TIMESTAMP if found is None else found[1]

    def _last_indexed(self, segment: Segment) -> int:
        offsets = segment.builder.offsets if segment.builder is not None else self._indexes.of(segment).offsets
        return segment.base + (offsets.relatives[-1] if len(offsets) else 0)

    def _from(self, start: int, stop: int | None) -> Iterator[Segment]:
        """Segments from the one that holds *start* on, below *stop*. While a scan runs others may come and go."""
        at: int | None = start
        while at is not None and (stop is None or at < stop):
            number = self._segments.find(at)
            if not self._reader.is_settled(number):
                continue
            at = self._segments.next_base(number)
            yield self._segments[number]

    def _floor(self, segment: Segment, timestamp_ms: int) -> int:
        """An offset below which no record of *segment* is as late as *timestamp_ms*, but for the batch it ends."""
        found = self._entry(segment, timestamp_ms)
        if found is not None and not self._reader.has_time(segment, found):
            self._indexes.renew(segment)
            found = self._entry(segment, timestamp_ms)
        return segment.base if found is None or self._lacks_max_timestamp(segment, found[1]) else found[1]

    def _lacks_max_timestamp(self, segment: Segment, offset: int) -> bool:
        """Whether the header of the batch at *offset* lacks it, which makes its time index entry meaningless."""
        if segment.hidden_ms is not None:
            return False  # the caller has accounted for all such batches
        fd = segment.handle.acquire()
        try:
            head = os.pread(fd, HEADER_BYTES, self._reader.locate(segment, fd, offset))
            return parse_header(head, 0, segment.where).lacks_max_timestamp
        finally:
            segment.handle.release()

    def _entry(self, segment: Segment, timestamp_ms: int) -> tuple[int, int] | None:
        times = segment.builder.times if segment.builder is not None else self._indexes.of(segment).times
        return times.entry_at(timestamp_ms)

    def _scan(self, segment: Segment, offset: int, look: Callable[[Batches], Found | None]) -> Scan:
        """From the batch that holds *offset* on to the segment's end."""
        fd = segment.handle.acquire()
        try:
            begin = self._reader.locate(segment, fd, offset) if segment.size_bytes else 0
            return Scan(os.dup(fd), begin, segment.size_bytes, segment.where, look)
        finally:
            segment.handle.release()


def _first_at(timestamp_ms: int, start: int, stop: int, where: str, batches: Batches) -> Found | None:
    for header, read in batches:
        if header.base_offset >= stop:
            return None
        if max_timestamp_of(header, read) < timestamp_ms:
            continue
        for record in iter_records(read(), header, where):
            if record.timestamp_ms >= timestamp_ms and start <= record.offset < stop:
                return record.offset, record.timestamp_ms
    return None


def _largest_from(start: int, where: str, batches: Batches) -> Found | None:
    """(largest timestamp at or above offset *start*, last offset of the first batch that has it)."""
    best: Found | None = None
    for header, read in batches:
        if header.base_offset < start:
            records = iter_records(read(), header, where)
            timestamp_ms = max((one.timestamp_ms for one in records if one.offset >= start), default=NO_TIMESTAMP)
        else:
            timestamp_ms = max_timestamp_of(header, read)
        if timestamp_ms > (NO_TIMESTAMP if best is None else best[0]):
            best = timestamp_ms, header.last_offset
    return best


def _last_if_lacking(batches: Batches) -> Found | None:
    """The last offset of the last batch, if its header lacks the max timestamp."""
    found = None
    with suppress(CorruptFile):
        for header, _ in batches:
            found = (header.last_offset, NO_TIMESTAMP) if header.lacks_max_timestamp else None
    return found


def _largest_hidden(stop_at_legacy: bool, batches: Batches) -> Found | None:
    """The last offset and the largest timestamp of the latest batch whose header lacks the max timestamp."""
    best: Found | None = None
    with suppress(CorruptFile):
        for header, read in batches:
            if stop_at_legacy and header.is_legacy:
                break
            if header.lacks_max_timestamp:
                timestamp_ms = max_timestamp_of(header, read)
                if timestamp_ms > (NO_TIMESTAMP if best is None else best[1]):
                    best = header.last_offset, timestamp_ms
    return best
