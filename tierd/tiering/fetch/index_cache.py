"""A two-level cache, in memory and on disk, of the index files in the `.indexes` objects of remote segments.

An `.indexes` object is fetched whole, with one GET, if it is small or if its CRC-32C is needed to check it. Otherwise
only the required part is fetched. The cache file of a part is its CRC-32C (4 bytes, big-endian) and its bytes. The
first seek in a segment with large indexes reads only a window of the offset index, which serves as a hint.
"""

import asyncio
import logging
import os
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from crc32c import crc32c

from tierd.base.errors import CorruptFile
from tierd.base.futures import shield
from tierd.base.ids import Uuid
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.segment_objects import IndexKind, index_range, needs_whole_indexes
from tierd.remote.store import ByteRange
from tierd.storage.format.indexes import OFFSET_ENTRY_BYTES, AbortedEntry, parse_txn_index
from tierd.storage.segment.segment import abort_open_transactions
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries
from tierd.tiering.fetch.disk_cache import CacheFile, DiskCache
from tierd.tiering.fetch.download_queue import Download, DownloadQueue
from tierd.tiering.fetch.extents import BatchBoundaries, ReaderOptions
from tierd.tiering.fetch.range_fetcher import RangeFetcher, SegmentGone

log = logging.getLogger(__name__)

_CRC_BYTES = 4
_OBJECT_OVERHEAD_BYTES = 400
_MAX_WINDOWS = 64
_COPIES_IN_DOWNLOAD = 4
"""A download holds its bytes as received, as the requested span, as index files, and parsed."""
_LOOKUP_KINDS = (IndexKind.OFFSET, IndexKind.TIMESTAMP, IndexKind.TRANSACTION)
"""The files that are cached together if the whole object is fetched."""


@dataclass(frozen=True, slots=True)
class _Loaded:
    value: Any
    """BatchBoundaries, TimeEntries or a list of AbortedEntry, depending on the kind of index."""
    memory_bytes: int


_Fetched = tuple[list[tuple[str, int]], _Loaded]
"""The names and sizes of the cache files that a download wrote, and the index that was requested."""


@dataclass(frozen=True, slots=True)
class _Load:
    task: asyncio.Task[_Loaded]
    download: Download[_Fetched]
    """It runs only if the index is not in the disk cache."""


@dataclass(frozen=True, slots=True)
class _Window:
    """A part of an offset index, which locates the offsets in [start, stop). It is not covered by a checksum."""

    boundaries: BatchBoundaries
    start: int
    stop: int


