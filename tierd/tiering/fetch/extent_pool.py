"""Finds the cached byte range (extent) of a segment that has an offset, and downloads it on demand. Event loop only.

Downloads belong to the pool. They continue if the caller is cancelled, and callers that need the same bytes share one
download. A failed download leaves no state behind.
"""

import asyncio
import logging
import os
from collections import OrderedDict
from collections.abc import Coroutine
from dataclasses import dataclass, field
from functools import partial

from tierd.base.errors import CorruptFile
from tierd.base.futures import shield
from tierd.base.ids import Uuid
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.remote.store import PIECE_BYTES, ByteRange
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader
from tierd.storage.format.indexes import OFFSET_ENTRY_BYTES
from tierd.tiering.fetch.disk_cache import CacheFile, DiskCache
from tierd.tiering.fetch.download_queue import Download, DownloadQueue
from tierd.tiering.fetch.extents import (
    BatchBoundaries,
    Extent,
    ExtentBatchTable,
    ExtentBatchTableBuilder,
    ExtentName,
    Leftovers,
    ReaderOptions,
    SegmentSlots,
    Slot,
    next_extent,
)
from tierd.tiering.fetch.index_cache import RemoteIndexCache
from tierd.tiering.fetch.range_fetcher import FetchedExtent, RangeFetcher, SegmentGone

log = logging.getLogger(__name__)


