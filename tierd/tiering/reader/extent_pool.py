"""Finds the extent that contains an offset, and downloads it on demand. Event loop only.

Downloads belong to the pool. They continue if the caller is cancelled, and callers that need the same bytes share one
download. A failed download leaves no state behind.
"""

import asyncio
import logging
import os
from collections import OrderedDict
from collections.abc import Coroutine
from concurrent.futures import Executor

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.byte_range import ByteRange
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.reader.batch_table import BatchTable, build_batch_table
from tierd.tiering.reader.disk_cache import CacheFile, DiskCache
from tierd.tiering.reader.download_permits import DownloadPermits, Ticket
from tierd.tiering.reader.extent_slots import ExtentName, SegmentSlots, Slot
from tierd.tiering.reader.extents import BatchBoundaries, Extent, next_extent
from tierd.tiering.reader.index_cache import RemoteIndexCache
from tierd.tiering.reader.options import ReaderOptions
from tierd.tiering.reader.range_fetcher import RangeFetcher, memory_bytes

log = logging.getLogger(__name__)


class ExtentPool:
    def __init__(
        self,
        cache: DiskCache,
        fetcher: RangeFetcher,
        indexes: RemoteIndexCache,
        threads: Executor,
        options: ReaderOptions,
    ) -> None:
        self._cache = cache
        self._fetcher = fetcher
        self._indexes = indexes
        self._permits = DownloadPermits(options.memory_bytes, options.threads)
        self._threads = threads
        self._table_bytes = options.table_bytes
        self._stretch_bytes = options.stretch_bytes
        self._tables: OrderedDict[Slot, int] = OrderedDict()
        self._tables_bytes = 0
        self._segments: dict[Uuid, SegmentSlots] = {}

    def slots(self, segment_id: Uuid) -> SegmentSlots:
        """Return the slots of a segment, or an empty, unregistered SegmentSlots."""
        return self._segments.get(segment_id) or SegmentSlots(segment_id)

    def restore(self, name: ExtentName, size_bytes: int) -> bool:
        """Register a cache file from an earlier run, to be validated on first use. Return False if it is unusable."""
        slots = self._get_or_create_slots(name.segment_id)
        overlaps = slots.at(name.start) is not None or (slots.map.next_start(name.start) or name.stop) < name.stop
        if size_bytes != name.stop - name.start or overlaps:
            return False
        slot = slots.begin(Extent(ByteRange(name.start, name.stop), open_end=False))
        self._complete(slots, slot, name, None)
        return True

    def start(self, segment: RemoteSegment, extent: Extent, *, urgent: bool) -> Slot:
        """Start downloading *extent*, which must not overlap an existing slot."""
        slots = self._get_or_create_slots(segment.segment_id)
        slot = slots.begin(extent)
        slot.ticket = Ticket(memory_bytes(segment, extent), urgent)
        self._run(slot, self._download(segment, slots, slot, extent, slot.ticket))
        return slot

    async def locate(
        self, segment: RemoteSegment, offset: int, want_bytes: int, at_least: int = 0
    ) -> tuple[Slot, BatchTable, int] | None:
        """Find the first batch in *segment* with last offset >= *offset*, downloading its byte range if necessary.

        Return the range's slot, its batch table and the batch's index, or None. The search starts at byte *at_least* or
        later. The slot's file is cached on return; acquire it before the next await. Download errors are propagated.
        """
        while True:
            slots = self.slots(segment.segment_id)
            slot = slots.holding(offset)
            if slot is None:
                known = await self._boundaries(segment, offset)
                slots = self.slots(segment.segment_id)
                position = max(known.at_or_below(offset), slots.known_below(offset), at_least)
                if position >= segment.size_bytes:
                    return None
                slot = slots.at(position) or self.start(
                    segment, next_extent(known, slots.map, position, want_bytes, self._stretch_bytes), urgent=True
                )
            table = await self._wait_for_table(slot)
            number = None if table is None else table.find(offset)
            if table is not None and number is not None:
                return slot, table, number
            if table is not None:
                at_least = max(at_least, slot.stop)

    async def _boundaries(self, segment: RemoteSegment, offset: int) -> BatchBoundaries:
        """Return the batch boundaries. A first read at the segment start prefetches the index without waiting."""
        if offset > segment.base or self.slots(segment.segment_id):
            return await self._indexes.boundaries(segment)
        self._indexes.prefetch(segment)
        return self._indexes.cached_boundaries(segment) or BatchBoundaries(segment.base, (), (), segment.size_bytes)

    def cached_table(self, slot: Slot) -> BatchTable | None:
        """Return the slot's batch table if the extent is cached and the table is in memory."""
        return slot.table if slot.loading is None and slot.file is not None else None

    def forget(self, segment_id: Uuid) -> None:
        for slot in self.slots(segment_id).all():
            if slot.file is not None:
                self._cache.drop(slot.file)

    async def close(self) -> None:
        tasks = [slot.loading for slots in self._segments.values() for slot in slots.all() if slot.loading is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _wait_for_table(self, slot: Slot) -> BatchTable | None:
        """Wait for *slot* and return its table. None means that the extent was dropped and the caller must retry."""
        if slot.loading is None and slot.file is not None and slot.table is None:
            self._run(slot, self._rebuild_table(slot, slot.file))
        if slot.loading is not None:
            if slot.ticket is not None:
                self._permits.promote(slot.ticket)
            await asyncio.shield(slot.loading)
        if slot.table is not None:
            self._tables.move_to_end(slot)
        return slot.table

    def _run(self, slot: Slot, work: Coroutine[None, None, None]) -> None:
        slot.loading = asyncio.create_task(work)
        slot.loading.add_done_callback(_log_failure)

    async def _download(
        self, segment: RemoteSegment, slots: SegmentSlots, slot: Slot, extent: Extent, ticket: Ticket
    ) -> None:
        try:
            size_bytes = extent.range.length
            if not await self._cache.reserve(size_bytes, wait=ticket.urgent):
                return
            try:
                async with self._permits.hold(ticket):
                    loop = asyncio.get_running_loop()
                    fetched = await loop.run_in_executor(self._threads, self._fetcher.extent, segment, extent)
            finally:
                self._cache.unreserve(size_bytes)
            self._complete(slots, slot, fetched.name, fetched.table)
        finally:
            slot.loading = slot.ticket = None
            if slot.file is None:
                self._remove(slots, slot)

    async def _rebuild_table(self, slot: Slot, file: CacheFile) -> None:
        """Validate a cached extent and rebuild its table. An invalid file is dropped."""
        fd = None
        try:
            fd = self._cache.acquire_if_exists(file)
            if fd is None:
                return
            job = asyncio.get_running_loop().run_in_executor(self._threads, _validate_file, fd, file, slot)
            table = await job
        finally:
            slot.loading = None  # also after a failure, so that the next caller retries
            if fd is not None:
                self._cache.release(file)
        if table is None:
            self._cache.drop(file)
        elif slot.file is not None:
            self._keep_table(slot, table)

    def _complete(self, slots: SegmentSlots, slot: Slot, name: ExtentName, table: BatchTable | None) -> None:
        file = self._cache.add(str(name), name.stop - name.start, lambda: self._remove(slots, slot))
        slots.complete(slot, file, name)
        if table is not None:
            self._keep_table(slot, table)

    def _remove(self, slots: SegmentSlots, slot: Slot) -> None:
        slots.remove(slot)
        self._tables_bytes -= self._tables.pop(slot, 0)
        if not slots:
            self._segments.pop(slot.segment_id, None)

    def _keep_table(self, slot: Slot, table: BatchTable) -> None:
        slot.table = table
        self._tables[slot] = table.memory_bytes
        self._tables_bytes += table.memory_bytes
        while self._tables_bytes > self._table_bytes and len(self._tables) > 1:
            oldest, size_bytes = self._tables.popitem(last=False)
            oldest.table = None
            self._tables_bytes -= size_bytes

    def _get_or_create_slots(self, segment_id: Uuid) -> SegmentSlots:
        return self._segments.setdefault(segment_id, SegmentSlots(segment_id))


def _log_failure(task: asyncio.Task[None]) -> None:
    """Log a failed download. Waiters receive the error themselves, but read-ahead has no waiter."""
    error = None if task.cancelled() else task.exception()
    if error is not None:
        log.debug("download failed", extra={"error": str(error)})


def _validate_file(fd: int, file: CacheFile, slot: Slot) -> BatchTable | None:
    """Read a cache file and return its batch table, or None unless it consists of complete, valid batches.

    After a crash, the file can contain anything.
    """
    data = os.pread(fd, file.size_bytes, 0)
    try:
        table = build_batch_table(memoryview(data), file.name, 0, floor=slot.first_offset, ceiling=slot.next_offset)
    except CorruptFile as error:
        log.warning("corrupt read cache file; downloading it again", extra={"file": file.name, "reason": error.reason})
        return None
    whole = table is not None and (table.length, table.next_offset) == (file.size_bytes, slot.next_offset)
    return table if whole else None
