"""Downloads a segment's `.log` object in parallel ranges and delivers its decoded bytes in order. Blocking."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Self

from tierd.base.errors import CorruptFile, RemoteUnavailable
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.segment_objects import SegmentObjects
from tierd.remote.crc import combine, crc32c
from tierd.remote.format.segment.keyring import ChunkDecoder
from tierd.remote.store import ByteRange, ObjectInfo
from tierd.remote.stores.factory import Bucket
from tierd.remote.transfer.scheduler import Reservation
from tierd.remote.transfer.task_group import TaskGroup
from tierd.remote.wrappers.read_only import ReadOnlyStore
from tierd.storage.format.batch_header import BatchHeader
from tierd.storage.format.segment_scan import WINDOW_BYTES, SegmentScan
from tierd.storage.state.producer_state import ProducerStateManager, apply_batch

RANGE_BYTES = 4 * 1024 * 1024
"""The number of decoded bytes per GET. A compressed or encrypted segment is read in whole chunks."""


@dataclass(frozen=True, slots=True)
class _Download:
    pieces: deque[bytes]
    crc: int
    """The CRC-32C of the stored bytes."""
    stored_bytes: int


class LogStream:
    """The decoded contents of a `.log` object, with the CRC-32C of its stored bytes. Use it from one thread.

    Entering the `with` block waits for the memory of one range, which the stream keeps until it is closed. The thread
    must hold no other reservation. Further ranges are read ahead only while the budget has memory to spare, so streams
    cannot deadlock: many streams get one range each, and a single stream gets the whole budget.
    """

    def __init__(
        self,
        bucket: Bucket,
        objects: SegmentObjects,
        *,
        size_bytes: int | None = None,
        extra_bytes: int = 0,
        max_ranges: int | None = None,
    ) -> None:
        """Stream the segment, or at least its first *size_bytes*, with at most *max_ranges* requests in flight.

        *extra_bytes* are reserved for the caller's own buffers, such as the indexes.
        """
        self.crc = 0
        self.ended = False
        """Whether the stream is complete. Until then, `crc` covers only a part."""
        self._bucket = bucket
        self._objects = objects
        self._extra_bytes = extra_bytes
        self._ranges = _split(objects.decoder(), size_bytes)
        self._group = bucket.transfers.group(max_running=max_ranges)
        self._own: Reservation | None = None
        self._ahead: deque[tuple[Future[_Download], Reservation | None]] = deque()
        self._delivered = 0

    def __enter__(self) -> Self:
        range_bytes = max(map(self._memory_bytes, self._ranges), default=0)
        self._own = self._bucket.transfers.memory.reserve(range_bytes + self._extra_bytes)
        if len(self._ranges) > 1:
            self._read_ahead()
        return self

    def __exit__(self, *_: object) -> None:
        """Cancel the downloads that have not started, wait for the others, and release the memory."""
        try:
            self._group.shutdown(cancel_futures=True)
        finally:
            for reservation in (self._own, *(reservation for _, reservation in self._ahead)):
                if reservation is not None:
                    reservation.release()
            self._ahead.clear()

    def pieces(self) -> Iterator[bytes]:
        """Yield the decoded bytes. Call it once, inside the `with` block.

        Raises NotFound, RemoteUnavailable, and CorruptFile at a range that does not decrypt or decompress.
        """
        while self._delivered < len(self._ranges):
            download = self._next_download()
            self.crc = combine(self.crc, download.crc, download.stored_bytes) if self._delivered else download.crc
            self._delivered += 1
            while download.pieces:
                yield download.pieces.popleft()
        self.ended = True

    def _next_download(self) -> _Download:
        if len(self._ranges) == 1:
            return self._download(self._ranges[0])
        if self._ahead and (reservation := self._ahead[0][1]) is not None:
            reservation.release()  # the stream's own reservation covers the range that is being delivered
        self._read_ahead()
        future, _ = self._ahead.popleft()
        # The scheduler's threads may all be waiting for the memory of this stream, so never wait for a free one.
        return self._download(self._ranges[self._delivered]) if future.cancel() else future.result()

    def _read_ahead(self) -> None:
        """Start the next range to deliver, and as many later ones as the memory and the concurrency limit allow."""
        while (number := self._delivered + len(self._ahead)) < len(self._ranges):
            part, reservation = self._ranges[number], None
            if self._ahead:
                if len(self._ahead) >= self._group.width:
                    return
                reservation = self._bucket.transfers.memory.try_reserve(self._memory_bytes(part))
                if reservation is None:
                    return
            self._ahead.append((self._group.submit(self._download, part), reservation))

    def _memory_bytes(self, part: ByteRange) -> int:
        is_plain = self._objects.segment.stored_bytes is None
        return part.length + (0 if is_plain else self._objects.stored_range(part).length)

    def _download(self, part: ByteRange) -> _Download:
        """Decode after the request has ended, so that it holds its slot of the concurrency limit only briefly."""
        download = self._objects.stream_log(part, _collect)
        return replace(download, pieces=deque(map(bytes, self._objects.decode(part, download.pieces))))


def open_whole_log(bucket: Bucket, objects: SegmentObjects, max_ranges: int | None) -> LogStream:
    """Return a stream of the whole log that also reserves memory for the stored, split and parsed indexes."""
    return LogStream(bucket, objects, extra_bytes=3 * objects.segment.layout.size_bytes, max_ranges=max_ranges)


def _split(decoder: ChunkDecoder, size_bytes: int | None) -> list[ByteRange]:
    """Return the ranges of the decoded segment that cover its first *size_bytes*, or all of it."""
    file_bytes, chunk_bytes = decoder.chunks.original_file_bytes, decoder.chunks.original_chunk_bytes
    step_bytes = RANGE_BYTES if decoder.transform.nothing else max(1, RANGE_BYTES // chunk_bytes) * chunk_bytes
    starts = range(0, file_bytes if size_bytes is None else min(size_bytes, file_bytes), step_bytes)
    return [ByteRange(start, min(start + step_bytes, file_bytes)) for start in starts]


def _collect(pieces: Iterator[bytes]) -> _Download:
    """Keep the pieces of a response, and compute their CRC while they are in the CPU cache."""
    kept, crc = deque[bytes](), 0
    for piece in pieces:
        kept.append(piece)
        crc = crc32c(piece, crc)
    return _Download(kept, crc, sum(map(len, kept)))


# --- A task group whose running tasks stop at their next read once the command has failed or was interrupted.
@contextmanager
def stoppable_group(bucket: Bucket, max_running: int | None = None) -> Iterator[tuple[Bucket, TaskGroup]]:
    """Yield a read-only view of *bucket* and a group for the tasks that use it.

    A group waits for its running tasks, each of which may have a whole segment to download. After an error in the
    block, the view therefore refuses further reads. Ctrl-C also closes the store, which ends its retries.
    """
    store = _StoppableStore(bucket.store)
    with bucket.transfers.group(max_running=max_running) as group:
        try:
            yield replace(bucket, store=store), group
        except BaseException as error:
            store.is_stopped = True
            if isinstance(error, KeyboardInterrupt):
                bucket.store.close()
            raise


class _StoppableStore(ReadOnlyStore):
    is_stopped = False

    def get(self, key: str, start: int | None = None, stop: int | None = None, *, if_match: str | None = None) -> bytes:
        self._check(key)
        return self.plain.get(key, start, stop, if_match=if_match)

    def pieces[T](
        self, key: str, start: int, stop: int, use: Callable[[Iterator[bytes]], T], *, if_match: str | None = None
    ) -> T:
        self._check(key)
        return self.plain.pieces(key, start, stop, use, if_match=if_match)

    def get_with_info(self, key: str) -> tuple[ObjectInfo, bytes]:
        self._check(key)
        return self.plain.get_with_info(key)

    def _check(self, key: str) -> None:
        if self.is_stopped:
            raise RemoteUnavailable(f"{key}: the download was cancelled")


# --- Iterates over the record batches of a local or remote segment. Blocking.
Batches = Iterable[tuple[int, BatchHeader, bytes | memoryview]]
"""Tuples of position, header and bytes. The bytes are empty for a batch larger than the scan window, unless it is a
control batch or lacks its max timestamp."""


def iter_batches(scan: SegmentScan) -> Iterator[tuple[int, BatchHeader, bytes | memoryview]]:
    """Yield the position, header and bytes of each batch. The bytes of a large batch may be left empty.

    Raises CorruptFile at the first invalid or truncated batch.
    """
    for position, header in scan:
        with_bytes = header.size_bytes <= WINDOW_BYTES or header.control or header.lacks_max_timestamp
        yield position, header, scan.batch(header) if with_bytes else b""
    scan.require_whole()


@contextmanager
def remote_batches(bucket: Bucket, segment: RemoteSegment, size_bytes: int | None = None) -> Iterator[Batches]:
    """Stream the batches of the segment, or of its first *size_bytes*, within the `with` block.

    The thread must hold no memory reservation. Raises NotFound, CorruptFile, KeyMissing, RemoteUnavailable.
    """
    if not segment.size_bytes:
        yield ()
        return
    objects = SegmentObjects(bucket, segment)
    objects.manifest()
    size = segment.size_bytes if size_bytes is None else size_bytes
    with LogStream(bucket, objects, size_bytes=size, extra_bytes=min(size, WINDOW_BYTES)) as stream:
        yield iter_batches(SegmentScan(ForwardReader(stream.pieces()).read, size, segment.base, segment.stem))


def replay_producers(producers: ProducerStateManager, batches: Batches) -> ProducerStateManager:
    for _, header, batch in batches:
        apply_batch(producers, header, batch, 0)
    return producers


# --- Positional reads from a stream of pieces, which copy only the bytes that span two pieces.
class ForwardReader:
    """Adapts a stream of pieces to the positional reads of a SegmentScan, discarding the data that was passed.

    The position must not decrease from one read to the next. If the stream raises CorruptFile, so does every read that
    needs more data.
    """

    def __init__(self, pieces: Iterator[bytes | bytearray]) -> None:
        self._stream = pieces
        self._pieces: deque[memoryview] = deque()
        self._start = self._stop = 0
        self._error: CorruptFile | None = None

    @property
    def broken(self) -> bool:
        """Whether the stream itself raised an error, so that no more data follows."""
        return self._error is not None

    def read(self, position: int, length: int) -> memoryview:
        """Return up to *length* bytes at *position*."""
        views = self.views(position, length)
        return views[0] if len(views) == 1 else memoryview(b"".join(views))

    def views(self, position: int, length: int) -> list[memoryview]:
        """Like `read`, but return the parts of each piece without joining them."""
        self._load(position, position + length)
        views, at = [], max(0, position - self._start)
        for piece in self._pieces:
            if length <= 0:
                break
            views.append(piece[at : at + length])
            at, length = 0, length - len(views[-1])
        return views

    def rest_of_piece(self, position: int) -> memoryview:
        """Return the bytes from *position* to the end of its piece. They are empty at the end of the stream."""
        self._load(position, position + 1)
        return self._pieces[0][position - self._start :] if self._pieces else memoryview(b"")

    def drain(self) -> None:
        """Consume the rest of the stream, so that its producer can finish byte counts and checksums."""
        for _ in self._stream:
            pass

    def _load(self, start: int, stop: int) -> None:
        while True:
            while self._pieces and self._start + len(self._pieces[0]) <= start:
                self._start += len(self._pieces.popleft())
            if self._stop >= stop:
                return
            if self._error is not None:
                raise self._error
            try:
                piece = next(self._stream, None)
            except CorruptFile as error:
                self._error = error
                raise
            if piece is None:
                return
            self._pieces.append(memoryview(piece))
            self._stop += len(piece)
