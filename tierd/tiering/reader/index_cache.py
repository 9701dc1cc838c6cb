"""A two-level cache, in memory and on disk, of the index files in the `.indexes` objects of remote segments.

An `.indexes` object is fetched whole, with one GET, if it is small or if its CRC-32C is needed to check it. Otherwise
only the required part is fetched. The cache file of a part is its CRC-32C (4 bytes, big-endian) and its bytes.
"""

import asyncio
import logging
import os
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from crc32c import crc32c

from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.remote.byte_range import ByteRange
from tierd.storage.format.txn_index import AbortedEntry, parse_txn_index
from tierd.storage.segment.aborted_transactions import abort_open_transactions
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries
from tierd.tiering.catalog.remote_segment import RemoteSegment
from tierd.tiering.reader.disk_cache import CacheFile, DiskCache
from tierd.tiering.reader.extents import BatchBoundaries
from tierd.tiering.reader.options import ReaderOptions
from tierd.tiering.reader.range_fetcher import RangeFetcher, SegmentGone

log = logging.getLogger(__name__)

_CRC_BYTES = 4
_OBJECT_OVERHEAD_BYTES = 400


class IndexKind(StrEnum):
    OFFSET = "offset"
    TIMESTAMP = "timestamp"
    TRANSACTION = "transaction"
    PRODUCERS = "producers"


@dataclass(frozen=True, slots=True)
class _Loaded:
    value: Any
    """BatchBoundaries, TimeEntries or a list of AbortedEntry, depending on the kind of index."""
    memory_bytes: int