class RemoteIndexCache:
    """Loads and caches the indexes of remote segments. Event loop only."""

    def __init__(
        self, fetcher: RangeFetcher, cache: DiskCache, downloads: DownloadQueue, options: ReaderOptions
    ) -> None:
        self._fetcher = fetcher
        self._cache = cache
        self._downloads = downloads
        self._window_bytes = options.index_window_bytes
        self._memory_bytes = options.index_bytes
        self._whole_bytes = options.whole_indexes_bytes
        self._unindexed_read_bytes = options.stretch_bytes // 2
        """A `.log` object up to this size is read without its offset index."""
        self._loaded: OrderedDict[tuple[Uuid, IndexKind], _Loaded] = OrderedDict()
        self._loaded_bytes = 0
        self._loading: dict[tuple[Uuid, IndexKind], _Load] = {}
        self._windows: OrderedDict[Uuid, asyncio.Task[_Window]] = OrderedDict()

    def cached_boundaries(self, segment: RemoteSegment) -> BatchBoundaries | None:
        """Return the batch boundaries if no I/O is needed to get them."""
        if segment.size_bytes <= self._unindexed_read_bytes or not segment.layout.offset.length:
            return BatchBoundaries.unknown(segment.base, segment.size_bytes)
        loaded = self._loaded.get((segment.segment_id, IndexKind.OFFSET))
        return None if loaded is None else loaded.value

    async def boundaries(self, segment: RemoteSegment, *, urgent: bool = True) -> BatchBoundaries:
        """Return the batch boundaries. A corrupt offset index yields none, which is slower but still correct."""
        cached = self.cached_boundaries(segment)
        return cached or await self._load(segment, IndexKind.OFFSET, urgent=urgent)

    async def boundaries_near(self, segment: RemoteSegment, offset: int) -> BatchBoundaries:
        """Return at least the batch boundaries around *offset*. They may be corrupt, so check them against the data.

        A window is fetched once per segment. After a seek outside it, further seeks are likely, and the whole index
        saves a request for each.
        """
        segment_id = segment.segment_id
        is_large = segment.indexes_bytes > self._whole_bytes and segment.key_id is None
        is_present = (segment_id, IndexKind.OFFSET) in self._loading or self._cache.get(
            _name(segment_id, IndexKind.OFFSET)
        )
        if is_large and not is_present and self.cached_boundaries(segment) is None:
            window = await shield(self._windows.get(segment_id) or self._start_window(segment, offset))
            if window.start <= offset < window.stop:
                return window.boundaries
        return await self.boundaries(segment)

    async def times(self, segment: RemoteSegment) -> TimeEntries:
        """Return the time index. If it is missing or corrupt, the result is empty and searches scan from the start."""
        if not segment.layout.timestamp.length:
            return TimeEntries(segment.base)
        times: TimeEntries = await self._load(segment, IndexKind.TIMESTAMP)
        return times

    async def times_and_boundaries(self, segment: RemoteSegment) -> tuple[TimeEntries, BatchBoundaries]:
        """Return the time index and the batch boundaries, with one request or two concurrent ones."""
        if self._is_fetched_whole(segment, IndexKind.TIMESTAMP):
            return await self.times(segment), await self.boundaries(segment)
        times, boundaries = await asyncio.gather(self.times(segment), self.boundaries(segment))
        return times, boundaries

    async def aborted(self, segment: RemoteSegment) -> list[AbortedEntry]:
        """Return the transaction index. Raises CorruptFile if it is corrupt, because there is no safe fallback."""
        return await self._load_aborted(segment, IndexKind.TRANSACTION)

    async def aborted_by_gap(self, segment: RemoteSegment) -> list[AbortedEntry]:
        """Return abort entries for the transactions that are open at the end of a segment that precedes a gap."""
        return await self._load_aborted(segment, IndexKind.PRODUCERS)

    def forget(self, segment_id: Uuid) -> None:
        self._windows.pop(segment_id, None)
        for kind in IndexKind:
            loaded = self._loaded.pop((segment_id, kind), None)
            if loaded is not None:
                self._loaded_bytes -= loaded.memory_bytes
            file = self._cache.get(_name(segment_id, kind))
            if file is not None:
                self._cache.drop(file)

    async def close(self) -> None:
        tasks = [*(load.task for load in self._loading.values()), *self._windows.values()]
        await asyncio.gather(*tasks, return_exceptions=True)

    def _start_window(self, segment: RemoteSegment, offset: int) -> asyncio.Task[_Window]:
        def forget_if_failed(done: asyncio.Task[_Window]) -> None:
            if done.cancelled() or done.exception() is not None:
                self._windows.pop(segment.segment_id, None)

        self._start_manifest(segment, urgent=True)
        download = Download(partial(self._fetch_window, segment, offset), urgent=True)
        task = self._windows[segment.segment_id] = asyncio.create_task(self._downloads.run(download))
        task.add_done_callback(forget_if_failed)
        if len(self._windows) > _MAX_WINDOWS:
            self._windows.popitem(last=False)
        return task

    def _fetch_window(self, segment: RemoteSegment, offset: int) -> _Window:
        """Download the entries at which *offset* would be if offsets were spread evenly over the index."""
        where = segment.layout.offset
        total = where.length // OFFSET_ENTRY_BYTES
        count = min(total, self._window_bytes // OFFSET_ENTRY_BYTES)
        middle = total * (offset - segment.base) // (segment.next_base - segment.base)
        first = max(0, min(middle - count // 2, total - count))
        part = ByteRange(where.start + first * OFFSET_ENTRY_BYTES, where.start + (first + count) * OFFSET_ENTRY_BYTES)
        parse = _parser(segment, IndexKind.OFFSET)
        known = parse(b"").value
        try:
            if count:
                known = parse(self._fetcher.objects(segment).index_hint(part)).value
        except SegmentGone:
            raise
        except CorruptFile:
            pass  # loading the whole index reports it
        if not known.offsets:
            return _Window(known, 0, 0)
        start = segment.base + (known.offsets[0] if first else 0)
        stop = segment.next_base if first + count == total else segment.base + known.offsets[-1]
        return _Window(known, start, stop)

    def _start_manifest(self, segment: RemoteSegment, *, urgent: bool) -> None:
        """Load the manifest of a compressed or encrypted segment together with its index, to save a round trip."""
        if segment.stored_bytes is not None:
            self._downloads.start(Download(partial(self._fetcher.prepare, segment), urgent=urgent))

    async def _load_aborted(self, segment: RemoteSegment, kind: IndexKind) -> list[AbortedEntry]:
        return await self._load(segment, kind) if index_range(segment, kind).length else []

    async def _load(self, segment: RemoteSegment, kind: IndexKind, *, urgent: bool = True) -> Any:
        key = (segment.segment_id, kind)
        loaded = self._loaded.get(key)
        if loaded is not None:
            self._loaded.move_to_end(key)
            return loaded.value
        load = self._loading.get(key)
        if load is None:
            memory_bytes = partial(self._download_bytes, segment, kind)
            work, size_bytes = partial(self._fetch, segment, kind), self._size_bytes(segment, kind)
            download = Download(work, urgent=urgent, size_bytes=size_bytes, memory_bytes=memory_bytes)
            load = self._loading[key] = _Load(
                asyncio.create_task(self._read_or_fetch(segment, kind, download)), download
            )
            load.task.add_done_callback(partial(self._on_loaded, key))
        elif urgent:
            self._downloads.promote(load.download)
        return (await shield(load.task)).value

    def _on_loaded(self, key: tuple[Uuid, IndexKind], done: asyncio.Task[_Loaded]) -> None:
        del self._loading[key]
        if done.cancelled() or done.exception() is not None:
            return  # waiters receive the error, and a failed prefetch is retried on demand
        loaded = done.result()
        self._loaded[key] = loaded
        self._loaded_bytes += loaded.memory_bytes
        while self._loaded_bytes > self._memory_bytes and len(self._loaded) > 1:
            self._loaded_bytes -= self._loaded.popitem(last=False)[1].memory_bytes

    async def _read_or_fetch(self, segment: RemoteSegment, kind: IndexKind, download: Download[_Fetched]) -> _Loaded:
        parse = _parser(segment, kind)
        file = self._cache.get(_name(segment.segment_id, kind))
        if file is not None:
            found = await self._from_file(file, parse)
            if found is not None:
                return found
        if kind in (IndexKind.OFFSET, IndexKind.TIMESTAMP):
            self._start_manifest(segment, urgent=download.urgent)
        try:
            files, loaded = await self._downloads.run(download)
        except SegmentGone:
            raise
        except CorruptFile as error:
            if kind in (IndexKind.TRANSACTION, IndexKind.PRODUCERS):
                raise
            log.warning("ignoring a corrupt remote index", extra={"object": error.where, "reason": error.reason})
            return parse(b"")
        for name, size_bytes in files:
            if self._cache.get(name) is None:
                self._cache.add(name, size_bytes)
        return loaded

    async def _from_file(self, file: CacheFile, parse: Callable[[bytes], _Loaded]) -> _Loaded | None:
        if (fd := self._cache.acquire_if_exists(file)) is None:
            return None
        try:
            found = await asyncio.to_thread(_read, fd, file.size_bytes, parse)
        finally:
            self._cache.release(file)
        if found is None:
            self._cache.drop(file)
        return found

    def _is_fetched_whole(self, segment: RemoteSegment, kind: IndexKind) -> bool:
        is_small = segment.indexes_bytes <= self._whole_bytes
        return needs_whole_indexes(segment, kind) or (is_small and kind in _LOOKUP_KINDS)

    def _download_bytes(self, segment: RemoteSegment, kind: IndexKind) -> int:
        """Return the memory to reserve for `_fetch`. Small indexes need none, like a piece of a plain extent."""
        if segment.indexes_bytes <= self._whole_bytes:
            return 0
        return _COPIES_IN_DOWNLOAD * self._size_bytes(segment, kind)

    def _size_bytes(self, segment: RemoteSegment, kind: IndexKind) -> int:
        return segment.indexes_bytes if self._is_fetched_whole(segment, kind) else index_range(segment, kind).length

    def _fetch(self, segment: RemoteSegment, kind: IndexKind) -> _Fetched:
        if self._is_fetched_whole(segment, kind):
            try:
                return self._fetch_files(segment, kind, [at for at in _LOOKUP_KINDS if index_range(segment, at).length])
            except CorruptFile as error:  # a sparse index is only a hint, and this part may be intact
                is_essential = kind is IndexKind.TRANSACTION
                if is_essential or needs_whole_indexes(segment, kind) or isinstance(error, SegmentGone):
                    raise
        return self._fetch_files(segment, kind, [kind])

    def _fetch_files(self, segment: RemoteSegment, wanted: IndexKind, kinds: list[IndexKind]) -> _Fetched:
        """Download and cache the files of *kinds*, and parse the *wanted* one."""
        parse, number = _parser(segment, wanted), kinds.index(wanted)
        raws, loaded = self._fetcher.objects(segment).indexes(kinds, lambda raws: (raws, parse(raws[number])))
        return [self._write(segment, kind, raw) for kind, raw in zip(kinds, raws, strict=True)], loaded

    def _write(self, segment: RemoteSegment, kind: IndexKind, raw: bytes) -> tuple[str, int]:
        name = _name(segment.segment_id, kind)
        self._cache.write(name, [crc32c(raw).to_bytes(_CRC_BYTES, "big") + raw])
        return name, _CRC_BYTES + len(raw)


def is_index_name(name: str) -> bool:
    return name[name.rfind(".") + 1 :] in set(IndexKind)


def _name(segment_id: Uuid, kind: IndexKind) -> str:
    return f"{segment_id}.{kind}"


def _read(fd: int, size_bytes: int, parse: Callable[[bytes], _Loaded]) -> _Loaded | None:
    """Read and parse a cached index file. Return None if it fails its CRC check, as it may after a crash."""
    raw = os.pread(fd, size_bytes, 0)
    if len(raw) != size_bytes or crc32c(raw[_CRC_BYTES:]) != int.from_bytes(raw[:_CRC_BYTES], "big"):
        return None
    return parse(raw[_CRC_BYTES:])


def _parser(segment: RemoteSegment, kind: IndexKind) -> Callable[[bytes], _Loaded]:
    where = segment.indexes_key

    def parse(raw: bytes) -> _Loaded:
        if kind is IndexKind.PRODUCERS:
            return _aborted(abort_open_transactions(raw, segment.next_base, where))
        if kind is IndexKind.TRANSACTION:
            return _aborted(parse_txn_index(raw, where))
        try:
            return _sparse(raw)
        except CorruptFile as error:
            log.warning("ignoring a corrupt remote index", extra={"object": where, "reason": error.reason})
            return _sparse(b"")

    def _aborted(entries: list[AbortedEntry]) -> _Loaded:
        return _Loaded(entries, _OBJECT_OVERHEAD_BYTES + 150 * len(entries))

    def _sparse(raw: bytes) -> _Loaded:
        if kind is IndexKind.TIMESTAMP:
            times = TimeEntries.from_bytes(raw, segment.base, where, segment.next_base)
            return _Loaded(times, _OBJECT_OVERHEAD_BYTES + 16 * len(times))
        offsets = OffsetEntries.from_bytes(raw, segment.base, where, segment.size_bytes)
        known = BatchBoundaries(segment.base, offsets.relatives, offsets.positions, segment.size_bytes)
        return _Loaded(known, _OBJECT_OVERHEAD_BYTES + 8 * len(offsets))

    return parse
