"""Timestamp lookups (ListOffsets) in remote segments (storage/ENGINE.md, "Read")."""

import asyncio
import logging
import os
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.segment_queries import SegmentQueries
from tierd.reader.catalog.segment_scans import list_for_time, list_largest, sort_segments
from tierd.storage.format.batch_header import HEADER_BYTES, NO_TIMESTAMP, BatchHeader, parse_header
from tierd.storage.format.records import Record, iter_records
from tierd.storage.format.timestamps import MAX_AHEAD_MS, SegmentTimes, TimestampCheck, max_timestamp_of, plan_checks
from tierd.storage.segment.sparse_index import TimeEntries
from tierd.storage.view import TimestampOffset
from tierd.tiering.fetch.disk_cache import DiskCache
from tierd.tiering.fetch.extent_pool import ExtentPool
from tierd.tiering.fetch.extents import BatchBoundaries, BatchRange, ExtentBatchTable
from tierd.tiering.fetch.index_cache import RemoteIndexCache

log = logging.getLogger(__name__)


_FULL_SCAN_FACTOR = 16
"""A segment that is read completely is fetched in ranges that are this much larger."""
_MARGIN_DIVISOR = 8
"""A range that the indexes delimit is extended by the first range's size divided by this."""
_OPTIONAL_CHECK_S = 2.0
"""A search waits no longer than this for the checks of segments that are not known to have hidden timestamps."""

type Scan[T] = Callable[[int, str, ExtentBatchTable, int], T | None]
"""Searches an extent, given its descriptor, name, table and first batch number. Runs in a thread."""


@dataclass(slots=True)
class _HiddenTimes:
    """The hidden timestamps (record timestamps that batch headers lack) in the part of a segment that has been read. A
    search that times out keeps its progress here, and the client's retry continues it."""

    segment: RemoteSegment
    next_offset: int
    """Batches below this offset have been read."""
    peaks: list[tuple[int, int]] = field(default_factory=list)
    """For each extent that raised the largest hidden timestamp: that timestamp and the extent's first offset."""

    @property
    def largest_ms(self) -> int:
        return self.peaks[-1][0] if self.peaks else NO_TIMESTAMP

    def first_offset_at(self, timestamp_ms: int) -> int | None:
        """Return the first offset of the first byte range that has a record timestamp of at least *timestamp_ms* which
        its batch header lacks."""
        return next((offset for peak_ms, offset in self.peaks if peak_ms >= timestamp_ms), None)


