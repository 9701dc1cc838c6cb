"""Downloads the segments of a read ahead of the thread that decodes them, across segments and partitions."""

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass

from tierd.base.errors import CorruptFile
from tierd.base.ids import PartitionId
from tierd.config.topic_settings import MIB
from tierd.query.records.batch_decoder import CorruptRange
from tierd.query.records.plan import SegmentRead
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.segment_objects import CachedSegment, IndexKind, SegmentObjects
from tierd.remote.format.segment.keyring import ChunkDecoder
from tierd.remote.store import ByteRange
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader
from tierd.storage.segment.sparse_index import OffsetEntries, TimeEntries

log = logging.getLogger(__name__)

# --- Downloads the indexes of a remote segment, and finds where in the segment a read starts. Blocking.
_UNINDEXED_BYTES = 1024 * 1024
"""A segment up to this size is read from its start, which is faster than a request for its indexes."""


@dataclass(frozen=True, slots=True)
class Seek:
    """The byte position of a batch at or before *offset*, according to the indexes. The data must confirm it."""

    position: int
    offset: int
    timestamp_ms: int | None = None
    """If set, the batch at *offset* has this max timestamp, and no record up to that batch is later."""

    def is_confirmed_by(self, header: BatchHeader) -> bool:
        """Return whether the first batch that ends after `offset` agrees with the indexes."""
        return header.base_offset <= self.offset and self.timestamp_ms in (None, header.max_timestamp_ms)


def needs_indexes(read: SegmentRead) -> bool:
    """Return whether `find_start` downloads the segment's indexes."""
    segment = read.row.remote
    is_in_range = read.seek_ms is None or (segment.smallest_timestamp_ms or 0) >= read.seek_ms
    starts_inside = read.start != segment.base or not is_in_range
    return starts_inside and read.byte_range is None and segment.size_bytes > _UNINDEXED_BYTES


def find_start(bucket: Bucket, read: SegmentRead, decoder: ChunkDecoder) -> Seek | None:
    """Return where to start, or None for the first byte. Raises the store's errors."""
    if not needs_indexes(read):
        return Seek(read.byte_range.start, read.start) if read.byte_range and read.byte_range.start else None
    segment = read.row.remote
    offsets, times = load_sparse_indexes(bucket, segment, decoder)
    entry = None if read.seek_ms is None else times.entry_at(read.seek_ms - 1)
    if entry is not None and entry[1] >= read.start:
        at = offsets.floor_at(entry[1])
        return None if at < 0 else Seek(offsets.positions[at], entry[1], entry[0])
    at = offsets.floor_at(read.start)
    return None if at < 0 else Seek(offsets.positions[at], segment.base + offsets.relatives[at])


def load_sparse_indexes(
    bucket: Bucket, segment: RemoteSegment, decoder: ChunkDecoder
) -> tuple[OffsetEntries, TimeEntries]:
    """Return the offset and time index. Corrupt ones are returned empty, which only makes the read slower."""

    def parse(files: list[bytes]) -> tuple[OffsetEntries, TimeEntries]:
        return (
            OffsetEntries.from_bytes(files[0], segment.base, segment.indexes_key, segment.size_bytes),
            TimeEntries.from_bytes(files[1], segment.base, segment.indexes_key, segment.next_base),
        )

    objects = SegmentObjects(bucket, segment, CachedSegment(decoder=decoder))
    try:
        return objects.indexes([IndexKind.OFFSET, IndexKind.TIMESTAMP], parse)
    except CorruptFile as error:
        log.warning("ignoring a corrupt remote index: %s", error)
        return OffsetEntries(segment.base), TimeEntries(segment.base)


# --- The download of each segment, and the read-ahead over all of them.
_RANGE_BYTES = 4 * MIB
_FIRST_WINDOW_BYTES = 2 * MIB
_MAX_WINDOW_BYTES = 32 * MIB
_MIN_COST_BYTES = MIB // 4
"""A smaller segment counts as this size, which bounds the number of segments in the window."""
_REFILL_SHARE = 8
"""A window of many segments is refilled after every eighth of them, because refilling visits them all."""


