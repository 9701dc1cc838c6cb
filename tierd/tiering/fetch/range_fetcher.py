"""Downloads byte ranges from the bucket, validates them and writes them to cache files. Runs in worker threads."""

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain
from typing import Final

from tierd.base.clock import Clock
from tierd.base.errors import CorruptFile
from tierd.base.ids import Uuid
from tierd.base.log_output import FailureLogThrottle
from tierd.base.retry import Backoff
from tierd.config.topic_settings import MIB
from tierd.reader.catalog.lost_segments import ConditionalReads, EtagRecorder
from tierd.reader.catalog.remote_segment import RemoteSegment
from tierd.reader.segments.segment_objects import SegmentObjects
from tierd.remote.errors import KeyMissing, NotFound, ObjectArchived, PreconditionFailed
from tierd.remote.format.segment.keyring import ChunkDecoder, KeyRing
from tierd.remote.object_keys import ObjectKind
from tierd.remote.store import ByteRange, ObjectStore
from tierd.storage.format.batch_header import HEADER_BYTES, BatchHeader, parse_header
from tierd.tiering.fetch.disk_cache import DiskCache
from tierd.tiering.fetch.extents import MAX_CHUNK_BYTES, Extent, ExtentBatchTable, ExtentBatchTableBuilder, ExtentName

log = logging.getLogger(__name__)

_MAX_TRACKED_OBJECTS = 1000
"""The error counters are reset when this many objects are tracked."""
_USUAL_CHUNK_BYTES = MIB
"""Assumed until a segment's manifest has been read."""


class SegmentGone(CorruptFile):
    """The object is missing or has been replaced. The segment was either deleted concurrently or lost."""


@dataclass(frozen=True, slots=True)
class FetchedExtent:
    name: ExtentName
    table: ExtentBatchTable
    leftover: bytes
    """What was received after the last batch. See `extents.py`."""


@dataclass(frozen=True, slots=True)
class _PartialBatch:
    """The result of an open-ended extent that ends within its first batch."""

    extent: Extent
    """The extent of that batch."""
    received: bytes


