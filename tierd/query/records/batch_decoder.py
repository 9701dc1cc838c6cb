"""Turns runs of checked batches into blocks of selected records. If the parser is compiled, threads do so. No I/O."""

import os
import struct
from collections import deque
from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial
from operator import attrgetter
from typing import TYPE_CHECKING

from tierd.base.errors import CorruptFile, TierdError
from tierd.config.topic_settings import MIB
from tierd.query.records.batch_builder import BatchBuilder, BatchRules
from tierd.query.records.events import Event, Formatter, MissingRecords, RecordBlock, end_with_error
from tierd.query.records.packed_records import PackedRecords, take
from tierd.query.records.selection import Selection, ValuePattern
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.storage.format import records as int64
from tierd.storage.format.batch_header import (
    HEADER_BYTES,
    MAX_DECODED_BATCH_BYTES,
    BatchHeader,
    check_crc,
    parse_header,
)
from tierd.storage.format.batch_walk import ENTRY
from tierd.storage.format.legacy_messages import resolve_wrapper
from tierd.storage.format.record_columns import RecordColumns, append_small_batch, iter_large_batch
from tierd.storage.format.record_walk import IS_COMPILED, RecordPacker

if TYPE_CHECKING:
    from tierd.query.records.offset_file import OffsetList

RecordFilter = Callable[[int, RecordColumns], RecordColumns]
"""Returns some of a partition's records. It is called in the consumer's thread, just before they are yielded."""

_entry_fields = attrgetter(*BatchHeader.__dataclass_fields__, "next_offset")
_THREADS = min(8, len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1)
_MAX_AHEAD_BYTES = 24 * MIB
_compile_pattern = lru_cache(maxsize=4)(ValuePattern)


@cache
def _pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(_THREADS, thread_name_prefix="decode")


os.register_at_fork(after_in_child=_pool.cache_clear)


def to_int64(number: int | None, default: int) -> int:
    return default if number is None else max(int64.MIN, min(number, int64.MAX))


@dataclass(slots=True)
class BatchRun:
    """The offsets [start, stop), and those of their batches that have to be decoded. All are in one buffer."""

    start: int
    stop: int
    data: bytes = b""
    data_position: int = 0
    """Where in the segment the buffer starts."""
    entries: list[bytes] = field(default_factory=list)
    size_bytes: int = 0
    """Includes the batches that are skipped."""

    def add(self, header: BatchHeader, at: int) -> None:
        self.entries.append(ENTRY.pack(*_entry_fields(header), at))


_Step = BatchRun | MissingRecords | TierdError
_Part = tuple[RecordBlock, int, int]
"""A block, the index of the first entry that it does not cover, and the size of its records."""


