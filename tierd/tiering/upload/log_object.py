"""Streams a segment file into its `.log` object, optionally compressed or encrypted.

Each part is validated while earlier ones are in flight. A plain part is then sent from the file, with the CRC-32C of
the validated bytes. Blocking.
"""

import asyncio
import mmap
import os
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile, TierdError
from tierd.base.offset_ranges import Span
from tierd.config.model import RemoteSettings
from tierd.config.topic_settings import MIB
from tierd.remote.crc import combine, crc32c
from tierd.remote.errors import AccessRefused, BucketMissing, TransferCorrupted
from tierd.remote.format.segment.chunk_index import ChunkIndex, encrypted_chunks, plain_chunks, variable_chunks
from tierd.remote.format.segment.manifest import ManifestEncryption
from tierd.remote.format.segment.transform import ENCRYPTION_OVERHEAD_BYTES, Transform
from tierd.remote.store import FileRange, ObjectInfo, ObjectStore, Upload, UploadData
from tierd.remote.transfer.scheduler import MemoryBudget, TransferScheduler
from tierd.remote.transfer.task_group import TaskGroup
from tierd.storage.format import file_names
from tierd.storage.view import SegmentView
from tierd.tiering.upload.batch_validator import BatchValidator
from tierd.tiering.upload.segment_slice import locate_data

_SAMPLE_PIECES = 8
_MIN_PIECE_BYTES, _MAX_PIECE_BYTES = 2 * 1024, 128 * 1024
_SEGMENT_BYTES_PER_PIECE_BYTE = 512
MIN_SAVING = 0.1
"""Compression doubles the CPU time of an upload, and readers need the manifest too."""
STEP_BYTES = 512 * 1024
"""Bytes read at a time. They stay in the CPU cache for both the batch CRCs and the object CRC."""


@dataclass(frozen=True, slots=True)
class StorageEncoding:
    transform: Transform
    encryption: ManifestEncryption | None
    """The wrapped data key, for the manifest."""
    chunk_bytes: int


def is_worth_compressing(directory: Path, segment: SegmentView) -> bool:
    """Return whether a sample of the segment shrinks enough. Raises OSError.

    The codec does not tell: small batches have much in common even if the producer has compressed each.
    """
    file_base, start = locate_data(segment)
    with (directory / file_names.log_file(file_base)).open("rb", buffering=0) as file:
        pieces = _choose_sample(segment.size_bytes)
        sample = b"".join(os.pread(file.fileno(), stop - at, start + at) for at, stop in pieces)
    return len(Transform(compressed=True).store(sample)) <= (1 - MIN_SAVING) * len(sample)