class RangeFetcher:
    """Reads segments for the daemon, and holds the state that its reads share. Thread-safe."""

    def __init__(
        self, store: ObjectStore, cache: DiskCache, ring: KeyRing, clock: Clock, etags: EtagRecorder | None = None
    ) -> None:
        self.store, self.ring = store, ring
        self.decoders = DecoderCache()
        self._reads = ConditionalReads(store, etags)
        self._cache = cache
        self._error_counts = FailureLogThrottle(_MAX_TRACKED_OBJECTS)
        self._glacier_backoff = GlacierBackoff(clock)
        self.arrivals = 0
        """Grows whenever data arrives from the bucket. Concurrent arrivals may count as one."""

    def objects(self, segment: RemoteSegment) -> SegmentObjects:
        return _ServedObjects(self, segment)

    def prepare(self, segment: RemoteSegment) -> int:
        """Load the manifest if the segment is compressed or encrypted, and return the memory that `extent` needs.

        A plain segment needs none, because it is streamed to disk in small pieces.
        """
        if segment.stored_bytes is None:
            return 0
        return decoding_bytes(self.retry(lambda: self.objects(segment).decoder()))

    def header(self, segment: RemoteSegment, position: int) -> BatchHeader | None:
        """Download only the batch header at *position* of a plain segment. It is not checked against the batch's CRC.

        Return None if the bytes are not a header.
        """
        raw = self.objects(segment).log_range(ByteRange(position, position + HEADER_BYTES))
        try:
            return parse_header(raw, 0, segment.log_key)
        except CorruptFile:
            return None

    def chunk_bytes(self, segment: RemoteSegment) -> int:
        """Return the unit in which *segment* is downloaded, without a request. That of a plain segment is 1."""
        if segment.stored_bytes is None:
            return 1
        decoder = self.decoders.peek(segment.segment_id)
        return _USUAL_CHUNK_BYTES if decoder is None else decoder.chunks.original_chunk_bytes

    def download_bytes(self, segment: RemoteSegment, extent: Extent, leftover_bytes: int) -> int:
        """Return the decoded size of what `extent` downloads, given a leftover of *leftover_bytes*."""
        start = extent.range.start + leftover_bytes
        if start >= extent.range.stop:
            return 0
        chunk_bytes = self.chunk_bytes(segment)
        return _chunk_stop(segment, extent.range.stop, chunk_bytes) - start // chunk_bytes * chunk_bytes

    def extent(self, segment: RemoteSegment, extent: Extent, leftover: bytes = b"") -> FetchedExtent:
        """Download, check and cache *extent*, which begins with the bytes of *leftover*.

        Raises CorruptFile, ObjectArchived, RemoteUnavailable, DiskFull.
        """
        leftovers = iter((leftover, b""))  # the corruption that causes a retry may be in the leftover
        return self.retry(lambda: self._extent(segment, extent, next(leftovers)))

    def request[T](self, segment: RemoteSegment, kind: ObjectKind, position: int, send: Callable[[str | None], T]) -> T:
        """Run a GET with the Glacier backoff and If-Match. Raises SegmentGone if the object is missing or replaced."""
        key = segment.stem + kind
        try:
            with self._glacier_backoff.guard(key):
                result = send(None) if kind is ObjectKind.MANIFEST else self._reads.run(segment, kind, send)
        except NotFound as error:
            raise SegmentGone(key, position, "the object is no longer in the bucket") from error
        except PreconditionFailed as error:
            detail = str(error).removeprefix(f"{key}: ")
            raise SegmentGone(key, position, f"the object has been replaced: {detail}") from error
        self.arrivals += 1
        return result

    def retry[T](self, attempt: Callable[[], T]) -> T:
        """Repeat a corrupt read only once, because the client retries as well."""
        try:
            return attempt()
        except SegmentGone:
            raise
        except KeyMissing as error:
            if self._error_counts.failed(str(error)) is not None:  # the client sees only that the bucket is unavailable
                log.error("cannot read a remote segment: %s", error)
            raise
        except CorruptFile as error:
            self._log_corruption(error)
        return attempt()

    def _log_corruption(self, error: CorruptFile) -> None:
        """Log the 1st, 2nd, 4th, 8th, ... corrupt range of each object, because clients retry continuously."""
        times = self._error_counts.failed(error.where)
        if times is not None:
            fields = {"object": error.where, "byte": error.position, "times": times}
            log.warning("corrupt range; downloading it again", extra=fields)

    def _extent(self, segment: RemoteSegment, extent: Extent, leftover: bytes) -> FetchedExtent:
        start, stop = extent.range.start + len(leftover), extent.range.stop
        if start >= stop:
            result = self._write_extent(segment, extent, [leftover])
        else:
            objects, chunk_bytes = self.objects(segment), self.chunk_bytes(segment)
            part = ByteRange(start, _chunk_stop(segment, stop, chunk_bytes) if chunk_bytes <= MAX_CHUNK_BYTES else stop)

            def write(pieces: Iterator[bytes]) -> FetchedExtent | _PartialBatch:
                decoded = objects.decode(part, self._count_arrivals(pieces))
                return self._write_extent(segment, extent, chain([leftover], decoded))

            result = objects.stream_log(part, write)
        return result if isinstance(result, FetchedExtent) else self._extent(segment, result.extent, result.received)

    def _count_arrivals(self, pieces: Iterator[bytes]) -> Iterator[bytes]:
        for piece in pieces:
            self.arrivals += 1
            yield piece

    def _write_extent(
        self, segment: RemoteSegment, extent: Extent, pieces: Iterable[bytes | memoryview]
    ) -> FetchedExtent | _PartialBatch:
        """Validate and write each piece while it is still in the CPU cache. *pieces* may continue after *extent*."""
        key, start, stop = segment.log_key, extent.range.start, extent.range.stop
        builder = ExtentBatchTableBuilder(key, start, floor=segment.base, ceiling=segment.next_base)
        beyond: list[memoryview] = []
        with self._cache.create() as file:
            for data in pieces:
                piece = memoryview(data)
                within = piece[: extent.range.length - file.size_bytes]
                builder.feed(within)
                file.append(within)
                if len(within) < len(piece):
                    beyond.append(piece[len(within) :])
            table = builder.table()
            if table is None and extent.open_end and file.size_bytes >= HEADER_BYTES:
                received = b"".join([file.read_from(0), *beyond])
                batch_bytes = parse_header(received, 0, key).size_bytes
                if start + batch_bytes > segment.size_bytes:
                    raise CorruptFile(key, start, f"a batch of {batch_bytes} bytes exceeds the segment")
                return _PartialBatch(Extent(ByteRange(start, start + batch_bytes), open_end=False), received)
            if table is None or not (extent.open_end or table.length == file.size_bytes):
                at = start + (0 if table is None else table.length)
                raise CorruptFile(key, at, f"the batch does not end at the next batch boundary, byte {stop}")
            name = ExtentName(segment.segment_id, start, start + table.length, table.first_offset, table.next_offset)
            leftover = b"".join([file.read_from(table.length), *beyond])
            file.commit(str(name), table.length)
            return FetchedExtent(name, table, leftover)


