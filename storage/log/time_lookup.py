"""Finds records by timestamp in the local log, for ListOffsets (ENGINE.md, "Time lookups").

The event loop selects the file ranges. Reading them can be slow, so each is yielded as a TimestampScan that any thread
may run. Unlike Kafka, the search continues if the first candidate segment has no match, as after compaction.
"""

import os
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.storage.format.batch_header import HEADER_BYTES, NO_TIMESTAMP, BatchHeader, parse_header
from tierd.storage.format.records import iter_records
from tierd.storage.format.segment_scan import read_header
from tierd.storage.format.timestamps import SegmentTimes, TimestampCheck, max_timestamp_of, plan_checks
from tierd.storage.segment.index_cache import IndexCache
from tierd.storage.segment.log_reader import LogReader, iter_batch_positions
from tierd.storage.segment.segment import Segment
from tierd.storage.segment.segment_list import SegmentList

OffsetAndTimestamp = tuple[int, int]
Batches = Iterator[tuple[BatchHeader, Callable[[], bytes]]]
"""Each header with a function that reads the batch."""


@dataclass(frozen=True, slots=True)
class TimestampScan:
    """A range of a `.log` to search. It owns a file descriptor, so close it even if it was never run."""

    fd: int
    begin: int
    end: int
    where: str
    look: Callable[[Batches], OffsetAndTimestamp | None]
    """The search to apply to the batches in the range."""

    def run(self) -> OffsetAndTimestamp | None:
        """Safe in any thread. Raises CorruptFile, OSError."""
        return self.look(self._batches())

    def close(self) -> None:
        os.close(self.fd)

    def _batches(self) -> Batches:
        for position, _, _, size in iter_batch_positions(self.fd, self.begin, self.end, self.where):
            header = read_header(self.fd, position, self.where)
            yield header, partial(os.pread, self.fd, size, position)


type Search[Result] = Generator[TimestampScan, OffsetAndTimestamp | None, Result]
"""Yields scans, is sent their results, and returns the answer. Event loop thread only. Raises CorruptFile, OSError."""