@dataclass(frozen=True, slots=True)
class OpenedDownload:
    decoder: ChunkDecoder
    seek: Seek | None


class _SharedObjects:
    """The objects of a segment for all of its reads, so that its manifest is read and its key unwrapped only once."""

    def __init__(self, bucket: Bucket, segment: RemoteSegment) -> None:
        self.objects, self._lock = SegmentObjects(bucket, segment), threading.Lock()

    def load_decoder(self) -> ChunkDecoder:
        with self._lock:
            return self.objects.retry(self.objects.decoder)


class SegmentDownload:
    """The decoded bytes of one segment, in ranges that are downloaded in parallel.

    Nothing after the read's `byte_range` is downloaded in advance, but it is delivered on demand.
    """

    def __init__(
        self, bucket: Bucket, group: TaskGroup, read: SegmentRead, shared: _SharedObjects, first_bytes: int
    ) -> None:
        self.read = read
        self._bucket, self._group, self._segment = bucket, group, read.row.remote
        self._shared, self._objects = shared, shared.objects
        wanted = read.byte_range or ByteRange(0, self._segment.size_bytes)
        self._expected_stop = min(wanted.stop + HEADER_BYTES, self._segment.size_bytes)
        """It includes the next batch header, at which a reader may look."""
        self._opening_bytes = min(wanted.length, 2 * _RANGE_BYTES)
        self._opening_bytes += self._segment.indexes_bytes if needs_indexes(read) else 0
        self._ranges: deque[tuple[ByteRange, Future[bytes]]] = deque()
        self._requested_to = 0
        if self._segment.stored_bytes is not None or needs_indexes(read):
            self._opening = group.submit(self._open, first_bytes)
        else:  # opening needs no request, and a task is a large part of what a small segment costs
            self._opening = Future()
            self._opening.set_result(self._open(first_bytes))

    def wait_until_open(self) -> OpenedDownload:
        """Raises CorruptFile, KeyMissing and the store's errors."""
        return self._opening.result()

    def request_ahead(self, window_bytes: int, range_bytes: int) -> int:
        """Request further ranges until *window_bytes* are undelivered, and return how many bytes that takes."""
        if not self._opening.done() or self._opening.exception() is not None:
            return self._opening_bytes
        pending_bytes = sum(part.length for part, _ in self._ranges)
        while pending_bytes < window_bytes and self._requested_to < self._expected_stop:
            pending_bytes += self._request(range_bytes)
        return pending_bytes

    def next_range(self) -> bytes | CorruptRange | None:
        """Return the next range, or None at the end of the segment. Raises the store's errors."""
        if not self._ranges:
            if self._requested_to >= self._segment.size_bytes:
                return None
            self._request(min(max(self._requested_to - self._expected_stop, _MIN_COST_BYTES), _RANGE_BYTES))
        part, future = self._ranges.popleft()
        try:
            return future.result()
        except CorruptFile as error:
            return CorruptRange(part.length, error)

    def restart_at(self, position: int) -> None:
        self._cancel_ranges()
        self._requested_to = position

    def cancel(self) -> None:
        if not self._opening.cancel():
            self._opening.add_done_callback(lambda _: self._cancel_ranges())

    def _cancel_ranges(self) -> None:
        while self._ranges:
            self._ranges.pop()[1].cancel()

    def _open(self, first_bytes: int) -> OpenedDownload:
        """May run in a task. The other methods use the ranges only after it has finished."""
        decoder = self._shared.load_decoder()
        seek = find_start(self._bucket, self.read, decoder)
        self._requested_to = 0 if seek is None else seek.position
        self._request(first_bytes)
        return OpenedDownload(decoder, seek)

    def _request(self, range_bytes: int) -> int:
        stop = self._requested_to + range_bytes
        if self._requested_to < self._expected_stop:
            stop = min(stop, self._expected_stop)
        if self._segment.stored_bytes is not None:
            stop += -stop % self._objects.decoder().chunks.original_chunk_bytes  # so that no chunk is downloaded twice
        part = ByteRange(self._requested_to, min(stop, self._segment.size_bytes))
        self._ranges.append((part, self._group.submit(self._objects.log_range, part)))
        self._requested_to = part.stop
        return part.length


