"""Builds a partition in a MemoryStore, with its segment rows and a list of its batches to compare reads with."""

import asyncio
import hashlib
import os
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

from kit.fakes.clock import FakeClock
from kit.fakes.memory_store import MemoryStore
from tierd.base.ids import PartitionId, Uuid
from tierd.reader.catalog.catalog import IN_MEMORY, Catalog
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.catalog.schema import NO_LAYOUT, CatalogSegment, CopyState
from tierd.reader.catalog.segment_loader import group_segments
from tierd.remote import crc
from tierd.remote.format.segment.manifest import IndexFiles, join_indexes
from tierd.remote.format.views import EpochStart
from tierd.remote.transfer.scheduler import TransferScheduler
from tierd.storage.format.batch import encode_batch, iter_batches
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.indexes import IndexEntry, encode_index, encode_time_entry
from tierd.storage.format.records import Record, iter_records
from tierd.storage.view import LogSlice
from tierd.tiering.fetch.extents import ReaderOptions
from tierd.tiering.fetch.remote_reader import RemoteReader

PART = PartitionId(Uuid(bytes(15) + b"\x01"), 0)
FAR = 1 << 60


def bare_segment(base: int, next_base: int, segment_id: Uuid, *epochs: tuple[int, int]) -> RemoteSegment:
    """Return a segment [base, next_base) without objects, for code that uses only offsets, ids and (epoch, start)."""
    return RemoteSegment(
        part=PART, topic="t", base=base, next_base=next_base, segment_id=segment_id, stem="",
        size_bytes=1, indexes_bytes=1, log_etag=None, indexes_etag=None, log_crc=None, indexes_crc=None,
        layout=NO_LAYOUT, largest_timestamp_ms=None, largest_timestamp_offset=None, append_ms=0,
        epochs=tuple(EpochStart(*one) for one in epochs),
    )  # fmt: skip


def list_segments(store, keys, folder):
    """List the segments under any folder in offset order, including incomplete ones."""
    return group_segments(keys, store.list(folder))


class Rows:
    """A catalog that always has the segments of a list. It counts its lookups."""

    def __init__(self) -> None:
        self.segments: list[RemoteSegment] = []
        self.lookups = 0
        self._stored: list[RemoteSegment] = []
        self._lock = threading.Lock()
        self._catalog = Catalog.open(IN_MEMORY)
        weakref.finalize(self, self._catalog.close)

    @property
    def for_reads(self):
        return self

    def record_etag(self, *_):
        """The list keeps its ETags."""

    def __getattr__(self, name):
        with self._lock:
            self.lookups += name in ("covering", "next_after")
            if self._stored != self.segments:
                self._catalog.replace_segments(_to_rows(self._stored), _to_rows(self._stored), _to_rows(self.segments))
                self._stored = list(self.segments)
        return getattr(self._catalog, name)


def _to_rows(segments):
    return [CatalogSegment(remote=segment, state=CopyState.COPY_FINISHED) for segment in segments]


@dataclass(slots=True)
class RemoteLog:
    """One bucket, its rows, and all batches of PART in order."""

    store: MemoryStore = field(default_factory=lambda: MemoryStore(FakeClock()))
    rows: Rows = field(default_factory=Rows)
    batches: list[tuple[BatchHeader, bytes]] = field(default_factory=list)
    gets: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.store.before = lambda operation, key: self.gets.append(key) if operation == "get" else None

    def add(
        self, log: bytes, base: int, next_base: int, indexes: IndexFiles, *, knows_largest: bool = False
    ) -> RemoteSegment:
        """Commit a segment after the existing ones."""
        raw, layout = join_indexes(indexes)
        id = Uuid(hashlib.sha256(f"{base}".encode()).digest()[:16])
        stem = f"tier/t-{PART.topic_id}/0/{base:020d}-{id}"
        batches = [(header, log[at : at + header.size_bytes]) for at, header in iter_batches(log)]
        times = [(r.timestamp_ms, -r.offset) for h, b in batches for r in iter_records(b, h) if r.timestamp_ms >= 0]
        largest, at = max(times, default=(None, None))
        segment = RemoteSegment(
            part=PART, topic="t", base=base, next_base=next_base, segment_id=id, stem=stem,
            size_bytes=len(log), indexes_bytes=len(raw),
            log_etag=self._put(stem + ".log", log) if log else None,
            indexes_etag=self._put(stem + ".indexes", raw),
            log_crc=None, indexes_crc=None, layout=layout,
            largest_timestamp_ms=largest, largest_timestamp_offset=-at if knows_largest and at is not None else None,
            append_ms=0, epochs=(EpochStart(0, base),),
        )  # fmt: skip
        self.rows.segments.append(segment)
        self.batches += batches
        return segment

    def _put(self, key: str, data: bytes) -> str:
        return self.store.put(key, data, crc32c=crc.crc32c(data)).etag

    @property
    def start(self) -> int:
        return self.rows.segments[0].base

    @property
    def end(self) -> int:
        return self.rows.segments[-1].next_base

    def expected(self, offset: int, max_bytes: int, stop: int = FAR) -> bytes:
        """Return what a read would return if all data were already downloaded."""
        out = b""
        for header, raw in self.batches:
            if header.next_offset <= offset:
                continue
            if header.base_offset >= stop or (out and len(out) + len(raw) > max_bytes):
                break
            out += raw
        return out

    def records(self) -> list[tuple[Record, BatchHeader]]:
        return [(record, header) for header, raw in self.batches for record in iter_records(raw, header)]


