"""Collects the needed batches of one partition in `.log` files, from ranges that may repeat or arrive out of order.

Ranges repeat after a failed upload, and are out of order while a partition is logged again. The spool keeps the first
copy of each offset that the plan wants. A hole among the segments is filled completely or not at all.

A file after missing offsets waits, because a later range may still have them. If space is short, it is deleted instead,
and its offsets are *deferred* to another pass over the objects. By then, it is known which offsets no range has.

No file stays open. Blocking; raises DiskFull and OSError.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tierd.base.errors import CorruptFile, TierdError
from tierd.base.files import Disk
from tierd.base.offset_ranges import Span, intersect, merge_spans, subtract
from tierd.config.topic_settings import KIB
from tierd.reader.wal.downloads import Chunk
from tierd.reader.wal.plan import PartitionPlan
from tierd.remote.format.wal.objects import CHUNK_BYTES
from tierd.remote.format.wal.tables import RangeRow
from tierd.storage.format.batch import batch_size_at
from tierd.storage.format.batch_header import LENGTH_END, parse_header
from tierd.storage.format.batch_walk import find_last_whole_batch
from tierd.storage.format.file_names import log_file
from tierd.storage.format.indexes import MAX_RELATIVE

_UNBUFFERED_BYTES = 128 * KIB


@dataclass
class SpooledFile:
    """The unchecked batches of offsets [base, stop). The file exists only if there are any."""

    directory: Path
    base: int
    stop: int
    size_bytes: int = 0
    append_ms: int = 0

    @cached_property
    def path(self) -> Path:
        return self.directory / log_file(self.base)

    def append(self, disk: Disk, data: bytes | bytearray | memoryview) -> None:
        if not self.size_bytes:
            disk.mkdir(self.directory)
            disk.write_new(self.path, data)
        else:
            with closing(disk.open(self.path)) as file:
                file.pwrite(data, self.size_bytes)
        self.size_bytes += len(data)


class PartitionSpool:
    """Passes each complete file to *on_file*, in offset order. Call `finish` after the last pass."""

    def __init__(
        self,
        plan: PartitionPlan,
        directory: Path,
        disk: Disk,
        segment_bytes: int,
        on_file: Callable[[SpooledFile], None],
    ) -> None:
        self._plan = plan
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._on_file = on_file
        self._missing: list[Span] = [*plan.holes, *plan.added]
        """The wanted offsets that no closed file has. They include those of the current file."""
        self._closed: list[SpooledFile] = []
        self._deferred: list[Span] = []
        self._unchecked_holes = plan.holes
        """The holes of which it is not known yet whether the ranges fill them."""
        self._limit = 0
        self._file = SpooledFile(directory, -1, -1)
        self._buffer = bytearray()
        self._fast_stop = self._fast_bytes = 0
        """The offset up to which, and the bytes by which, the current file can grow without further checks."""

    def limit_to(self, offset: int) -> None:
        """Ignore the offsets from this one on in the following ranges."""
        self._limit = offset
        self._fast_stop = 0

    def add(self, start: int, stop: int, batches: memoryview, append_ms: int) -> None:
        """A `RangeSink`."""
        file = self._file
        self._fast_bytes = left_bytes = self._fast_bytes - len(batches)
        if start == file.stop and stop <= self._fast_stop and left_bytes > 0:
            self._buffer += batches
            file.stop = stop
            file.append_ms = append_ms
        elif self._missing and stop > self._missing[0][0]:
            self._add_needed(start, stop, batches, append_ms)

    def flush(self) -> None:
        if self._buffer:
            self._file.append(self._disk, self._buffer)
            self._buffer = bytearray()

    @property
    def size_bytes(self) -> int:
        """The size of the current file and of those that wait."""
        return sum(file.size_bytes for file in (*self._closed, self._file)) + len(self._buffer)

    @property
    def needs_another_pass(self) -> bool:
        return bool(self._deferred)

    def release(self) -> None:
        """Complete the current file before it is full, and defer the files that would have to wait."""
        self._close_file()
        self._file = SpooledFile(self._file.directory, -1, -1)
        self._deferred = merge_spans([*self._deferred, *((file.base, file.stop) for file in self._closed)])
        while self._closed:
            self._delete(self._closed.pop())

    def begin_next_pass(self) -> None:
        """Collect only the deferred offsets from now on. The first of them wait for nothing, so each pass advances."""
        self.release()
        self._missing = subtract(self._deferred, self._list_incomplete_holes())
        self._deferred = []
        self._unchecked_holes = ()

    def finish(self) -> None:
        self._close_file()
        incomplete = self._list_incomplete_holes()
        for file in self._closed:
            if intersect(incomplete, file.base, file.stop):
                self._delete(file)
            else:
                self._on_file(file)

    def _list_incomplete_holes(self) -> list[Span]:
        return [hole for hole in self._unchecked_holes if intersect(self._missing, *hole)]

    def _delete(self, file: SpooledFile) -> None:
        if file.size_bytes:
            self._disk.unlink(file.path)

    def _add_needed(self, start: int, stop: int, batches: memoryview, append_ms: int) -> None:
        for first, end in subtract(self._missing, [(self._file.base, self._file.stop)]):
            limit = min(end, self._limit)
            if max(start, first) >= min(stop, limit):
                continue
            floor = self._find_floor(first)
            base, next_base, kept = _trim(batches, (start, stop), (first, limit), floor)
            if base < next_base:
                self._append(base, next_base, kept, append_ms)
                self._fast_stop = min(limit, self._file.base + MAX_RELATIVE)

    def _find_floor(self, first: int) -> int:
        """Return the lowest base offset for the batch with offset *first*. One that spans the log start stays whole."""
        if first != self._plan.log_start:
            return first
        ends = (row.remote.next_base for row in self._plan.stored.segments)
        return max((end for end in ends if end <= first), default=0)

    def _append(self, start: int, stop: int, batches: memoryview, append_ms: int) -> None:
        file = self._file
        is_full = file.size_bytes + len(self._buffer) + len(batches) > self._segment_bytes
        if start != file.stop or is_full or stop - file.base > MAX_RELATIVE or start == self._plan.stored.end:
            self._close_file()
            file = self._file = SpooledFile(file.directory, start, start)
        file.stop = stop
        file.append_ms = append_ms
        if len(batches) < _UNBUFFERED_BYTES:
            self._buffer += batches
        else:
            self.flush()
            file.append(self._disk, batches)
        self._fast_bytes = min(_UNBUFFERED_BYTES, self._segment_bytes - file.size_bytes - len(self._buffer))

    def _close_file(self) -> None:
        self.flush()
        if self._file.base < self._file.stop:
            self._missing = subtract(self._missing, [(self._file.base, self._file.stop)])
            self._closed = sorted([*self._closed, self._file], key=lambda file: file.base)
        while self._closed and not self._must_wait(self._closed[0]):
            self._on_file(self._closed.pop(0))

    def _must_wait(self, file: SpooledFile) -> bool:
        stop = max([file.base, *(stop for _, stop in self._unchecked_holes)])
        return bool(intersect([*self._missing, *self._deferred], 0, stop))


def _trim(batches: memoryview, span: Span, wanted: Span, floor: int) -> tuple[int, int, memoryview]:
    """Return the offsets and the batches of *span* that are *wanted*. The first batch may begin as low as *floor*."""
    start, stop = max(span[0], wanted[0]), min(span[1], wanted[1])
    if (start, stop) == span:
        return start, stop, batches
    begin = at = 0
    while at < len(batches):
        try:
            header = parse_header(batches, at)
        except CorruptFile:
            break  # the check of the file reports it
        if header.next_offset > stop:
            return start, min(stop, header.base_offset), batches[begin:at]
        at += header.size_bytes
        if header.next_offset <= start or header.base_offset < floor:
            begin, start = at, max(start, header.next_offset)
        else:
            start = min(start, header.base_offset)
    return start, stop, batches[begin:]


# --- Distributes the data of a WAL object to its partitions, in runs of whole batches. No I/O.
RangeSink = Callable[[int, int, memoryview, int], None]
"""Receives offsets [start, stop), their unchecked batches, and the time of the last append."""

_EMPTY = memoryview(b"")


class RangeSplitter:
    """A range loses its batches from its first damaged chunk on."""

    def __init__(self, key: str, chunks: Iterator[Chunk]) -> None:
        self.error: TierdError | None = None
        """The first damage."""
        self._key = key
        self._chunks = chunks
        self._chunk = _EMPTY
        """Empty if it is damaged."""
        self._chunk_at = -CHUNK_BYTES

    def split(self, rows: Iterable[RangeRow], sinks: Mapping[bytes, RangeSink]) -> None:
        """Pass the data of each row to the sink of its partition. *sinks* has the row keys of the wanted partitions."""
        end = 0
        chunk, chunk_at, chunk_end = _EMPTY, 0, 0
        for key, start, stop, size_bytes, append_ms in rows:
            at = end
            end += size_bytes
            if (sink := sinks.get(key)) is None:
                continue
            if end <= chunk_end or not size_bytes:
                sink(start, stop, chunk[at - chunk_at : end - chunk_at], append_ms)
                continue
            for run in self._read_runs(start, stop, at, end):
                sink(*run, append_ms)
            chunk, chunk_at, chunk_end = self._chunk, self._chunk_at, self._chunk_at + len(self._chunk)

    def _read_runs(self, start: int, stop: int, at: int, end: int) -> Iterator[tuple[int, int, memoryview]]:
        """Yield the range at bytes [at, end) in parts. Only a batch that spans chunks is copied."""
        while run := self._read_from(at)[: end - at]:
            if len(run) < end - at:
                last_at, whole_bytes = find_last_whole_batch(run)
                run = run[:whole_bytes] or self._join_batch(at, end)
            at += len(run)
            if at == end:
                yield start, stop, run
                return
            next_offset = _parse_next_offset(run, last_at)
            if next_offset is None or not start < next_offset < stop:
                self.error = self.error or CorruptFile(self._key, 0, f"a batch after offset {start} is invalid")
                return
            yield start, next_offset, run
            start = next_offset

    def _join_batch(self, at: int, end: int) -> memoryview:
        """Return the batch at byte *at*, or nothing if it is damaged."""
        batch = bytearray()
        if end - at < LENGTH_END or not self._extend(batch, at, LENGTH_END):
            return _EMPTY
        size_bytes = batch_size_at(batch)
        return memoryview(batch) if size_bytes <= end - at and self._extend(batch, at, size_bytes) else _EMPTY

    def _extend(self, batch: bytearray, at: int, size_bytes: int) -> bool:
        while len(batch) < size_bytes and (piece := self._read_from(at + len(batch))):
            batch += piece[: size_bytes - len(batch)]
        return len(batch) == size_bytes

    def _read_from(self, at: int) -> memoryview:
        """Return the rest of the chunk that has byte *at*."""
        while self._chunk_at + CHUNK_BYTES <= at:
            chunk = next(self._chunks, None)
            if chunk is None:
                raise CorruptFile(self._key, 0, "the ranges exceed the size of the data")
            self._chunk_at += CHUNK_BYTES
            if isinstance(chunk, memoryview):
                self._chunk = chunk
            else:
                self._chunk, self.error = _EMPTY, self.error or chunk
        return self._chunk[at - self._chunk_at :]


def _parse_next_offset(batches: memoryview, at: int) -> int | None:
    try:
        return parse_header(batches, at).next_offset
    except CorruptFile:
        return None