class RemoteIndexCache:
    """Loads and caches the indexes of remote segments. Event loop only."""

    def __init__(self, fetcher: RangeFetcher, cache: DiskCache, threads: Executor, options: ReaderOptions) -> None:
        self._fetcher = fetcher
        self._cache = cache
        self._threads = threads
        self._memory_bytes = options.index_bytes
        self._whole_bytes = options.whole_indexes_bytes
        self._unindexed_read_bytes = options.stretch_bytes // 2
        """A `.log` object up to this size is read without its offset index."""
        self._loaded: OrderedDict[tuple[Uuid, IndexKind], _Loaded] = OrderedDict()
        self._loaded_bytes = 0
        self._loading: dict[tuple[Uuid, IndexKind], asyncio.Task[_Loaded]] = {}

    def cached_boundaries(self, segment: RemoteSegment) -> BatchBoundaries | None:
        """Return the batch boundaries if no I/O is needed to get them."""
        if segment.size_bytes <= self._unindexed_read_bytes or not segment.layout.offset.length:
            return BatchBoundaries(segment.base, (), (), segment.size_bytes)
        loaded = self._loaded.get((segment.segment_id, IndexKind.OFFSET))
        return None if loaded is None else loaded.value

    def prefetch(self, segment: RemoteSegment) -> None:
        """Start loading the offset index in the background."""
        key = (segment.segment_id, IndexKind.OFFSET)
        if key not in self._loading and self.cached_boundaries(segment) is None:
            self._start_load(segment, IndexKind.OFFSET, segment.layout.offset)

    async def boundaries(self, segment: RemoteSegment) -> BatchBoundaries:
        """Return the batch boundaries. A corrupt offset index yields none, which is slower but still correct."""
        return self.cached_boundaries(segment) or await self._load(segment, IndexKind.OFFSET, segment.layout.offset)

    async def times(self, segment: RemoteSegment) -> TimeEntries:
        """Return the time index. If it is missing or corrupt, the result is empty and searches scan from the start."""
        if not segment.layout.timestamp.length:
            return TimeEntries(segment.base)
        times: TimeEntries = await self._load(segment, IndexKind.TIMESTAMP, segment.layout.timestamp)
        return times

    async def aborted(self, segment: RemoteSegment) -> list[AbortedEntry]:
        """Return the transaction index. Raises CorruptFile if it is corrupt, because there is no safe fallback."""
        where = segment.layout.transaction
        if where is None or not where.length:
            return []
        entries: list[AbortedEntry] = await self._load(segment, IndexKind.TRANSACTION, where)
        return entries

    async def aborted_by_gap(self, segment: RemoteSegment) -> list[AbortedEntry]:
        """Return abort entries for the transactions that are open at the end of a segment that precedes a gap."""
        where = segment.layout.producer_snapshot
        entries: list[AbortedEntry] = await self._load(segment, IndexKind.PRODUCERS, where) if where.length else []
        return entries

    def forget(self, segment_id: Uuid) -> None:
        for kind in IndexKind:
            loaded = self._loaded.pop((segment_id, kind), None)
            if loaded is not None:
                self._loaded_bytes -= loaded.memory_bytes
            file = self._cache.get(_name(segment_id, kind))
            if file is not None:
                self._cache.drop(file)

    async def close(self) -> None:
        await asyncio.gather(*self._loading.values(), return_exceptions=True)

    async def _load(self, segment: RemoteSegment, kind: IndexKind, where: ByteRange) -> Any:
        key = (segment.segment_id, kind)
        loaded = self._loaded.get(key)
        if loaded is not None:
            self._loaded.move_to_end(key)
            return loaded.value
        task = self._loading.get(key) or self._start_load(segment, kind, where)
        return (await asyncio.shield(task)).value

    def _start_load(self, segment: RemoteSegment, kind: IndexKind, where: ByteRange) -> "asyncio.Task[_Loaded]":
        key = (segment.segment_id, kind)
        task = self._loading[key] = asyncio.create_task(self._read_or_fetch(segment, kind, where))
        task.add_done_callback(lambda done: self._on_loaded(key, done))
        return task

    def _on_loaded(self, key: tuple[Uuid, IndexKind], done: asyncio.Task[_Loaded]) -> None:
        del self._loading[key]
        if done.cancelled() or done.exception() is not None:
            return  # waiters receive the error, and a failed prefetch is retried on demand
        loaded = done.result()
        self._loaded[key] = loaded
        self._loaded_bytes += loaded.memory_bytes
        while self._loaded_bytes > self._memory_bytes and len(self._loaded) > 1:
            self._loaded_bytes -= self._loaded.popitem(last=False)[1].memory_bytes

    async def _read_or_fetch(self, segment: RemoteSegment, kind: IndexKind, where: ByteRange) -> _Loaded:
        loop = asyncio.get_running_loop()
        parse = _parser(segment, kind)
        file = self._cache.get(_name(segment.segment_id, kind))
        if file is not None:
            found = await self._from_file(file, parse)
            if found is not None:
                return found
        try:
            files, loaded = await loop.run_in_executor(self._threads, self._fetch, segment, kind, where, parse)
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
            job = asyncio.get_running_loop().run_in_executor(self._threads, _read, fd, file.size_bytes, parse)
            found = await job
        finally:
            self._cache.release(file)
        if found is None:
            self._cache.drop(file)
        return found

    def _fetch(
        self, segment: RemoteSegment, kind: IndexKind, where: ByteRange, parse: Callable[[bytes], _Loaded]
    ) -> tuple[list[tuple[str, int]], _Loaded]:
        is_essential = kind is IndexKind.TRANSACTION
        if segment.key_id is None and segment.indexes_crc is not None and kind is not IndexKind.PRODUCERS:
            return self._fetch_whole(segment, where, parse)  # a flipped bit in an entry would make lookups skip records
        if segment.indexes_bytes <= self._whole_bytes and kind is not IndexKind.PRODUCERS:
            try:
                return self._fetch_whole(segment, where, parse)
            except CorruptFile as error:  # a sparse index is only a hint, and this part may be intact
                if is_essential or isinstance(error, SegmentGone):
                    raise
        (raw,), loaded = self._fetcher.indexes(segment, [where], lambda raws: parse(raws[0]), checked=is_essential)
        return [self._write(segment, kind, raw)], loaded

    def _fetch_whole(
        self, segment: RemoteSegment, where: ByteRange, parse: Callable[[bytes], _Loaded]
    ) -> tuple[list[tuple[str, int]], _Loaded]:
        layout = segment.layout
        ranges = {
            IndexKind.OFFSET: layout.offset,
            IndexKind.TIMESTAMP: layout.timestamp,
            IndexKind.TRANSACTION: layout.transaction,
        }
        parts = [(kind, at) for kind, at in ranges.items() if at is not None and at.length]
        number = [at for _, at in parts].index(where)
        raws, loaded = self._fetcher.indexes(
            segment, [at for _, at in parts], lambda raws: parse(raws[number]), checked=True
        )
        return [self._write(segment, kind, raw) for (kind, _), raw in zip(parts, raws, strict=True)], loaded

    def _write(self, segment: RemoteSegment, kind: IndexKind, raw: bytes) -> tuple[str, int]:
        name = _name(segment.segment_id, kind)
        self._cache.write(name, iter([crc32c(raw).to_bytes(_CRC_BYTES, "big"), raw]))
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