def indexed(log: bytes, base: int, interval: int = 512) -> IndexFiles:
    """Build a segment's index files, approximately as Kafka does, with an entry every *interval* bytes."""
    since, largest, offsets, times = 0, (-1, 0), [], [(-1, 0)]
    for position, header in iter_batches(log):
        if header.max_timestamp_ms > largest[0]:
            largest = (header.max_timestamp_ms, header.last_offset)
        if since > interval:
            offsets.append(IndexEntry(header.last_offset, position))
            if largest[0] > times[-1][0]:
                times.append(largest)
            since = 0
        since += header.size_bytes
    if largest[0] > times[-1][0]:
        times.append(largest)
    raw_times = b"".join(encode_time_entry(at, offset, base) for at, offset in times[1:])
    return IndexFiles(offset=encode_index(offsets, base), timestamp=raw_times, producer_snapshot=b"", leader_epoch=b"")


def synthetic(segments: int, batches: int, *, value_bytes: int = 300, per_batch: int = 3) -> RemoteLog:
    """A log of equal segments; timestamps step by 10 ms a record."""
    log, offset = RemoteLog(), 0
    for _ in range(segments):
        base, raw = offset, b""
        for _ in range(batches):
            records = [
                Record(offset + i, 1000 + 10 * (offset + i), b"k", os.urandom(value_bytes)) for i in range(per_batch)
            ]
            raw += encode_batch(records)
            offset += per_batch
        log.add(raw, base, offset, indexed(raw, base))
    return log


def recorded(directory: Path) -> RemoteLog:
    """A partition directory that Kafka wrote, as if every segment of it had been copied."""
    log = RemoteLog()
    logs = sorted(directory.glob("*.log"))
    bases = [int(path.stem) for path in logs]
    for path, base, after in zip(logs, bases, [*bases[1:], -1], strict=True):
        raw = path.read_bytes()
        ends = [header.next_offset for _, header in iter_batches(raw)]
        txn = path.with_suffix(".txnindex")
        files = IndexFiles(
            offset=path.with_suffix(".index").read_bytes(),
            timestamp=path.with_suffix(".timeindex").read_bytes(),
            producer_snapshot=b"",
            leader_epoch=b"",
            transaction=txn.read_bytes() if txn.exists() else None,
        )
        log.add(raw, base, after if after >= 0 else max(ends, default=base + 1), files, knows_largest=base % 2 == 0)
    return log


SMALL = ReaderOptions(first_bytes=1024, stretch_bytes=2048, range_bytes=4096, read_ahead=3, cache_bytes=1 << 22)


@asynccontextmanager
async def reader_of(
    log: RemoteLog, directory: Path, options: ReaderOptions = SMALL, transfers: TransferScheduler | None = None
) -> AsyncIterator[RemoteReader]:
    reader = RemoteReader(log.store, log.rows, directory, FakeClock(), options, transfers=transfers)
    try:
        yield reader
    finally:
        await reader.close()


def content(slice: LogSlice) -> bytes:
    """Read the bytes of *slice* as the broker would, and release it."""
    data = b"".join(os.pread(span.fd, span.length, span.position) for span in slice.spans)
    assert len(data) == slice.length
    slice.release()
    return data


async def read_all(reader: RemoteReader, offset: int, max_bytes: int, stop: int = FAR) -> bytes:
    """Read like a consumer until a read returns nothing."""
    out = b""
    while True:
        slice = await reader.read(PART, offset, max_bytes=max_bytes, stop=stop, committed=False)
        if not slice.length:
            return out
        assert slice.stop is not None
        assert slice.stop > offset
        out += content(slice)
        offset = slice.stop


def run[T](work: Callable[[], Awaitable[T]]) -> T:
    async def bounded() -> T:
        return await asyncio.wait_for(work(), 60)

    return asyncio.run(bounded())


def bodies(headers: Iterable[tuple[BatchHeader, bytes]]) -> bytes:
    return b"".join(raw for _, raw in headers)