@dataclass(eq=False)
class TimestampLookup:
    """Finds offsets by timestamp in remote segments, for ListOffsets.

    Event loop only. Catalog rows and records are scanned in threads.
    """

    catalog: SegmentQueries
    pool: ExtentPool
    indexes: RemoteIndexCache
    cache: DiskCache
    want_bytes: int
    _hidden: dict[Uuid, _HiddenTimes] = field(default_factory=dict)

    def forget(self, segment_id: Uuid) -> None:
        self._hidden.pop(segment_id, None)

    async def first_at(self, part: PartitionId, timestamp_ms: int, start: int, stop: int) -> TimestampOffset | None:
        """Return the first record in [start, stop) with timestamp >= *timestamp_ms*, including control records."""
        while start < stop:
            segments, first = await asyncio.to_thread(list_for_time, self.catalog, part, timestamp_ms, start, stop)
            segments = self._add_known_hidden(segments, part, start, stop if first is None else first.base)
            if (found := await self._first_among(segments, timestamp_ms, start, stop)) is not None or first is None:
                return found
            start = first.next_base  # its later records are outside the range, or its manifest is wrong
        return None

    async def _first_among(
        self, segments: list[RemoteSegment], timestamp_ms: int, start: int, stop: int
    ) -> TimestampOffset | None:
        checks = remote_checks(segments, timestamp_ms)
        search = partial(self._search, segments, checks, timestamp_ms, start, stop)
        found, _ = await asyncio.gather(search(), self._check_dated(segments, checks))
        if any(self._hidden_of(segment).peaks for segment in segments if segment.base in checks):
            return await search()  # the concurrent checks may have found an earlier record
        return found

    async def _search(
        self, segments: list[RemoteSegment], checks: dict[int, TimestampCheck], timestamp_ms: int, start: int, stop: int
    ) -> TimestampOffset | None:
        for segment in segments:
            if not segment.largest_timestamp_ms and segment.base in checks:
                await self._find_hidden(segment, checks[segment.base], timestamp_ms)
            if self._largest_ms(segment) >= max(timestamp_ms, 0):
                found = await self._first_in(segment, timestamp_ms, start, stop)
                if found is not None:
                    return found
        return None

    async def largest(self, part: PartitionId, start: int, stop: int) -> TimestampOffset | None:
        """The earliest record with offset in [start, stop) that has the largest timestamp there. This needs no request
        unless a segment has no timestamp at all in its manifest."""
        segments = await asyncio.to_thread(self._list_for_largest, part, start, stop)
        segments = self._add_known_hidden(segments, part, start, stop)
        undated = [segment for segment in segments if not segment.largest_timestamp_ms]
        if undated:
            known_ms = max(map(self._largest_ms, segments))
            checks = remote_checks(segments, known_ms + 1)
            await self._check_dated(segments, checks)
            for segment in reversed(undated):
                check = checks.get(segment.base)
                if check is TimestampCheck.ALL or (check is not None and segment.append_ms + MAX_AHEAD_MS >= known_ms):
                    await self._find_hidden(segment, check)
                    known_ms = max(known_ms, self._largest_ms(segment))
        best: TimestampOffset | None = None
        for segment in sorted(segments, key=lambda candidate: (-self._largest_ms(candidate), candidate.base)):
            largest_ms = self._largest_ms(segment)
            if largest_ms >= 0 and (best is None or (largest_ms, -segment.base) > (best.timestamp_ms, -best.offset)):
                best = _better(best, await self._largest_in(segment, start, stop))
        return best

    def _hidden_of(self, segment: RemoteSegment) -> _HiddenTimes:
        return self._hidden.get(segment.segment_id) or _HiddenTimes(segment, segment.base)

    def _largest_ms(self, segment: RemoteSegment) -> int:
        """Return the segment's largest known timestamp, including any that batch headers lack; -1 if there is none."""
        hidden_ms = self._hidden_of(segment).largest_ms
        return hidden_ms if segment.largest_timestamp_ms is None else max(hidden_ms, segment.largest_timestamp_ms)

    async def _check_dated(self, segments: list[RemoteSegment], checks: dict[int, TimestampCheck]) -> None:
        """Search the segments that have a timestamp in their manifest for record timestamps that batch headers lack.

        The checks run concurrently. They rarely find anything, so an unreadable or slow segment does not fail the
        search.
        """

        async def check(segment: RemoteSegment) -> None:
            try:
                async with asyncio.timeout(_OPTIONAL_CHECK_S):
                    if checks[segment.base] is TimestampCheck.ALL:
                        await self._find_hidden(segment, TimestampCheck.ALL)
                    is_complete = self._hidden_of(segment).next_offset >= segment.next_base
                    if is_complete or not await self._last_lacks_timestamp(segment):
                        return
            except (TierdError, TimeoutError) as error:
                log.debug("segment not checked for missing max timestamps: %s", error, extra={"key": segment.log_key})
                return
            await self._find_hidden(segment, TimestampCheck.ALL)

        dated = [candidate for candidate in segments if candidate.base in checks and candidate.largest_timestamp_ms]
        await asyncio.gather(*map(check, dated))

    async def _last_lacks_timestamp(self, segment: RemoteSegment) -> bool:
        last_offset = segment.next_base - 1
        known = await self.indexes.boundaries_near(segment, last_offset)
        position = self.pool.header_position(segment, known, last_offset)
        if position is not None and (header := await self.pool.read_header(segment, position, last_offset)):
            return header.lacks_max_timestamp
        return bool(await self._scan(segment, last_offset, segment.next_base, _lacks_timestamp))

    async def _find_hidden(self, segment: RemoteSegment, check: TimestampCheck, until_ms: int | None = None) -> None:
        """Read the rest of the segment for hidden timestamps, which are record timestamps that batch headers lack.

        Stop early at one that reaches *until_ms*.
        """
        hidden = self._hidden.setdefault(segment.segment_id, _HiddenTimes(segment, segment.base))
        scan, want_bytes = partial(_hidden_in, check is TimestampCheck.IF_FIRST), _FULL_SCAN_FACTOR * self.want_bytes
        while (begin := hidden.next_offset) < segment.next_base:
            if until_ms is not None and hidden.first_offset_at(until_ms) is not None:
                return
            found = await self._scan(segment, begin, segment.next_base, scan, want_bytes)
            if hidden.next_offset != begin:
                continue  # a concurrent search was faster
            hidden_ms, next_offset = found or (NO_TIMESTAMP, None)
            if hidden_ms > hidden.largest_ms:
                hidden.peaks.append((hidden_ms, begin))
            hidden.next_offset = segment.next_base if next_offset is None else next_offset

    def _list_for_largest(self, part: PartitionId, start: int, stop: int) -> list[RemoteSegment]:
        """Return the segments with the largest timestamps, and those that may hide a larger one. Blocking."""
        largest = list_largest(self.catalog, part, start, stop)
        known_ms = max((segment.largest_timestamp_ms or 0 for segment in largest), default=-1)
        blocks = (block for block in self.catalog.list_blocks(part) if block.end_offset > start and block.start < stop)
        if all(block.undated_append_ms is None for block in blocks):
            return largest
        return [*largest, *list_for_time(self.catalog, part, known_ms + 1, start, stop)[0]]

    def _add_known_hidden(
        self, segments: list[RemoteSegment], part: PartitionId, start: int, stop: int
    ) -> list[RemoteSegment]:
        """Add the segments in [start, stop) in which an earlier search has found hidden timestamps."""
        known = (hidden.segment for hidden in self._hidden.values() if hidden.peaks and hidden.segment.part == part)
        return sort_segments([*(item for item in known if start < item.next_base and item.base < stop), *segments])

    async def _first_in(
        self, segment: RemoteSegment, timestamp_ms: int, start: int, stop: int
    ) -> TimestampOffset | None:
        def scan(fd: int, name: str, table: ExtentBatchTable, number: int) -> TimestampOffset | None:
            return first_at(fd, name, table, number, timestamp_ms, start, stop)

        async def search_from(offset: int, want_bytes: int = 0) -> TimestampOffset | None:
            begin = offset if hidden_at is None else min(offset, hidden_at)
            return await self._scan(segment, max(begin, start), stop, scan, want_bytes)

        hidden_at = self._hidden_of(segment).first_offset_at(timestamp_ms)
        if hidden_at is not None and (segment.largest_timestamp_ms or 0) < timestamp_ms:
            return await search_from(hidden_at)
        if segment.size_bytes <= self.want_bytes:
            return await search_from(segment.base)
        times, known = await self.indexes.times_and_boundaries(segment)
        entry = times.entry_at(timestamp_ms - 1)
        if entry is None:
            return await search_from(segment.base, self._range_bytes(times, known, timestamp_ms, segment.base))
        entry_ms, offset = entry
        position = self.pool.header_position(segment, known, offset)
        if position is not None:  # the entry's batch is large, and its header is enough to confirm the entry
            want_bytes = self._range_bytes(times, known, timestamp_ms, offset + 1)
            header, found = await asyncio.gather(
                self.pool.read_header(segment, position, offset), search_from(offset + 1, want_bytes)
            )
            if header is not None and _has_timestamp(header, entry_ms):
                return found
        want_bytes = self._range_bytes(times, known, timestamp_ms, offset)
        is_confirmed = await self._is_confirmed(segment, entry_ms, offset, want_bytes)
        return await search_from(offset + 1 if is_confirmed else segment.base)

    def _range_bytes(self, times: TimeEntries, known: BatchBoundaries, timestamp_ms: int, offset: int) -> int:
        """Return the size of a range from *offset* into the first indexed batch that reaches *timestamp_ms*."""
        at = bisect_left(times.timestamps, timestamp_ms)
        if at == len(times) or not known.positions:
            return self.want_bytes
        start = known.large_batch_at(offset, self.want_bytes // 2) or known.at_or_below(offset)
        distance_bytes = max(0, known.at_or_below(times.offsets[at]) - start)
        margin_bytes = distance_bytes // 8 + self.want_bytes // _MARGIN_DIVISOR
        return min(distance_bytes + margin_bytes, _FULL_SCAN_FACTOR * self.want_bytes)

    async def _is_confirmed(self, segment: RemoteSegment, timestamp_ms: int, offset: int, want_bytes: int) -> bool:
        """Whether the batch at *offset* has the timestamp that a time index entry records for it. A checksum does not
        cover corruption from before the upload, and Aiven's plugin records none."""

        def compare(fd: int, name: str, table: ExtentBatchTable, number: int) -> bool:
            header, _ = next(_batches(fd, table, number, segment.next_base, name))
            return table.bases[number] <= offset and _has_timestamp(header, timestamp_ms)

        return bool(await self._scan(segment, offset, offset + 1, compare, want_bytes))

    async def _largest_in(self, segment: RemoteSegment, start: int, stop: int) -> TimestampOffset | None:
        largest, at = self._largest_ms(segment), segment.largest_timestamp_offset
        is_hidden = largest == self._hidden_of(segment).largest_ms
        if not is_hidden and at is not None and start <= at < stop:
            return TimestampOffset(at, largest, _epoch_at(segment, at))
        if start <= segment.base and segment.next_base <= stop:
            return await self._first_in(segment, largest, start, stop)
        best: TimestampOffset | None = None

        def scan(fd: int, name: str, table: ExtentBatchTable, number: int) -> TimestampOffset | None:
            nonlocal best
            best = _better(best, largest_in(fd, name, table, number, start, stop))
            return None

        await self._scan(segment, max(start, segment.base), stop, scan)
        return best

    async def _scan[T](
        self, segment: RemoteSegment, begin: int, stop: int, scan: Scan[T], want_bytes: int = 0
    ) -> T | None:
        """Run *scan* over the extents of *segment* from offset *begin* to *stop*, until it finds something."""
        position = 0
        while begin < min(stop, segment.next_base):
            located = await self.pool.locate(segment, begin, want_bytes or self.want_bytes, position)
            if located is None or located[0].file is None:
                return None
            slot, table, number = located
            file = located[0].file
            if (fd := self.cache.acquire_if_exists(file)) is None:
                continue
            try:
                found = await asyncio.to_thread(scan, fd, segment.log_key, table, number)
            finally:
                self.cache.release(file)
            if found is not None:
                return found
            begin, position, want_bytes = slot.next_offset, slot.stop, max(want_bytes, self.want_bytes)
        return None


def remote_checks(segments: Iterable[RemoteSegment], timestamp_ms: int) -> dict[int, TimestampCheck]:
    """Return, by base offset, how to check each segment for record timestamps that its batch headers lack.

    This is `plan_checks`, without the checks that the metadata of remote segments makes unnecessary.
    """
    by_base = {segment.base: segment for segment in segments}
    times = (SegmentTimes(s.base, s.size_bytes, s.largest_timestamp_ms, s.append_ms) for s in by_base.values())
    checks = plan_checks(times, timestamp_ms)
    for base, check in list(checks.items()):
        segment = by_base[base]
        is_legacy = check is TimestampCheck.IF_FIRST and not segment.epochs
        ends_dated = check is TimestampCheck.IF_LAST and segment.largest_timestamp_offset == segment.next_base - 1
        if is_legacy or ends_dated:
            del checks[base]
    return checks


def first_at(
    fd: int, name: str, table: ExtentBatchTable, number: int, timestamp_ms: int, start: int, stop: int
) -> TimestampOffset | None:
    """Return the first record in [start, stop) with timestamp >= *timestamp_ms*, from batch *number* of an extent."""
    for header, at in _batches(fd, table, number, stop, name):
        if _max_timestamp(fd, header, at) >= timestamp_ms:
            for record in _records(fd, header, at, name):
                if start <= record.offset < stop and record.timestamp_ms >= timestamp_ms:
                    return TimestampOffset(record.offset, record.timestamp_ms, header.leader_epoch)
    return None


def largest_in(
    fd: int, name: str, table: ExtentBatchTable, number: int, start: int, stop: int
) -> TimestampOffset | None:
    """Return the earliest record with the largest timestamp in [start, stop), from batch *number* of an extent."""
    best: TimestampOffset | None = None
    for header, at in _batches(fd, table, number, stop, name):
        if best is None or _max_timestamp(fd, header, at) > best.timestamp_ms:
            for record in _records(fd, header, at, name):
                if start <= record.offset < stop and record.timestamp_ms >= 0:
                    found = TimestampOffset(record.offset, record.timestamp_ms, header.leader_epoch)
                    best = _better(best, found)
    return best


def _batches(
    fd: int, table: ExtentBatchTable, number: int, stop: int, name: str
) -> Iterator[tuple[BatchHeader, BatchRange]]:
    for n in range(number, len(table)):
        if table.bases[n] >= stop:
            return
        at = table.batch(n)
        yield parse_header(os.pread(fd, HEADER_BYTES, at.position), 0, name), at


def _hidden_in(
    stop_at_legacy: bool, fd: int, name: str, table: ExtentBatchTable, number: int
) -> tuple[int, int | None]:
    """Scan a cached byte range, from batch *number* on, for record timestamps that batch headers lack.

    Return the largest, and the offset to continue at, if any.
    """
    hidden_ms = NO_TIMESTAMP
    for header, at in _batches(fd, table, number, table.next_offset, name):
        if stop_at_legacy and header.is_legacy:
            return hidden_ms, None
        if header.lacks_max_timestamp:
            hidden_ms = max(hidden_ms, _max_timestamp(fd, header, at))
    return hidden_ms, table.next_offset


def _has_timestamp(header: BatchHeader, timestamp_ms: int) -> bool:
    return header.max_timestamp_ms == timestamp_ms and not header.lacks_max_timestamp


def _lacks_timestamp(fd: int, name: str, table: ExtentBatchTable, number: int) -> bool:
    return parse_header(os.pread(fd, HEADER_BYTES, table.position(number)), 0, name).lacks_max_timestamp


def _max_timestamp(fd: int, header: BatchHeader, at: BatchRange) -> int:
    return max_timestamp_of(header, partial(os.pread, fd, at.length, at.position))


def _records(fd: int, header: BatchHeader, at: BatchRange, name: str) -> Iterator[Record]:
    return iter_records(os.pread(fd, at.length, at.position), header, name)


def _better(best: TimestampOffset | None, found: TimestampOffset | None) -> TimestampOffset | None:
    """Return the result with the larger timestamp, or with the lower offset if they are equal."""
    if best is None or found is None:
        return best or found
    return max(best, found, key=lambda at: (at.timestamp_ms, -at.offset))


def _epoch_at(segment: RemoteSegment, offset: int) -> int | None:
    epochs = [entry.epoch for entry in segment.epochs if entry.start <= offset]
    return epochs[-1] if epochs else None