class ReadAhead:
    """Keeps a window of downloads in flight for *reads*. Use it from one thread.

    The window starts small and grows with the bytes that were delivered, so a reader that stops early has downloaded
    little more than it used. It never exceeds half of the transfer memory budget.
    """

    def __init__(
        self,
        bucket: Bucket,
        group: TaskGroup,
        reads: Iterable[SegmentRead],
        on_bytes: Callable[[int], None],
        max_window_bytes: int = _MAX_WINDOW_BYTES,
    ) -> None:
        self._bucket, self._group, self._on_bytes = bucket, group, on_bytes
        self._reads = iter(reads)
        self._next: SegmentRead | None = None
        self._started: deque[SegmentDownload] = deque()
        self._max_window_bytes = max(min(max_window_bytes, bucket.transfers.memory.limit_bytes // 2), MIB)
        self._window_bytes = min(_FIRST_WINDOW_BYTES, self._max_window_bytes)
        self._shared: dict[PartitionId, _SharedObjects] = {}
        self._skipped_fills = 0

    def advance_to(self, read: SegmentRead) -> SegmentDownload:
        """Return the download of *read*, and cancel what remains of the earlier ones."""
        while self._started and self._started[0].read is not read:
            self._started.popleft().cancel()
        if not self._started:
            while (waiting := self._peek()) is not read:
                assert waiting is not None
                self._next = None
            self._start(read)
        self._fill_window()
        return self._started[0]

    def ranges(self) -> Iterator[bytes | CorruptRange]:
        """Yield the bytes of the current download, which must be open. Raises the store's errors."""
        while True:
            self._fill_window()
            if (piece := self._started[0].next_range()) is None:
                return
            size_bytes = len(piece) if isinstance(piece, bytes) else piece.length
            self._on_bytes(size_bytes)
            grown_bytes = self._window_bytes + 2 * max(size_bytes, _MIN_COST_BYTES)
            self._window_bytes = min(grown_bytes, self._max_window_bytes)
            yield piece  # the reader does not resume this generator after the last piece that it needs

    @property
    def _range_bytes(self) -> int:
        return min(self._window_bytes // 2, _RANGE_BYTES)

    def _fill_window(self) -> None:
        self._skipped_fills += 1
        if self._skipped_fills < len(self._started) // _REFILL_SHARE:
            self._started[0].request_ahead(self._window_bytes, self._range_bytes)
            return
        free_bytes, number, self._skipped_fills = self._window_bytes, 0, 0
        while free_bytes > 0:
            if number == len(self._started):
                if (read := self._peek()) is None or (read.is_unlikely and not self._started[0].read.is_unlikely):
                    return
                self._start(read)
            free_bytes -= max(self._started[number].request_ahead(free_bytes, self._range_bytes), _MIN_COST_BYTES)
            number += 1

    def _peek(self) -> SegmentRead | None:
        """Return the next read that has not been started. A lazy plan is loaded only as far as this needs."""
        self._next = self._next or next(self._reads, None)
        return self._next

    def _start(self, read: SegmentRead) -> None:
        self._next, segment = None, read.row.remote
        if (shared := self._shared.get(segment.part)) is None or shared.objects.segment is not segment:
            shared = self._shared[segment.part] = _SharedObjects(self._bucket, segment)
        self._started.append(SegmentDownload(self._bucket, self._group, read, shared, self._range_bytes))