class BatchDecoder:
    """Decodes the runs of one segment. Use it from one thread."""

    def __init__(
        self,
        partition: int,
        selection: Selection,
        block_bytes: int,
        formatter: Formatter | None,
        describe_corruption: Callable[[int, int, int, str], MissingRecords],
        rules: BatchRules | None = None,
        latest: OffsetList | None = None,
        where: RecordFilter | None = None,
    ) -> None:
        """*describe_corruption* gets the offset range and position of a batch that does not decode, and the reason."""
        self._partition, self._selection, self._block_bytes = partition, selection, block_bytes
        self._formatter, self._describe_corruption = formatter, describe_corruption
        self._pattern = None if selection.grep is None else _compile_pattern(selection.grep)
        self._builder = None if rules is None else BatchBuilder(partition, rules)
        self._latest = latest
        self._where = where
        self.run_bytes = block_bytes // 8 if rules is None else block_bytes * 3 // 8
        """The size of a run that is expected to fill one block. A sender's pieces are too short to learn it."""
        self._last_bytes = 0
        """The size of the last run and of its records."""

    def expect_uncompressed(self, size_bytes: int) -> None:
        """Let a sender decode a small segment in fewer runs, since its records will not expand."""
        if self._builder is not None and size_bytes <= 2 * self._block_bytes:
            self.run_bytes = self._block_bytes * 7 // 8

    def decode(self, steps: Iterator[BatchRun | MissingRecords]) -> Iterator[Event]:
        """Yield the events of *steps* in order. The number of runs in progress grows with those that were delivered."""
        pending: deque[tuple[_Step, Future[_Part] | None]] = deque()
        depth = 0 if self._builder is None else 2  # a sender reads many short pieces, and each to its end
        try:
            for step in end_with_error(steps):
                pending.append((step, self._submit(step) if depth and _THREADS > 1 else None))
                while pending and (len(pending) > depth or (head := pending[0][1]) is None or head.done()):
                    yield from self._deliver(*pending.popleft())
                    depth = min(depth + 1, _THREADS + 1, _MAX_AHEAD_BYTES // (self._last_bytes + 1))
            while pending:
                yield from self._deliver(*pending.popleft())
        finally:
            for _, future in pending:
                if future is not None:
                    future.cancel()

    def _submit(self, run: _Step) -> Future[_Part] | None:
        if IS_COMPILED and isinstance(run, BatchRun) and run.entries:
            try:
                return _pool().submit(self._pack, run, b"".join(run.entries), 0)
            except RuntimeError:  # the main thread has ended, or no thread can be started
                return None
            except KeyboardInterrupt:  # the pool may not know a thread that it has started, which would block the exit
                _pool().shutdown(wait=False)
                _pool.cache_clear()
                raise
        return None

    def _deliver(self, run: _Step, future: Future[_Part] | None) -> Iterator[Event]:
        """Yield the events of *run*, whose first block *future* may have."""
        if isinstance(run, TierdError):
            raise run
        if isinstance(run, MissingRecords):
            yield run
            return
        entries = b"".join(run.entries)
        for event in self._finish(run, entries, future):
            if self._where is not None and isinstance(event, RecordBlock) and event.records:
                records = self._where(self._partition, event.records)
                yield self._build_block(records, event.next_offset, run.data, entries)
            else:
                yield event

    def _finish(self, run: BatchRun, entries: bytes, future: Future[_Part] | None) -> Iterator[Event]:
        index, offset, decoded_bytes = 0, run.start, 0
        if not entries:
            yield RecordBlock(self._partition, RecordColumns(), run.stop)
        while index * ENTRY.size < len(entries):
            part = future.result() if future else self._pack(run, entries, index)
            if part[1] == index:
                part = yield from self._decode_as_lists(run, entries, index, offset)
            block, index, size_bytes = part
            future, offset, decoded_bytes = None, block.next_offset, decoded_bytes + size_bytes
            yield block
        self._last_bytes = run.size_bytes + decoded_bytes
        if 2 * run.size_bytes >= self.run_bytes:
            filling_bytes = run.size_bytes * self._block_bytes // (decoded_bytes + 1)
            self.run_bytes = min(filling_bytes, 4 * self.run_bytes + 1, self._block_bytes)

    def _pack(self, run: BatchRun, entries: bytes, index: int) -> _Part:
        """Decode the entries from *index* on, as far as they can be packed. Runs in any thread."""
        selection, substring = self._selection, None if self._pattern is None else self._pattern.substring
        last_ms = None if selection.until_ms is None else selection.until_ms - 1
        times = to_int64(selection.since_ms, int64.MIN), to_int64(last_ms, int64.MAX)
        packer = RecordPacker((run.start, run.stop), times, selection.key, substring, selection.headers)
        packed, index = packer.pack(run.data, entries, index, 2 * self._block_bytes)
        records: RecordColumns = PackedRecords(*packed)
        if self._pattern is not None and substring is None:
            records = take(records, self._pattern.find(records.values))
        block = self._prepare_block(records, _offset_before(run, entries, index), run.data, entries)
        return block, index, sum(map(len, packed))

    def _decode_as_lists(self, run: BatchRun, entries: bytes, index: int, start: int) -> Generator[Event, None, _Part]:
        """Decode batches that are unusual, large or in an old format, up to the size of a block or a corrupt one."""
        records, size_bytes, select = RecordColumns(), 0, partial(self._select, run.data, entries)
        for *fields, next_offset, at in ENTRY.iter_unpack(memoryview(entries)[index * ENTRY.size :]):
            header = BatchHeader(*fields)
            if size_bytes >= self._block_bytes:
                break
            index += 1
            count, reached, stop = len(records), max(start, header.base_offset), min(next_offset, run.stop)
            try:
                if (batch_bytes := append_small_batch(memoryview(run.data)[at:], header, records)) is not None:
                    _check_offsets(records.offsets[count:], header)
                    size_bytes += batch_bytes
                    continue
                yield select(records, start, reached)
                records, start, size_bytes = RecordColumns(), reached, self._block_bytes
                for part in iter_large_batch(memoryview(run.data)[at:], header, self._block_bytes):
                    _check_offsets(part.offsets, header)
                    reached = min(max(start, part.offsets[-1] + 1), run.stop)
                    yield select(part, start, reached)
                    start = reached
            except CorruptFile as error:
                records = records[:count]
                if reached < stop:
                    yield select(records, start, reached)
                    yield self._describe_corruption(reached, stop, run.data_position + at, error.reason)
                    records, start = RecordColumns(), stop
                break
        return select(records, start, max(start, _offset_before(run, entries, index))), index, size_bytes

    def _select(self, data: bytes, entries: bytes, records: RecordColumns, start: int, stop: int) -> RecordBlock:
        selection = self._selection
        records = records.select(start, stop, selection.since_ms, selection.until_ms, selection.key)
        if selection.headers:
            wanted = {(name.decode("utf-8", "surrogateescape"), value) for name, value in selection.headers}
            records = take(records, [index for index, pairs in enumerate(records.headers) if wanted.issubset(pairs)])
        if self._pattern is not None:
            records = take(records, self._pattern.find(records.values))
        return self._prepare_block(records, stop, data, entries)

    def _prepare_block(self, records: RecordColumns, stop: int, data: bytes, entries: bytes) -> RecordBlock:
        """Do what remains to be done in any thread. A block that `where` has yet to filter is built afterwards."""
        if self._latest is not None:
            records = self._latest.select(records)
        if self._where is not None:
            return RecordBlock(self._partition, records, stop)
        return self._build_block(records, stop, data, entries)

    def _build_block(self, records: RecordColumns, stop: int, data: bytes, entries: bytes) -> RecordBlock:
        lines = None
        if self._formatter is not None and records:
            lines = records, self._formatter, self._formatter(self._partition, records)
        batches = self._builder.build(records, data, entries) if self._builder else ()
        return RecordBlock(self._partition, records, stop, lines, batches)


def _check_offsets(offsets: list[int], header: BatchHeader) -> None:
    """Raise CorruptFile for a record outside its batch, which a selection by offset would drop silently."""
    if offsets and not header.is_legacy and not header.base_offset <= min(offsets) <= max(offsets) < header.next_offset:
        raise CorruptFile("", 0, "a record has an offset outside its batch")


def _offset_before(run: BatchRun, entries: bytes, index: int) -> int:
    """Return up to which offset the run is complete when the entries before *index* are."""
    if index * ENTRY.size == len(entries):
        return run.stop
    base_offset: int = ENTRY.unpack_from(entries, index * ENTRY.size)[0]
    return max(run.start, base_offset)


# --- Splits the downloaded ranges of a segment into checked batches. No I/O.
_OFFSET = struct.Struct(">q")


@dataclass(frozen=True, slots=True)
class CorruptRange:
    """Replaces *length* bytes of a segment that do not decrypt or decompress, or that their object lacks."""

    length: int
    error: CorruptFile


class BatchSplitter:
    """Yields each batch as a buffer, its position in that buffer, and its header.

    Iteration raises CorruptFile at the first batch that is truncated, fails its CRC or is out of order. After
    `skip_to`, a new iteration continues with the same ranges.
    """

    def __init__(
        self, segment: RemoteSegment, ranges: Iterator[bytes | CorruptRange], position: int, floor: int
    ) -> None:
        """*ranges* has the segment's bytes from *position* on, where a batch at or after offset *floor* starts."""
        self._segment, self._ranges = segment, ranges
        self._buffer, self._buffer_start = b"", position
        self.position = position
        """Where in the segment the current batch starts."""
        self.floor = floor
        """The end offset of the batch before it."""
        self._next = position, floor

    @property
    def first_intact_position(self) -> int:
        """The first position at which a valid batch can start after an error."""
        return max(self.position + 1, self._buffer_start)

    def skip_to(self, position: int) -> None:
        """Continue with the batch at *position*, which must not be below `first_intact_position`."""
        self.position, self.floor = position, self._segment.base

    def pass_over(self, size_bytes: int, floor: int) -> None:
        """Leave out the buffered *size_bytes* after the current batch, which the caller has checked up to *floor*."""
        self._next = self._next[0] + size_bytes, floor

    def __iter__(self) -> Iterator[tuple[bytes, int, BatchHeader]]:
        data, at = self._buffer, self.position - self._buffer_start
        floor, end, size_bytes = self.floor, self._segment.next_base, self._segment.size_bytes
        while (left_bytes := size_bytes - self.position) > 0:
            if len(data) - at < min(HEADER_BYTES, left_bytes):
                data, at = self._fill_buffer(min(HEADER_BYTES, left_bytes)), 0
            try:
                header = parse_header(data, at)
            except CorruptFile as error:
                raise self.corruption(error.reason) from None
            if header.size_bytes > min(left_bytes, MAX_DECODED_BATCH_BYTES):
                raise self.corruption(f"a batch of {header.size_bytes} bytes is too large or truncated")
            # The CRC does not cover the offset, so after a jump it is compared with that of the next batch.
            peek_bytes = _OFFSET.size if header.base_offset > floor and left_bytes > header.size_bytes else 0
            if len(data) - at < header.size_bytes + peek_bytes:
                data, at = self._fill_buffer(header.size_bytes + peek_bytes), 0
            if not check_crc(data, at, header.size_bytes):
                raise self.corruption("the batch does not match its CRC")
            if header.is_wrapper:
                header = resolve_wrapper(memoryview(data)[at:], header, floor)
            ceiling = min(end, _OFFSET.unpack_from(data, at + header.size_bytes)[0]) if peek_bytes else end
            if not floor <= header.base_offset <= header.last_offset < ceiling:
                offsets = f"{header.base_offset} to {header.last_offset}"
                raise self.corruption(f"the batch has offsets {offsets}, expected {floor} to {ceiling - 1}")
            self._next = self.position + header.size_bytes, header.next_offset
            yield data, at, header
            self.position, self.floor = self._next
            at, floor = self.position - self._buffer_start, self.floor

    def corruption(self, reason: str) -> CorruptFile:
        """Return an error for the current batch."""
        return CorruptFile(self._segment.log_key, self.position, reason)

    def _fill_buffer(self, size_bytes: int) -> bytes:
        """Make the buffer start at `position` and have at least *size_bytes*, and return it."""
        pieces = [self._buffer[self.position - self._buffer_start :]]
        stop = self._buffer_start + len(self._buffer)
        while stop < self.position + size_bytes:
            piece = next(self._ranges, None)
            if isinstance(piece, bytes):
                pieces.append(piece[max(0, self.position - stop) :])
                stop += len(piece)
            elif piece is None:
                self._buffer, self._buffer_start = b"", self._segment.size_bytes
                raise self.corruption("the batch is truncated")
            elif (stop := stop + piece.length) > self.position:
                self._buffer, self._buffer_start = b"", stop
                raise piece.error
        self._buffer, self._buffer_start = b"".join(filter(None, pieces)), self.position
        return self._buffer