@dataclass(eq=False)
class ExtentPool:
    cache: DiskCache
    fetcher: RangeFetcher
    indexes: RemoteIndexCache
    downloads: DownloadQueue
    options: ReaderOptions
    _tables: OrderedDict[Slot, int] = field(default_factory=OrderedDict)
    _tables_bytes: int = 0
    _segments: dict[Uuid, SegmentSlots] = field(default_factory=dict)
    _leftovers: Leftovers = field(default_factory=Leftovers)

    @property
    def _large_batch_bytes(self) -> int:
        return max(self.options.first_bytes // 2, HEADER_BYTES)

    def slots(self, segment_id: Uuid) -> SegmentSlots:
        """Return the slots of a segment, or an empty, unregistered SegmentSlots."""
        return self._segments.get(segment_id) or SegmentSlots(segment_id)

    def restore(self, name: ExtentName, size_bytes: int) -> bool:
        """Register a cache file from an earlier run, to be validated on first use. Return False if it is unusable."""
        slots = self._segments.setdefault(name.segment_id, SegmentSlots(name.segment_id))
        overlaps = slots.at(name.start) is not None or (slots.map.next_start(name.start) or name.stop) < name.stop
        if size_bytes != name.stop - name.start or overlaps:
            return False
        slot = slots.begin(Extent(ByteRange(name.start, name.stop), open_end=False))
        self._complete(slots, slot, name, None)
        return True

    def start(self, segment: RemoteSegment, extent: Extent, *, urgent: bool) -> Slot:
        """Start downloading *extent*, which must not overlap an existing slot."""
        slots = self._segments.setdefault(segment.segment_id, SegmentSlots(segment.segment_id))
        slot = slots.begin(extent)
        leftover = self._leftovers.take(segment.segment_id, slot.start)
        slot.download = download = Download(
            partial(self.fetcher.extent, segment, extent, leftover),
            urgent=urgent,
            size_bytes=self.fetcher.download_bytes(segment, extent, len(leftover)),
            memory_bytes=partial(self.fetcher.prepare, segment),
        )
        self.downloads.expect(download)
        self._run(slot, self._download(slots, slot, extent.range.length, download))
        return slot

    def read_ahead(self, segment: RemoteSegment, extent: Extent) -> bool:
        """Like `start`, for a range that no reader waits for. Return False if the download budget has no space."""
        leftover_bytes = self._leftovers.length(segment.segment_id, extent.range.start)
        if not self.downloads.allows_read_ahead(self.fetcher.download_bytes(segment, extent, leftover_bytes)):
            return False
        self.start(segment, extent, urgent=False)
        return True

    async def locate(
        self, segment: RemoteSegment, offset: int, want_bytes: int, position: int = 0
    ) -> tuple[Slot, ExtentBatchTable, int] | None:
        """Find the first batch in *segment* with last offset >= *offset*, downloading its byte range if necessary.

        Return the range's slot, its batch table and the batch's index, or None. Pass the batch's *position* if it is
        known; like a read at the segment's start, the call then needs no index. The slot's file is cached on return;
        acquire it before the next await. Download errors are propagated.
        """
        needs_index = not position and offset > segment.base
        if needs_index and self.slots(segment.segment_id).holding(offset) is None:
            await self._try_likely_position(segment, offset, want_bytes)
        while True:
            slot = self.slots(segment.segment_id).holding(offset)
            if slot is None:
                known = await self.indexes.boundaries(segment) if needs_index else self._cached_boundaries(segment)
                position = max(known.at_or_below(offset), self.slots(segment.segment_id).known_below(offset), position)
                if position >= segment.size_bytes:
                    return None
                slot = self._slot_at(segment, known, position, want_bytes)
            table = await self._wait_for_table(slot)
            number = None if table is None else table.find(offset)
            if table is not None and number is not None:
                return slot, table, number
            if table is not None:
                position = max(position, slot.stop)

    def header_position(self, segment: RemoteSegment, known: BatchBoundaries, offset: int) -> int | None:
        """Return the likely position of the batch with *offset*, if `read_header` saves a large download."""
        if segment.stored_bytes is not None or self.slots(segment.segment_id).holding(offset) is not None:
            return None
        return known.large_batch_at(offset, self._large_batch_bytes)

    async def read_header(self, segment: RemoteSegment, position: int, offset: int) -> BatchHeader | None:
        """Download only the batch header at *position*, without a CRC check. Return None unless it has *offset*."""
        header = await self.downloads.run(Download(partial(self.fetcher.header, segment, position), urgent=True))
        return header if header is not None and header.base_offset <= offset < header.next_offset else None

    async def _try_likely_position(self, segment: RemoteSegment, offset: int, want_bytes: int) -> None:
        """Download the range that probably has *offset*, if that avoids downloading a large index or a large batch.

        The guess is not trusted: `locate` uses the range only if its validated batches include the offset.
        """
        known = await self.indexes.boundaries_near(segment, offset)
        slots = self.slots(segment.segment_id)
        certain = known.at_or_below(offset)
        likely = known.large_batch_at(offset, self._large_batch_bytes) or certain
        is_checked_path = likely == certain and known is self.indexes.cached_boundaries(segment)
        if is_checked_path or not known.positions or slots.holding(offset) is not None:
            return
        position = max(likely, slots.known_below(offset))
        try:
            if position < segment.size_bytes:
                await self._wait_for_table(self._slot_at(segment, known, position, want_bytes))
        except SegmentGone:
            raise
        except CorruptFile as error:
            log.debug("no valid batches at the likely position", extra={"error": str(error)})

    def _cached_boundaries(self, segment: RemoteSegment) -> BatchBoundaries:
        return self.indexes.cached_boundaries(segment) or BatchBoundaries.unknown(segment.base, segment.size_bytes)

    def _slot_at(self, segment: RemoteSegment, known: BatchBoundaries, position: int, want_bytes: int) -> Slot:
        """Return the slot with the batch at *position*. If there is none, start an urgent download."""
        slots = self.slots(segment.segment_id)
        if (slot := slots.at(position)) is not None:
            return slot
        if not known.positions:  # make the range large enough for one batch
            want_bytes = max(want_bytes, min(_estimate_batch_bytes(segment), self.options.stretch_bytes))
        extent = next_extent(known, slots.map, position, want_bytes, self.options.stretch_bytes)
        return self.start(segment, extent, urgent=True)

    def cached_table(self, slot: Slot) -> ExtentBatchTable | None:
        """Return the slot's batch table if the extent is cached and the table is in memory."""
        return slot.table if slot.loading is None and slot.file is not None else None

    def mark_consumed(self, slot: Slot) -> None:
        """Discard the table of an extent that was read to its end before those of extents that were read ahead."""
        self._tables.move_to_end(slot, last=False)

    def forget(self, segment_id: Uuid) -> None:
        self._leftovers.forget(segment_id)
        for slot in self.slots(segment_id).all():
            if slot.file is not None:
                self.cache.drop(slot.file)

    @property
    def segment_ids(self) -> set[Uuid]:
        """The segments of which something is cached or being downloaded."""
        return set(self._segments) | self._leftovers.segment_ids

    async def wait_for_downloads(self, segment_id: Uuid) -> None:
        """Wait until nothing of the segment is being downloaded or validated."""
        while tasks := [slot.loading for slot in self.slots(segment_id).all() if slot.loading is not None]:
            await asyncio.wait(tasks)

    async def close(self) -> None:
        tasks = [slot.loading for slots in self._segments.values() for slot in slots.all() if slot.loading is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _wait_for_table(self, slot: Slot) -> ExtentBatchTable | None:
        """Wait for *slot* and return its table. None means that the extent was dropped and the caller must retry."""
        if slot.loading is None and slot.file is not None and slot.table is None:
            self._run(slot, self._rebuild_table(slot, slot.file))
        if slot.loading is not None:
            if slot.download is not None:
                self.downloads.promote(slot.download)
            slot.waiters += 1
            try:
                await shield(slot.loading)
            finally:
                slot.waiters -= 1
                if slot.file is not None:
                    self.cache.unprotect(slot.file)
        if slot.table is not None:
            self._tables.move_to_end(slot)
        return slot.table

    def _run(self, slot: Slot, work: Coroutine[None, None, None]) -> None:
        slot.loading = asyncio.create_task(work)
        slot.loading.add_done_callback(_log_failure)

    async def _download(
        self, slots: SegmentSlots, slot: Slot, size_bytes: int, download: Download[FetchedExtent]
    ) -> None:
        try:
            if not await self.cache.reserve(size_bytes, wait=download.urgent):
                return
            try:
                fetched = await self.downloads.run(download)
            finally:
                self.cache.unreserve(size_bytes)
            self._complete(slots, slot, fetched.name, fetched.table)
            if fetched.leftover and slots.at(slot.stop) is None:
                self._leftovers.put(slot.segment_id, slot.stop, fetched.leftover)
        finally:
            self.downloads.abandon(download)
            slot.loading = slot.download = None
            if slot.file is None:
                self._remove(slots, slot)

    async def _rebuild_table(self, slot: Slot, file: CacheFile) -> None:
        """Validate a cached extent and rebuild its table. An invalid file is dropped."""
        fd = None
        try:
            fd = self.cache.acquire_if_exists(file)
            if fd is None:
                return
            table = await asyncio.to_thread(_validate_file, fd, file, slot)
        finally:
            slot.loading = None  # also after a failure, so that the next caller retries
            if fd is not None:
                self.cache.release(file)
        if table is None:
            self.cache.drop(file)
        elif slot.file is not None:
            self._keep_table(slot, table)

    def _complete(self, slots: SegmentSlots, slot: Slot, name: ExtentName, table: ExtentBatchTable | None) -> None:
        file = self.cache.add(str(name), name.stop - name.start, lambda: self._remove(slots, slot))
        slots.complete(slot, file, name)
        if slot.waiters:  # a download that waits for cache space runs before them, and would evict the file
            self.cache.protect(file)
        if table is not None:
            self._keep_table(slot, table)

    def _remove(self, slots: SegmentSlots, slot: Slot) -> None:
        slots.remove(slot)
        self._tables_bytes -= self._tables.pop(slot, 0)
        if not slots:
            self._segments.pop(slot.segment_id, None)

    def _keep_table(self, slot: Slot, table: ExtentBatchTable) -> None:
        slot.table = table
        self._tables[slot] = table.memory_bytes
        self._tables_bytes += table.memory_bytes
        while self._tables_bytes > self.options.table_bytes and len(self._tables) > 1:
            oldest, size_bytes = self._tables.popitem(last=False)
            oldest.table = None
            self._tables_bytes -= size_bytes


def _estimate_batch_bytes(segment: RemoteSegment) -> int:
    """Return a quarter more than the mean distance between offset index entries, which large batches each have."""
    entries = segment.layout.offset.length // OFFSET_ENTRY_BYTES
    return segment.size_bytes * 5 // (4 * (entries + 1)) if entries else 0


def _log_failure(task: asyncio.Task[None]) -> None:
    """Log a failed download. Waiters receive the error themselves, but read-ahead has no waiter."""
    if not task.cancelled() and (error := task.exception()) is not None:
        log.debug("download failed", extra={"error": str(error)})


def _validate_file(fd: int, file: CacheFile, slot: Slot) -> ExtentBatchTable | None:
    """Read a cache file and return its batch table, or None unless it consists of complete, valid batches.

    After a crash, the file can contain anything.
    """
    builder = ExtentBatchTableBuilder(file.name, 0, floor=slot.first_offset, ceiling=slot.next_offset)
    try:
        for at in range(0, file.size_bytes, PIECE_BYTES):
            builder.feed(memoryview(os.pread(fd, PIECE_BYTES, at)))
    except CorruptFile as error:
        log.warning("corrupt read cache file; downloading it again", extra={"file": file.name, "reason": error.reason})
        return None
    table = builder.table()
    whole = table is not None and (table.length, table.next_offset) == (file.size_bytes, slot.next_offset)
    return table if whole else None
