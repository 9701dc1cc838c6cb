"""Serves fetches and timestamp lookups from the bucket, as complete batches in cache files. Implements RemoteReads."""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from pathlib import Path

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.ids import PartitionId, Uuid
from tierd.base.offset_ranges import Span
from tierd.reader.catalog.catalog import Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.segment_queries import SegmentQueries
from tierd.reader.catalog.segment_scans import find_txn_index
from tierd.reader.catalog.segment_totals import HAS_RECORDS
from tierd.reader.catalog.unloaded_pages import NotLoaded
from tierd.reader.listing.page_loader import PageLoader
from tierd.reader.segments.transactions import AbortSearch, is_markerless
from tierd.remote.format.rewrites import read_generation
from tierd.remote.format.segment.keyring import NO_KEYS, KeyRing
from tierd.remote.store import ObjectStore
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.storage.format.indexes import AbortedEntry
from tierd.storage.view import EMPTY_SLICE, AbortedTxn, FileSpan, LogSlice, TimestampOffset
from tierd.tiering.fetch.disk_cache import CacheFile, DiskCache
from tierd.tiering.fetch.download_queue import DownloadQueue
from tierd.tiering.fetch.extent_pool import ExtentPool
from tierd.tiering.fetch.extents import MAX_CHUNK_BYTES, ExtentBatchTable, ExtentName, ReaderOptions, Slot
from tierd.tiering.fetch.index_cache import RemoteIndexCache, is_index_name
from tierd.tiering.fetch.range_fetcher import RangeFetcher, SegmentGone
from tierd.tiering.fetch.read_ahead import (
    MAX_PLANNED_SEGMENTS,
    MIN_RANGE_DIVISOR,
    FetchExtent,
    ReadStream,
    ReadStreams,
    SegmentState,
    plan_read_ahead,
    size_read_ahead,
    smallest_range,
    window_bytes,
)
from tierd.tiering.fetch.timestamp_lookup import TimestampLookup

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _ReadStart:
    segment: RemoteSegment
    slot: Slot
    table: ExtentBatchTable
    number: int


@dataclass(slots=True)
class _Response:
    """The batches collected for a response, in acquired cache files, and the position after them."""

    start: _ReadStart
    segment: RemoteSegment
    position: int = 0
    next_offset: int = 0
    length: int = 0
    spans: list[FileSpan] = field(default_factory=list)
    files: list[CacheFile] = field(default_factory=list)
    aborted: tuple[AbortedTxn, ...] = ()
    holes: list[Span] = field(default_factory=list)
    """The offset ranges without a batch between its spans."""

    def to_slice(self) -> LogSlice:
        return LogSlice(tuple(self.spans), self.length, self.aborted, self.next_offset)