def _chunk_stop(segment: RemoteSegment, stop: int, chunk_bytes: int) -> int:
    """Return the first chunk boundary at or after the position *stop*."""
    return min(stop + -stop % chunk_bytes, segment.size_bytes)


class _ServedObjects(SegmentObjects):
    """A segment's objects, read with the fetcher's ETag checks, backoff and decoders."""

    def __init__(self, fetcher: RangeFetcher, segment: RemoteSegment) -> None:
        super().__init__(fetcher, segment)
        self._fetcher = fetcher

    def retry[T](self, read: Callable[[], T]) -> T:
        return self._fetcher.retry(read)

    def _load_decoder(self) -> ChunkDecoder:
        return self._fetcher.decoders.get(self.segment.segment_id, super()._load_decoder)

    def _request[T](self, kind: ObjectKind, position: int, send: Callable[[str | None], T]) -> T:
        return self._fetcher.request(self.segment, kind, position, send)


# --- Caches the decoders of compressed or encrypted segments, so that each manifest is downloaded once.
_CACHE_BYTES = 10 * 1024 * 1024
_DECODER_BYTES = 1000
_BYTES_PER_CHUNK = 40
"""A decoder's memory is estimated from these two."""


class DecoderCache:
    """A thread-safe LRU cache of the decoders of compressed or encrypted segments, built from their manifests."""

    def __init__(self) -> None:
        self._entries: OrderedDict[Uuid, ChunkDecoder] = OrderedDict()
        self._entries_bytes = 0
        self._loading: dict[Uuid, Future[ChunkDecoder]] = {}
        self._lock = threading.Lock()

    def get(self, key: Uuid, load: Callable[[], ChunkDecoder]) -> ChunkDecoder:
        """Return the decoder of the segment with id *key*. Concurrent misses share one call of *load*."""
        with self._lock:
            if (decoder := self._entries.get(key)) is not None:
                self._entries.move_to_end(key)
                return decoder
            own: Future[ChunkDecoder] = Future()
            loading = self._loading.setdefault(key, own)
        if loading is own:
            try:
                own.set_result(self._add(key, load()))
            except BaseException as error:  # noqa: BLE001 - the future raises it
                own.set_exception(error)
            with self._lock:
                del self._loading[key]
        return loading.result()

    def peek(self, key: Uuid) -> ChunkDecoder | None:
        """Return the decoder if it is cached."""
        with self._lock:
            return self._entries.get(key)

    def _add(self, key: Uuid, decoder: ChunkDecoder) -> ChunkDecoder:
        with self._lock:
            self._entries[key] = decoder
            self._entries_bytes += _size_bytes(decoder)
            while self._entries_bytes > _CACHE_BYTES and len(self._entries) > 1:
                self._entries_bytes -= _size_bytes(self._entries.popitem(last=False)[1])
        return decoder


def _size_bytes(decoder: ChunkDecoder) -> int:
    return _DECODER_BYTES + _BYTES_PER_CHUNK * decoder.chunks.count


def decoding_bytes(decoder: ChunkDecoder) -> int:
    """Return the memory that `decode_chunks` needs: a chunk in its stored, decrypted and decompressed forms."""
    chunks, transform = decoder.chunks, decoder.transform
    forms = 1 + transform.compressed + (transform.secret is not None)
    return forms * min(chunks.original_chunk_bytes, chunks.original_file_bytes)


# --- Backoff for objects in an archive storage class (Glacier), so that clients' retries do not each cost a GET.
BACKOFF: Final = Backoff(initial_ms=1_000, max_ms=60_000)
"""An S3 restore takes hours, so one more minute does not matter."""
_MAX_OBJECTS = 10_000
"""The table is cleared when it has this many entries."""


class GlacierBackoff:
    """Remembers which objects could not be read because they are archived. Thread-safe."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._failures: dict[str, tuple[int, int, ObjectArchived]] = {}
        """By key: the earliest time of the next GET, the number of consecutive failures, and the last error."""

    @contextmanager
    def guard(self, key: str) -> Iterator[None]:
        """Wrap a GET of *key*. During the backoff delay, raise ObjectArchived without running the GET."""
        with self._lock:
            retry_at_ms, failures, last_error = self._failures.get(key, (0, 0, None))
        if last_error is not None and self._clock.monotonic_ms() < retry_at_ms:
            raise ObjectArchived(key, last_error.code, last_error.message)
        try:
            yield
        except ObjectArchived as error:
            with self._lock:
                if len(self._failures) >= _MAX_OBJECTS:
                    self._failures.clear()
                self._failures[key] = self._clock.monotonic_ms() + BACKOFF.delay_ms(failures + 1), failures + 1, error
            raise
        if last_error is not None:
            with self._lock:
                self._failures.pop(key, None)