def _choose_sample(size_bytes: int) -> list[Span]:
    """Return byte ranges that are spread evenly over a segment, or all of a small one."""
    piece_bytes = min(max(size_bytes // _SEGMENT_BYTES_PER_PIECE_BYTE, _MIN_PIECE_BYTES), _MAX_PIECE_BYTES)
    stride_bytes = size_bytes // _SAMPLE_PIECES
    if stride_bytes <= piece_bytes:
        return [(0, size_bytes)]
    starts = (number * stride_bytes + (stride_bytes - piece_bytes) // 2 for number in range(_SAMPLE_PIECES))
    return [(start, start + piece_bytes) for start in starts]


@dataclass(slots=True)
class ValidatingLogReader:
    """Reads a segment sequentially and validates its batches. Not thread-safe. Methods raise CorruptFile."""

    path: Path
    fd: int
    size_bytes: int
    validator: BatchValidator
    file_position: int = 0
    """Where the segment starts in the file. The positions that methods take are relative to it."""

    def read(self, position: int, size_bytes: int) -> memoryview:
        """Return the next *size_bytes*, which begin at *position*."""
        data = memoryview(os.pread(self.fd, size_bytes, self.file_position + position))
        self._validate(data, position, size_bytes)
        return data

    def scan(self, start: int, stop: int) -> Part:
        """Validate the next bytes, [start, stop), and return them as a part. Only a small part is held in memory."""
        if stop - start <= STEP_BYTES:
            data = self.read(start, stop - start)
            return Part(data, len(data), crc32c(data), len(data))
        crc, buffer = 0, memoryview(bytearray(STEP_BYTES))
        for position in range(start, stop, STEP_BYTES):
            wanted = buffer[: stop - position]
            step = wanted[: os.preadv(self.fd, [wanted], self.file_position + position)]
            self._validate(step, position, len(wanted))
            crc = crc32c(step, crc)
        in_file = FileRange(self.fd, self.file_position + start, self.file_position + stop)
        return Part(in_file, stop - start, crc, stop - start)

    def _validate(self, data: memoryview, position: int, expected_bytes: int) -> None:
        if len(data) != expected_bytes:
            raise CorruptFile(str(self.path), position + len(data), "unexpected end of file")
        self.validator.feed(data)
        if position + len(data) == self.size_bytes:
            self.validator.finish()


def send_log(
    reader: ValidatingLogReader, upload: ObjectUpload, encoding: StorageEncoding, memory: MemoryBudget
) -> ChunkIndex:
    """Add the whole segment to *upload*. The file must stay open until the upload has ended. Raises CorruptFile."""
    size_bytes, chunk_bytes = reader.size_bytes, encoding.chunk_bytes
    if encoding.transform.nothing:
        _send_plain(reader, upload)
        return plain_chunks(size_bytes)
    stored_sizes = ChunkEncoder(reader.read, size_bytes, encoding.transform, chunk_bytes).send(upload, memory)
    if encoding.transform.compressed:
        return variable_chunks(size_bytes, chunk_bytes, stored_sizes)
    return encrypted_chunks(size_bytes, chunk_bytes, ENCRYPTION_OVERHEAD_BYTES)


def _send_plain(reader: ValidatingLogReader, upload: ObjectUpload) -> None:
    size_bytes = reader.size_bytes
    part_bytes = upload.part_bytes = even_part_bytes(size_bytes, upload.part_bytes)
    for start in range(0, size_bytes, part_bytes):
        upload.wait_for_window()
        stop = min(start + part_bytes, size_bytes)
        upload.add_part(reader.scan(start, stop), last=stop == size_bytes)


# --- Compresses or encrypts a segment's chunks on several cores, and packs them into upload parts. Blocking.
_MAX_CHUNKS_AHEAD = min(4, os.cpu_count() or 1)
"""The number of chunks that one segment encodes concurrently."""
_COPIES_PER_CHUNK = 2
"""A chunk that is being encoded is in memory as input and as output."""


def max_stored_bytes(size_bytes: int, chunk_bytes: int) -> int:
    """Return an upper bound of the encoded size. zstd adds at most 1/256 and 64 bytes to a chunk, and AES-GCM 28."""
    return size_bytes + size_bytes // 256 + 128 * -(-size_bytes // chunk_bytes)


class PartBuffer:
    """The reserved memory of one part, and of the chunks that are encoded for it."""

    def __init__(self, memory: MemoryBudget, capacity_bytes: int, working_bytes: int) -> None:
        self._reservation = memory.reserve(capacity_bytes + working_bytes)
        try:  # a mapping uses only the pages that are written, and returns them to the system at once
            self._mapping = mmap.mmap(-1, capacity_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        except BaseException:
            self._reservation.release()
            raise
        self.free_bytes = capacity_bytes
        self._size_bytes = 0
        self._crc = 0

    def use_huge_pages(self) -> None:
        """Page faults otherwise cost twice as much CPU time as filling a large buffer."""
        with suppress(OSError):  # the kernel may lack them
            self._mapping.madvise(mmap.MADV_HUGEPAGE)

    def fill(self, data: memoryview) -> memoryview:
        """Append as much of *data* as fits, and return the rest."""
        fits = data[: self.free_bytes]
        self._mapping[self._size_bytes : self._size_bytes + len(fits)] = fits
        self._crc = crc32c(fits, self._crc)
        self._size_bytes += len(fits)
        self.free_bytes -= len(fits)
        return data[len(fits) :] or memoryview(b"")

    def to_part(self, source_bytes: int = 0) -> Part:
        """Return the filled part, and release the memory that it does not use."""
        self._reservation.shrink(self._size_bytes)
        data = memoryview(self._mapping)[: self._size_bytes]
        return Part(data, self._size_bytes, self._crc, source_bytes, self.release)

    def release(self) -> None:
        self._mapping.madvise(mmap.MADV_DONTNEED)  # it cannot be closed while a traceback holds a view of it
        self._reservation.release()


class ChunkEncoder:
    """Encodes one segment into the parts of an upload. Chunk boundaries are independent of part boundaries.

    Memory is reserved part by part. Between two parts, it holds only the rest of the chunk that spans them.
    """

    def __init__(
        self, read: Callable[[int, int], memoryview], size_bytes: int, transform: Transform, chunk_bytes: int
    ) -> None:
        """*read* takes a position and a length, and returns those bytes of the segment. It is called in order."""
        self._read = read
        self._size_bytes = size_bytes
        self._transform = transform
        self._chunk_bytes = min(chunk_bytes, size_bytes)
        self._position = 0
        self._rest = memoryview(b"")
        self._stored_sizes: list[int] = []

    def send(self, upload: ObjectUpload, memory: MemoryBudget) -> tuple[int, ...]:
        """Add all parts to *upload*, and return the stored size of each chunk."""
        is_single = is_single_put(self._size_bytes, upload.part_bytes)
        ahead = max(1, min(_MAX_CHUNKS_AHEAD, min(upload.part_bytes, self._size_bytes) // self._chunk_bytes))
        while not self._is_done:
            upload.wait_for_window()
            left_bytes = len(self._rest) + max_stored_bytes(self._size_bytes - self._position, self._chunk_bytes)
            capacity_bytes = left_bytes if is_single else min(left_bytes, upload.part_bytes)
            buffer = PartBuffer(memory, capacity_bytes, ahead * _COPIES_PER_CHUNK * self._chunk_bytes)
            start = self._position
            try:
                upload.check_cancelled()
                self._fill(buffer, upload.tasks if ahead > 1 else None, ahead)
            except BaseException:
                buffer.release()
                raise
            upload.add_part(buffer.to_part(self._position - start), last=self._is_done)
        return tuple(self._stored_sizes)

    @property
    def _is_done(self) -> bool:
        return self._position == self._size_bytes and not self._rest

    def _fill(self, buffer: PartBuffer, tasks: TaskGroup | None, ahead: int) -> None:
        """Fill *buffer* unless the segment ends first. Chunks are encoded ahead only while they are sure to fit."""
        self._rest = buffer.fill(self._rest)
        chunk_bound_bytes = max_stored_bytes(self._chunk_bytes, self._chunk_bytes)
        pending: deque[Future[bytes]] = deque()
        while pending or (buffer.free_bytes and self._position < self._size_bytes):
            may_read = self._position < self._size_bytes and len(pending) * chunk_bound_bytes < buffer.free_bytes
            if tasks is None:
                self._append(buffer, self._transform.store(self._next_chunk()))
            elif may_read and len(pending) < ahead:
                pending.append(tasks.submit(self._transform.store, self._next_chunk()))
            else:
                self._append(buffer, pending.popleft().result())

    def _next_chunk(self) -> memoryview:
        chunk = self._read(self._position, min(self._chunk_bytes, self._size_bytes - self._position))
        self._position += len(chunk)
        return chunk

    def _append(self, buffer: PartBuffer, stored: bytes) -> None:
        self._stored_sizes.append(len(stored))
        self._rest = buffer.fill(memoryview(stored))


# --- Limits the segment bytes in flight, so that a slow link finishes started segments before it is given others.
SLOW_REQUEST_MS = 20_000
"""A request that takes longer shares the link with too many others."""
_INITIAL_PARTS = 16
_RATE_LIMITED_S = 2
"""Under a rate limit, the window holds the bytes of this many seconds."""


class UploadWindow:
    """The number of bytes that uploads should have in flight. Thread-safe.

    It grows by the size of each fast request and shrinks by that of each slow one. It never exceeds one part per
    concurrent request, nor what the rate limit lets through in a moment. Callers may always send two parts or segments.
    """

    def __init__(self, transfers: TransferScheduler, settings: Callable[[], RemoteSettings]) -> None:
        self._transfers = transfers
        self._settings = settings
        self._lock = threading.Lock()
        self._size_bytes = _INITIAL_PARTS * settings().part_bytes

    @property
    def size_bytes(self) -> int:
        settings = self._settings()
        size_bytes = min(self._size_bytes, self._max_parts() * settings.part_bytes)
        rate = settings.upload_per_second
        return size_bytes if rate is None else min(size_bytes, rate * _RATE_LIMITED_S)

    def _max_parts(self) -> int:
        """Return the limit on parts in progress. It is lower while consumers read, because validation needs CPU."""
        concurrency = self._transfers.concurrency
        congested = concurrency.congestion_limit
        return concurrency.limit if congested is None else min(concurrency.limit, congested * 3 // 2)

    def record(self, size_bytes: int, took_ms: int) -> None:
        """Adapt to a successful request that sent *size_bytes*."""
        with self._lock:
            if took_ms > SLOW_REQUEST_MS:
                self._size_bytes = max(0, self._size_bytes - size_bytes)
            elif self._size_bytes <= self.size_bytes:
                self._size_bytes += size_bytes


# --- Uploads one object, with a single PUT if it has one part and as a multipart upload otherwise. Blocking.
_MIN_PARTS_IN_FLIGHT = 2
_MIN_PART_BYTES = 5 * MIB
"""The minimum of S3 for all parts but the last."""


def is_single_put(size_bytes: int, part_bytes: int) -> bool:
    """Return whether a segment is sent with one PUT. A short second part is not worth two more round trips."""
    return size_bytes <= part_bytes + part_bytes // 4


def even_part_bytes(size_bytes: int, part_bytes: int) -> int:
    """Return the smallest part size that needs no more parts than *part_bytes*, so that they finish together."""
    if is_single_put(size_bytes, part_bytes):
        return size_bytes
    count = -(-size_bytes // part_bytes)
    return min(part_bytes, max(_MIN_PART_BYTES, -(-size_bytes // count)))


@dataclass(frozen=True, slots=True)
class Part:
    data: UploadData
    size_bytes: int
    crc: int
    source_bytes: int
    """The progress that the part stands for, in bytes before compression and encryption."""
    release: Callable[[], None] = lambda: None
    """Frees the memory of *data*."""


@dataclass(slots=True, kw_only=True)
class ObjectUpload:
    """The upload of one object, whose parts are sent concurrently. Its size need not be known in advance.

    Call `add_part` for each part and then `finish`, or `abort` after any error. Not thread-safe.
    """

    store: ObjectStore
    tasks: TaskGroup
    window: UploadWindow
    clock: Clock
    part_bytes: int
    """It may be changed until the first part is added."""
    key: str
    metadata: Mapping[str, str]
    check_cancelled: Callable[[], None]
    """Called before each request, from any thread. It raises an exception to cancel the upload."""
    on_bytes: Callable[[int], None]
    size_bytes: int = 0
    crc: int = 0
    _single_put: Future[ObjectInfo] | None = None
    _multipart: Upload | None = None
    _in_flight: set[Future[Any]] = field(default_factory=set)
    _number: int = 0

    def wait_for_window(self) -> None:
        """Block until another part may be prepared. Raise the error of any part that has failed."""
        if self._in_flight:
            self._wait(max(_MIN_PARTS_IN_FLIGHT, self.window.size_bytes // self.part_bytes) - 1)
        self.check_cancelled()

    def add_part(self, part: Part, *, last: bool) -> None:
        """Start sending *part*, and release it afterwards, whatever the outcome. All but the *last* are part-sized."""
        self.crc = combine(self.crc, part.crc, part.size_bytes) if self._number else part.crc
        self.size_bytes += part.size_bytes
        self._number += 1
        try:
            future = self._submit(part, self._number, last=last)
        except BaseException:
            part.release()
            raise
        release = part.release
        future.add_done_callback(lambda _: release())
        self._in_flight.add(future)

    def finish(self) -> ObjectInfo:
        """Wait for the upload to complete. Raise TransferCorrupted if the server reports another size or checksum."""
        if self._single_put is not None:
            info = self._single_put.result()
        else:
            assert self._multipart is not None
            self._wait(0)
            self.check_cancelled()
            info = self._multipart.complete()
        check_response(info, self.size_bytes, self.crc)
        return info

    def abort(self) -> None:
        """Wait for the requests in flight, so that no part arrives after the abort, and then abort. Ignore errors."""
        for future in [future for future in self._in_flight if not future.cancel()]:
            future.exception()
        if self._multipart is not None:
            with suppress(TierdError):  # deleting the catalog row later aborts the upload again
                self._multipart.abort()

    @property
    def stored_nothing(self) -> bool:
        """Whether it is certain that no request left data in the bucket. It is valid after `abort`."""
        put = self._single_put
        return self._multipart is None and (put is None or put.cancelled() or is_definite_refusal(put.exception()))

    def _submit(self, part: Part, number: int, *, last: bool) -> Future[Any]:
        if last and number == 1:
            self._single_put = self.tasks.submit(
                self._send, part, lambda: self.store.put(self.key, part.data, crc32c=part.crc, metadata=self.metadata)
            )
            return self._single_put
        if self._multipart is None:
            self._multipart = self.store.begin_upload(self.key, self.metadata, part_bytes=self.part_bytes)
        multipart = self._multipart
        return self.tasks.submit(self._send, part, lambda: multipart.put_part(number, part.data, crc32c=part.crc))

    def _send[Result](self, part: Part, request: Callable[[], Result]) -> Result:
        self.check_cancelled()
        started_ms = self.clock.monotonic_ms()
        result = request()
        self.window.record(part.size_bytes, self.clock.monotonic_ms() - started_ms)
        self.on_bytes(part.source_bytes)
        return result

    def _wait(self, max_in_flight: int) -> None:
        while True:
            for future in [future for future in self._in_flight if future.done()]:
                future.result()
                self._in_flight.remove(future)
            if len(self._in_flight) <= max_in_flight:
                return
            wait(self._in_flight, return_when=FIRST_COMPLETED)


def is_definite_refusal(error: BaseException | None) -> bool:
    """Return whether the first attempt of a request was refused, which proves that nothing was stored."""
    return isinstance(error, AccessRefused | BucketMissing) and error.at_once


def check_response(info: ObjectInfo, size_bytes: int, crc: int) -> None:
    if info.size != size_bytes or (info.crc32c is not None and info.crc32c != crc):
        raise TransferCorrupted(
            f"upload of {info.key} is corrupt: the bucket reports {info.size} bytes with CRC {info.crc32c}, but "
            f"{size_bytes} bytes with CRC {crc} were sent"
        )


# --- Limits the total size of the segments that are processed at once. Event loop only.
SCRATCH_BYTES = 256 * MIB
"""Any number of segments may be split or merged in temporary files while their total size is within this."""


class SizeGate:
    """Admits segments in order of arrival: *always* of any size, and up to *at_most* within *limit_bytes*."""

    def __init__(self, limit_bytes: Callable[[], int], *, always: int, at_most: int | None = None) -> None:
        self._limit_bytes = limit_bytes
        self._always = always
        self._at_most = at_most
        self._admitted: list[int] = []
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    @asynccontextmanager
    async def admit(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait until a segment of *size_bytes* may be processed. A size of 0 never waits."""
        if not size_bytes:
            yield
            return
        async with self._queue:
            while not self._fits(size_bytes):
                self._released.clear()
                await self._released.wait()
            self._admitted.append(size_bytes)
        try:
            yield
        finally:
            self._admitted.remove(size_bytes)
            self._released.set()

    def _fits(self, size_bytes: int) -> bool:
        if len(self._admitted) == self._at_most:
            return False
        return len(self._admitted) < self._always or sum(self._admitted) + size_bytes <= self._limit_bytes()