class RemoteReader:
    """Serves fetches and timestamp lookups from the bucket through a disk cache. Implements `RemoteReads`.

    Event loop only; requests and validation run on the transfer scheduler.
    """

    def __init__(
        self,
        store: ObjectStore,
        catalog: Catalog,
        directory: Path,
        clock: Clock,
        options: ReaderOptions | None = None,
        ring: KeyRing = NO_KEYS,
        is_skippable_gap: Callable[[PartitionId, int, int], bool] = lambda *_: False,
        transfers: TransferScheduler | None = None,
    ) -> None:
        """Use *directory* exclusively as the cache, and reuse the files of an earlier run.

        *is_skippable_gap* returns whether reads may skip the offsets [start, stop) that no segment has. Without
        *transfers*, the reader has a scheduler of its own.
        """
        self._is_skippable_gap = is_skippable_gap
        self._options = options = options or ReaderOptions()
        self._catalog = catalog.for_reads
        self.pages: PageLoader | None = None
        """Loads the pages that a request needs. Set it if the catalog can have unloaded ones."""
        self.check_lookup: Callable[[PartitionId, int, Span], None] | None = None
        """Like `BucketInventory.check_lookup`. Set it if the catalog has no rows for lost segments."""
        self.follow_rewrites: Callable[[PartitionId], Awaitable[None]] | None = None
        """Like `BucketPoller.follow_rewrites`. Set it if another process can rewrite the catalog's segments."""
        self._clock = clock
        self._downloads = DownloadQueue(transfers or TransferScheduler(), options.threads, clock)
        self._cache = DiskCache(directory, options.cache_bytes, options.open_files)
        self._fetcher = fetcher = RangeFetcher(store, self._cache, ring, clock, catalog)
        self._indexes = RemoteIndexCache(fetcher, self._cache, self._downloads, options)
        self._pool = ExtentPool(self._cache, fetcher, self._indexes, self._downloads, options)
        self._times = TimestampLookup(self._catalog, self._pool, self._indexes, self._cache, options.first_bytes)
        self._aborted = AbortedTxnFinder(self._catalog, self._indexes, is_skippable_gap)
        self._streams = ReadStreams(options.streams)
        self._index_loads: dict[Uuid, asyncio.Task[None]] = {}
        self._load_existing_files()

    async def read(
        self, part: PartitionId, offset: int, *, max_bytes: int, stop: int, committed: bool, following: bool = False
    ) -> LogSlice:
        """Return remote batches from *offset* on, as ranges of cache files. See `RemoteTier.read`.

        `aborted` covers only the remote indexes; the local log adds the transactions whose marker is local. The call
        waits for the first extent only, and includes further extents if they are already cached. Also raises DiskFull
        if the cache's disk is full.

        With *following*, the result may include the next responses, and the next read is expected after the last one.
        """
        read = partial(
            self._read, part, offset, max_bytes=max_bytes, stop=stop, committed=committed, following=following
        )
        return await self._run(part, read)

    async def _run[T](self, part: PartitionId, work: Callable[[], Awaitable[T]], *, is_lookup: bool = False) -> T:
        """Repeat *work* until it has its pages, and if it has missed objects because their segment was replaced."""
        while True:
            version = self._aborted.get_version(part)
            try:
                return await (work() if self.pages is None else self.pages.retry_client_read(work, is_lookup=is_lookup))
            except SegmentGone:
                if self.follow_rewrites is not None and self._aborted.get_version(part) is version:
                    await self.follow_rewrites(part)
                if self._aborted.get_version(part) is version:
                    raise

    async def _read(
        self, part: PartitionId, offset: int, *, max_bytes: int, stop: int, committed: bool, following: bool
    ) -> LogSlice:
        requested_ms = self._clock.monotonic_ms()
        stream = self._streams.at(part, offset)
        if stream is not None:
            stream.history = stream.history.after_request(requested_ms - stream.used_ms)
            self._streams.mark_active(stream, requested_ms)
        await self._cache.wait_for_descriptor()
        while True:
            found = await self._find_and_read_ahead(part, offset, stop, stream)
            if found is None:
                return EMPTY_SLICE
            if self._is_replaced(found.segment):  # its records may be erased, or lack their transaction index entries
                self.forget(found.segment.segment_id)
                stream = None
                continue
            response = self._gather(found, max_bytes, stop, self._options.spans)
            if response.spans:
                break
            if found.slot.file is not None:
                return EMPTY_SLICE  # otherwise the cache file was deleted externally: download it again
        responses = [response]
        try:
            if following and stream is not None:
                self._add_following(responses, stream.following_bytes, max_bytes, stop)
            self._advance_stream(part, offset, stop, stream, responses, requested_ms)
            usable, limit = await self._add_aborted(responses, offset) if committed else (responses, stop)
        except BaseException:
            self._release(responses)
            raise
        if not usable:
            self._release(responses)
            return await self.read(part, offset, max_bytes=max_bytes, stop=limit, committed=True)
        records, *others = (response.to_slice() for response in usable)
        records.following, records.on_release = tuple(others), lambda: self._release(responses)
        return records

    def _is_replaced(self, segment: RemoteSegment) -> bool:
        current = self._catalog.covering(segment.part, segment.base)
        return current is not None and read_generation(current.segment_id) > read_generation(segment.segment_id)

    @property
    def arrivals(self) -> int:
        """A counter that grows while data arrives from the bucket, however slowly."""
        return self._fetcher.arrivals

    async def by_time(self, part: PartitionId, timestamp_ms: int, *, start: int, stop: int) -> TimestampOffset | None:
        """Return the first record in [start, stop) with timestamp >= *timestamp_ms*."""
        found = await self._run(part, partial(self._times.first_at, part, timestamp_ms, start, stop), is_lookup=True)
        if self.check_lookup is not None:
            searched = start, stop if found is None else found.offset
            await asyncio.to_thread(self.check_lookup, part, timestamp_ms, searched)
        return found

    async def largest_timestamp(self, part: PartitionId, *, start: int, stop: int) -> TimestampOffset | None:
        """Return the earliest record with the largest timestamp in [start, stop)."""
        return await self._run(part, partial(self._times.largest, part, start, stop), is_lookup=True)

    def forget(self, segment_id: Uuid) -> None:
        """Drop the cached data of a segment that is being deleted. Files in use stay readable."""
        self._streams.forget(segment_id)
        self._times.forget(segment_id)
        self._pool.forget(segment_id)
        self._indexes.forget(segment_id)

    async def purge(self, find_committed: Callable[[set[Uuid]], set[Uuid]]) -> None:
        """Unlink the cached data of all segments that are no longer committed, including downloads in progress.

        *find_committed* runs in a thread.
        """
        cached = self._pool.segment_ids
        for segment_id in cached - await asyncio.to_thread(find_committed, cached):
            await self._pool.wait_for_downloads(segment_id)
            self.forget(segment_id)
        await self._cache.wait_for_unlinks()

    async def fit_cache(self, measure_spare_bytes: Callable[[], int]) -> None:
        """Resize the cache to the free disk space that it may use. See `DiskCache.resize`."""
        await self._cache.wait_for_unlinks()
        try:
            self._cache.resize(measure_spare_bytes())
        except OSError as error:
            log.warning("cannot determine free disk space: %s", error, extra={"directory": str(self._cache.directory)})

    def invalidate_segments(self, part: PartitionId) -> None:
        """Report that segments of the partition have changed. Thread-safe."""
        self._aborted.invalidate(part)

    async def close(self) -> None:
        """Cancel downloads, and keep the cache for the next run. Close the store first."""
        for task in self._index_loads.values():
            task.cancel()
        await asyncio.gather(*self._index_loads.values(), return_exceptions=True)
        if self.pages is not None:
            await self.pages.close()
        await self._pool.close()
        await self._downloads.close()
        await self._indexes.close()

    async def _find_and_read_ahead(
        self, part: PartitionId, offset: int, stop: int, stream: ReadStream | None
    ) -> _ReadStart | None:
        """Call `_find`. If a sequential reader has to wait, read ahead meanwhile, after its own range has started."""
        if stream is None or not stream.is_plan_due:
            return await self._find(part, offset, stop, stream)
        planning = asyncio.get_running_loop().call_soon(self._read_ahead, stream, stop)
        try:
            return await self._find(part, offset, stop, stream)
        finally:
            planning.cancel()

    async def _find(self, part: PartitionId, offset: int, stop: int, stream: ReadStream | None) -> _ReadStart | None:
        """Find the first batch with last offset >= *offset* in a segment that starts before *stop*.

        Empty batches are skipped, because they crash kafka-go. The last one before *stop* is returned only if no batch
        with records precedes *stop*, so that a consumer gets there.
        """
        last_empty: _ReadStart | None = None
        while (found := await self._find_batch(part, offset, stop, stream)) is not None:
            table = found.table
            number, end = table.skip_empty(found.number), bisect_left(table.bases, stop)
            if number < end:
                return replace(found, number=number)
            if found.number < end:
                last_empty = replace(found, number=end - 1)
            if end < len(table) or table.next_offset >= stop:
                break
            offset = table.next_offset
        if last_empty is not None and last_empty.slot.file is None:  # the rest of the search has evicted it
            return await self._find_batch(part, last_empty.table.bases[last_empty.number], stop, None)
        return last_empty

    async def _find_batch(
        self, part: PartitionId, offset: int, stop: int, stream: ReadStream | None
    ) -> _ReadStart | None:
        options = self._options
        want_bytes = options.first_bytes
        if stream is not None:
            want_bytes = min(smallest_range(options.range_bytes), self._max_range_bytes(stream.segment))
        segment: RemoteSegment | None
        if stream is not None and stream.is_at(offset):
            segment, begin = stream.segment, stream.position  # `forget` removes the streams of deleted segments
        else:
            segment, begin = self._segment_at(part, offset), 0
        while segment is not None and segment.base < stop:
            offset = max(offset, segment.base)
            try:
                located = await self._pool.locate(segment, offset, want_bytes, begin) if segment.size_bytes else None
            except SegmentGone:
                if self._catalog.covering(part, segment.base) == segment:
                    raise
            else:
                if located is not None:
                    return _ReadStart(segment, *located)
                offset = segment.next_base
            segment, begin = self._segment_at(part, offset), 0
        return None

    def _max_range_bytes(self, segment: RemoteSegment) -> int:
        """Return the largest range that arrives within a few seconds, and that a cache without disk space can hold."""
        chunk_bytes = self._fetcher.chunk_bytes(segment)
        min_bytes = max(self._options.first_bytes, chunk_bytes if chunk_bytes > MAX_CHUNK_BYTES else 0)
        return max(min_bytes, min(self._downloads.max_range_bytes(), self._cache.budget_bytes // 2))

    def _segment_at(self, part: PartitionId, offset: int) -> RemoteSegment | None:
        """Return the segment with *offset*, or None past the end. A gap is skipped if allowed, else CorruptFile."""
        segment = self._catalog.covering(part, offset)
        if segment is None and (segment := self._catalog.next_after(part, offset)) is not None:
            was_just_committed = segment.base == offset  # by an upload thread, between the two lookups
            if was_just_committed or self._options.skip_gaps or self._is_skippable_gap(part, offset, segment.base):
                return segment
            reason = f"offsets [{offset}, {segment.base}) before this segment are missing from the bucket"
            raise CorruptFile(segment.log_key, 0, reason)
        return segment

    def _add_following(self, responses: list[_Response], size_bytes: int, max_bytes: int, stop: int) -> None:
        """Append about *size_bytes* of further responses from the cache, unless file descriptors are scarce."""
        options, files = self._options, set(responses[0].files)
        while size_bytes > 0 and len(responses) <= options.following and len(files) < options.spans:
            found = self._cached_after(responses[-1])
            if found is None or self._cache.free_descriptors() < options.open_files // 2:
                return
            response = self._gather(found, max_bytes, stop, options.spans - len(files))
            if not response.spans:
                return
            responses.append(response)
            files.update(response.files)
            size_bytes -= response.length

    def _cached_after(self, response: _Response) -> _ReadStart | None:
        slot = self._slot_after(response)
        table = None if slot is None else self._pool.cached_table(slot)
        number = None if table is None else table.find(response.next_offset)
        if slot is None or table is None or number is None or (number := table.skip_empty(number)) == len(table):
            return None
        return _ReadStart(response.segment, slot, table, number)

    async def _add_aborted(self, responses: list[_Response], offset: int) -> tuple[list[_Response], int]:
        """Set the aborted transactions of the consecutive *responses* from *offset* on.

        Return the usable ones and an offset. If none is usable, the first must be read again, up to that offset. An
        error that affects only the later responses does not fail the first.
        """

        async def collect(first: _Response, start: int, stop: int) -> list[AbortedEntry]:
            start = max(start, first.start.table.bases[first.start.number])  # a marker before it is lost
            return await self._aborted.collect(first.start.segment, start, stop)

        if len(responses) > 1:
            try:
                if not await collect(responses[0], offset, responses[-1].next_offset):
                    return responses, responses[-1].next_offset
            except TierdError:
                responses = responses[:1]
        for count, response in enumerate(responses):
            found = await collect(response, offset, response.next_offset)
            limit = min(_iter_response_limits(found, response.holes), default=response.next_offset)
            if limit < response.next_offset:
                return responses[:count], limit
            response.aborted = tuple(dict.fromkeys(AbortedTxn(item.producer_id, item.first_offset) for item in found))
            offset = response.next_offset
        return responses, offset

    def _gather(self, found: _ReadStart, max_bytes: int, stop: int, max_spans: int) -> _Response:
        """Collect cached batches from *found* on. This never awaits, so nothing is evicted meanwhile."""
        response = _Response(found, found.segment)
        slot: Slot | None = found.slot
        table: ExtentBatchTable | None = found.table
        number = found.number
        while slot is not None and table is not None and slot.file is not None:
            first = not response.spans
            limit = min(stop, response.segment.next_base)
            batches = table.select(number, max_bytes - response.length, limit, min_one_batch=first)
            if batches is None:
                break
            file = slot.file
            if (fd := self._cache.acquire_if_exists(file)) is None:
                break
            if not first and response.next_offset < table.bases[number]:
                response.holes.append((response.next_offset, table.bases[number]))
            response.spans.append(FileSpan(fd, batches.position, batches.length))
            response.files.append(file)
            response.length += batches.length
            response.position = slot.start + batches.position + batches.length
            response.next_offset = batches.next_offset
            if response.position >= slot.stop:
                self._pool.mark_consumed(slot)
            if len(response.spans) == max_spans:
                break
            if response.position < slot.stop:
                following = bisect_left(table.bases, response.next_offset)
                if (number := table.skip_empty(following)) == following:  # a limit has ended the batches
                    break
            else:
                slot = self._slot_after(response)
                table = None if slot is None else self._pool.cached_table(slot)
                number = 0 if table is None else table.skip_empty(0)
        return response

    def _slot_after(self, response: _Response) -> Slot | None:
        """Return the slot that follows *response*, advancing *response* to the next segment if necessary."""
        if not self._cache.free_descriptors():
            return None
        if response.position >= response.segment.size_bytes:
            after = self._next_nonempty(response.segment)
            if after is None:
                return None
            response.segment, response.position = after, 0
        return self._pool.slots(response.segment.segment_id).at(response.position)

    def _next_nonempty(self, segment: RemoteSegment) -> RemoteSegment | None:
        """Return the next non-empty segment, or None at the end of the log, at a gap, or at an unloaded page."""
        with suppress(NotLoaded):
            while (after := self._catalog.next_after(segment.part, segment.next_base)) is not None:
                if after.base != segment.next_base:
                    return None
                if after.size_bytes:
                    return after
                segment = after
        return None

    def _advance_stream(
        self,
        part: PartitionId,
        offset: int,
        stop: int,
        stream: ReadStream | None,
        responses: list[_Response],
        requested_ms: int,
    ) -> None:
        """Record the reader's next position, and read ahead if it is sequential. A reader that has reached *stop*
        continues in the local log, so its share of the cache is released."""
        response = responses[-1]
        if response.next_offset >= stop:
            self._streams.remove(part, offset)
            return
        now_ms = self._clock.monotonic_ms()
        is_sequential = stream is not None
        stream = stream or ReadStream(response.segment, response.position, used_ms=now_ms)
        stream.segment, stream.position, stream.used_ms = response.segment, response.position, now_ms
        stream.next_offset = response.next_offset
        stream.history = stream.history.after_response(sum(each.length for each in responses), now_ms - requested_ms)
        self._streams.advance(part, offset, response.next_offset, stream)
        if is_sequential and stream.is_plan_due:
            self._read_ahead(stream, stop)

    def _read_ahead(self, stream: ReadStream, stop: int, *, load_indexes: bool = True) -> None:
        options = self._options
        active = self._streams.count_active(self._clock.monotonic_ms())
        share_bytes = window_bytes(options.read_ahead * options.range_bytes, self._cache.budget_bytes, active)
        limit_bytes = self._max_range_bytes(stream.segment)
        size = size_read_ahead(stream.history, share_bytes, options.range_bytes, active, limit_bytes)
        chain = islice(self._chain(stream.segment, stop), MAX_PLANNED_SEGMENTS)
        try:
            plan = plan_read_ahead(chain, stream.position, size.window_bytes, size.range_bytes)
        except (TierdError, OSError) as error:  # from the catalog; the read that needs the segment reports it
            log.debug("read-ahead skipped", extra={"object": stream.segment.log_key, "error": str(error)})
            return
        step_bytes = min(size.step_bytes, plan.covered_bytes // MIN_RANGE_DIVISOR)
        stream.next_plan_bytes = stream.history.run_bytes + max(step_bytes, 1)
        stream.following_bytes = min(size.window_bytes // 2, options.range_bytes)
        for step in plan.steps:
            if isinstance(step, FetchExtent):
                is_allowed = self._pool.read_ahead(step.segment, step.extent)
            else:
                is_allowed = self._downloads.allows_read_ahead(step.segment.indexes_bytes)
                if is_allowed and load_indexes and step.segment.segment_id not in self._index_loads:
                    task = asyncio.create_task(self._load_index_and_read_ahead(step.segment, stream, stop))
                    self._index_loads[step.segment.segment_id] = task
            if not is_allowed:
                stream.next_plan_bytes = stream.history.run_bytes + 1
                return

    async def _load_index_and_read_ahead(self, segment: RemoteSegment, stream: ReadStream, stop: int) -> None:
        try:
            await self._indexes.boundaries(segment, urgent=False)
        except TierdError as error:
            log.debug("read-ahead skipped", extra={"object": segment.indexes_key, "error": str(error)})
            return
        finally:
            del self._index_loads[segment.segment_id]
        self._read_ahead(stream, stop, load_indexes=False)  # or indexes could evict each other without end

    def _chain(self, segment: RemoteSegment | None, stop: int) -> Iterator[SegmentState]:
        while segment is not None and segment.base < stop:
            slots = self._pool.slots(segment.segment_id)
            yield SegmentState(segment, self._indexes.cached_boundaries(segment), slots.map)
            segment = self._next_nonempty(segment)

    def _release(self, responses: list[_Response]) -> None:
        for response in responses:
            for file in response.files:
                self._cache.release(file)

    def _load_existing_files(self) -> None:
        """Register the cache files of an earlier run, and delete the unusable ones."""
        for name, size_bytes in self._cache.existing_files():
            extent = ExtentName.parse(name)
            if extent is None and is_index_name(name):
                self._cache.add(name, size_bytes)
            elif extent is None or not self._pool.restore(extent, size_bytes):
                self._cache.path(name).unlink()


# --- Finds the aborted transactions that a read_committed fetch response must list (storage/ENGINE.md, "Read").
# A transaction is listed if its abort marker is at or after the fetch offset and it starts before the end of the
# returned data. The local log supplies the transactions that end after the last remote segment. A transaction that is
# open at a gap is treated as aborted.
def _iter_response_limits(aborted: Iterable[AbortedEntry], holes: Sequence[Span]) -> Iterator[int]:
    """Yield the offsets beyond which a response must not go if it lists *aborted*. *holes* are its ranges without data.

    A client ignores a listed producer's batches up to its next ABORT marker in the same response. A response must
    therefore end with the last record of a transaction that has no marker, or before the hole in which it was lost.
    """
    for entry in aborted:
        if is_markerless(entry):
            yield entry.marker_offset + 1
        yield from (start for start, stop in holes if start <= entry.marker_offset < stop)


@dataclass(eq=False)
class AbortedTxnFinder:
    """Reads the transaction indexes that a response needs. Call `invalidate` for every change of the segments."""

    catalog: SegmentQueries
    indexes: RemoteIndexCache
    is_skippable_gap: Callable[[PartitionId, int, int], bool]
    _versions: dict[PartitionId, object] = field(default_factory=dict)
    """A partition's value is replaced whenever its segments change."""

    def invalidate(self, part: PartitionId) -> None:
        """Record that segments were added, changed or removed. Thread-safe."""
        self._versions[part] = object()

    def get_version(self, part: PartitionId) -> object:
        return self._versions.get(part)

    async def collect(self, first: RemoteSegment, start: int, stop: int) -> list[AbortedEntry]:
        """Collect the aborted transactions for offsets [start, stop), which begin in segment *first*.

        Segments with other bounds may replace those of the write-ahead log at any time. The search is then repeated, so
        that it misses no index. Raises NotLoaded.
        """
        while True:
            version = self._versions.get(first.part)
            current = self.catalog.covering(first.part, first.base) or first
            search = AbortSearch(start, stop)
            await self._collect_once(current, search)
            if self._versions.get(first.part) is version:
                return search.found

    async def _collect_once(self, first: RemoteSegment, search: AbortSearch) -> None:
        catalog, part, load = self.catalog, first.part, self.indexes.aborted
        if first.layout.transaction is not None and search.add_index(await load(first)):
            return
        ends = [stop for _, stop in catalog.list_spans(part) if stop > first.base] or [first.next_base]
        position = first.base + 1
        while True:
            try:
                segment = find_txn_index(catalog, part, position)
            except NotLoaded as needed:
                if needed.offset < ends[0] and await self._is_decided_before(part, needed.offset, search):
                    return
                raise
            if segment is None:
                break
            if search.add_index(await load(segment)):
                if segment.base < ends[0]:
                    return
                break
            position = segment.base + 1
        if len(ends) > 1 or self.is_skippable_gap(part, ends[0], ends[0] + 1):
            for before_gap in catalog.find_last(part, first.base, ends[0], HAS_RECORDS):
                search.add_index(await self.indexes.aborted_by_gap(before_gap))

    async def _is_decided_before(self, part: PartitionId, offset: int, search: AbortSearch) -> bool:
        """Return whether the producer snapshot at *offset* has none of the response's transactions as open.

        That saves loading all later pages, because a head does not say which of them have a transaction index.
        """
        last = next(iter(self.catalog.find_last(part, 0, offset, HAS_RECORDS)), None)
        if last is None or offset < search.stop:
            return False
        try:
            return search.ends_with(last, [entry.first_offset for entry in await self.indexes.aborted_by_gap(last)])
        except CorruptFile:  # the later indexes can still decide
            return False