class TimeLookup:
    """Builds timestamp searches over the segments of one log. Event loop thread only."""

    def __init__(self, segments: SegmentList, indexes: IndexCache, reader: LogReader) -> None:
        self._segments = segments
        self._indexes = indexes
        self._reader = reader

    def first_at(self, timestamp_ms: int, start: int, stop: int) -> Search[OffsetAndTimestamp | None]:
        """Find the first record in [start, stop) with a timestamp >= *timestamp_ms*."""
        checks = plan_checks(self._times(start, stop), timestamp_ms)
        for segment in self._segments_in(start, stop):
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

    def largest(self, start: int, stop: int) -> Search[OffsetAndTimestamp | None]:
        """Find the earliest record in [start, stop) that has the largest timestamp of the local log."""
        best: OffsetAndTimestamp | None = None
        times = list(self._times(start, None))
        indexed_ms = max((entry.largest_timestamp_ms or 0 for entry in times), default=0)
        checks = plan_checks(times, indexed_ms + 1)
        for segment in self._segments_in(start, None):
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
        for segment in self._segments_in(start, stop):
            largest = segment.largest_timestamp()
            yield SegmentTimes(segment.base, segment.size_bytes, largest and largest[0], segment.append_ms)

    def _find_hidden(self, segment: Segment, check: TimestampCheck | None) -> Search[None]:
        """Set `segment.hidden_ms`, if *check* calls for it.

        That is the largest record timestamp in batches whose header lacks the max timestamp. A corrupt batch ends the
        check, not the search.
        """
        if check is None or segment.hidden_ms is not None:
            return
        if check is TimestampCheck.IF_LAST and not (
            yield self._scan(segment, self._last_indexed(segment), _last_if_lacking)
        ):
            return
        found = yield self._scan(segment, segment.base, partial(_largest_hidden, check is TimestampCheck.IF_FIRST))
        segment.hidden_ms = NO_TIMESTAMP if found is None else found[1]

    def _last_indexed(self, segment: Segment) -> int:
        offsets = segment.builder.offsets if segment.builder is not None else self._indexes.of(segment).offsets
        return segment.base + (offsets.relatives[-1] if len(offsets) else 0)

    def _segments_in(self, start: int, stop: int | None) -> Iterator[Segment]:
        """Yield the segments that overlap [start, stop). The list may change between steps, while a scan runs."""
        at: int | None = start
        while at is not None and (stop is None or at < stop):
            number = self._segments.find(at)
            if not self._reader.is_settled(number):
                continue
            at = self._segments.next_base(number)
            yield self._segments[number]

    def _floor(self, segment: Segment, timestamp_ms: int) -> int:
        """Return an offset in the earliest batch that may have a timestamp >= *timestamp_ms*."""
        entry = self._entry(segment, timestamp_ms)
        if entry is not None and not self._reader.has_time(segment, entry):
            self._indexes.renew(segment)
            entry = self._entry(segment, timestamp_ms)
        return segment.base if entry is None or self._lacks_max_timestamp(segment, entry[1]) else entry[1]

    def _lacks_max_timestamp(self, segment: Segment, offset: int) -> bool:
        """Whether the batch at *offset* has no max timestamp in its header, so its time index entry is meaningless."""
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

    def _scan(
        self, segment: Segment, offset: int, search: Callable[[Batches], OffsetAndTimestamp | None]
    ) -> TimestampScan:
        """Return a scan from the batch that contains *offset* to the end of the segment."""
        fd = segment.handle.acquire()
        try:
            begin = self._reader.locate(segment, fd, offset) if segment.size_bytes else 0
            return TimestampScan(os.dup(fd), begin, segment.size_bytes, segment.where, search)
        finally:
            segment.handle.release()


def _first_at(timestamp_ms: int, start: int, stop: int, where: str, batches: Batches) -> OffsetAndTimestamp | None:
    for header, read in batches:
        if header.base_offset >= stop:
            return None
        if max_timestamp_of(header, read) < timestamp_ms:
            continue
        for record in iter_records(read(), header, where):
            if record.timestamp_ms >= timestamp_ms and start <= record.offset < stop:
                return record.offset, record.timestamp_ms
    return None


def _largest_from(start: int, where: str, batches: Batches) -> OffsetAndTimestamp | None:
    """Return the largest timestamp at or after offset *start*, and the last offset of the first batch with it."""
    best: OffsetAndTimestamp | None = None
    for header, read in batches:
        if header.base_offset < start:
            records = iter_records(read(), header, where)
            timestamp_ms = max((r.timestamp_ms for r in records if r.offset >= start), default=NO_TIMESTAMP)
        else:
            timestamp_ms = max_timestamp_of(header, read)
        if timestamp_ms > (NO_TIMESTAMP if best is None else best[0]):
            best = timestamp_ms, header.last_offset
    return best


def _last_if_lacking(batches: Batches) -> OffsetAndTimestamp | None:
    """The last offset of the last batch, if its header lacks the max timestamp."""
    found = None
    with suppress(CorruptFile):
        for header, _ in batches:
            found = (header.last_offset, NO_TIMESTAMP) if header.lacks_max_timestamp else None
    return found


def _largest_hidden(stop_at_legacy: bool, batches: Batches) -> OffsetAndTimestamp | None:
    """The last offset and the largest timestamp of the latest batch whose header lacks the max timestamp."""
    best: OffsetAndTimestamp | None = None
    with suppress(CorruptFile):
        for header, read in batches:
            if stop_at_legacy and header.is_legacy:
                break
            if header.lacks_max_timestamp:
                timestamp_ms = max_timestamp_of(header, read)
                if timestamp_ms > (NO_TIMESTAMP if best is None else best[1]):
                    best = header.last_offset, timestamp_ms
    return best
